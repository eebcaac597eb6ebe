"""Turns a state dict into bytes and tensors, and broadcasts them.

It does not use pickle, so a peer's data can never run code.
"""

import hashlib
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
import torch.distributed as dist
from torch.torch_version import TorchVersion

CHUNK_BYTES = 64 * 1024 * 1024
"""One broadcast. It is large enough to fill a link, and small enough for a full GPU."""

ROW_BYTES = 32 * 1024
"""A checksum folds the state into rows this long. That leaves the host 32,768 sums for each GiB."""

CACHED_BYTES = 1024 * 1024
"""A CPU sums up this much at a time. It stays in the cache between the copy and the sums."""

INT_BITS_MAX = 63
"""MessagePack has no larger integers."""

_PLAIN = {type(None), bool, float, bytes}
_SURROGATE = re.compile("[\ud800-\udfff]")
_COLLECTIONS = {kind.__name__: kind for kind in (torch.Size, list, tuple, set, frozenset)}
_MAPPINGS = {kind.__name__: kind for kind in (Counter, OrderedDict, dict, frozendict)}
_FACTORIES = {str(kind): kind for kind in (int, float, list, set, dict, deque, Counter)}
_DTYPES = {str(one): one for one in vars(torch).values() if isinstance(one, torch.dtype)}
_FROM_TEXT: dict[str, Callable[[str], object]] = {
    "int": int,
    "complex": complex,
    "str": str,
    "path": Path,
    "version": TorchVersion,
    "dtype": _DTYPES.__getitem__,
}


class Packed(NamedTuple):
    """A value without its tensors, and those tensors. They are not copied."""

    tree: bytes
    tensors: list[torch.Tensor]


def is_sharded(tensor: torch.Tensor) -> bool:
    """Recognize a DTensor without importing its package, which takes a second."""
    return hasattr(tensor, "device_mesh")


def is_array(value: object) -> bool:
    return isinstance(value, getattr(sys.modules.get("numpy"), "ndarray", ()))


def layout_of(tensor: Any) -> str:
    """Describe how a DTensor is split, in terms that do not depend on the number of replicas."""
    return f"{tensor.device_mesh.mesh_dim_names} {tensor.placements}"


def in_memory_order(tensor: torch.Tensor) -> torch.Tensor:
    """Return a view that is contiguous if the tensor has neither gaps nor overlaps."""
    return tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))


def pack(value: object, where: str) -> Packed:
    """Pack a value, or raise a TypeError that names the part which cannot be sent."""
    tensors: list[torch.Tensor] = []
    return Packed(msgspec.msgpack.encode(_encode(value, tensors, where)), tensors)


def _encode(value: Any, tensors: list[torch.Tensor], where: str) -> object:
    def inner(item: Any, key: object) -> object:
        kind = type(item)  # A history may have a million plain values, and none needs its name.
        if kind in _PLAIN or (kind is int and item.bit_length() <= INT_BITS_MAX):
            return item
        is_plain_text = kind is str and item.isascii()
        return item if is_plain_text else _encode(item, tensors, f"{where}[{key!r}]")

    if isinstance(value, torch.Tensor) and (value.is_quantized or value.is_nested):
        raise TypeError(
            f"elastic() cannot send {where}, which is quantized or nested. If it never changes, "
            "keep it outside the objects that you pass"
        )
    if isinstance(value, torch.Tensor):
        return _encode_any_tensor(value, tensors, where)
    if isinstance(value, deque):
        return ["deque", _encode(list(value), tensors, where), value.maxlen]
    if isinstance(value, defaultdict) and value.default_factory in _FACTORIES.values():
        return ["defaultdict", _encode(dict(value), tensors, where), str(value.default_factory)]
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        origin = type(value).__module__, type(value).__name__
        return ["namedtuple", _encode(list(value), tensors, where), *origin]
    for name, kind in _COLLECTIONS.items():
        if isinstance(value, kind):
            return [name, [inner(item, index) for index, item in enumerate(value)]]
    for name, mapping in _MAPPINGS.items():
        # A subclass of dict gets its class back from the original. That of a frozen one cannot.
        if isinstance(value, mapping) and (isinstance(value, dict) or type(value) is mapping):
            items = [(inner(key, key), inner(item, key)) for key, item in value.items()]
            versions = getattr(value, "__dict__", {}).get("_metadata")  # Keys may be attributes.
            return [name, items, inner(versions, "_metadata")]
    return _encode_leaf(value, where)


