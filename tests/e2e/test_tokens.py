"""A server with a token admits only clients that have it, and the token never leaks."""

import os
import socket
import subprocess
import sys
from contextlib import closing

import pytest
from msgspec.structs import replace

from rdzv.cli.admin import Admin
from rdzv.credentials import Credentials
from rdzv_proto import codec
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token
from rdzv_proto.framing import LENGTH_BYTES, PREAMBLE_BYTES
from rdzv_proto.messages import HelloNode
from rdzv_proto.tcpstore import HELLO
from tests.kit import leaks
from tests.kit.agents import in_world
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.processes import execute
from tests.kit.server import RDZV, Server, refusal
from tests.kit.wait import TIMEOUT_S


class Guarded:
    """A server that requires a token, and that token."""

    def __init__(self, cluster: Cluster, *flags: str, **options: object) -> None:
        self.keys = Keys(cluster.folder)
        self.master, self.file = self.keys.master()
        self.access = Credentials(token_file=str(self.file))
        self.server: Server = cluster.server(
            "--token-file", str(self.file), *flags, credentials=self.access, **options
        )


@pytest.fixture
def guarded(cluster: Cluster) -> Guarded:
    return Guarded(cluster)


def test_b40b_a_missing_or_wrong_token_is_refused(cluster: Cluster, guarded: Guarded) -> None:
    inside = cluster.node(guarded.server, "secret-run", token_file=str(guarded.file))
    inside.joined(1)
    wrong = guarded.keys.file(Token(EVERYTHING, os.urandom(32)))
    for path, why in (
        ("", "requires authentication; this client has no token"),
        (str(wrong), "is not valid on this server"),
    ):
        look = guarded.server.rdzv("status", token_file=path)
        assert look.returncode == 1
        (line,) = look.stderr.splitlines()
        assert why in line
        assert "RDZV-E014" in line
        for name in ("secret-run", inside.node_id):
            assert name not in look.stdout + look.stderr
        node = cluster.node(guarded.server, "secret-run", token_file=path)
        refused = node.wait_for("refused")
        assert refused["error"] == "Unauthenticated"
        assert why in refused["message"]
    assert "peer=127.0.0.1:" in guarded.server.logged("auth_failed")
    good = guarded.server.rdzv("status", "secret-run", "-o", "wide")
    assert good.returncode == 0
    assert inside.node_id in good.stdout
    assert len(guarded.server.members("secret-run")) == 1


@pytest.mark.slow
def test_t3_a_run_token_opens_only_its_run(cluster: Cluster, guarded: Guarded) -> None:
    keys, server = guarded.keys, guarded.server
    mine, looking = (
        keys.of_run(guarded.master, "mine", scope) for scope in (Scope.JOIN, Scope.READ)
    )
    cluster.node(server, "theirs", token_file=str(guarded.file)).joined(1)
    cluster.node(server, "mine", token_file=str(mine)).joined(1)
    for path in (mine, looking):
        shown = server.rdzv("status", token_file=str(path))
        assert shown.returncode == 0
        assert "mine (1 node)" in shown.stdout
        assert "theirs" not in shown.stdout
        answers = {
            server.rdzv("status", name, token_file=str(path)).stderr.replace(name, "RUN")
            for name in ("theirs", "nowhere")
        }
        assert len(answers) == 1
    close = server.rdzv("close", "mine", "--yes", token_file=str(mine))
    assert close.returncode != 0
    assert "admin" in close.stderr
    secret = guarded.master.derive(Grant(Scope.JOIN, "mine")).secret
    forged = keys.file(Token(Grant(Scope.JOIN, "theirs"), secret, guarded.master.key))
    outsider = cluster.node(server, "theirs", token_file=str(forged))
    assert outsider.wait_for("refused")["error"] == "Unauthenticated"


