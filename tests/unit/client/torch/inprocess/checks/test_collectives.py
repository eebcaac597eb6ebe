"""A `state_dict()` must not call a collective."""

import gc
from collections.abc import Callable, Iterator

import pytest
import torch
import torch._dynamo  # A dispatch mode would import it, which sets a variable.
import torch.distributed as dist

from rdzv.torch.inprocess.checks.collectives import refuse_collectives
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.groups import CollectiveMark
from tests.unit.client.torch.inprocess.alone import init_alone

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def group() -> Iterator[None]:
    init_alone()
    yield
    dist.destroy_process_group()
    gc.collect()  # A traceback keeps the group.


class Counter:
    def __init__(self, read: Callable[[], object]) -> None:
        self._read = read

    def state_dict(self) -> dict[str, object]:
        return {"value": self._read()}

    def load_state_dict(self, state: object) -> None:
        pass


@pytest.mark.parametrize(
    "read",
    [
        lambda: dist.all_reduce(torch.ones(1)),
        lambda: dist.all_gather_object([None], 1),
        lambda: dist.barrier(),
    ],
    ids=["all_reduce", "all_gather_object", "barrier"],
)
def test_a_collective_is_refused_before_it_begins(read: Callable[[], object]) -> None:
    parts, mark = Parts([Counter(read)]), CollectiveMark()
    mark.set()
    with pytest.raises(TypeError, match=r"Counter.state_dict\(\) calls a collective"):
        refuse_collectives(parts)
    assert not mark.passed()
    read()
    assert mark.passed()


def test_a_state_may_compute_and_ask_for_its_rank() -> None:
    refuse_collectives(Parts([Counter(lambda: int(torch.ones(2).sum()) + dist.get_rank())]))


def test_a_state_may_call_compiled_code() -> None:
    double = torch.compile(lambda one: 2 * one, backend="eager", fullgraph=True)
    counter = Counter(lambda: 0)
    parts = Parts([counter])
    counter._read = lambda: double(torch.ones(1))
    refuse_collectives(parts)
