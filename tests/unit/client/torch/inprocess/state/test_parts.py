"""The objects that `elastic` accepts."""

import collections
import copy
from collections import Counter, deque
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.
import torch.distributed as dist

from rdzv.torch import elastic
from rdzv.torch.inprocess.patches.wrapping import AROUND_DDP, watching
from rdzv.torch.inprocess.state.heap import instances
from rdzv.torch.inprocess.state.parts import Capture, Parts
from rdzv.torch.inprocess.state.state_dicts import load_module
from rdzv.torch.inprocess.worker.release import release_old_world
from tests.unit.client.torch.inprocess.alone import init_alone
from tests.unit.client.torch.inprocess.state.test_packing import over_the_wire

pytestmark = pytest.mark.torch


class AppState:
    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.state_dict = lambda: {"optimizer": optimizer.state_dict()}
        self.load_state_dict = print


def test_a_mistake_in_the_arguments_is_reported_before_the_first_world() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    for arguments, text in (
        ((model,), "needs the optimizer"),
        ((optimizer,), "needs the modules"),
        ((model, optimizer, 0), "Put plain values into a dict"),
        ((AppState(optimizer),), "this AppState holds an optimizer"),
        (({"model": model},), "as an argument of its own"),
        (({"model": model.state_dict(), "adam": optimizer.state_dict()},), "does not follow"),
    ):
        with pytest.raises((TypeError, ValueError), match=text):
            elastic(*arguments)


def test_a_dict_may_hold_snapshots_of_the_model_and_the_optimizer() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    best = {"model": model.state_dict(), "adam": optimizer.state_dict()}
    assert Parts([copy.deepcopy(best)]).capture().rest
    assert Parts([model, optimizer, best]).capture().rest


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("timeout", timedelta(0)),
        ("timeout", timedelta(seconds=-1)),
        ("timeout", timedelta(microseconds=600)),
        ("timeout", 600),
        ("backend", 0),
        ("backend", ["gloo"]),
        ("load", "fit.pt"),
    ],
)
def test_a_senseless_option_is_named_before_the_first_world(name: str, value: Any) -> None:
    with pytest.raises((TypeError, ValueError), match=f"^{name} must be"):
        elastic(**{name: value})


@pytest.mark.parametrize("kind", [list, deque, set, Counter, torch.tensor, numpy.array])
def test_a_dict_is_filled_in_place(kind: Any) -> None:
    alias = kind([9, 8])
    mine = {"recent": alias, "old": 1}
    Parts([mine]).load_rest(Parts([{"recent": kind([1, 2])}]).capture().rest)
    assert repr(alias) == repr(kind([1, 2]))
    assert mine == {"recent": alias}


class Average:
    def __init__(self) -> None:
        self.weight = torch.randn(1, 2)

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"weight": self.weight}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.weight.copy_(state["weight"])


@pytest.mark.parametrize("owner", ["model", "object", "optimizer"])
@pytest.mark.parametrize("best", ["reference", "fresh copy", "old copy"])
def test_s39_a_newcomer_refers_to_its_weights_only_where_the_sender_does(
    owner: str, best: str
) -> None:
    def build() -> tuple[Parts, dict[str, Any], torch.Tensor]:
        model, average, loose = torch.nn.Linear(2, 1), Average(), torch.randn(2, requires_grad=True)
        weight = {"model": model.weight, "object": average.weight, "optimizer": loose}[owner]
        kept = {"best": {"weight": weight.detach()}, "loose": [loose]}
        optimizer = torch.optim.SGD([*model.parameters(), loose])
        return Parts([model, optimizer, average, kept]), kept, weight.detach()

    (running, kept, weight), (new, _, new_weight) = build(), build()
    if best != "reference":
        kept["best"] = {"weight": weight + (best == "old copy")}
    new.load_weights(running.capture().weights)
    new.load_rest(copy.deepcopy(running.capture().rest))
    running.load_rest(running.capture().rest)
    for one in (weight, new_weight):
        one.mul_(2)
    assert repr(new.capture()) == repr(running.capture())
    assert torch.equal(weight, new_weight)


