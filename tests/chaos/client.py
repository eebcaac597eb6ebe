"""The role of a chaos client, which keeps joining and using barriers, keys and NCCL ids.

It records every operation, and runs until it is killed, is fenced or cannot reach the server.
"""

import dataclasses
import hashlib
import os
import random
import signal
import threading
import time
from pathlib import Path
from typing import Any

from rdzv import Client, RdzvError, operations
from rdzv.blocking import Generation
from rdzv.errors import Final, GenerationEnded, RequestTimeout, Unreachable
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from tests.chaos.board import Board, Place
from tests.chaos.recorder import Recorder

PATIENCE_S = 20.0
"""This timeout is longer than any fault, so that few operations have an unknown outcome."""

VALUES = tuple(f"v{n}" for n in range(14))
COUNTERS = tuple(f"n{n}" for n in range(6))
APPEND_BYTES_MAX = 200
"""Longer values are replaced, because the history stores every value that was read."""

IDS_EVERY = 8
"""All members get a new NCCL id after this many barrier rounds."""


@dataclasses.dataclass(frozen=True)
class Settings:
    """The settings of a client process."""

    name: str
    slot: int
    endpoint: str
    run: str
    job: int
    """The number of times that all processes of the run were killed before this one started."""
    node_id: str
    min_nodes: int
    max_nodes: int
    lease_s: float
    last_call_s: float
    pause_s: float
    seed: int
    folder: str
    board: str