def _encode_any_tensor(value: torch.Tensor, tensors: list[torch.Tensor], where: str) -> object:
    """A subclass, such as torchao's 8-bit state, may lack the operations that sending needs."""
    if value.layout not in (torch.strided, torch.sparse_coo):
        raise TypeError(
            f"elastic() cannot send {where}, which has the layout {value.layout}. Use a dense or "
            "COO tensor, or a buffer with persistent=False"
        )
    if type(value) in (torch.Tensor, torch.nn.Parameter) or is_sharded(value):
        return _encode_tensor(value.detach(), tensors)
    try:
        node = _encode_tensor(value.detach(), tensors)
        bytes_of(tensors[-1])
    except RuntimeError as error:
        raise TypeError(
            f"elastic() cannot send {where}, because a {type(value).__qualname__} does not show "
            "its bytes. Use a library or a setting that keeps plain tensors"
        ) from error
    return node


def _encode_tensor(value: Any, tensors: list[torch.Tensor]) -> object:
    if is_sharded(value):
        local = _encode_tensor(value._local_tensor.detach(), tensors)
        return ["shard", local, layout_of(value), list(value.shape), value.stride()]
    if value.is_sparse:
        parts = [_encode_tensor(one, tensors) for one in (value._indices(), value._values())]
        return ["sparse", *parts, list(value.shape), value.is_coalesced()]
    # A fused optimizer walks through a weight and its moments in the order of their memory. So a
    # format such as channels_last is part of the state.
    in_order = in_memory_order(value)
    is_dense = value.dim() > 1 and value.numel() and in_order.is_contiguous()
    tensors.append(in_order if is_dense else value)
    node = ["tensor", len(tensors) - 1, value.is_cuda]
    return ["strided", node, list(value.shape), value.stride()] if is_dense else node


def _encode_text(text: str) -> str | bytes:
    """Python keeps a file name that is not UTF-8 with surrogates, which MessagePack refuses."""
    return text.encode(errors="surrogatepass") if _SURROGATE.search(text) else text


def _decode_text(text: str | bytes) -> str:
    return text if isinstance(text, str) else text.decode(errors="surrogatepass")


def _encode_leaf(value: Any, where: str) -> object:
    kind = type(value)
    if kind is complex or (kind is int and value.bit_length() > INT_BITS_MAX):
        return [kind.__name__, str(value)]
    if kind is int or kind in _PLAIN:
        return value
    if kind is str:
        return ["str", _encode_text(value)] if _SURROGATE.search(value) else value
    if kind is TorchVersion:
        return ["version", str(value)]
    if isinstance(value, Path | torch.dtype):
        return ["path" if isinstance(value, Path) else "dtype", _encode_text(str(value))]
    if kind.__module__ == "numpy" and hasattr(value, "dtype") and value.dtype.kind in "biufcSU":
        return ["numpy", value.tobytes(), value.dtype.str, value.shape, is_array(value)]
    raise TypeError(
        f"elastic() cannot send {where}, which is a {kind.__qualname__}. State consists of "
        "tensors, arrays, numbers, strings and containers of them. Pass an object that has "
        "state_dict() as an argument of its own, and leave it out of any other state_dict()"
    )