@pytest.mark.parametrize("kind", [list, Counter, torch.tensor, numpy.array])
@pytest.mark.parametrize("last", [1, 5])
def test_one_object_under_two_keys_is_split_if_the_sender_has_two(kind: Any, last: int) -> None:
    mine, theirs = dict.fromkeys("ab", kind([9])), {"a": kind([1]), "b": kind([last])}
    Parts([mine]).load_rest(Parts([theirs]).capture().rest)
    assert repr(mine) == repr(theirs)
    assert mine["a"] is not mine["b"]


def test_s39_a_snapshot_does_not_overwrite_an_object_that_hands_out_its_own_dict() -> None:
    class Open(Average):
        def state_dict(self) -> dict[str, torch.Tensor]:
            return vars(self)

    average, running = Open(), Open()
    mine, theirs = {"best": average.state_dict()}, {"best": Average().state_dict()}
    Parts([average, mine]).load_rest(Parts([running, theirs]).capture().rest)
    assert repr((mine, average.weight)) == repr((theirs, running.weight))


def test_an_optimizer_that_wraps_another_keeps_its_own_state() -> None:
    class Lookahead(Average, torch.optim.Optimizer):
        optimizer = torch.optim.SGD([torch.ones(1)])

    running, new = Lookahead(), Lookahead()
    Parts([new, {}]).load_weights(Parts([running, {}]).capture().weights)
    assert torch.equal(new.weight, running.weight)


def test_a_newcomer_freezes_the_layers_that_the_sender_has_frozen() -> None:
    theirs, mine = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    running, new = (Parts([one, torch.optim.SGD(one.parameters())]) for one in (theirs, mine))
    theirs.weight.requires_grad = mine.bias.requires_grad = False
    new.load_weights(running.capture().weights)
    assert (mine.weight.requires_grad, mine.bias.requires_grad) == (False, True)


def test_the_script_can_keep_a_parameter_group() -> None:
    models = [torch.nn.Linear(1, 1) for _ in range(2)]
    mine, theirs = (torch.optim.SGD(one.parameters(), lr) for lr, one in enumerate(models, 1))
    groups, group = mine.param_groups, mine.param_groups[0]
    Parts([models[0], mine]).load_weights(Parts([models[1], theirs]).capture().weights)
    assert mine.param_groups is groups
    assert groups[0] is group
    assert group["lr"] == 2


class Hiding(torch.optim.Optimizer):
    """It shares its groups with an inner optimizer, as timm's Lookahead does."""

    def __init__(self, inner: torch.optim.Optimizer) -> None:
        self.inner, self.param_groups, self.state = inner, inner.param_groups, inner.state

    def state_dict(self) -> dict[str, Any]:
        return self.inner.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.inner.load_state_dict(state_dict)
        self.param_groups = self.inner.param_groups


def test_a_schedule_still_reaches_an_optimizer_that_a_wrapper_hides() -> None:
    model = torch.nn.Linear(1, 1)
    mine, theirs = (Hiding(torch.optim.SGD(model.parameters(), lr)) for lr in (1, 2))
    Parts([model, mine]).load_weights(Parts([model, theirs]).capture().weights)
    mine.param_groups[0]["lr"] *= 3
    assert mine.inner.param_groups[0]["lr"] == 6
    assert mine.state is mine.inner.state


@pytest.mark.parametrize("behind", [True, False])
@pytest.mark.parametrize("replaced", [True, False])
def test_s39_a_setting_is_the_scripts_own_tensor_exactly_where_the_senders_is(
    behind: bool, replaced: bool
) -> None:
    def build() -> tuple[Parts, torch.Tensor, list[dict[str, Any]]]:
        model, rate = torch.nn.Linear(1, 1), torch.tensor(1.0)
        optimizer = torch.optim.SGD([{"params": [one]} for one in model.parameters()], rate)
        return Parts([model, optimizer]), rate, optimizer.param_groups

    sender, other = build(), build()
    sender[1].fill_(2)
    if replaced:
        sender[2][1]["lr"] = torch.tensor(5.0)
    sent = sender[0].capture()
    if behind:
        other[0].load_weights(sent.weights)
    for (parts, rate, groups), rest in ((other, copy.deepcopy(sent.rest)), (sender, sent.rest)):
        parts.load_rest(rest)
        rate.add_(1)
        assert [group["lr"] for group in groups] == [3, 5 if replaced else 3]