class Workload:
    """Draws, sends and records the operations of one client."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._rng = random.Random(settings.seed)
        self._board = Board(Path(settings.board))
        path = Path(settings.folder) / f"{settings.name}.ops"
        self._recorder = Recorder(path, settings.name, settings.run, settings.job)
        self._tokens = 0
        self._seen: dict[tuple[msg.Fence | None, str], str | None] = {}
        """The value of each key when this client last read it."""
        self._reply_epoch = 0
        self._client = Client(
            settings.endpoint,
            run=settings.run,
            node_id=settings.node_id,
            min_nodes=settings.min_nodes,
            max_nodes=settings.max_nodes,
            lease_s=settings.lease_s,
            below_min="wait",
            last_call_timeout_s=settings.last_call_s,
            join_timeout_s=600.0,
        )

    def run(self) -> int:
        """Work until the client cannot go on, and return an exit code."""
        while True:
            try:
                generation = self._join()
                self._work(generation)
            except Final as error:
                print(f"over: {error}", flush=True)
                return 0
            except Unreachable as error:
                print(f"gave up: {error}", flush=True)
                return 1
            except RdzvError as error:
                print(f"again: {type(error).__name__}: {error}", flush=True)

    def _join(self) -> Generation:
        self._seen.clear()
        number = self._recorder.begin("join", None, {})
        try:
            g = self._client.join()
        except RdzvError as error:
            self._failed(number, error)
            raise
        self._recorder.end(number, True, {"digest": g.digest.hex()}, **_place(g))
        self._note_job()
        return g

    def _note_job(self) -> None:
        """Record which job created the run's keys, by a key that only the first one sets."""
        ask = operations.kv_cas(None, "job", None, str(self._settings.job), None)
        reply, epoch = self._ask(ask, msg.KvSwapped)
        assert reply.value is not None
        self._recorder.owner(int(reply.value), epoch)

    def _work(self, g: Generation) -> None:
        """Work until the generation ends or a newcomer waits, as an agent would."""
        while not g.ended.is_set() and not g.waiting:
            began = time.monotonic()
            try:
                met = self._meet(g)
                if met is not None and met % IDS_EVERY == 0:
                    self._use_id(g)
                for _ in range(self._rng.randint(1, 3)):
                    self._use_key(g)
            except GenerationEnded:
                return
            except RequestTimeout as error:
                print(f"late: {error}", flush=True)
            left_s = began + self._settings.pause_s * self._rng.uniform(0.5, 1.5) - time.monotonic()
            g.ended.wait(max(0.0, left_s))

    def _meet(self, g: Generation) -> int | None:
        """Pass the barrier once. Return the number of the round, or None if it failed."""
        payload = self._token()
        number = self._recorder.begin("barrier", "b", {"payload": payload}, **_place(g))
        came_s = time.monotonic()
        timeout_ms = round(PATIENCE_S * 1000 / 2)
        ask = msg.Barrier(fence=g.fence, name="b", payload=payload.encode(), timeout_ms=timeout_ms)
        try:
            released, _ = self._ask(ask, msg.Released)
        except RdzvError as error:
            self._failed(number, error)
            return None
        payloads = [None if p is None else p.decode() for p in released.payloads]
        self._recorder.end(number, True, {"payloads": payloads}, round=released.round)
        place = Place(g.fence.epoch, g.number, g.rank, g.world_size, came_s, time.monotonic())
        self._board.write(self._settings.slot, place)
        return released.round

    def _use_id(self, g: Generation) -> None:
        """Get the id of a communicator of all members, and confirm that it is ready."""
        number = self._recorder.begin("id", "dp", {}, **_place(g))

        def mint() -> bytes:
            raw = os.urandom(128)
            self._recorder.note(number, {"minted": _fingerprint(raw)})
            return raw

        try:
            ids = g.nccl_unique_id(
                "dp", rank=g.rank, nranks=g.world_size, mint=mint, timeout=PATIENCE_S / 2,
                init_timeout=PATIENCE_S / 2,
            )  # fmt: skip
            result = {"id": _fingerprint(ids.raw[0]), "attempt": ids.attempt}
            self._recorder.end(number, True, result)
            ids.ready()
        except RdzvError as error:
            self._failed(number, error)

    def _use_key(self, g: Generation) -> None:
        """Apply a random operation to a key of the generation or of the run."""
        rng = self._rng
        fence = g.fence if rng.random() < 0.5 else None
        if rng.random() < 0.3:
            key, op = rng.choice(COUNTERS), rng.choice(("add", "add", "get"))
        else:
            key = rng.choice(VALUES)
            op = rng.choice(("put", "get", "get", "append", "append", "cas", "delete"))
        if op == "append" and len(self._seen.get((fence, key)) or "") > APPEND_BYTES_MAX:
            op = "put"
        args, ask, kind = self._request(op, fence, key)
        place = {"epoch": self._epoch} if fence is None else _place(g)
        connected = self._client._engine.connected
        number = self._recorder.begin(op, key, args, connected=connected, **place)
        try:
            reply, epoch = self._ask(ask, kind)
        except RdzvError as error:
            if error.code is ErrorCode.WAIT_TIMEOUT:
                answer = {"epoch": self._reply_epoch} if fence is None else {}
                self._recorder.end(number, True, {"value": None}, **answer)
                self._seen[fence, key] = None
                return
            self._failed(number, error)
            return
        result = _result(op, reply)
        if op in ("get", "cas"):
            self._seen[fence, key] = result["value"]
        self._recorder.end(number, True, result, **({"epoch": epoch} if fence is None else {}))

    def _request(
        self, op: str, fence: msg.Fence | None, key: str
    ) -> tuple[dict[str, Any], msg.AnyRequest, type[Any]]:
        token = self._token()
        match op:
            case "put":
                return {"value": token}, operations.kv_set(fence, key, token), msg.Done
            case "get":
                return {}, operations.kv_get(fence, key, 0.0), msg.KvValue
            case "add":
                delta = self._rng.randint(1, 3)
                return {"delta": delta}, operations.kv_add(fence, key, delta), msg.KvNumber
            case "append":
                return {"value": token}, operations.kv_append(fence, key, token), msg.KvNumber
            case "delete":
                return {}, operations.kv_delete(fence, [key]), msg.KvNumber
            case _:
                expected = self._seen.get((fence, key))
                ask = operations.kv_cas(fence, key, expected, token, None)
                return {"expected": expected, "value": token}, ask, msg.KvSwapped

    def _ask[R: msg.Message](self, message: msg.AnyRequest, kind: type[R]) -> tuple[R, int]:
        """Return the reply to a request, and the epoch of the server that sent it."""
        engine, gate = self._client._engine, threading.Semaphore(0)
        answer: list[tuple[msg.AnyReply, int]] = []

        def take(reply: msg.AnyReply) -> None:
            answer.append((reply, self._epoch))
            gate.release()

        request_id = engine.submit(message, take)
        if not gate.acquire(timeout=PATIENCE_S):
            engine.forget(request_id)
            raise RequestTimeout(f"{message.op}: no answer for {PATIENCE_S:g} s")
        reply, self._reply_epoch = answer[0]
        return operations.expect(reply, kind), self._reply_epoch

    @property
    def _epoch(self) -> int:
        welcome = self._client._engine.welcome
        return 0 if welcome is None else welcome.epoch

    def _failed(self, number: int, error: RdzvError) -> None:
        """Record a failure if it is definite, and raise errors that interrupt the work."""
        if error.info.definite:
            self._recorder.end(number, False, {"error": error.code.name})
        if isinstance(error, GenerationEnded | RequestTimeout | Final | Unreachable):
            raise error

    def _token(self) -> str:
        self._tokens += 1
        return f"{self._settings.name}.{self._tokens};"


def _place(g: Generation) -> dict[str, int]:
    return {"epoch": g.fence.epoch, "generation": g.number, "rank": g.rank, "world": g.world_size}


def _fingerprint(raw: bytes) -> str:
    return hashlib.sha256(raw).hexdigest()[:24]


def _result(op: str, reply: Any) -> dict[str, Any]:
    result = {"revision": reply.revision}
    if op != "put":
        value = reply.value.decode() if isinstance(reply.value, bytes) else reply.value
        result[{"append": "length", "delete": "deleted"}.get(op, "value")] = value
    if op == "cas":
        result["swapped"] = reply.swapped
    return result


def main(**settings: Any) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # On Ctrl-C the harness kills all clients.
    os._exit(Workload(Settings(**settings)).run())
