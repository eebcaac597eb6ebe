"""Clients and workers with a server that requires a token."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from rdzv.blocking import Client, Worker
from rdzv.credentials import Credentials
from rdzv.endpoint import parse
from rdzv.errors import Unauthenticated
from rdzv.worker import WorkerEnvironment
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.messages import Authenticate, HelloWorker
from tests.unit.client.fake_server import FENCE, FakeServer
from tests.unit.client.kit import NewClient

MASTER = Token(EVERYTHING, b"s" * 32)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer(token=MASTER) as running:
        yield running


@pytest.fixture
def token_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.delenv("RDZV_TOKEN_FILE", raising=False)
    path = tmp_path / "token"
    path.touch(0o600)
    path.write_text(MASTER.derive(Grant(Scope.JOIN, "llama")).text())
    return str(path)


def test_credentials_are_passed_like_other_options(new_client: NewClient, token_file: str) -> None:
    with new_client(min_nodes=2, token_file=token_file) as client:
        assert client.join().world_size == 2
        assert client.credentials == Credentials(token_file=token_file)


def test_the_environment_is_enough(
    new_client: NewClient, token_file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RDZV_TOKEN_FILE", token_file)
    with new_client(min_nodes=2) as client:
        assert client.join().world_size == 2


def test_a_wrong_or_missing_token_is_refused_before_anything_is_sent(
    server: FakeServer, token_file: str
) -> None:
    with pytest.raises(ValueError, match="join for run bert; it contains: join for run llama"):
        Client(server.address, run="bert", token_file=token_file)
    with pytest.raises(ValueError, match="No such file"):
        Client(server.address, run="llama", token_file=token_file + ".missing")
    assert server.peers == []


def test_without_a_token_the_error_says_what_to_do(server: FakeServer, token_file: str) -> None:
    with (
        closing(Client(server.address, run="llama")) as client,
        pytest.raises(Unauthenticated, match="this client has no token") as refused,
    ):
        client.connect()
    assert "RDZV_TOKEN_FILE" in str(refused.value)


def test_a_worker_finds_credentials_in_its_environment(
    server: FakeServer, token_file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    environment = WorkerEnvironment(
        endpoints=parse(server.address), run="llama", node_id="node-1", fence=FENCE, rank=1,
        world_size=2, lease_ms=9000, token=b"w" * 32,
    )  # fmt: skip
    with pytest.raises(Unauthenticated):
        Worker(environment)
    monkeypatch.setenv("RDZV_TOKEN_FILE", token_file)
    with Worker(environment) as worker:
        assert worker.generation.rank == 1
    assert len(server.all(HelloWorker)) == 2
    (answer,) = server.all(Authenticate)
    assert (answer.scope, answer.run) == ("join", "llama")


def test_a_client_shows_no_secret(server: FakeServer, token_file: str) -> None:
    with closing(Client(server.address, run="llama", token_file=token_file)) as client:
        text = f"{vars(client)} {client.credentials}"
    assert Path(token_file).read_text().rpartition(":")[2] not in text