@pytest.mark.parametrize("early", [True, False])
def test_a_layer_that_was_frozen_after_wrapping_stays_in_the_reducer(early: bool) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(1, 1, bias=False) for _ in range(3)))
    model[0].requires_grad_(False)
    init_alone()
    try:
        ddp = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        model[1].requires_grad_(not early)
        parts = Parts([ddp, torch.optim.SGD(model.parameters())])
        model[1].requires_grad_(False)
        parts.rewrap()
        assert len(ddp.reducer._get_local_used_map()) == 2
        assert [one.requires_grad for one in model.parameters()] == [False, False, True]
        release_old_world(parts)
    finally:
        dist.destroy_process_group()


@pytest.mark.usefixtures("watched_models")
@pytest.mark.parametrize(("finds_unused", "reduced"), [(True, 2), (False, 1)])
def test_a_new_wrapper_reduces_a_frozen_layer_if_an_earlier_one_did(
    finds_unused: bool, reduced: int
) -> None:
    ddp = torch.nn.parallel.DistributedDataParallel
    models = [torch.nn.ParameterList(torch.ones(1) for _ in range(3)) for _ in range(2)]
    survivor, newcomer = (Parts([one, torch.optim.SGD(one.parameters())]) for one in models)
    models[0][0].requires_grad_(False)
    init_alone()
    try:
        with watching(AROUND_DDP, survivor.freezing.wrapping):
            ddp(models[0], find_unused_parameters=finds_unused)
        models[0][1].requires_grad_(False)
        newcomer.load_weights(survivor.capture().weights)
        with watching(AROUND_DDP, newcomer.freezing.wrapping):
            wrapper = ddp(models[1], find_unused_parameters=finds_unused)
        buckets = wrapper.reducer._get_zeros_like_grad_buckets()
        assert sum(len(one.parameters()) for one in buckets) == reduced
        assert [one.requires_grad for one in models[1]] == [False, False, True]
        release_old_world(newcomer)
    finally:
        dist.destroy_process_group()


def test_a_newcomer_that_wrapped_in_a_later_phase_reduces_what_the_others_do() -> None:
    init_alone()
    try:
        ranks = []
        for early in (True, False):
            model = torch.nn.ParameterList(torch.ones(1) for _ in range(2))
            model[0].requires_grad_(early)
            ddp = torch.nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
            ranks.append(Parts([ddp, torch.optim.SGD(model.parameters())]))
            model[0].requires_grad_(False)
        survivor, newcomer = ranks
        newcomer.load_weights(survivor.capture().weights)
        newcomer.rewrap()
        assert len(newcomer.wrappers[0].reducer._get_local_used_map()) == 2
        release_old_world(newcomer)
    finally:
        dist.destroy_process_group()


def test_a_dict_whose_keys_are_attributes_is_a_dict() -> None:
    dotted = type("Dotted", (dict,), {"__getattr__": dict.get})
    own = dotted(step=0)
    Parts([own]).load_rest(Parts([dotted(step=7)]).capture().rest)
    assert own == {"step": 7}


class MasterCopy(torch.optim.SGD):
    def step(self) -> None:
        for weight in self.param_groups[0]["params"]:
            state = self.state[weight] or {"master": [weight.detach().float()], "kind": "fp32"}
            state["master"][0] -= 1e-3 * weight.grad.float()
            self.state[weight] = state
            weight.data.copy_(state["master"][0])


