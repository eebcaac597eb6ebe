"""Serves the page, and the JSON of `rdzv status` and `rdzv history` for it to poll.

The JSON needs a password even on loopback, which other users and any web site can reach. The page
sends it in a header, because a cookie would go to every other port of this host too.
"""

import asyncio
import contextlib
import hmac
import ipaddress
import logging
import signal
import socket
import traceback
from importlib import resources
from urllib.parse import unquote_to_bytes

import click
import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError

from rdzv import options
from rdzv.cli import history, snapshot
from rdzv.cli.common import Target, say
from rdzv.endpoint import Endpoint
from rdzv.errors import RdzvError, UnknownRun

FRESH_S = 1.0
"""Viewers share an answer for this long, so a room full of screens costs as much as two."""

ANSWERS_MAX = 32
"""Different runs that are being looked at within that time. One answer can take megabytes."""

SHUTDOWN_S = 1.0
"""Open requests get this long. Each is only a poll."""

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}

_TYPES = {"html": "text/html", "js": "text/javascript", "css": "text/css", "svg": "image/svg+xml"}

Answer = tuple[int, bytes]
"""An HTTP status and its JSON."""


class Site:
    """Answers the requests of browsers."""

    def __init__(self, target: Target, password: str) -> None:
        self._target, self._password = target, password.encode()
        self._files = {
            file.name: (file.read_bytes(), kind)
            for file in resources.files("rdzv.cli.ui").joinpath("page").iterdir()
            if (kind := _TYPES.get(file.name.rpartition(".")[2]))
        }
        self._answers: dict[tuple[str, bool], asyncio.Future[Answer]] = {}

    def application(self) -> web.Application:
        app = web.Application()
        app.add_routes([web.get("/status.json", self._status), web.get("/{name:.*}", self._file)])
        return app

    async def _file(self, request: web.Request) -> web.Response:
        found = self._files.get(request.match_info["name"] or "index.html")
        if found is None:
            raise web.HTTPNotFound(headers=HEADERS)
        return web.Response(body=found[0], content_type=found[1], charset="utf-8", headers=HEADERS)

    async def _status(self, request: web.Request) -> web.Response:
        given = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if given.isascii() and hmac.compare_digest(unquote_to_bytes(given), self._password):
            code, body = await self._shared(request.query.get("run", ""), "all" in request.query)
        else:
            code, body = _error(401, "the password is wrong")
        return web.Response(
            status=code, body=body, content_type="application/json", headers=HEADERS
        )

    async def _shared(self, run: str, everything: bool) -> Answer:
        key, loop = (run, everything), asyncio.get_running_loop()
        if key not in self._answers:
            if len(self._answers) >= ANSWERS_MAX:
                return _error(503, f"more than {ANSWERS_MAX} runs are being looked at")
            answer = self._answers[key] = loop.run_in_executor(None, self._ask, run, everything)
            answer.add_done_callback(lambda _: loop.call_later(FRESH_S, self._answers.pop, key))
        return await asyncio.shield(self._answers[key])

    def _ask(self, run: str, everything: bool) -> Answer:
        """Connect anew each time, so that outages and new tokens need no handling."""
        try:
            if not run:
                data = snapshot.document(snapshot.take_all(self._target, everything=everything))
            else:
                with contextlib.closing(
                    self._target.admin(options.checked(run, "run id"))
                ) as admin:
                    taken = snapshot.take(admin, run)
                    data = snapshot.document(taken)
                    data["history"] = history.document(run, admin.history(run))
                    data["details"] = snapshot.inner_life(taken.runs[0]).splitlines()
        except UnknownRun as error:
            return _error(404, error.message)
        except RdzvError as error:
            return _error(502, error.message)
        except ValueError as error:
            return _error(400, str(error))
        return 200, msgspec.json.encode(data)


def _error(code: int, text: str) -> Answer:
    return code, msgspec.json.encode({"error": text})


async def serve(target: Target, host: str, port: int, password: str, *, in_link: bool) -> None:
    """Serve until SIGINT or SIGTERM."""
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    signals = (signal.SIGINT, signal.SIGTERM)
    for number in signals:
        loop.add_signal_handler(number, stop.set)
    for name in ("aiohttp.server", "asyncio"):
        logging.getLogger(name).addFilter(_is_our_fault)
    # No request has a body, and to unpack a stranger's could take seconds.
    runner = web.AppRunner(
        Site(target, password).application(), access_log=None, shutdown_timeout=SHUTDOWN_S,
        auto_decompress=False, lingering_time=0,
    )  # fmt: skip
    await runner.setup()
    try:
        await _listen(runner, host, port)
        host, port = runner.addresses[0][:2]
        if host == "127.0.0.1" and len(runner.addresses) == 1 and _has_ipv6():
            # A browser tries `localhost` there first, and would give another user the password.
            await _listen(runner, "::1", port)
        _announce(host, port, password if in_link else "")
        await stop.wait()
    finally:
        await runner.cleanup()
        for number in signals:  # The loop would first close the socket that they write to.
            loop.remove_signal_handler(number)


async def _listen(runner: web.AppRunner, host: str, port: int) -> None:
    try:
        await web.TCPSite(runner, host, port).start()
    except OSError as error:
        text = f"cannot listen on {Endpoint(host, port)}: {error.strerror}"
        raise click.ClickException(f"{text}; choose another --host or --port") from None


def _has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


def _is_our_fault(record: logging.LogRecord) -> bool:
    """aiohttp logs a traceback for each malformed request, and any port scan sends those."""
    if not record.exc_info:
        return True
    _, error, trace = record.exc_info
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(trace))
    is_ours = any(name.startswith("rdzv.") for name in modules)
    return is_ours and not isinstance(error, HttpProcessingError)


def _announce(host: str, port: int, password: str) -> None:
    address = ipaddress.ip_address(host)
    where = Endpoint(socket.gethostname() if address.is_unspecified else host, port)
    say(f"http://{where}/" + (password and f"#password={password}"))
    if address.is_loopback:
        note = f"On another machine, first run: ssh -L {port}:{where} {socket.gethostname()}"
    else:
        note = "The page and its password are not encrypted."
    say(f"Open this link in a browser. Ctrl-C stops the page.\n{note}", err=True)
