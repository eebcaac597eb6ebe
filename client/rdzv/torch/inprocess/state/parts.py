"""The objects that hold a script's training state, and how to read and write each kind."""

import contextlib
import hashlib
from collections import Counter
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from rdzv.torch.inprocess.state.dicts import Dicts, targets
from rdzv.torch.inprocess.state.freezing import Freezing
from rdzv.torch.inprocess.state.gradients import Gradients
from rdzv.torch.inprocess.state.heap import instances
from rdzv.torch.inprocess.state.layouts import (
    Layout,
    adopt_buffer_types,
    adopt_layout,
    buffer_types,
    layouts,
    saved_buffers,
    unsaved_floats,
)
from rdzv.torch.inprocess.state.order import (
    NamedList,
    named_modules,
    named_parameters,
    paths_and_children,
)
from rdzv.torch.inprocess.state.packing import Packed, is_equal, is_sharded, layout_of, pack, unpack
from rdzv.torch.inprocess.state.reducers import in_buckets, reduced_by, renew_reducer
from rdzv.torch.inprocess.state.state_dicts import (
    keeping_groups,
    load_module,
    load_object,
    load_optimizer,
    pairs,
    read_state,
    state_of,
    unwrap,
)
from rdzv.torch.inprocess.state.storage import is_readable

HIDDEN_SHARDS = {"FullyShardedDataParallel", "ZeroRedundancyOptimizer", "DeepSpeedEngine"}
"""Their ranks hold different data in plain tensors, so a copy from another rank would be wrong."""

PASSES_ON = "AcceleratedOptimizer"
"""Accelerate's wrapper has no state of its own, and never changes a weight itself."""

OTHERS = "schedulers, scalers and other objects with a state dict"

STATISTICS = {"running_mean", "running_var", "num_batches_tracked"}
"""A batch norm updates these with the data of its own rank."""


class Capture(NamedTuple):
    """One rank's state. It refers to the live tensors."""

    shard: int
    weights: list[Packed]
    """The modules and optimizers. They are equal on ranks with the same shard and step, except for
    the last entry. It has the names, and describes the gradients and caches of this very rank.
    """
    rest: list[Packed]
    """Learning rates, counters and the like. A rank can be interrupted before it updates them."""
    statistics: list[torch.Tensor]
    """Those tensors of `weights` that usually differ all the same."""

    def compared(self) -> list[Packed]:
        apart = set(self.statistics)
        return [Packed(tree, [t for t in own if t not in apart]) for tree, own in self.weights[:-1]]


class _Settings:
    """Treats the parameter groups like the script's dicts. It may update a tensor `lr` in place."""

    def __init__(self, groups: Callable[[], list[dict[str, Any]]]) -> None:
        self._groups = groups
        self._values: dict[tuple[str, int, str], Any] = {}
        self._read()
        self._dicts = Dicts([self._values])

    def _read(self) -> None:
        self._values.clear()
        for number, group in enumerate(self._groups()):
            for key in (key for key in group if key != "params"):
                self._values["param_groups", number, key] = group[key]

    def capture(self) -> Packed:
        self._read()
        return self._dicts.capture(dict)

    def load(self, packed: Packed) -> None:
        self._read()
        self._dicts.load(packed, dict)
        groups = self._groups()
        for (_, number, key), value in self._values.items():
            groups[number][key] = value