OPTIMIZERS = {
    "master": MasterCopy,
    "fused": lambda weights: torch.optim.AdamW(weights, fused=True),
    "momentum": lambda weights: torch.optim.SGD(weights, momentum=0.9),
    **{
        name: getattr(torch.optim, name) for name in ("Adam", "NAdam", "ASGD", "RMSprop", "Adagrad")
    },
}


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_s39_a_newcomer_goes_on_exactly_like_the_sender(
    name: str, dtype: torch.dtype, layout: torch.memory_format, monkeypatch: pytest.MonkeyPatch
) -> None:
    def step(parts: Parts, seed: int) -> list[Any]:
        numbers = torch.Generator().manual_seed(seed)
        for weight in parts.parameters:
            weight.grad = torch.empty_like(weight).copy_(
                torch.randn(weight.shape, generator=numbers)
            )
        parts.optimizers[0].step()
        return [tensor.tolist() for one in parts.capture().weights for tensor in one.tensors]

    models = [torch.nn.Conv2d(3, 4, 2).to(dtype, memory_format=layout) for _ in range(2)]
    running, new = (Parts([one, OPTIMIZERS[name](one.parameters())]) for one in models)
    for seed in range(3):
        step(running, seed)
    new.load_weights([over_the_wire(one, monkeypatch) for one in running.capture().weights])
    assert step(new, 3) == step(running, 3)


def test_a_newcomer_evaluates_the_layers_that_the_sender_does() -> None:
    theirs, mine = (torch.nn.Sequential(torch.nn.BatchNorm1d(1)) for _ in range(2))
    running, new = (Parts([one, torch.optim.SGD(one.parameters())]) for one in (theirs, mine))
    theirs[0].eval()
    new.load_weights(running.capture().weights)
    assert (mine.training, mine[0].training) == (True, False)


def grouped(order: list[list[int]], *loose: torch.Tensor) -> Parts:
    model = torch.nn.ParameterList(torch.randn(2) for _ in range(3))
    groups = [{"params": [*(model[at] for at in group), *loose]} for group in order[:1]]
    groups += [{"params": [model[at] for at in group]} for group in order[1:]]
    return Parts([model, torch.optim.Adam(groups), {}])


def test_s39_an_optimizer_in_another_order_gets_the_state_of_each_parameter() -> None:
    running, new = grouped([[1, 0], [2]]), grouped([[0, 1], [2]])
    for one in running.parameters:
        one.grad = torch.randn(2)
    running.optimizers[0].step()
    new.load_weights(running.capture().weights)
    for theirs, mine in zip(running.parameters, new.parameters, strict=True):
        sent, loaded = running.optimizers[0].state[theirs], new.optimizers[0].state[mine]
        assert torch.equal(sent["exp_avg"], loaded["exp_avg"])
    assert new.capture().compared()[-1].tree == running.capture().compared()[-1].tree


@pytest.mark.parametrize(("groups", "loose"), [([[1, 0], [2]], 1), ([[0, 2], [1]], 0)])
def test_s39_an_optimizer_whose_parameters_cannot_be_matched_is_refused(
    groups: list[list[int]], loose: int
) -> None:
    sent = grouped(groups, *torch.ones(loose, 1)).capture().weights
    with pytest.raises(ValueError, match="in another order"):
        grouped([[0, 1], [2]], *torch.ones(loose, 1)).load_weights(sent)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"layers": 2}, "modules is 3 here, and 2 there"),
        ({"bias": False}, "parameters is 1 here, and 2 there"),
        ({"others": 1}, "other objects with a state dict is 1 here, and 0 there"),
    ],
)
def test_a_newcomer_with_other_objects_is_told_which(change: dict[str, Any], text: str) -> None:
    def build(layers: int = 1, bias: bool = True, others: int = 0) -> Parts:
        model = torch.nn.Sequential(*(torch.nn.Linear(1, 1, bias) for _ in range(layers)))
        return Parts([model, torch.optim.SGD(model.parameters()), *[Average()] * others])

    def receive(parts: Parts, sent: Capture) -> None:
        parts.load_weights(sent.weights)
        parts.load_rest(sent.rest)

    with pytest.raises(ValueError, match=text):
        receive(build(**change), build().capture())


