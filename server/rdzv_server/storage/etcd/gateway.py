"""A client for etcd's JSON gateway (`/v3/…`), with sign-in and failover between members.

The gateway sends 64-bit numbers as strings and omits fields that are false, 0 or empty. Errors are
HTTP 4xx or 5xx responses whose JSON body has a gRPC code.
"""

import asyncio
import base64
import contextlib
import http.client
import io
import json
import re
import socket
import ssl
from collections import Counter
from collections.abc import Mapping
from http import HTTPStatus
from itertools import compress
from typing import Any
from urllib.parse import urlsplit

import aiohttp

from rdzv_proto.text import visible
from rdzv_server.first_of import first_of
from rdzv_server.storage.base import FOREIGN_MEMBER, Cause, StorageError
from rdzv_server.storage.etcd.place import EtcdCredentials, Place
from rdzv_server.storage.etcd.resolver import MemberResolver, is_unresolved

ATTEMPT_S = 1.5
"""The usual wait for one member. It exceeds the second that etcd's own election takes."""

ATTEMPTS_IN_LEASE = 4
"""This many silent members can be tried before the lease runs out."""

SLOW_ATTEMPT_S = 5.0
"""The wait grows to this if no member answers in time. A write is as slow as etcd's disk, and a
sign-in as slow as bcrypt under load.
"""

SLOW_WRITE_S, SURVEY_PAUSE_S = 0.1, 2.0
"""After a write that takes ten times as long as usual, look for etcd's leader. Then pause."""

SLOW_WRITE_LASTS = 300
"""A slow write counts against its member this many times as long as it took. It may have met a
hiccup of all members, and another try then costs a third of a percent.
"""

PAUSE_S = 0.1
"""The delay before another round after all members have failed."""

STALL_S = 0.25
"""A timeout that is noticed this late has met a stall of the event loop."""

AT_ONCE_BYTES_MAX = 1 << 20
"""A larger request is streamed: aiohttp warns that writing it at once holds up the event loop."""

TEXT_CHARS_MAX = 300
"""An error must fit on one line of the log."""

_UNAVAILABLE = frozenset((1, 2, 4, 10, 13, 14))
"""The gRPC codes CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, ABORTED, INTERNAL and UNAVAILABLE. They
describe a member, such as one that is stopping, and not the request. Another member may succeed.
"""

_PRECONDITION = 9
"""A member that is set up wrongly refuses with this code, so the others get their turn first."""

_TIMEOUT, _UNAUTHENTICATED = 4, 16
_SIGN_IN = "auth/authenticate"
_NO_GATEWAY = "it has no JSON gateway (etcd's --enable-grpc-gateway), or this is its port for peers"
_NO_AUTH = "authentication is not enabled"
_OLD_TOKEN = (
    "revision of auth store is old", "revision in header is old", "invalid auth token",
    "user name is empty", _NO_AUTH,
)  # fmt: skip
"""A token expires, and with JWT it is also void after any change of etcd's users or roles. An
operator may also turn authentication off and on.
"""

_HUNG_UP = ("Can not write request body", "Server disconnected", "Connection reset", "alert")
"""With TLS 1.3, a client learns of the refusal of its certificate only after the handshake."""

_NAMED = "CommonName"
"""With users in etcd, its gateway refuses a certificate that has a common name."""

_TRANSIENT = ("leader changed", "no leader", "request timed out", "too many requests", "learner")

Body = Mapping[str, Any]


def encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def decoded(text: str) -> bytes:
    return base64.b64decode(text)


def first(answer: Body) -> dict[str, Any] | None:
    """Return the first row of a range response, if any."""
    rows = answer.get("kvs") or []
    return rows[0] if rows else None


def absent(key: bytes) -> Body:
    """Return a transaction's condition that a key does not exist."""
    return {"key": encoded(key), "target": "CREATE", "result": "EQUAL", "create_revision": "0"}


def range_end(prefix: bytes) -> bytes:
    """Return the end of the range for a prefix that ends with a slash."""
    return prefix[:-1] + b"0"


def value_of(row: Body) -> bytes:
    return decoded(row.get("value", ""))