def unpack(packed: Packed, examples: Mapping[str, Any], *, to_gpu: bool) -> Any:
    """Rebuild a value. `examples` has a DTensor of this world for each layout."""

    def tensor_at(index: int, on_gpu: bool) -> torch.Tensor:
        return packed.tensors[index].cuda() if on_gpu and to_gpu else packed.tensors[index]

    def decode(node: Any) -> Any:
        match node:
            case ["tensor" | "strided" | "sparse" | "shard", *_]:
                return _decode_tensor(node, tensor_at, examples)
            case ["deque", items, length]:
                return deque(decode(items), length)
            case ["defaultdict", items, factory]:
                return defaultdict(_FACTORIES[factory], decode(items))
            case ["namedtuple", items, module, name]:
                return tuple.__new__(_named_tuple(module, name), decode(items))
            case ["numpy", data, dtype, shape, was_array]:
                import numpy

                array = numpy.frombuffer(data, dtype).reshape(shape).copy()
                return array if was_array else array[()]
            case [name, str() | bytes() as text]:
                return _FROM_TEXT[name](_decode_text(text))
            case [name, items]:
                return _COLLECTIONS[name]([decode(item) for item in items])
            case [name, items, metadata]:
                made: Any = _MAPPINGS[name]({decode(key): decode(item) for key, item in items})
                if metadata is not None:  # A module keeps the versions of its layers there.
                    made._metadata = decode(metadata)
                return made
            case _:
                return node

    return decode(msgspec.msgpack.decode(packed.tree))


def _decode_tensor(
    node: Any, tensor_at: Callable[[int, bool], torch.Tensor], examples: Mapping[str, Any]
) -> Any:
    match node:
        case ["strided", (_, index, on_gpu), shape, stride]:
            return tensor_at(index, on_gpu).as_strided(shape, stride)
        case ["sparse", *parts, shape, coalesced]:
            indices, values = (_decode_tensor(one, tensor_at, examples) for one in parts)
            made = torch.sparse_coo_tensor(indices, values, shape, check_invariants=True)
            return made._coalesced_(coalesced)
        case ["shard", local, layout, shape, stride]:
            if (like := examples.get(layout)) is None:
                raise TypeError(
                    "elastic() can send sharded tensors only in modules and optimizers, and only "
                    f"if a parameter has their layout ({layout})"
                )
            return type(like).from_local(
                _decode_tensor(local, tensor_at, examples), like.device_mesh, like.placements,
                shape=torch.Size(shape), stride=tuple(stride),
            )  # fmt: skip
        case _:
            return tensor_at(*node[1:])


def _named_tuple(module: str, name: str) -> type[tuple[Any, ...]]:
    """Find a class without importing or calling anything."""
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return kind if isinstance(kind, type) and issubclass(kind, tuple) else tuple


class _Contents(NamedTuple):
    tree: bytes
    tensors: list[tuple[list[int], str, bool]]
    """The shape and type of each, and whether it belongs on the GPU."""