def test_a_newcomer_with_its_objects_in_another_order_is_told_so() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    others = [torch.optim.lr_scheduler.StepLR(optimizer, 1), torch.amp.GradScaler("cpu")]
    sent = Parts([model, optimizer, *others]).capture()
    with pytest.raises(ValueError, match=r"GradScaler misses 'scale' .* in the same order"):
        Parts([model, optimizer, *reversed(others)]).load_rest(sent.rest)


def test_the_search_for_objects_holds_no_tuple_that_is_being_filled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Sought:
        pass

    class Special(Sought):
        pass

    monkeypatch.delattr("gc.get_objects")
    found = {Sought(), Special()}
    assert set(instances(Sought)) == found


def test_a_second_process_group_from_before_the_loop_is_refused() -> None:
    init_alone()
    try:
        side = dist.new_group()
        with pytest.raises(ValueError, match="create it inside the loop"):
            elastic({})
        dist.destroy_process_group(side)
        elastic({})
    finally:
        dist.destroy_process_group()


def test_a_model_with_torchs_composable_replicate_is_refused() -> None:
    from torch.distributed._composable import replicate

    model = replicate(torch.nn.Linear(1, 1))
    with pytest.raises(ValueError, match="use DistributedDataParallel"):
        elastic(model, torch.optim.SGD(model.parameters()))


