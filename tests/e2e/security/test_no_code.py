"""T7, B40c: data from clients is never executed, and is returned unchanged."""

import ast
import base64
import os
import pickle
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec import inspect

from rdzv import Client
from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import REQUESTS, Barrier, Error, Goodbye, KvSet
from tests.kit.cluster import Cluster
from tests.kit.peer import Peer, world
from tests.kit.processes import ROOT
from tests.kit.wait import TIMEOUT_S

PRODUCT = ("server", "client", "proto")

FORBIDDEN_MODULES = {
    "pickle", "_pickle", "cPickle", "marshal", "shelve", "dill", "cloudpickle", "joblib",
    "jsonpickle", "yaml", "msgpack", "code", "codeop", "runpy", "imp",
}  # fmt: skip
FORBIDDEN_CALLS = {"eval", "exec", "compile", "__import__", "execfile", "input"}
FORBIDDEN_METHODS = {
    ("pickle", "loads"), ("torch", "load"), ("os", "system"), ("os", "popen"),
    ("subprocess", "getoutput"),
}  # fmt: skip
HOOKS = {"ext_hook", "dec_hook", "object_hook", "object_pairs_hook", "shell"}
"""Arguments that let data choose code."""


class Canary:
    """Creates a folder when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)

    def __reduce__(self) -> tuple[object, ...]:
        return os.mkdir, (self._path,)


@pytest.fixture
def canary(cluster: Cluster) -> Iterator[Path]:
    """Provide the path of a folder that must never be created."""
    path = Path(tempfile.gettempdir()) / f"canary-{cluster.marker}"
    yield path
    left = path.exists()
    if left:
        path.rmdir()
    assert not left, "something was executed"


def pickles(path: Path) -> list[bytes]:
    return [pickle.dumps(Canary(path), protocol) for protocol in range(pickle.HIGHEST_PROTOCOL + 1)]


def texts(path: Path) -> list[str]:
    """Return valid names that an evaluator, a template, a shell or a decoder would execute."""
    return [
        f"__import__('os').mkdir('{path}')",
        f"{{{{ ''.__class__.__mro__ }}}} $(mkdir {path})",
        f"`mkdir {path}`;mkdir {path}|| & %s %n {{0}}",
        base64.b64encode(pickle.dumps(Canary(path), 4)).decode()[:128],
    ]


def test_the_canary_works(canary: Path) -> None:
    for data in pickles(canary):
        pickle.loads(data)
        assert canary.is_dir()
        canary.rmdir()


@pytest.mark.slow
def test_b40c_pickles_and_code_come_back_unchanged(cluster: Cluster, canary: Path) -> None:
    """T7: They are used as keys, values, names, run ids and barrier payloads."""
    server = cluster.server("--tcpstore")
    for run in texts(canary):
        assert len(run) <= 128
        clients = [
            cluster.client(server, run, min_nodes=2, name=run, node_id=f"{run[:120]}#{i}")
            for i in range(2)
        ]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda client: client.join(TIMEOUT_S), clients))
        _exchange(clients, run, pickles(canary))
        shown = [server.rdzv("status", run), server.rdzv("status")]
        assert [done.returncode for done in shown] == [0, 0]
        assert run in shown[0].stdout + shown[1].stdout
        assert not canary.exists()


def _exchange(clients: list[Client], text: str, payloads: list[bytes]) -> None:
    """Pass each payload between the members, through keys and through a barrier."""
    first, second = (client.generation for client in clients)
    assert first is not None
    assert second is not None
    for data in payloads:
        first.kv.set(text, data)
        assert second.kv.get(text, timeout=10) == data
        clients[0].kv.set(text, data)
        assert clients[1].kv.get(text, timeout=10) == data
        with ThreadPoolExecutor(1) as pool:
            other = pool.submit(second.barrier, text, payload=data, timeout=20)
            assert list(first.barrier(text, payload=data, timeout=20).payloads) == [data, data]
            assert list(other.result().payloads) == [data, data]


def test_b40c_a_pickle_is_not_a_valid_name(cluster: Cluster, canary: Path) -> None:
    """T7: Every pickle contains control characters, which names must not have."""
    server = cluster.server()
    for data in pickles(canary):
        name = data.decode("latin-1")
        for field in ("run", "node_id", "name", "client"):
            with Peer(server) as peer:
                reply = peer.hello("r", "n", **{field: name})
                assert isinstance(reply, Error), field
                assert reply.code == ErrorCode.MALFORMED
        with world(server, f"p{len(data)}", 1) as ((node,), (joined,)):
            ask = Barrier(fence=joined.fence, name=name, timeout_ms=100)
            assert node.refused(ask).code == ErrorCode.MALFORMED
            node.ask(KvSet(fence=joined.fence, key=name[:1024], value=data))
    assert "name=" in server.log


def test_a_pickle_is_not_a_valid_frame(cluster: Cluster, canary: Path) -> None:
    """T7: The TCPStore protocol does not load it either."""
    server = cluster.server("--tcpstore")
    for data in pickles(canary):
        with Peer(server) as peer:
            peer.send(data)
            assert not peer.read_to_end(10)
        with Peer(server).admin() as peer:
            peer.send(len(data).to_bytes(4, "big") + data)
            said = peer.next()
            assert said is not None
            assert isinstance(said[1], Goodbye | Error)
        with Peer(server) as peer:
            hello = b"\x00\xce\xf7\x85\x3c"
            size = len(data).to_bytes(8, "little")
            peer.send(hello + b"\x01" + size + data + size + data + b"\x03" + size + data)
            got = b""
            peer.sock.settimeout(10)
            while len(got) < 8 + len(data):
                got += peer.sock.recv(65536)
            assert got == size + data
    server.logged("foreign_protocol")


def _modules() -> list[Path]:
    found = [path for folder in PRODUCT for path in sorted((ROOT / folder).rglob("*.py"))]
    assert len(found) > 50
    return found


def _imports(tree: ast.AST) -> set[str]:
    names: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            names.add(node.module)
    return {name.partition(".")[0] for name in names}


def _faults(tree: ast.AST) -> list[str]:
    found = [f"imports {name}" for name in sorted(_imports(tree) & FORBIDDEN_MODULES)]
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call):
            continue
        match node.func:
            case ast.Name(id=name) if name in FORBIDDEN_CALLS:
                found.append(f"calls {name}")
            case ast.Attribute(value=ast.Name(id=owner), attr=name):
                if (owner, name) in FORBIDDEN_METHODS:
                    found.append(f"calls {owner}.{name}")
            case _:
                pass
        found += [f"passes {word.arg}" for word in node.keywords if word.arg in HOOKS]
    return found


def test_nothing_in_the_product_can_execute_what_arrives() -> None:
    """T7: The source of the three packages uses no pickle, marshal, eval or decoder hook."""
    faults = {
        str(path.relative_to(ROOT)): found
        for path in _modules()
        if (found := _faults(ast.parse(path.read_text())))
    }
    assert not faults


def _types_inside(of: inspect.Type) -> Iterator[inspect.Type]:
    """Yield a type and all types nested in it."""
    yield of
    for name in of.__struct_fields__:
        value = getattr(of, name)
        for part in value if isinstance(value, tuple) else (value,):
            if isinstance(part, inspect.Field):
                part = part.type
            if isinstance(part, inspect.Type):
                yield from _types_inside(part)


def test_every_field_of_a_request_is_typed_and_bounded() -> None:
    """T7, T9: A client cannot make the decoder build arbitrary objects."""
    loose = (
        inspect.AnyType,
        inspect.DictType,
        inspect.FloatType,
        inspect.ExtType,
        inspect.RawType,
        inspect.CustomType,
    )
    for op, kind in REQUESTS.items():
        for part in _types_inside(inspect.type_info(kind)):
            assert not isinstance(part, loose), (op, part)
            if isinstance(part, inspect.StrType | inspect.BytesType | inspect.ListType):
                assert part.max_length is not None, (op, part)