class Courier:
    """Broadcasts packed values.

    Args:
        check: Raises if a collective so far may have been aborted.
        run: Calls a collective with the other arguments, and may leave it unfinished.
    """

    def __init__(
        self, device: torch.device, check: Callable[[], None], run: Callable[..., None]
    ) -> None:
        self._device, self._check, self._run = device, check, run

    def gather(self, numbers: tuple[int, ...]) -> list[list[int]]:
        """Return the numbers of all ranks."""
        mine = torch.tensor(numbers, device=self._device)
        rows = [torch.empty_like(mine) for _ in range(dist.get_world_size())]
        self._run(dist.all_gather, rows, mine)
        self._check()
        return torch.stack(rows).tolist()

    def checksum(self, values: list[Packed]) -> int:
        """Sum up rows and columns on the device. A hash of all bytes is slower than a send."""
        zeros = torch.zeros(ROW_BYTES, dtype=torch.uint8, device=self._device)
        sums = [columns := zeros.clone().view(torch.int64)]
        room = zeros.new_empty(CHUNK_BYTES if zeros.is_cuda else CACHED_BYTES)
        for pieces in _chunks(values, len(room)):
            size = sum(map(len, pieces))
            padding = zeros[: -size % ROW_BYTES]
            data = room[: size + len(padding)]
            torch.cat([piece.to(self._device) for piece in (*pieces, padding)], out=data)
            rows = data.view(-1, ROW_BYTES).view(torch.int64)
            columns += rows.sum(0)
            sums.append(rows.sum(1))
        digest = hashlib.sha256(b"".join(one.tree for one in values))
        digest.update(msgspec.msgpack.encode(torch.cat(sums).tolist()))
        return int.from_bytes(digest.digest()[:7], "big")

    def send(self, values: list[Packed]) -> None:
        rank = dist.get_rank()
        header = msgspec.msgpack.encode([
            _Contents(one.tree, [(list(t.shape), str(t.dtype), t.is_cuda) for t in one.tensors])
            for one in values
        ])  # fmt: skip
        length = torch.tensor([len(header)], device=self._device).view(torch.uint8)
        self._run(dist.broadcast, length, rank)
        data = torch.frombuffer(bytearray(header), dtype=torch.uint8)
        self._run(dist.broadcast, data.to(self._device), rank)
        for pieces in _chunks(values, CHUNK_BYTES):
            self._run(dist.broadcast, torch.cat([piece.to(self._device) for piece in pieces]), rank)

    def receive(self, source: int, *, keep: bool) -> list[Packed]:
        """Receive into new memory, so that this rank still has its own state if the source dies."""
        length = self._take(8, source).view(torch.int64)
        header = bytearray(int(length))
        torch.frombuffer(header, dtype=torch.uint8).copy_(self._take(len(header), source))
        contents = msgspec.msgpack.decode(header, type=list[_Contents])
        values = _allocate(contents, "meta", "meta")
        if keep:
            size = sum(tensor.nbytes for one in values for tensor in one.tensors)
            values = _allocate(contents, "cpu", self._device if self._has_room(size) else "cpu")
        for pieces in _chunks(values, CHUNK_BYTES):
            sizes = [len(piece) for piece in pieces]
            chunk = self._take(sum(sizes), source)
            if keep:
                for piece, data in zip(pieces, chunk.split(sizes), strict=True):
                    piece.copy_(data)
        return values

    def _take(self, size: int, source: int) -> torch.Tensor:
        data = torch.empty(size, dtype=torch.uint8, device=self._device)
        self._run(dist.broadcast, data, source)
        self._check()
        return data

    def _has_room(self, size: int) -> bool:
        """Leave half of the free memory, because loading a state dict may copy it."""
        return self._device.type == "cuda" and 2 * size < torch.cuda.mem_get_info(self._device)[0]


def _allocate(contents: list[_Contents], cpu: str, gpu: str | torch.device) -> list[Packed]:
    def empty(shape: list[int], dtype: str, on_gpu: bool) -> torch.Tensor:
        return torch.empty(shape, dtype=_DTYPES[dtype], device=gpu if on_gpu else cpu)

    return [Packed(one.tree, [empty(*spec) for spec in one.tensors]) for one in contents]


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    plain = tensor.resolve_conj().resolve_neg().contiguous()
    return plain.as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def is_equal(ours: Packed, theirs: Packed) -> bool:
    """Compare two values bit for bit."""
    return ours.tree == theirs.tree and all(
        (one.shape, one.dtype) == (other.shape, other.dtype)
        and torch.equal(bytes_of(one), bytes_of(other.to(one.device)))
        for one, other in zip(ours.tensors, theirs.tensors, strict=True)
    )


def _chunks(values: list[Packed], bytes_max: int) -> Iterator[list[torch.Tensor]]:
    """Cut the bytes of all tensors into pieces, and group these into chunks."""
    pieces: list[torch.Tensor] = []
    size = 0
    for tensor in (tensor for one in values for tensor in one.tensors if tensor.numel()):
        for piece in bytes_of(tensor).split(bytes_max):
            if size + len(piece) > bytes_max:
                yield pieces
                pieces, size = [], 0
            pieces.append(piece)
            size += len(piece)
    if pieces:
        yield pieces
