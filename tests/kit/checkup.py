"""Checks a server as an operator would: by its status, its pages and a minimal job."""

import contextlib
import http.client

from rdzv import Client
from rdzv.cli.admin import Admin
from rdzv.cli.show import server_lines
from rdzv_proto.messages import Fence
from tests.kit.server import Server

PATIENCE_S = 30.0


def job(endpoint: str, run: str = "job") -> Fence:
    """Join and leave with one node, and return the fence that it got."""
    with Client(
        endpoint,
        run=run,
        min_nodes=1,
        max_nodes=1,
        connect_timeout_s=PATIENCE_S,
        reconnect_timeout_s=PATIENCE_S,
    ) as client:
        fence = client.join(timeout=PATIENCE_S).fence
        client.leave()
    return fence


def status(endpoint: str) -> str:
    """Return the first lines of `rdzv status`."""
    with contextlib.closing(Admin(endpoint, timeout_s=PATIENCE_S)) as admin:
        return server_lines(endpoint, *admin.status())


def page(server: Server, path: str) -> str:
    """Return the status code and the text of an HTTP page."""
    port = int(server.ready["http_port"])
    with contextlib.closing(http.client.HTTPConnection(server.host, port, PATIENCE_S)) as link:
        link.request("GET", path)
        answer = link.getresponse()
        return f"{answer.status} {answer.read().decode()}"
