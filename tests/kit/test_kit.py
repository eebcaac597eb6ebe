"""Tests of the kit's own checks. If these were broken, other tests would pass for no reason."""

import base64
import os
import socket
from pathlib import Path

import pytest

from tests.kit import leaks, netns
from tests.kit.cluster import Cluster
from tests.kit.live_run import RUN, live_run
from tests.kit.peer import Peer


def test_a_noted_secret_is_found_in_any_encoding(tmp_path: Path) -> None:
    secret = bytes(range(128, 160))
    forms = [secret, secret.hex().encode(), base64.b64encode(b"x" + secret), repr(secret).encode()]
    for number, form in enumerate([b"harmless", *forms]):
        (tmp_path / str(number)).write_bytes(form)
    with leaks.noting() as search:
        leaks.note(secret)
        assert [path.name for path in search().files(tmp_path)] == ["1", "2", "3", "4"]


def test_the_live_run_notices_a_lost_node(cluster: Cluster) -> None:
    server = cluster.server()
    with pytest.raises(AssertionError, match="heart0"), live_run(cluster, server, timed=False):
        Peer(server).node(RUN, "heart0").close()


@pytest.mark.root
def test_a_private_network_has_its_own_ports_until_the_block_ends() -> None:
    outside = os.readlink("/proc/thread-self/ns/net")
    with socket.create_server(("127.0.0.1", 0)) as taken, netns.private_network():
        if os.readlink("/proc/thread-self/ns/net") == outside:
            pytest.skip("needs root (namespaces)")
        socket.create_server(taken.getsockname()).close()
    assert os.readlink("/proc/thread-self/ns/net") == outside
