"""torchdata's loaders keep their position, however often `elastic` reads and hands it on."""

import itertools
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import SubsetRandomSampler
from torchdata import nodes
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import tests
from rdzv.torch.inprocess.state import positions
from rdzv.torch.inprocess.state.parts import Parts

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("ignore:.*set_vital")]

SAMPLES = 8


class Pickling(StatefulDataLoader):
    """It has a format of its own, as torchtitan's has."""

    def state_dict(self) -> dict[str, bytes]:
        return {"mine": pickle.dumps(super().state_dict())}

    def load_state_dict(self, state: dict[str, bytes]) -> None:
        super().load_state_dict(pickle.loads(state["mine"]))


class Counting(StatefulDataLoader):
    """It adds a key to the state."""

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "epoch": 0}


class CountingNodes(nodes.Loader):
    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "epoch": 0}


def make(kind: Any = StatefulDataLoader, **options: Any) -> Any:
    samples = list(range(SAMPLES))
    sampler = StatefulDistributedSampler(samples, num_replicas=1, rank=0, shuffle=False)
    return kind(samples, batch_size=1, sampler=sampler, **options)


def make_nodes(kind: Any = nodes.Loader) -> Any:
    return kind(nodes.IterableWrapper(range(SAMPLES)))


def hidden(loader: Any) -> Any:
    return SimpleNamespace(
        state_dict=lambda: {"data": loader.state_dict()},
        load_state_dict=lambda state: loader.load_state_dict(state["data"]),
    )


@pytest.mark.parametrize(
    "new",
    [
        make,
        lambda: make(Pickling),
        lambda: make(Counting),
        make_nodes,
        lambda: make_nodes(CountingNodes),
    ],
)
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


def test_the_script_can_set_its_sampler_after_the_state_was_read() -> None:
    loader = make()
    Parts([hidden(loader)]).capture()
    loader.sampler.shuffle = True
    assert [int(batch) for batch in loader] != list(range(SAMPLES))


@pytest.mark.slow
def test_a_loader_with_processes_skips_nothing_that_they_have_read_ahead() -> None:
    """It has its own process, because the helpers of `multiprocessing` would outlive the test."""
    script = (
        f"from {__name__} import Parts, make\n"
        "parts = Parts([loader := make(num_workers=2)])\n"
        "parts.capture()\n"
        "parts.load_rest(parts.capture().rest)\n"
        "print([int(batch) for batch in loader])"
    )
    root = Path(tests.__file__).parent.parent
    printed = subprocess.check_output([sys.executable, "-c", script], cwd=root, text=True)
    assert printed.strip() == str(list(range(SAMPLES)))


def test_loaders_that_have_not_started_get_one_seed() -> None:
    first, second = (StatefulDataLoader(list(range(50)), shuffle=True) for _ in range(2))
    rest = Parts([first]).capture().rest
    for loader in (first, second):
        Parts([loader]).load_rest(rest)
    assert [int(batch) for batch in first] == [int(batch) for batch in second]


def test_a_sampler_never_runs_before_the_script_reads_a_batch() -> None:
    """It may need a process group, and the loader's processes may take seconds to start."""

    class NeedsWorld:
        def __iter__(self) -> Iterator[int]:
            raise AssertionError("the loader was started")

    parts = Parts([StatefulDataLoader(list(range(SAMPLES)), sampler=NeedsWorld())])
    parts.load_rest(parts.capture().rest)


def test_the_beginning_replaces_a_position_that_a_newcomer_has_loaded() -> None:
    sender, newcomer = make(), make()
    next(iter(sender))
    newcomer.load_state_dict(sender.state_dict())
    sender.load_state_dict({})
    Parts([newcomer]).load_rest(Parts([sender]).capture().rest)
    assert [int(batch) for batch in newcomer] == list(range(SAMPLES))


def test_the_script_still_gets_a_whole_state_for_its_checkpoint() -> None:
    loader = make()
    Parts([loader]).capture()
    assert loader.state_dict()["_num_yielded"] == 0


@pytest.mark.parametrize("source", ["peer", "checkpoint"])
@pytest.mark.parametrize("keeps", [False, True])
def test_a_script_that_goes_on_with_an_old_iterator_gets_one_warning(
    monkeypatch: pytest.MonkeyPatch, keeps: bool, source: str
) -> None:
    warned: list[str] = []
    monkeypatch.setattr(positions.log, "warning", warned.append)
    parts = Parts([loader := make()])
    next(old := iter(loader))
    rest = parts.capture().rest
    if source == "peer":
        parts.load_rest(rest)
    else:
        loader.load_state_dict(loader.state_dict())
    assert [int(batch) for batch in (old if keeps else loader)] == list(range(1, SAMPLES))
    assert len(warned) == keeps


def test_a_sampler_may_get_its_generator_only_when_it_runs() -> None:
    survivor, newcomer = make(), make()
    survivor.sampler.generator = torch.Generator()
    next(iter(survivor))
    Parts([newcomer]).load_rest(Parts([survivor]).capture().rest)
    assert [int(batch) for batch in newcomer] == list(range(1, SAMPLES))


def test_a_checkpoint_may_still_have_none_for_the_loader() -> None:
    Parts([loader := make()]).capture()
    loader.load_state_dict(None)
    assert [int(batch) for batch in loader] == list(range(SAMPLES))


def test_the_owner_of_a_loader_may_hand_it_the_beginning_later() -> None:
    pending: dict[str, Any] = {}
    owner = SimpleNamespace(state_dict=dict, load_state_dict=pending.update)
    Parts([owner]).load_rest(Parts([make()]).capture().rest)
    loader = make()
    loader.load_state_dict(pending)
    assert [int(batch) for batch in loader] == list(range(SAMPLES))


def test_ranks_that_looked_at_a_batch_before_the_loop_go_on_alike() -> None:
    loaders = [StatefulDataLoader(list(range(50)), shuffle=True) for _ in range(2)]
    for loader in loaders:
        next(iter(loader))
    ranks = [Parts([loader]) for loader in loaders]
    rest = ranks[0].capture().rest
    rows = [parts.differences(rest) for parts in ranks]
    for parts in ranks:
        for bits in rows:
            parts.note_differences(bits)
        parts.load_rest(rest, as_built=True)
    first, second = ([int(batch) for batch in loader] for loader in loaders)
    assert first == second


def test_a_loader_that_has_started_hands_on_the_generator_of_its_sampler() -> None:
    samples = list(range(50))
    samplers = (SubsetRandomSampler(samples, torch.Generator().manual_seed(0)) for _ in range(2))
    survivor, newcomer = (StatefulDataLoader(samples, sampler=one) for one in samplers)
    assert len([*survivor, next(iter(survivor))]) == 51
    rest = Parts([survivor]).capture().rest
    for loader in (survivor, newcomer):
        Parts([loader]).load_rest(rest)
    assert [int(batch) for batch in survivor] == [int(batch) for batch in newcomer]
