"""State arrives as it was sent."""

import random
import warnings
from collections import Counter, defaultdict, deque
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch

from rdzv.torch.inprocess.state import packing

pytestmark = pytest.mark.torch


def new_courier() -> packing.Courier:
    return packing.Courier(torch.device("cpu"), lambda: None, lambda call, *args: call(*args))


def sent(value: object, monkeypatch: pytest.MonkeyPatch) -> Any:
    return packing.unpack(over_the_wire(packing.pack(value, "state"), monkeypatch), {}, to_gpu=True)


def over_the_wire(packed: packing.Packed, monkeypatch: pytest.MonkeyPatch) -> packing.Packed:
    wire: deque[torch.Tensor] = deque()
    courier = new_courier()
    monkeypatch.setattr(packing, "CHUNK_BYTES", 7)
    monkeypatch.setattr("torch.distributed.get_rank", lambda: 0)
    monkeypatch.setattr("torch.distributed.broadcast", lambda data, _: wire.append(data))
    for _ in range(2):
        courier.send([packed])

    def take(data: torch.Tensor, source: int) -> None:
        assert (data.dtype, data.shape) == (wire[0].dtype, wire[0].shape)
        data.copy_(wire.popleft())

    monkeypatch.setattr("torch.distributed.broadcast", take)
    courier.receive(0, keep=False)
    (packed,) = courier.receive(0, keep=True)
    assert not wire
    return packed


@pytest.mark.parametrize(
    "value",
    [
        {"step": 3, 4: (0.9, None), (1, 2): [b"x", {True}], "inf": float("inf")},
        ["tensor", 0, False],
        [
            Counter({30: 1}),
            deque([1, 2], 5),
            Path("a/b"),
            torch.bfloat16,
            torch.Size([2]),
            -(2**99),
        ],
        frozendict(root=1j, edges=(complex(-0.0, float("inf")), 0.1 + 1e-300j)),
        random.Random(1).getstate(),
        {"caf\udce9.jpg": ["café", "\ud800", Path("caf\udce9")]},
        numpy.random.default_rng(1).bit_generator.state,
        [numpy.float32(0.1), numpy.arange(6).reshape(2, 3).T],
        [torch.tensor(2.5), torch.empty(0, 3), torch.tensor([True]), torch.eye(3)[:1, 1]],
        torch.arange(24, dtype=torch.bfloat16).view(2, 3, 4).permute(2, 0, 1)[1:],
    ],
)
def test_a_value_keeps_its_types(value: object, monkeypatch: pytest.MonkeyPatch) -> None:
    assert repr(sent(value, monkeypatch)) == repr(value)


def test_the_version_of_torch_still_compares_as_a_version(monkeypatch: pytest.MonkeyPatch) -> None:
    assert sent(torch.__version__, monkeypatch) >= (2, 0)


def test_a_module_keeps_the_versions_of_its_layers(monkeypatch: pytest.MonkeyPatch) -> None:
    state = torch.nn.BatchNorm1d(2).state_dict()
    assert sent(state, monkeypatch)._metadata == state._metadata


def test_a_value_that_would_need_pickle_is_named() -> None:
    with pytest.raises(TypeError, match=r"state\['hooks'\]\[1\], which is a function"):
        packing.pack({"hooks": [1, lambda: 0]}, "state")


def test_a_frozen_dict_that_would_lose_its_class_is_refused() -> None:
    with pytest.raises(TypeError, match="which is a Config"):
        packing.pack(type("Config", (frozendict,), {})(), "state")


def test_default_dicts_and_named_tuples_keep_their_types(monkeypatch: pytest.MonkeyPatch) -> None:
    value = [defaultdict(list, loss=[0.5]), packing.Packed(b"x", [])]
    assert repr(sent(value, monkeypatch)) == repr(value)


@pytest.mark.parametrize("shape", [(2, 3, 4, 5), (2, 3, 1, 1), (1, 1, 1, 1)])
def test_a_tensor_keeps_the_order_of_its_memory(
    shape: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = torch.randn(shape)
    tensors = [plain, plain.to(memory_format=torch.channels_last), plain.permute(2, 0, 3, 1)]
    for mine, theirs in zip(sent(tensors, monkeypatch), tensors, strict=True):
        assert (mine.tolist(), mine.stride()) == (theirs.tolist(), theirs.stride())


def test_the_momentum_of_a_sparse_embedding_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    layer = torch.nn.Embedding(4, 2, sparse=True)
    layer(torch.tensor([1, 3, 1])).sum().backward()
    assert torch.equal(
        sent(layer.weight.grad, monkeypatch).to_dense(), layer.weight.grad.to_dense()
    )


def test_a_checksum_shows_a_changed_bit_and_a_changed_order() -> None:
    def of(*tensors: torch.Tensor) -> int:
        state = [torch.ones(3, dtype=torch.bool), torch.empty(0), *tensors]
        return new_courier().checksum([packing.pack(state, "")])

    weights = torch.arange(50_001.0)
    changed = weights.clone()
    changed[-1] = changed[-1].nextafter(changed[0])
    assert of(weights) == of(weights.clone())
    assert len({of(one) for one in (weights, changed, weights.roll(2), -weights)}) == 4


def test_a_checksum_shows_a_change_in_any_chunk_and_a_swap_of_two() -> None:
    def of(tensor: torch.Tensor) -> int:
        courier = new_courier()
        return courier.checksum([packing.pack(tensor, "")])

    size = packing.CACHED_BYTES // 4
    weights = torch.arange(3.0 * size)
    changed = [weights.index_fill(0, torch.tensor(at * size), -1) for at in range(3)]
    assert len({of(one) for one in (weights, weights.roll(size), *changed)}) == 5


def test_a_compressed_sparse_tensor_is_refused_with_its_layout() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch calls them beta.
        adjacency = torch.eye(2).to_sparse_csr()
    with pytest.raises(TypeError, match=r"state\['adj'\], which has the layout torch.sparse_csr"):
        packing.pack({"adj": adjacency}, "state")


def test_a_quantized_tensor_is_refused_by_name() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch has deprecated them.
        weight = torch.quantize_per_tensor(torch.ones(2), 0.1, 0, torch.qint8)
    with pytest.raises(TypeError, match=r"state\['teacher'\], which is quantized"):
        packing.pack({"teacher": weight}, "state")


def test_a_lazy_conjugate_or_negation_arrives_with_its_values(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    conjugate = torch.tensor([1 + 2j]).conj()
    assert [one.item() for one in sent([conjugate, conjugate.imag], monkeypatch)] == [1 - 2j, -2]


@pytest.mark.parametrize("shape", [(4,), (2, 2)])
def test_a_subclass_that_hides_its_bytes_is_refused_by_name(shape: tuple[int, ...]) -> None:
    class EightBits(torch.Tensor):
        @classmethod
        def __torch_function__(
            cls, function: Any, _: Any, args: Any = (), kwargs: Any = None
        ) -> Any:
            if function in (torch.Tensor.permute, torch.Tensor.as_strided):
                raise NotImplementedError
            return super().__torch_function__(function, (cls,), args, kwargs)

    with pytest.raises(TypeError, match=r"state\['moment'\], because a .*EightBits"):
        packing.pack({"moment": torch.ones(shape).as_subclass(EightBits)}, "state")