class Parts:
    """Sorts the objects by kind. `shard` names this rank's piece of a model split by hand."""

    def __init__(self, objects: Sequence[Any], shard: int | str = "") -> None:
        self.given = objects
        self.modules: list[torch.nn.Module] = []
        self.optimizers: list[torch.optim.Optimizer] = []
        self._outer: list[torch.optim.Optimizer] = []
        """Optimizers that wrap another and have state of their own, such as Lookahead."""
        self.objects: list[Any] = []
        dicts: list[MutableMapping[Any, Any]] = []
        self._shard = shard
        self.split_by_hand = shard != ""
        for one in objects:
            if isinstance(one, torch.nn.Module):
                self.modules.append(one)
            elif isinstance(one, torch.optim.Optimizer):
                self.optimizers.append(stepping := unwrap(one))
                inherits = type(one).state_dict is torch.optim.Optimizer.state_dict
                only_wraps = inherits or type(one).__name__ == PASSES_ON
                if stepping is not one and not only_wraps:
                    self._outer.append(one)
            elif isinstance(one, MutableMapping) and not hasattr(type(one), "load_state_dict"):
                dicts.append(one)  # It may answer to any attribute.
            elif hasattr(one, "load_state_dict"):
                self.objects.append(one)
            else:
                raise TypeError(
                    f"elastic() takes dicts and objects with state_dict() and load_state_dict(), "
                    f"but got a {type(one).__qualname__}. Put plain values into a dict"
                )
        self.optimizers = list(dict.fromkeys(self.optimizers))  # One may come with its wrapper.
        self.given_dicts = dicts
        self._as_built: dict[int, bytes] = {}
        """The state of each object in its first world, until another is loaded into it."""
        self._dicts, self._settings = Dicts(dicts), _Settings(self.param_groups)
        self.all_modules = inner = [one for module in self.modules for one in module.modules()]
        for one in fully_sharded(inner):
            one.reshard()  # After a forward pass, the root has weights that no optimizer knows.
        self.wrappers = [one for one in inner if isinstance(one, DistributedDataParallel)]
        self.parameters = [one for module in self.modules for one in module.parameters()]
        self.as_passed = paths_and_children(self.modules)
        self._named_modules = NamedList("modules", inner, partial(named_modules, self.modules))
        self._named_parameters = NamedList(
            "parameters", self.parameters, partial(named_parameters, self.modules)
        )
        self.freezing = Freezing(self.parameters, self.optimizers)
        reduced = {one for wrapper in self.wrappers for one in reduced_by(wrapper)}
        self.freezing.reduced = {at for at, one in enumerate(self.parameters) if one in reduced}
        self.gradients = Gradients(self.weights)
        self.examples = {layout_of(one): one for one in self.parameters if is_sharded(one)}
        self._check({type(one).__name__ for one in (*inner, *self.optimizers)})
        if not self.optimizers and _has_optimizer(dicts) and self._refers_to_weights():
            raise ValueError(
                "this dict holds the state dicts of a model and its optimizer, but the optimizer's "
                "does not follow the training. Pass the model and the optimizer themselves"
            )
        if not (self.objects or dicts) and self._loose():
            raise ValueError("elastic() needs the modules whose parameters the optimizer updates")

    def _check(self, kinds: set[str]) -> None:
        if hidden := kinds & HIDDEN_SHARDS:
            raise TypeError(
                f"elastic() cannot carry the shards of {hidden.pop()}. Use fully_shard, or build "
                "the model inside the loop and load a checkpoint there"
            )
        if self.modules and not self.optimizers:
            raise ValueError("elastic() needs the optimizer too, to know which rank is furthest")
        for one in () if self.optimizers else self.objects:
            if _has_optimizer(state_of(one)):
                raise ValueError(
                    f"this {type(one).__name__} holds an optimizer. Pass the model and the "
                    "optimizer themselves, so that elastic() can count and undo their steps"
                )

    def _refers_to_weights(self) -> bool:
        """Tell `model.state_dict()` from a snapshot that the script saves and loads by itself."""
        optimizers = instances(torch.optim.Optimizer)
        groups = (group for one in optimizers for group in vars(one).get("param_groups", ()))
        return self._dicts.refers_to(one for group in groups for one in group["params"])

    def param_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def _optimized(self) -> list[torch.Tensor]:
        return [parameter for group in self.param_groups() for parameter in group["params"]]

    def weights(self) -> list[torch.Tensor]:
        return [*self.parameters, *self._loose()]

    def _loose(self) -> list[torch.Tensor]:
        """Return the trained tensors outside the modules, wherever the script keeps them."""
        inside = set(self.parameters)
        return [one for one in self._optimized() if one not in inside]

    def _places(self) -> list[list[int | None]]:
        """Say which parameter of the modules each number in an optimizer's state dict means."""
        places: dict[torch.Tensor, int] = {one: at for at, one in enumerate(self.parameters)}
        return [[places.get(one) for one in group["params"]] for group in self.param_groups()]

    @property
    def wraps_step(self) -> bool:
        """A wrapper with state of its own may change the weights at any time after a step."""
        both = ((one.state_dict(), unwrap(one).state_dict()) for one in self._outer)
        return any(list(outer) != list(inner) for outer, inner in both)

    def may_carry(self, inner: torch.optim.Optimizer) -> bool:
        """Return False if this one, which steps inside another, has state that nobody sends.

        SAM inherits torch's `state_dict`, which knows nothing of its base optimizer.
        """
        inherited = torch.optim.Optimizer.state_dict
        return not inner.state or any(
            type(one).state_dict is not inherited or one.state is inner.state
            for one in (*self._outer, *self.optimizers)
        )

    def steps_taken(self) -> float:
        """Read the optimizers' own count. State without a count shows at least one step."""
        states = (next(iter(one.state.values()), None) for one in self.optimizers)
        counts = (one.get("step", 1) for one in states if isinstance(one, dict) and one)
        numbers = (one for one in counts if isinstance(one, int | float | torch.Tensor))
        return max((float(torch.as_tensor(one).sum()) for one in numbers), default=0.0)

    def is_reduced(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Return True if DDP reduces the gradients of all of these."""
        return {self.parameters[at] for at in self.freezing.reduced}.issuperset(parameters)

    def trained_modules(self) -> list[torch.nn.Module]:
        """Leave out an average of the model, for example, which changes after the step."""
        optimized = set(self._optimized())
        return [one for one in self.modules if not optimized.isdisjoint(one.parameters())]

    def trained_parameters(self) -> list[torch.Tensor]:
        """Return them in the order of the modules, which is the same on all ranks."""
        optimized = set(self._optimized())
        return [one for one in self.parameters if one in optimized]

    def bare_weights(self) -> list[torch.Tensor]:
        """Return the parameters that the script may still wrap in DDP."""
        wrapped = {one for wrapper in self.wrappers for one in wrapper.parameters()}
        return [one for one in self.parameters if one not in wrapped and not is_sharded(one)]

    def unsharded(self) -> list[torch.Tensor]:
        """Return the weights and saved buffers of which each rank has a whole copy."""
        buffers = [one for module in self.all_modules for one in saved_buffers(module).values()]
        whole = (one for one in (*self.parameters, *buffers) if not is_sharded(one))
        return [one.detach() for one in whole if is_readable(one)]

    def _splits(self) -> list[tuple[Any, int]]:
        """Return each mesh and dimension along which parameters are split."""
        return [
            (one.device_mesh, dim)
            for one in self.examples.values()
            for dim, placement in enumerate(one.placements)
            if not placement.is_replicate() and one.device_mesh.size(dim) > 1
        ]

    def shard_groups(self) -> list[dist.ProcessGroup]:
        return list(dict.fromkeys(mesh.get_group(dim) for mesh, dim in self._splits()))

    @property
    def shard(self) -> int:
        """A number that is equal on the ranks that hold the same piece of the model."""
        places = [(mesh.get_coordinate()[dim], mesh.size(dim)) for mesh, dim in self._splits()]
        text = repr((self._shard, list(self.examples), places))
        return int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "big")

    def capture(self) -> Capture:
        names = self._named_modules.refresh(), self._named_parameters.refresh({*self._optimized()})
        weights = [read_state(one) for one in (*self.modules, *self.optimizers, *self._outer)]
        loose = self._loose()
        trains = [one.requires_grad for one in (*self.parameters, *loose)]
        modes = [one.training for one in self.all_modules]
        brief, reduced = sorted(self.freezing.brief), sorted(self.freezing.reduced)
        forms = (
            self._places(),
            layouts(self.weights()),
            buffer_types(self.all_modules, saved_buffers),
        )
        weights.append(pack((loose, trains, brief, reduced, modes, *forms), "parameters"))
        gradients = layouts([one.grad for one in self.weights()])
        caches = buffer_types(self.all_modules, unsaved_floats)
        weights.append(pack((gradients, caches, *names), "caches"))
        rest = [self._settings.capture(), self._dicts.capture(self._others)]
        rest.append(pack(self.gradients.present(), "gradients"))
        rest += map(read_state, self.objects)
        return Capture(self.shard, weights, rest, self._statistics(weights[: len(self.modules)]))

    def capture_apart(self) -> Capture:
        """Copy the modules' tensors to the host, for a script that may write to them meanwhile.

        DDP's constructor does that, if it wraps the same model again before `world.restore`.
        """
        shard, weights, rest, statistics = self.capture()
        modules = [] if self.examples else weights[: len(self.modules)]
        copies = {t: t.to("cpu", copy=True) for one in modules for t in one.tensors}
        weights = [Packed(tree, [copies.get(t, t) for t in own]) for tree, own in weights]
        return Capture(shard, weights, rest, [copies.get(t, t) for t in statistics])

    def _statistics(self, modules: list[Packed]) -> list[torch.Tensor]:
        """A state dict has new tensor objects, so only their memory shows what they are."""
        places = {
            (one.device, one.data_ptr())
            for module in self.all_modules
            for name, one in module._buffers.items()
            if name in STATISTICS and type(one) is torch.Tensor and one.numel()
        }
        plain = (one for packed in modules for one in packed.tensors if type(one) is torch.Tensor)
        return [one for one in plain if (one.device, one.data_ptr()) in places]

    def load_weights(self, values: list[Packed], *, rebuilt: bool = False) -> None:
        """`rebuilt` objects belong to this world, so `rewrap` will not follow."""
        *states, parameters, unsaved = values
        loose, trains, brief, reduced, modes, places, wanted, types = unpack(
            parameters, self.examples, to_gpu=False
        )
        gradients, caches, module_names, names = unpack(unsaved, {}, to_gpu=False)
        self._named_modules.arrange(module_names)
        if self._named_parameters.arrange(names):
            self.freezing = Freezing(self.parameters, self.optimizers)
        self._adopt_places(places)
        differs = wanted != layouts(self.weights())  # The search for DDP objects is slow.
        if differs and self._adopt_layouts(wanted, gradients, rebuilt=rebuilt):
            # Otherwise a cache keeps its type, by which the script may tell that it is stale.
            adopt_buffer_types(self.all_modules, unsaved_floats, caches)
        adopt_buffer_types(self.all_modules, saved_buffers, types)
        set_modes(self.all_modules, modes)  # This may change weights, so it comes first.
        for optimizer in self.optimizers:  # This makes room.
            optimizer.state.clear()
        own = [*self.modules, *self.optimizers, *self._outer]
        for one, packed in pairs(own, states, "models and optimizers"):
            copies = isinstance(one, torch.nn.Module)
            state = unpack(packed, self.examples, to_gpu=not copies)
            with keeping_groups():
                (load_module if copies else load_optimizer)(one, state)
        self.freezing.brief, self.freezing.reduced = set(brief), set(reduced)
        for one, flag in pairs(self.weights(), trains, "parameters"):
            one.requires_grad_(flag)  # DDP needs the same frozen layers on all ranks.
        for one, value in pairs(self._loose(), loose, "trained tensors outside the models"):
            one.detach().copy_(value)

    def _adopt_layouts(
        self, wanted: list[Layout | None], gradients: list[Layout | None], *, rebuilt: bool
    ) -> bool:
        """Return True if a weight has got another type."""
        fixed = in_buckets() if rebuilt else set()  # A DDP has made its buckets for these.
        types = [one.dtype for one in self.weights()]
        for weight, layout, of_gradient in zip(self.weights(), wanted, gradients, strict=True):
            if weight not in fixed:
                adopt_layout(weight, layout)
                adopt_layout(weight.grad, of_gradient)
        return types != [one.dtype for one in self.weights()]

    def _adopt_places(self, places: list[list[int | None]]) -> None:
        """An optimizer's state goes by position. Groups from a set differ between processes."""
        own = self._places()
        if own == places:
            return
        # A wrapper may keep lists of its own, and a tensor outside the modules has no name.
        movable = not self._outer and not any(None in group for group in own)
        if not movable or list(map(Counter, own)) != list(map(Counter, places)):
            raise ValueError(
                "this rank's optimizer has other parameters than that of the rank with the state, "
                "or has them in another order, so its state would reach the wrong ones. Build the "
                "same groups in every process. If they come from a set, sort it by name"
            )
        for group, wanted in pairs(self.param_groups(), places, "parameter groups"):
            group["params"][:] = [self.parameters[at] for at in wanted]

    def load_rest(self, values: list[Packed], *, as_built: bool = False) -> None:
        """`as_built` says that no rank has stepped since the script built or loaded its objects."""
        settings, dicts, gradients, *states = values
        self._settings.load(settings)
        self.gradients.clear(unpack(gradients, {}, to_gpu=False))
        # An object comes before the dicts if they refer to it. Otherwise it may refer to them.
        objects = dict(enumerate(pairs(self.objects, states, OTHERS)))
        for number in sorted({path[1] for path in targets(dicts) if path[0] == "objects"}):
            self._load_object(*objects.pop(number), as_built=as_built)
        self._dicts.load(dicts, self._others)
        for one, state in objects.values():
            self._load_object(one, state, as_built=as_built)

    def note_load(self) -> None:
        """The script has loaded its checkpoint into the objects."""
        self._as_built.clear()

    def differences(self, values: list[Packed]) -> int:
        """Return a bit for each object whose state is not the one in these values of `rest`."""
        objects = enumerate(pairs(self.objects, values[3:], OTHERS))
        return sum({_bit(at) for at, (one, sent) in objects if not is_equal(read_state(one), sent)})

    def note_differences(self, bits: int) -> None:
        """Another rank loads these objects, so this one must too. A loader that was read before
        the loop would otherwise begin anew here, and continue there.
        """
        for at, one in enumerate(self.objects):
            if bits & _bit(at):
                self._as_built[id(one)] = b""

    def _load_object(self, one: Any, packed: Packed, *, as_built: bool) -> None:
        """Leave an unused object alone. A stream shows a loaded position only once it is read."""
        unused = as_built and self._as_built.setdefault(id(one), packed.tree) == packed.tree
        if unused and is_equal(read_state(one), packed):
            return
        self._as_built[id(one)] = b""
        try:
            load_object(one, packed, self.given_dicts)
        except KeyError as error:
            raise ValueError(
                f"this {type(one).__name__} misses {error} in the state that it was sent. Check "
                f"that all nodes pass the same {OTHERS} to elastic(), in the same order"
            ) from error

    def _others(self) -> dict[str, object]:
        """Return everything outside the dicts to which a value in them may refer."""
        return {
            "parameters": self.parameters,
            "buffers": [dict(one.named_buffers()) for one in self.modules],
            "param_groups": [one.param_groups for one in self.optimizers],
            "optimizers": [one.state_dict() for one in self.optimizers],
            "objects": [state_of(one) for one in self.objects],
        }

    def forget_iteration(self) -> None:
        """Drop what an interrupted iteration has left, so that the next does not add to it."""
        self.gradients.clear()
        self.freezing.thaw()
        for optimizer in self.optimizers:
            for name in ("found_inf", "grad_scale"):
                vars(optimizer).pop(name, None)

    def check_portable(self) -> None:
        """Refuse objects that cannot move from their process group to the next."""
        if self.examples:
            raise ValueError(
                "a sharded model belongs to one world: build it inside the loop, and pass it to "
                "world.restore() instead of elastic()"
            )
        bases = (base for one in self.all_modules for base in type(one).__mro__)
        if any(base.__module__ == "torch.distributed._composable.replicate" for base in bases):
            raise ValueError(
                "replicate() ties a model to one world: use DistributedDataParallel instead"
            )
        for wrapper in self.wrappers:
            groups = [wrapper.process_group, *(state for _, state in wrapper._comm_hooks)]
            if any(one is not None and one is not dist.group.WORLD for one in groups):
                raise ValueError(
                    "a DistributedDataParallel with its own process group or a stateful hook "
                    "belongs to one world: pass the inner model, and wrap it inside the loop"
                )

    def rewrap(self) -> None:
        """Give each DDP object a new reducer for the default group.

        The old one would not do, even with a reconfigured group. It has reordered its buckets and a
        newcomer's has not, so they would add up the gradients of different parameters.
        """
        # The script may thaw frozen layers again, and then expects them to be reduced.
        with self.freezing.thawed(self.freezing.reduced):
            for wrapper in self.wrappers:
                renew_reducer(wrapper)


def fully_sharded(modules: list[torch.nn.Module]) -> list[Any]:
    """Recognize the modules of FSDP2 without importing its package."""
    return [m for m in modules if any(base.__name__ == "FSDPModule" for base in type(m).__mro__)]


def _bit(number: int) -> int:
    """The bits travel in one int64, so the objects beyond them share the last."""
    return 1 << min(number, 62)


def _has_optimizer(state: object) -> bool:
    if isinstance(state, Mapping):
        return "param_groups" in state or any(map(_has_optimizer, state.values()))
    return isinstance(state, list | tuple) and any(map(_has_optimizer, state))


def set_modes(modules: list[torch.nn.Module], modes: list[bool]) -> None:
    """Use `train`, since a module may do more in it. loralib merges its weights there."""
    both = pairs(modules, modes, "modules")
    for module, training in both:  # A parent comes before its children.
        if module.training != training:
            with contextlib.suppress(TypeError):  # An agent's own `train` may take no mode.
                module.train(training)
    for module, training in both:
        module.training = training