class RefusedError(Exception):
    """etcd rejected a request with this gRPC code."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class _LentSocket(socket.socket):
    """A socket for the event loop. The garbage collector leaves its descriptor alone.

    If a peer resets at once, uvloop closes the descriptor without telling this object. Its number
    may then belong to a client's connection, or to the loop itself.
    """

    def __del__(self) -> None:
        self.detach()


class _Deadline:
    """If the event loop was stalled at the deadline, etcd is not to blame. It gets one more try."""

    def __init__(self, seconds: float, grace_s: float) -> None:
        self._now = asyncio.get_running_loop().time
        self._until, self._grace_s = self._now() + seconds, grace_s

    def left_s(self) -> float:
        if (now := self._now()) > self._until + STALL_S:
            self._until, self._grace_s = now + self._grace_s, 0.0
        return self._until - now


class Gateway:
    """Calls the members of one etcd cluster. It sets `elected` when they change their leader."""

    def __init__(self, place: Place, credentials: EtcdCredentials, lease_s: float) -> None:
        self._credentials = credentials
        scheme = "https" if credentials.tls else "http"
        self._urls = [f"{scheme}://{endpoint}" for endpoint in place.endpoints]
        self._place = place
        self._member = 0
        """The member to ask next. A stall of the loop moves it on too."""
        self._proven = 0
        """The member that answered last, or the next one after `call_blocking` has failed."""
        self._token: str | None = None
        """None until the next sign-in. It is empty if etcd has its authentication turned off."""
        self.cluster_id = ""
        """The id that most members have had. Only most of the listed ones can replace it."""
        self._has_answered = False
        self._refused = False
        """The last answer was a refusal. One name may stand for several members, and only a new
        connection reaches another.
        """
        self.elected = asyncio.Event()
        self._slow = asyncio.Event()
        self._writes: dict[str, tuple[float, float]] = {}
        """When the last write to each member began and how long it took, even if it failed."""
        self._raft_term = 0
        self._attempt_s = min(ATTEMPT_S, lease_s / ATTEMPTS_IN_LEASE)
        self._waits_s: dict[tuple[str, str], float] = {}
        """The wait for each member and path. It starts short, in case the member is silent."""
        connector = aiohttp.TCPConnector(
            resolver=MemberResolver(), socket_factory=lambda address: _LentSocket(*address[:3])
        )
        self._session = aiohttp.ClientSession(connector=connector, trust_env=False)

    async def close(self) -> None:
        await self._session.close()

    async def call(self, path: str, body: Body, deadline_s: float) -> dict[str, Any]:
        """Try the members in turn. Raise `StorageError` on a refusal or after `deadline_s`.

        The request must be idempotent: it can take effect more than once, even if the call fails.
        """
        deadline = _Deadline(deadline_s, self._attempt_s)
        failure, stranger, tried = "no attempt was made", "", 0
        unsupported: set[int] = set()
        refusal: RefusedError | None = None
        while (left_s := deadline.left_s()) > 0:
            if tried and tried % len(self._urls) == 0:
                await pause(PAUSE_S)
            tried += 1
            member = self._member  # Calls that fail together must move on by one member only.
            context = self._credentials.context()
            try:
                answer = await self._ask(self._urls[member], path, body, left_s)
                self._credentials.answered(context)
                self._has_answered = True
                if await self._belongs(_cluster_of(answer), deadline.left_s()):
                    self._proven = member
                    return answer
                stranger = self._urls[member]
            except RefusedError as error:
                if self._falls_back(context, error):
                    failure = str(error)
                    continue
                if _cause(error) == "unsupported":
                    unsupported.add(member)
                    refusal = error if len(unsupported) == len(self._urls) else refusal
                elif not _is_transient(error):
                    refusal = error
                # An attempt that the deadline cut short says less than the one before it.
                cut_short = tried > 1 and error.code == _TIMEOUT and left_s < self._attempt_s
                failure = failure if cut_short else str(error)
            except (aiohttp.ClientError, OSError) as error:
                failure = _text_of(error)
                if self._falls_back(context, error):
                    continue  # This member may still take the old certificate.
            self._member = (member + 1) % len(self._urls)
            if refusal is not None and (refusal.code != _PRECONDITION or tried >= len(self._urls)):
                break
        if refusal is not None:
            raise _translate(self._place, refusal)
        failure = self._explain(failure, stranger)
        raise StorageError(
            f"{self._place.name}: no answer from etcd within {deadline_s:.1f} s; last: {failure}",
            "io",
        )

    def call_blocking(self, path: str, body: Body) -> dict[str, Any]:
        """Make one short attempt without the event loop. A failure gives an empty answer."""
        host, tls = self._place.endpoints[self._proven], self._credentials.context()
        headers = {"Authorization": token} if (token := self._token) else {}
        connection = http.client.HTTPConnection(host, timeout=self._attempt_s / 2)
        faults = OSError, http.client.HTTPException, AttributeError, ValueError
        with contextlib.closing(connection), contextlib.suppress(*faults):  # `call` reports those.
            connection.connect()
            if tls:  # HTTPSConnection would look for a name's final dot in the certificate.
                name = connection.host.removesuffix(".")
                connection.sock = tls.wrap_socket(connection.sock, server_hostname=name)
            connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
            answer: dict[str, Any] = json.load(connection.getresponse())
            if (cluster := _cluster_of(answer)) and self.cluster_id in ("", cluster):
                return answer
        self._proven = (self._proven + 1) % len(self._urls)
        return {}

    async def unreachable(self) -> dict[str, str]:
        """Return the members that do not answer, each with the reason."""

        async def fault(url: str) -> str:
            try:
                tls = self._credentials.context() or False
                timeout = aiohttp.ClientTimeout(total=SLOW_ATTEMPT_S)
                path = f"{url}/v3/maintenance/status"
                async with self._session.post(path, json={}, timeout=timeout, ssl=tls) as response:
                    if response.status >= HTTPStatus.BAD_GATEWAY:  # A proxy has lost its member.
                        return f"HTTP {response.status}"
                    return _NO_GATEWAY if response.status == 404 else ""
            except TimeoutError:
                return f"no answer within {SLOW_ATTEMPT_S:g} s"
            except (aiohttp.ClientError, OSError) as error:
                return visible(_text_of(error), TEXT_CHARS_MAX)

        faults = zip(
            self._place.endpoints, await asyncio.gather(*map(fault, self._urls)), strict=True
        )
        return {member: why for member, why in faults if why}

    async def avoid_slow_member(self) -> None:
        """Turn to etcd's leader whenever writes are slow, until this task is cancelled.

        A follower answers only after its own disk has the write. The leader need not wait for it.
        If etcd does not name its leader, try each member once and keep the fastest.
        """

        async def look(member: int) -> bool:
            """Return True if this member lets only root see its status, as some releases do."""
            url = self._urls[member]
            try:
                answer = await self._post(url, "maintenance/status", {}, self._attempt_s)
            except (RefusedError, aiohttp.ClientError, OSError) as error:
                return isinstance(error, RefusedError) and "permission denied" in str(error)
            header = _header(answer)
            leads = answer.get("leader", "") == header.get("member_id")
            # A leader whose disk hangs does not learn that it was replaced.
            is_current = int(header.get("raft_term", 0)) >= self._raft_term
            if leads and is_current and _cluster_of(answer) == self.cluster_id:
                self._member = member
            return False

        members = range(len(self._urls))
        while len(members) > 1 and await self._slow.wait():
            if denied := list(compress(members, await asyncio.gather(*map(look, members)))):
                self._member = min(denied, key=self._write_s)
            await pause(SURVEY_PAUSE_S)
            self._slow.clear()

    def _write_s(self, member: int) -> float:
        began, took_s = self._writes.get(self._urls[member], (0.0, 0.0))
        counts = asyncio.get_running_loop().time() < began + SLOW_WRITE_LASTS * took_s
        return took_s if counts else 0.0

    def _falls_back(self, context: ssl.SSLContext | None, error: Exception) -> bool:
        text = str(error)
        by_etcd = _NAMED in text if isinstance(error, RefusedError) else _is_hang_up(text)
        refused = by_etcd or isinstance(error, aiohttp.ClientSSLError)
        return refused and self._credentials.refused(context, by_etcd=by_etcd)

    def _explain(self, failure: str, stranger: str) -> str:
        if stranger:  # This matters more than which of the others was tried last.
            return (
                f"{stranger} {FOREIGN_MEMBER}. If you have restored etcd there and the others "
                "are gone for good, restart this server"
            )
        return visible(failure, TEXT_CHARS_MAX) + self._advice(failure)

    def _advice(self, failure: str) -> str:
        cert = self._credentials.cert
        if "Bad status line" in failure:
            return " (if etcd has --listen-client-http-urls, give that port)"
        if cert and "connection closed" in failure:  # etcdctl may still work.
            return " (with --client-cert-auth, etcd's own certificate needs clientAuth)"
        if cert and _is_hang_up(failure):
            return f" (etcd may refuse {cert}; check its issuer and its dates)"
        if self._has_answered:  # So the flags fit. A proxy hangs up like this if etcd is down.
            return ""
        if not self._credentials.tls:
            return " (if etcd uses TLS, give --etcd-ca)" if _is_hang_up(failure) else ""
        if failure.endswith("[None]") or "WRONG_VERSION_NUMBER" in failure:  # It hung up at once.
            return " (if etcd runs without TLS, leave --etcd-ca and --etcd-cert out)"
        return " (etcd may require --etcd-cert)" if _is_hang_up(failure) else ""

    async def _belongs(self, cluster: str, left_s: float) -> bool:
        """A reinstalled member may form a cluster of its own, and would elect a second leader."""
        if cluster not in ("", self.cluster_id) and len(self._urls) > 1:
            self.cluster_id = await self._vote(left_s) or self.cluster_id
            return cluster == self.cluster_id
        return True

    async def _vote(self, left_s: float) -> str:
        """Return the cluster id of most members. At first, the silent ones do not count."""
        votes: Counter[str] = Counter()
        decided = asyncio.Event()

        async def ask(url: str) -> None:
            body = {"key": encoded(self._place.key(b"cluster")), "serializable": True}
            with contextlib.suppress(RefusedError, aiohttp.ClientError, OSError):
                cluster = _cluster_of(await self._ask(url, "kv/range", body, max(left_s, PAUSE_S)))
                votes[cluster] += 1
                if 2 * votes[cluster] > len(self._urls):
                    decided.set()

        async def ask_all() -> None:
            await asyncio.gather(*map(ask, self._urls))

        await first_of(ask_all(), decided.wait())
        voters = len(self._urls) if self.cluster_id else votes.total()
        return next((one for one, count in votes.items() if 2 * count > voters), "")

    async def _ask(self, url: str, path: str, body: Body, left_s: float) -> dict[str, Any]:
        if self._credentials.user and self._token is None:
            await self._sign_in(url, left_s)
        try:
            return await self._attempt(url, path, body, left_s)
        except RefusedError as error:
            old = error.code == _UNAUTHENTICATED or any(text in str(error) for text in _OLD_TOKEN)
            if not (old and self._credentials.user):
                raise
        self._token = None
        await self._sign_in(url, left_s)
        return await self._attempt(url, path, body, left_s)

    async def _sign_in(self, url: str, left_s: float) -> None:
        credentials = self._credentials
        password = await credentials.fresh_password(left_s)
        if credentials.accepted not in ("", password):
            try:
                return await self._sign_in_with(credentials.accepted, url, left_s)
            except RefusedError as error:
                if _cause(error) != "access":
                    raise
        return await self._sign_in_with(password, url, left_s)

    async def _sign_in_with(self, password: str, url: str, left_s: float) -> None:
        body = {"name": self._credentials.user, "password": password}
        try:
            self._token = str((await self._attempt(url, _SIGN_IN, body, left_s)).get("token", ""))
            self._credentials.accepted = password
        except RefusedError as error:
            if _NO_AUTH not in str(error):
                raise
            self._token = self._credentials.accepted = ""

    async def _attempt(self, url: str, path: str, body: Body, left_s: float) -> dict[str, Any]:
        """Ask one member, and adapt the next wait to how long it took."""
        loop, wait_s = asyncio.get_running_loop(), self._waits_s.get((url, path), self._attempt_s)
        began, timeout_s = loop.time(), min(left_s, wait_s)
        try:
            answer = await self._post(url, path, body, timeout_s)
        except TimeoutError:
            self._waits_s[url, path] = min(2 * wait_s, SLOW_ATTEMPT_S)
            if wait_s >= SLOW_ATTEMPT_S:  # After a restore, etcd never answers a newer token.
                self._token = None
            what = " to the sign-in" if path == _SIGN_IN else ""
            if is_unresolved(host := urlsplit(url).hostname or ""):
                what = f" from the name server for {host}"
            raise RefusedError(_TIMEOUT, f"no answer{what} within {timeout_s:.1f} s") from None
        finally:
            if path == "kv/txn":
                self._writes[url] = began, loop.time() - began
        # Only this member's growth counts. If another one was silent, it may still be.
        self._waits_s = {key: s for key, s in self._waits_s.items() if key[1] != path}
        self._waits_s[url, path] = self._attempt_s + loop.time() - began
        if path == "kv/txn" and loop.time() - began > SLOW_WRITE_S:
            self._slow.set()
        return answer

    async def _post(self, url: str, path: str, body: Body, timeout_s: float) -> dict[str, Any]:
        headers = {"Authorization": self._token} if self._token else {}
        headers["Content-Type"] = "application/json"
        if self._refused:
            headers["Connection"] = "close"
        sent = json.dumps(body).encode()
        data = io.BytesIO(sent) if len(sent) > AT_ONCE_BYTES_MAX else sent
        timeout = aiohttp.ClientTimeout(total=timeout_s)
        tls = self._credentials.context() or False
        async with self._session.post(
            f"{url}/v3/{path}", data=data, headers=headers, timeout=timeout, ssl=tls
        ) as response:
            raw, self._refused = await response.read(), response.status != 200
            answer: Any = None
            with contextlib.suppress(ValueError):
                answer = json.loads(raw)
            # An expired lease is a 404 too, but one with its own text.
            if response.status == 404 and b"lease not found" not in raw:
                raise RefusedError(0, _NO_GATEWAY)
            if not isinstance(answer, dict):
                said = raw[:TEXT_CHARS_MAX].decode(errors="replace").strip() or "is it etcd?"
                raise RefusedError(14, f"HTTP {response.status} and no JSON: {said}")
            if response.status != 200:
                raise _refusal(answer, response.status)
            self._note_term(answer)
            return answer

    def _note_term(self, answer: dict[str, Any]) -> None:
        term = int(_header(answer).get("raft_term", 0))
        if 0 < self._raft_term < term:
            self.elected.set()
        self._raft_term = max(self._raft_term, term)


def _is_hang_up(failure: str) -> bool:
    return any(text in failure for text in _HUNG_UP)


def _refusal(answer: Body, status: int) -> RefusedError:
    """A streaming call, such as the renewal of a lease, nests its error."""
    error = nested if isinstance(nested := answer.get("error"), dict) else answer
    text = error.get("message") or error.get("error") or f"HTTP {status}"
    return RefusedError(int(error.get("code") or error.get("grpc_code") or 0), str(text))


def _header(answer: Body) -> Body:
    return answer.get("header") or answer.get("result", {}).get("header") or {}


def _cluster_of(answer: Body) -> str:
    return str(_header(answer).get("cluster_id", ""))


async def pause(seconds: float) -> None:
    """Sleep between polls of etcd, where there is no condition to wait for."""
    await asyncio.sleep(seconds)  # noqa: TID251


def _is_transient(error: RefusedError) -> bool:
    return error.code in _UNAVAILABLE or any(text in str(error) for text in _TRANSIENT)


def _translate(place: Place, error: RefusedError) -> StorageError:
    """Add advice for the operator to a refusal."""
    text, cause = visible(str(error), TEXT_CHARS_MAX), _cause(error)
    hint = {
        "full": " (compact and defragment it, raise --quota-backend-bytes, then "
        "`etcdctl alarm disarm`; --auto-compaction-retention=5m prevents it)",
        "alarm": " (replace the member that `etcdctl alarm list` names, then disarm the alarm)",
        "access": " (--etcd-user, --etcd-password-file, --etcd-cert)",
    }.get(cause, "")
    if _NAMED in text:
        hint = " (with users in etcd, give --etcd-cert a certificate without a common name)"
    return StorageError(f"{place.name}: etcd refuses: {text}{hint}", cause)


def _cause(error: RefusedError) -> Cause:
    text = str(error)
    if "space exceeded" in text:
        return "full"
    if "corrupt cluster" in text:
        return "alarm"
    if (
        error.code in (7, _UNAUTHENTICATED)
        or "authentication failed" in text
        or "user name" in text
    ):
        return "access"
    return "unsupported" if "gateway" in text else "io"


def _text_of(error: Exception) -> str:
    """aiohttp shows its TLS context, which tells an operator nothing."""
    return re.sub(r" ssl:(<[^>]*>|\w+)", "", str(error)) or type(error).__name__
