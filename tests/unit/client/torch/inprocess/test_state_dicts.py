"""torchdata's loaders keep their position, however often `elastic` reads and hands it on."""

import itertools
import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
from torchdata import nodes
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from rdzv.torch.inprocess.parts import Parts

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:.*set_vital")]

SAMPLES = 8


class Pickling(StatefulDataLoader):
    """It has a format of its own, as torchtitan's has."""

    def state_dict(self) -> dict[str, bytes]:
        return {"mine": pickle.dumps(super().state_dict())}

    def load_state_dict(self, state: dict[str, bytes]) -> None:
        super().load_state_dict(pickle.loads(state["mine"]))


def make(kind: Any = StatefulDataLoader) -> Any:
    samples = list(range(SAMPLES))
    sampler = StatefulDistributedSampler(samples, num_replicas=1, rank=0, shuffle=False)
    return kind(samples, batch_size=1, sampler=sampler)


def make_nodes() -> Any:
    return nodes.Loader(nodes.IterableWrapper(range(SAMPLES)))


def hidden(loader: Any) -> Any:
    return SimpleNamespace(
        state_dict=lambda: {"data": loader.state_dict()},
        load_state_dict=lambda state: loader.load_state_dict(state["data"]),
    )


@pytest.mark.parametrize("new", [make, lambda: make(Pickling), make_nodes])
@pytest.mark.parametrize("held", [lambda loader: loader, hidden], ids=["bare", "hidden"])
@pytest.mark.parametrize("read", [0, 3])
def test_a_position_is_handed_on_by_ranks_that_have_not_read_a_batch(
    new: Callable[[], Any], held: Callable[[Any], Any], read: int
) -> None:
    loaders = [new() for _ in range(3)]
    if read:
        assert len(list(itertools.islice(loaders[0], read))) == read
    for sender, receiver in itertools.pairwise(Parts([held(one)]) for one in loaders):
        rest = sender.capture().rest
        sender.load_rest(rest)
        receiver.load_rest(rest)
    for loader in loaders:
        assert [int(batch) for batch in loader] == list(range(read, SAMPLES))
        assert [int(batch) for batch in loader] == list(range(SAMPLES))


def test_reading_the_state_starts_no_loader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its processes would read ahead, and with the sampler from before the block."""
    loader = make()
    monkeypatch.setattr(loader, "_get_iterator", lambda: pytest.fail("it has started"))
    parts = Parts([hidden(loader)])
    parts.load_rest(parts.capture().rest)


def test_the_script_still_gets_a_whole_state_for_its_checkpoint() -> None:
    loader = make()
    Parts([loader]).capture()
    assert loader.state_dict()["_num_yielded"] == 0