def test_a_drain_does_not_choose_among_the_tokens_of_several_runs(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    master, _ = keys.master()
    file, other = (keys.of_run(master, run, Scope.ADMIN) for run in ("llama", "bert"))
    file.write_text(file.read_text() + other.read_text())
    done = execute(*RDZV, "--token-file", str(file), "drain", "gpu-03", "--yes")
    assert done.returncode == 2
    assert "choose one with --run" in done.stderr
    alone = execute(*RDZV, "--token-file", str(other), "--timeout=0.1", "drain", "gpu-03", "--yes")
    assert "only for run bert, so other runs are not searched" in alone.stderr


def test_token_new_makes_a_master_token_and_a_run_token(cluster: Cluster) -> None:
    folder = cluster.folder / leaks.HOME
    folder.mkdir()
    command = f"{sys.executable} -m rdzv"
    script = f"umask 022; {command} token new > token && "
    script += f"{command} --token-file token token new --run job > job"
    subprocess.run(["sh", "-c", script], cwd=folder, check=True, timeout=60)
    for name in ("token", "job"):
        assert (folder / name).stat().st_mode & 0o777 == 0o600
    server = cluster.server("--token-file", str(folder / "token"))
    cluster.node(server, "job", token_file=str(folder / "job")).joined(1)
    other = cluster.node(server, "other", token_file=str(folder / "job"))
    other.wait()
    assert "no token in it allows join for run other; it contains: join for run job" in other.log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "content", "text"),
    [(0o644, None, "chmod 600"), (0o600, "hunter2\n", "line 1: that is not an rdzv token"),
     (0o600, "", "0 tokens"), (0o600, ..., "cannot read token file")],
)  # fmt: skip
def test_t20_a_bad_token_file_is_one_line_and_exit_code_2(
    cluster: Cluster, mode: int, content: object, text: str
) -> None:
    keys = Keys(cluster.folder)
    path = keys.file(Token(EVERYTHING, os.urandom(32)))
    if isinstance(content, str):
        path.write_text(content)
    path.chmod(mode)
    if content is ...:
        path.unlink()
    stderr = refusal("--token-file", str(path))
    assert text in stderr
    assert "hunter2" not in stderr


def test_both_tokens_are_valid_only_during_a_rotation(cluster: Cluster, guarded: Guarded) -> None:
    keys, server, file = guarded.keys, guarded.server, guarded.file
    old = keys.file(guarded.master)
    cluster.node(server, "job", token_file=str(old)).joined(1)
    new, new_file = keys.master()
    keys.rewrite(file, new, guarded.master)
    guarded.server.reload()
    for path in (old, new_file):
        assert server.rdzv("status", token_file=str(path)).returncode == 0
    keys.rewrite(file, new)
    guarded.server.reload()
    late = server.rdzv("status", token_file=str(old))
    assert late.returncode == 1
    assert "is not valid on this server" in late.stderr
    server.credentials = Credentials(token_file=str(new_file))
    run = server.status("job")
    assert run.participants == 1, "existing members stay"
    assert "run=job " in server.logged("token_removed")


def test_the_log_names_a_tool_that_outlives_its_token(guarded: Guarded) -> None:
    keys, server = guarded.keys, guarded.server
    credentials = Credentials(token_file=str(keys.file(guarded.master)))
    with closing(Admin(server.endpoint, TIMEOUT_S, credentials=credentials)):
        keys.rewrite(guarded.file, keys.master()[0])
        server.reload()
        assert "peer=127.0.0.1 connections=1 " in server.logged("token_removed")


@pytest.mark.slow
def test_a_node_takes_the_new_token_when_it_reconnects(cluster: Cluster, guarded: Guarded) -> None:
    keys, server = guarded.keys, guarded.server
    own = keys.file(guarded.master)
    proxy = cluster.proxy(server.port)
    node = cluster.node(proxy, "job", token_file=str(own))
    node.joined(1)
    new, _ = keys.master()
    keys.rewrite(guarded.file, new)
    guarded.server.reload()
    keys.rewrite(own, new)
    proxy.drop()
    server.logged("node_resumed")
    assert node.number == 1
    assert not node.events("refused")


@pytest.mark.slow
@pytest.mark.torch
def test_t2_a_job_with_a_run_token_survives_a_loss(cluster: Cluster, guarded: Guarded) -> None:
    conf = {"token_file": str(guarded.keys.of_run(guarded.master, "job"))}
    agents = cluster.agents(2, guarded.server, "job", "1:2", "gloo", "hold", restarts=3, conf=conf)
    in_world(agents, 2, event="gloo")
    agents[0].kill()
    agents[1].in_world(1, event="gloo")


