"""An attacker poses as the server or as another node."""

import socket

import pytest

from rdzv import Client
from rdzv.errors import RdzvError
from rdzv_proto import codec
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Goodbye
from tests.kit import etcd
from tests.kit.cluster import Cluster
from tests.kit.keys import Keys
from tests.kit.wait import until
from tests.ports import free_port

PATIENCE_S = 30.0


def test_a_stranger_on_the_port_of_a_restarting_server_ends_no_job(cluster: Cluster) -> None:
    token = str(Keys(cluster.folder).master()[1])
    server = cluster.durable_server("--token-file", token, port=free_port())
    with Client(server.endpoint, run="job", token_file=token) as client:
        generation = client.join()
        server.kill()
        with socket.create_server((server.host, server.port)) as stranger:
            stranger.settimeout(PATIENCE_S)
            with stranger.accept()[0] as victim:
                victim.settimeout(PATIENCE_S)
                victim.sendall(codec.encode(0, Goodbye(code=ErrorCode.FENCED, message="bye")))
                while victim.recv(4096):
                    pass
        server.start()
        generation.kv.set("still", b"here")
        assert not generation.ended


@pytest.mark.slow
def test_a_client_trusts_the_real_servers_report_of_lost_state(cluster: Cluster) -> None:
    token = str(Keys(cluster.folder).master()[1])
    server = cluster.server("--token-file", token, port=free_port())
    with Client(server.endpoint, run="job", token_file=token) as client:
        first = client.join()
        server.restart()
        until(lambda: first.ended.kind == "server_restarted", PATIENCE_S, "the generation ends")
        assert client.join().fence > first.fence


@pytest.mark.slow
@pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")
def test_a_leader_without_tokens_gives_way_to_one_that_has_them(cluster: Cluster) -> None:
    token, state = str(Keys(cluster.folder).master()[1]), ("--state", cluster.etcd().state())
    good = cluster.server("--token-file", token, *state, port=free_port())
    careless = cluster.server(*state, port=free_port())
    both = f"{good.endpoint},{careless.endpoint}"
    with Client(both, run="job", token_file=token, lease_s=3) as client:
        generation = client.join()
        good.stop()
        careless.logged("all_nodes_silent")
        with pytest.raises(RdzvError, match=f"did not ask for proof of the token in {token}"):
            cluster.client(careless, "other", token_file=token).join()
        cluster.server("--token-file", token, *state, port=good.port)
        generation.kv.set("still", b"here")
        assert not generation.ended


@pytest.mark.slow
@pytest.mark.skipif(not etcd.installed(), reason="needs etcd (Debian: etcd-server)")
def test_a_standby_server_proves_its_redirect_and_refuses_a_wrong_token(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    token, wrong = (str(keys.master()[1]) for _ in range(2))
    store = cluster.etcd()
    flags = ("--token-file", token, "--state", store.state())
    leader, standby = (cluster.server(*flags, port=free_port()) for _ in range(2))
    with (
        pytest.raises(RdzvError, match="is not valid on this server"),
        Client(standby.endpoint, run="job", token_file=wrong) as stranger,
    ):
        stranger.join()
    with Client(standby.endpoint, run="job", token_file=token) as client:
        generation = client.join()
        leader.stop()
        generation.kv.set("still", b"here")
        assert not generation.ended


def test_a_holder_of_the_runs_token_cannot_take_a_made_up_node_id(cluster: Cluster) -> None:
    keys = Keys(cluster.folder)
    master, file = keys.master()
    server = cluster.server("--token-file", str(file))
    token = str(keys.of_run(master, "job"))
    with Client(server.endpoint, run="job", token_file=token) as victim:
        generation = victim.join()
        with (
            pytest.raises(RdzvError, match="was generated for another process"),
            Client(
                server.endpoint, run="job", token_file=token, node_id=victim.options.node_id
            ) as thief,
        ):
            thief.join()
        generation.kv.set("still", b"here")
