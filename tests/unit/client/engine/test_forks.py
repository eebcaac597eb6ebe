"""Processes forked from one that has a client."""

import os
import socket
import subprocess
import sys

from rdzv_proto.messages import KvSet
from tests.unit.client.certificates import NAMES, Authority, server_context
from tests.unit.client.fake_server import PATIENCE_S, FakeServer

PRELUDE = """
import os, sys
from rdzv import Client
client = Client(sys.argv[1], run="llama")
"""

LIVE = """
client.join()
child = os.fork()
if child == 0:
    sys.stdin.read()  # lives until the test lets it go
    os._exit(0)
print(child, flush=True)
os._exit(0)  # Like a kill, this leaves the connection to the kernel.
"""

ASK = """
from rdzv_proto.messages import Heartbeat
client.join()
child = os.fork()
if child == 0:
    answers = []
    client._engine.submit(Heartbeat(), answers.append)
    os._exit(0 if answers else 3)
status = os.waitpid(child, 0)[1]
client.close()
sys.exit(os.waitstatus_to_exitcode(status))
"""


GO_ON = """
client.join()
child = os.fork()
if child == 0:
    os._exit(0)
os.waitpid(child, 0)
client.kv.set("k", "v")
client.close()
"""

UNUSED = """
child = os.fork()
if child == 0:
    try:
        client.connect()
    except Exception as error:
        os._exit(0 if "belongs to the process" in str(error) else 3)
    os._exit(4)
status = os.waitpid(child, 0)[1]
client.connect()
client.close()
sys.exit(os.waitstatus_to_exitcode(status))
"""


def start(code: str, address: str, **environment: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-W", "ignore", "-c", PRELUDE + code, address],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        env=os.environ | environment,
    )


def test_the_death_of_the_parent_ends_the_connection_though_a_child_lives_on() -> None:
    with FakeServer() as server, start(LIVE, server.address) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        assert server.peers[-1].gone.wait(PATIENCE_S), "the child holds the connection open"
        os.kill(child, 0)  # raises if the child is gone
        parent.stdin.close()


def test_calls_in_a_forked_child_fail() -> None:
    with FakeServer() as server, start(ASK, server.address) as parent:
        assert parent.wait(PATIENCE_S) == 0


def test_a_forked_child_does_not_end_the_tls_of_its_parent(ca: Authority) -> None:
    with (
        FakeServer(tls=server_context(ca.issue(*NAMES))) as server,
        start(GO_ON, server.address, RDZV_TLS_CA=ca.file) as parent,
    ):
        assert parent.wait(PATIENCE_S) == 0
        assert len(server.peers) == 1
        assert len(server.all(KvSet)) == 1


def test_a_client_that_was_not_used_before_the_fork_is_the_parents_too() -> None:
    with FakeServer() as server, start(UNUSED, server.address) as parent:
        assert parent.wait(PATIENCE_S) == 0
        assert len(server.peers) == 1


DIALLING = """
client._engine.start()
sys.stdin.readline()
if os.fork() == 0:
    sys.stdin.read()
os._exit(0)
"""


def test_a_child_forked_during_the_handshake_keeps_no_connection_open(ca: Authority) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(PATIENCE_S)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with start(DIALLING, address, RDZV_TLS_CA=ca.file) as parent, listener.accept()[0] as peer:
            assert parent.stdin is not None
            peer.settimeout(PATIENCE_S)
            assert peer.recv(1)
            print(file=parent.stdin, flush=True)
            while peer.recv(4096):  # This times out if the child holds the connection.
                pass
            parent.communicate(timeout=PATIENCE_S)