@pytest.mark.torch
def test_torchrun_reports_a_missing_token(cluster: Cluster, guarded: Guarded) -> None:
    agent = cluster.agent(guarded.server, "job", "1")
    last = agent.error()
    assert "requires authentication; this client has no token" in last
    assert "--rdzv-conf=token_file" in last


@pytest.mark.slow
@pytest.mark.torch
def test_workers_attach_with_their_agents_token(cluster: Cluster, guarded: Guarded) -> None:
    conf = {"token_file": str(guarded.keys.of_run(guarded.master, "job"))}
    agents = cluster.agents(2, guarded.server, "job", "2", "attach", conf=conf, nproc=2)
    for agent in agents:
        assert agent.wait() == 0, agent.log
        assert [row["met"] for row in agent.events("attach")] == [4, 4]


@pytest.mark.slow
@pytest.mark.torch
@pytest.mark.root
def test_t2_the_worker_store_admits_only_addresses_of_nodes(cluster: Cluster) -> None:
    net = cluster.net()
    home, near, far = (net.host(n) for n in (1, 2, 3))
    guarded = Guarded(cluster, host=home.address, prefix=home.prefix())
    conf = {"worker_store": "server", "token_file": str(guarded.file)}
    agent = cluster.agent(
        guarded.server, "job", "1", "gloo", "hold", prefix=near.prefix(), conf=conf
    )
    row = agent.in_world(1, event="gloo")
    knock = f"""
import socket, sys
s = socket.create_connection((sys.argv[1], int(sys.argv[2])), 5)
s.sendall({HELLO!r} + b'\\x07\\x02\\0\\0\\0')
s.settimeout(5)
print(s.recv(4) or 'closed')
"""
    to = (row["MASTER_ADDR"], row["MASTER_PORT"])

    def knocks(prefix: list[str]) -> str:
        done = execute(*prefix, sys.executable, "-c", knock, *to)
        return done.stdout.strip() or done.stderr.splitlines()[-1]

    stranger = knocks(far.prefix())
    assert stranger == "closed" or "reset" in stranger
    assert knocks(near.prefix()) == repr(b"\x02\0\0\0")
    assert f"peer={far.address}" in guarded.server.logged("store_client_closed")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (("--tcpstore",), "--tcpstore cannot be combined with --token-file"),
        (("--insecure-no-auth",), "contradict each other"),
        (("--tls-key", "k"), "need --tls-cert"),
    ],
)
def test_t2_unsafe_flags_are_refused(cluster: Cluster, flags: tuple[str, ...], text: str) -> None:
    keys = Keys(cluster.folder)
    _, path = keys.master()
    (line,) = refusal("--token-file", str(path), *flags).splitlines()
    assert text in line


@pytest.mark.slow
def test_t19_wrong_proofs_do_not_lock_out_an_address(cluster: Cluster, guarded: Guarded) -> None:
    wrong = guarded.keys.file(Token(EVERYTHING, os.urandom(32)))
    for _ in range(3):
        assert guarded.server.rdzv("status", token_file=str(wrong)).returncode == 1
    assert guarded.server.rdzv("status").returncode == 0
    shown = guarded.server.rdzv("status", "-o", "json")
    assert '"denied": 3' in shown.stdout


@pytest.mark.slow
def test_a_token_adds_only_a_ticket_to_the_hello(cluster: Cluster) -> None:
    heard: list[bytes] = []
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.settimeout(20)
        endpoint = f"127.0.0.1:{listening.getsockname()[1]}"
        keys = Keys(cluster.folder)
        _, path = keys.master()
        for token in ("", str(path)):
            node = cluster.node(
                endpoint, "job", token_file=token, node_id="n", name="n", connect_timeout_s=20
            )
            conn, _ = listening.accept()
            with conn:
                conn.settimeout(20)
                heard.append(conn.recv(65536))
            node.kill()
    plain, guarded = (
        codec.decode_request(data[PREAMBLE_BYTES + LENGTH_BYTES :])[1] for data in heard
    )
    assert isinstance(plain, HelloNode)
    assert isinstance(guarded, HelloNode)
    assert b"ticket" not in heard[0]
    assert replace(guarded, ticket=None, incarnation=plain.incarnation) == plain