def test_a_survivor_sets_up_random_dtensors_again_as_a_newcomer_does(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """That takes a broadcast on all ranks. torch does it only on a GPU, and once in a process."""
    random = pytest.importorskip("torch.distributed.tensor._random")
    monkeypatch.setattr(random, "_rng_tracker", object())
    release_old_world(Parts(()))
    assert random._rng_tracker is None


class Tally:
    """It resets itself before it loads, and relies on the classes of its dicts."""

    def __init__(self) -> None:
        self.counts = torch.ones(2)
        self.own: dict[str, Any] = {
            "options": type("Options", (dict,), {"__getattr__": dict.__getitem__})(warm_up=3),
            "losses": collections.defaultdict(lambda: [0]),
        }

    def state_dict(self) -> dict[str, Any]:
        return {"counts": self.counts, **self.own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.counts.zero_().add_(state.pop("counts"))
        self.own["options"].clear()
        self.own = state


@pytest.mark.parametrize("is_sender", [True, False])
def test_an_object_loads_the_state_as_it_would_from_a_checkpoint(is_sender: bool) -> None:
    sender = Tally()
    sender.own["losses"]["train"].append(1)
    one = sender if is_sender else Tally()
    Parts([one]).load_rest(Parts([sender]).capture().rest)
    assert one.counts.tolist() == [1, 1]
    assert one.own["options"].warm_up == 3
    assert [one.own["losses"][name] for name in ("train", "new")] == [[0, 1], [0]]


def test_an_optimizer_that_is_passed_twice_counts_once() -> None:
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    assert Parts([model, optimizer, optimizer]).optimizers == [optimizer]


def test_a_wrapper_can_evaluate_between_two_worlds_and_shares_its_buffers_again_after() -> None:
    init_alone()
    try:
        ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(1))
        parts = Parts([ddp, torch.optim.SGD(ddp.parameters())])
        release_old_world(parts)
        assert "_sync_buffers" in vars(ddp), "the next line would crash the process"
        with torch.no_grad():
            ddp(torch.ones(2, 1))
        parts.rewrap()
        assert "_sync_buffers" not in vars(ddp)
        release_old_world(parts)
    finally:
        dist.destroy_process_group()


def test_the_senders_object_stays_tied_to_its_tensors() -> None:
    weight = torch.zeros(1)
    kept = {"shadow": weight}
    parts = Parts([SimpleNamespace(state_dict=kept.copy, load_state_dict=kept.update)])
    parts.load_rest(parts.capture().rest)
    kept["shadow"] += 1
    assert weight == 1


def test_groups_stay_the_scripts_although_a_library_loads_them_itself() -> None:
    class Own(torch.optim.SGD):
        def load_state_dict(self, state_dict: dict[str, Any]) -> None:
            pairs = zip(state_dict["param_groups"], self.param_groups, strict=True)
            groups = [new | {"params": old["params"]} for new, old in pairs]
            self.__setstate__({"state": {}, "param_groups": groups})

    model = torch.nn.Linear(1, 1)
    mine, theirs = Own([group := {"params": model.parameters()}], 1), Own(model.parameters(), 2)
    Parts([model, mine]).load_weights(Parts([model, theirs]).capture().weights)
    assert mine.param_groups[0] is group
    assert mine.param_groups[0]["lr"] == 2


class Stream:
    """Like a streaming dataset, it goes to a loaded position only when it is iterated."""

    def __init__(self, start: int = 0) -> None:
        self.position, self.start = 0, start

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.start = state["position"]


@pytest.mark.parametrize(
    ("as_built", "sent", "start"), [(True, 0, 400), (True, 7, 7), (False, 0, 0)]
)
def test_what_the_script_has_loaded_stays_unless_the_sender_differs(
    as_built: bool, sent: int, start: int
) -> None:
    sender, own = Stream(), Stream(400)
    sender.position = sent
    Parts((own,)).load_rest(Parts((sender,)).capture().rest, as_built=as_built)
    assert own.start == start


class Quantized(torch.nn.Linear):
    """Its state dict has a scale that it never loads, and lacks the bias."""

    def __init__(self, scale: float, *, trains_bias: bool = False) -> None:
        super().__init__(2, 2)
        self.scale = torch.tensor(scale)
        self.bias.requires_grad_(trains_bias)

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        destination.update({"weight": self.weight.detach(), "weight.scale": self.scale})


def test_a_module_may_refuse_its_own_state_dict_if_nothing_is_lost() -> None:
    sender, own = Quantized(2.0), Quantized(2.0)
    load_module(own, sender.state_dict())
    assert torch.equal(own.weight, sender.weight)
    with pytest.raises(ValueError, match=r"cannot restore weight\.scale of this Quantized"):
        load_module(Quantized(3.0), sender.state_dict())
    with pytest.raises(ValueError, match="cannot restore bias"):
        load_module(Quantized(2.0, trains_bias=True), sender.state_dict())
    with pytest.raises(RuntimeError, match="Unexpected key"):
        load_module(torch.nn.Linear(2, 2), sender.state_dict())


def test_a_sender_may_move_its_state_within_its_own_tensor() -> None:
    losses = torch.arange(4.0)
    window = SimpleNamespace(
        state_dict=lambda: {"last": losses[1:]},
        load_state_dict=lambda state: losses[:3].copy_(state["last"]),
    )
    parts = Parts((window,))
    parts.load_rest(parts.capture().rest)
    assert losses[:3].tolist() == [1, 2, 3]


class Counting:
    """Holds the script's dict. It replaces that as a torch scheduler does, or else refills it."""

    def __init__(self, counter: dict[str, Any], refills: bool) -> None:
        self.counter, self._refills = counter, refills

    def state_dict(self) -> dict[str, Any]:
        return {"schedulers": [{"counter": self.counter}]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        new = state.pop("schedulers")[0]["counter"]
        if self._refills:
            self.counter.clear()
            self.counter.update(new)
        else:
            self.counter = new


@pytest.mark.parametrize("refills", [False, True])
@pytest.mark.parametrize("is_sender", [False, True])
def test_an_object_keeps_the_dict_that_it_shares_with_the_script(
    refills: bool, is_sender: bool
) -> None:
    sent: dict[str, Any] = {"tokens": 7, "losses": [0.5]}
    own = sent if is_sender else {"tokens": 0, "losses": []}
    rest = Parts((Counting(sent, refills), sent)).capture().rest
    scheduler = Counting(own, refills)
    Parts((scheduler, own)).load_rest(rest)
    assert scheduler.counter is own
    assert own == {"tokens": 7, "losses": [0.5]}


def test_a_stream_is_left_alone_in_later_worlds_until_it_has_been_read() -> None:
    stream = Stream(400)
    parts, starts = Parts((stream,)), []
    for position in (0, 0, 404, 0):
        stream.position = position
        parts.load_rest(parts.capture().rest, as_built=True)
        starts.append(stream.start)
    assert starts == [400, 400, 404, 0]
