"""The settings that a training process inherits from its agent.

They are environment variables, except for the token. Other users may see the environment, so the
token is in a private file.
"""

import os
import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TextIO

from rdzv import endpoint, options
from rdzv.endpoint import Endpoint
from rdzv.errors import GenerationEnded
from rdzv_proto.messages import Fence, HelloWorker

RUN, FENCE, NODE_ID = "RDZV_RUN", "RDZV_FENCE", "RDZV_WORKER_NODE"
TOKEN_FILE = "RDZV_WORKER_TOKEN_FILE"
TOKEN_LINK = "RDZV_WORKER_TOKEN_LINK"
"""The agent's descriptor of the token file in /proc. It still works after /tmp was cleaned."""
LEASE, RECONNECT = "RDZV_LEASE_MS", "RDZV_WORKER_RECONNECT_S"

is_elastic = False
"""This process has called elastic() under an agent, so it may outlive its generation."""


@dataclass(frozen=True)
class WorkerEnvironment:
    """Identifies the server, the generation and this worker's place in it."""

    endpoints: list[Endpoint]
    run: str
    node_id: str
    fence: Fence
    rank: int
    world_size: int
    lease_ms: int
    token: bytes
    reconnect_timeout_s: float = options.RECONNECT_S
    """The agent's. A worker must outlast every outage that its job does, also as it connects."""

    @classmethod
    def read(cls, environ: Mapping[str, str] | None = None) -> WorkerEnvironment:
        """Raise ValueError for a bad variable, and GenerationEnded if the agent has moved on."""
        environ = os.environ if environ is None else environ

        def need(name: str) -> str:
            value = environ.get(name, "")
            if not value:
                raise ValueError(
                    f"{name} is not set: Client.from_env() works in training processes that "
                    "torchrun started with --rdzv-backend=rdzv. With elastic(), call it inside "
                    "the loop, because a client belongs to one world"
                )
            return value

        fence = need(FENCE)
        if foreign := foreign_agent(environ):
            raise ValueError(foreign)
        token = _read_token(need(TOKEN_FILE), environ.get(TOKEN_LINK, ""), fence)
        epoch, _, generation = fence.partition(".")
        try:
            return cls(
                endpoints=endpoint.parse(need(endpoint.VARIABLE)),
                run=need(RUN),
                node_id=need(NODE_ID),
                fence=Fence(int(epoch), int(generation)),
                rank=int(need("RANK")),
                world_size=int(need("WORLD_SIZE")),
                lease_ms=int(environ.get(LEASE, "15000")),
                token=token,
                reconnect_timeout_s=float(environ.get(RECONNECT, cls.reconnect_timeout_s)),
            )
        except ValueError as error:
            raise ValueError(f"this worker's environment is invalid: {error}") from None

    def hello(self) -> HelloWorker:
        return HelloWorker(
            run=self.run,
            node_id=self.node_id,
            fence=self.fence,
            rank=self.rank,
            worker_token=self.token,
            incarnation=secrets.token_bytes(16),
            lease_ms=self.lease_ms,
            client=options.CLIENT,
        )


def foreign_agent(environ: Mapping[str, str]) -> str:
    """Explain it if the variables come from another agent than the one that started us."""
    theirs = environ.get(RUN, "").replace("/", "_")
    if (ours := environ.get("TORCHELASTIC_RUN_ID", theirs)) == theirs:
        return ""
    return (
        f"this worker belongs to run {ours!r}, but has the variables of run {theirs!r}. Two agents "
        "in one process share their environment, so start each in a process of its own"
    )


def token_text(fence: Fence, token: bytes) -> bytes:
    """Return the contents of the token file."""
    return f"{fence} {token.hex()}\n".encode()


def open_token(path: str, link: str) -> TextIO:
    try:
        return open(path)
    except OSError:
        # The agent may be gone, and another process may have its process id.
        if link and os.readlink(link).endswith(f"/{os.path.basename(path)} (deleted)"):
            return open(link)
        raise


def read_fence_and_token(path: str, link: str) -> tuple[str, str]:
    with open_token(path, link) as file:
        fence, _, token = file.read().strip().partition(" ")
    return fence, token


def _read_token(path: str, link: str, fence: str) -> bytes:
    try:
        there, token = read_fence_and_token(path, link)
    except OSError as error:
        raise ValueError(
            f"cannot read the worker token in {path} ({error.strerror}): is the agent that started "
            "this process still running?"
        ) from None
    if there != fence:
        raise GenerationEnded(
            f"this worker belongs to generation {fence}, but its agent is at {there or 'none'}"
        )
    return bytes.fromhex(token)
