"""Makes the script's dicts what they are at the sender, as if this rank had run the same steps.

Equal values are not enough. "The best weights so far" often begin as the model's own tensors and
are a copy later, and the script may have a variable for a list in its dict. So the sender says
what each value is, and the receiver never guesses:

- An alias shares the memory of another part of the state. It shares that part here too.
- An original has been in the dicts from the start. This rank's own original gets its contents.
- Anything else has replaced an original or was added, and is a new object here too.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple

import torch

from rdzv.torch.inprocess.state.packing import Packed, is_array, is_equal, is_sharded, pack, unpack

Path = tuple[Any, ...]
"""The name of a part of the state, and the keys that lead from there to a value."""

Places = dict[Path, Any]


class Alias(NamedTuple):
    """A value that shares the memory of the one at `target`."""

    target: Path
    view: tuple[Any, ...] | None
    """None for the same object, empty for all of a tensor, or else shape, strides and offset."""


class Dicts:
    """The dicts of one rank. `others` reads the rest of its state, by name."""

    def __init__(self, dicts: list[MutableMapping[Any, Any]]) -> None:
        self._roots = {("dicts", number): one for number, one in enumerate(dicts)}
        self._originals = self._places()

    def _places(self) -> Places:
        inside = (place for path, one in self._roots.items() for place in _walk(one, path))
        return self._roots | dict(inside)

    def _owned(self, others: Callable[[], Mapping[str, object]]) -> Places:
        """An object may hold one of the dicts, as a scheduler holds a counter. It is still ours."""
        return dict(_walk(others(), (), set(map(id, self._roots.values()))))

    def refers_to(self, tensors: Iterable[torch.Tensor]) -> bool:
        """Return True if a value of the dicts has the memory of one of these."""
        return not set(map(_span, self._places().values())).isdisjoint(map(_span, tensors))

    def capture(self, others: Callable[[], Mapping[str, object]]) -> Packed:
        """Pack the dicts, or raise if another rank could not make the same of them."""
        values = pack([dict(one) for one in self._roots.values()], "dicts")
        places = self._places()
        for path, value in places.items():
            _check(path, value)
        homes = {id(one): path for path, one in reversed(self._originals.items())}
        originals = {path: homes[id(one)] for path, one in places.items() if id(one) in homes}
        # Reading the other objects may be costly, and most dicts hold only numbers.
        owned = self._owned(others) if len(places) > len(self._roots) else {}
        by_right = self._roots | owned | {path: places[path] for path in originals} | places
        aliases = _aliases(by_right, owned)
        return Packed(pack((values.tree, originals, aliases), "dicts").tree, values.tensors)

    def load(self, packed: Packed, others: Callable[[], Mapping[str, object]]) -> None:
        """Fill the dicts. The parts of the state that `targets` names must have been loaded."""
        if not is_equal(self.capture(others), packed):
            tree, originals, aliases = unpack(packed, {}, to_gpu=False)
            copies = [one.clone() for one in packed.tensors]  # They may be this rank's own.
            values = unpack(Packed(tree, copies), {}, to_gpu=True)
            if len(values) != len(self._roots):
                raise ValueError("this rank passed other dicts to elastic() than the running ranks")
            mine = {path: self._originals.get(home) for path, home in originals.items()}
            _Filler(values, mine, aliases, self._owned(others)).fill(self._roots)
        present = set(map(id, self._places().values()))  # Free what the script has replaced.
        self._originals = {path: one for path, one in self._originals.items() if id(one) in present}


def targets(packed: Packed) -> list[Path]:
    """Return the places to which the values of captured dicts refer."""
    _, _, aliases = unpack(packed, {}, to_gpu=False)
    return [one.target for one in aliases.values()]


class _Filler:
    """Builds each value once. It writes to no memory twice, and never to that of other objects."""

    def __init__(
        self, values: list[Any], originals: Places, aliases: dict[Path, Alias], owned: Places
    ) -> None:
        self._values = dict(_walk(values, ("dicts",)))
        self._originals, self._aliases, self._built = originals, aliases, dict(owned)
        both = owned | originals
        self._memory = {id(both[path]): group[0] for group in _sharing(both) for path in group}
        self._taken = {self._memory[id(one)] for one in owned.values()}

    def fill(self, roots: Places) -> None:
        self._built |= roots
        self._taken |= {self._memory[id(one)] for one in roots.values()}
        for path, root in roots.items():
            _write(root, self._resolved(self._values[path], path))

    def _resolved(self, value: Any, path: Path) -> Any:
        """Return a received value with this rank's objects in it."""
        inner = {}
        for key, item in _items(value):
            if isinstance(item, tuple | frozendict):
                inner[key] = self._resolved(item, (*path, key))
            elif (at := (*path, key)) in self._values:
                inner[key] = self._build(at)
        if isinstance(value, tuple) and inner:
            return tuple.__new__(type(value), (inner.get(n, one) for n, one in enumerate(value)))
        if isinstance(value, frozendict):
            return value | inner
        for key, item in inner.items():
            value[key] = item
        return value

    def _build(self, path: Path) -> Any:
        if path not in self._built and path in self._values:
            old, new = self._originals.get(path), self._values[path]
            if path in self._aliases:
                new = self._follow(path, old, new)
            else:
                new = self._resolved(new, path)
                if _form(old) == _form(new) and self._memory[id(old)] not in self._taken:
                    self._taken.add(self._memory[id(old)])
                    new = _write(old, new)
            self._built[path] = new
        return self._built.get(path)

    def _follow(self, path: Path, old: Any, new: Any) -> Any:
        target, view = self._aliases[path]
        found = self._build(target)
        if view and torch.is_tensor(found) and found.is_contiguous():
            shape, strides, offset = view
            found = found.detach().as_strided(shape, strides, found.storage_offset() + offset)
        elif view or (target not in self._values and _form(found) != _form(new)):
            raise ValueError(
                f"elastic() cannot restore {_name(path)}. It refers to {_name(target)}, which is "
                "different on this rank. Keep a copy in the dict instead"
            )
        if view is None:
            return found
        return old if _view(old, found) == () else found.detach()


def _items(value: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, Mapping):
        return value.items()
    return enumerate(value) if isinstance(value, list | tuple | deque) else ()


def _walk(value: object, path: Path, skip: Container[int] = ()) -> Iterator[tuple[Path, Any]]:
    """Yield everything inside a value that can change in place."""
    for key, item in _items(value):
        # A history may have a million plain values.
        if isinstance(item, int | float | str) or id(item) in skip:
            continue
        if isinstance(item, dict | list | deque | set | torch.Tensor) or is_array(item):
            yield (*path, key), item
        yield from _walk(item, (*path, key), skip)


def _check(path: Path, value: Any) -> None:
    if torch.is_tensor(value) and is_sharded(value):
        raise TypeError(f"elastic() cannot send the sharded {_name(path)}. Keep it in a module")
    if isinstance(value, Mapping | set) and pack(list(value), _name(path)).tensors:
        raise TypeError(f"elastic() cannot send {_name(path)}, whose keys are tensors. Use names")


def _span(value: Any) -> tuple[str, int, int]:
    """Return the device, and the addresses at which a value begins and ends."""
    is_dense = torch.is_tensor(value) and value.layout is torch.strided and not is_sharded(value)
    if is_dense and value.numel() and value.data_ptr():
        device, start = str(value.device), value.data_ptr()
        strides = [stride * value.itemsize for stride in value.stride()]
    elif is_array(value) and value.size:
        device, start, strides = "cpu", value.ctypes.data, value.strides
    else:
        return "", id(value), id(value) + 1
    reach = [(size - 1) * stride for size, stride in zip(value.shape, strides, strict=True)]
    start += sum(one for one in reach if one < 0)
    return device, start, start + sum(map(abs, reach)) + value.itemsize


def _sharing(places: Places) -> list[list[Path]]:
    """Group the values whose memory overlaps. The widest comes first, and then the earliest."""
    spans = {path: _span(value) for path, value in places.items()}
    groups: list[list[Path]] = []
    reached = ("", 0)
    for path in sorted(spans, key=lambda path: (spans[path][:2], -spans[path][2])):
        device, start, end = spans[path]
        if (device, start) >= reached:
            groups.append([])
        groups[-1].append(path)
        reached = max(reached, (device, end))
    return groups


def _aliases(places: Places, owned: Places) -> dict[Path, Alias]:
    """Point each value of the dicts to the first place that has its memory."""
    first = {id(value): path for path, value in reversed(places.items())}
    aliases = {}
    for group in _sharing(places):
        base = next((path for path in group if path in owned), group[0])
        for path in (path for path in group if path not in owned):
            if (same := first[id(places[path])]) != path:
                aliases[path] = Alias(same, None)
            elif places[path] is not places[base]:
                if (view := _view(places[path], places[base])) is None:
                    raise ValueError(
                        f"elastic() cannot send {_name(path)}, because its memory overlaps that "
                        f"of {_name(base)}. Keep a copy in the dict instead"
                    )
                aliases[path] = Alias(base, view)
    return {path: aliases[path] for path in places if path in aliases}


def _view(part: Any, base: Any) -> tuple[Any, ...] | None:
    """Describe one tensor as a view of another, if that works on any rank."""
    if not (torch.is_tensor(part) and torch.is_tensor(base) and part.dtype == base.dtype):
        return None
    (_, start, end), (_, low, high) = _span(part), _span(base)
    if (start, part.shape, part.stride()) == (low, base.shape, base.stride()):
        return ()
    if base.is_contiguous() and low <= start and end <= high:
        return part.shape, part.stride(), (start - low) // part.itemsize
    return None


def _form(value: Any) -> object:
    """A value can take the contents of another one with the same form."""
    if torch.is_tensor(value) or is_array(value):
        return value.shape, str(value.dtype)
    kinds = [kind for kind in (dict, list, deque, set) if isinstance(value, kind)]
    return kinds, value.maxlen if isinstance(value, deque) else None


def _write(old: Any, new: Any) -> Any:
    """Return `old` with the contents of `new`, or `new` if `old` is read-only."""
    if torch.is_tensor(old):
        if old.is_sparse or new.is_sparse or (0 in old.stride() and not old.is_contiguous()):
            return new
        with torch.inference_mode():
            old.copy_(new)
    elif is_array(old):
        if not old.flags.writeable:
            return new
        old[...] = new
    else:
        old.clear()
        if isinstance(old, MutableMapping):
            MutableMapping.update(old, new)  # A Counter's own would add.
        else:
            (old.update if isinstance(old, set) else old.extend)(new)
    return old


def _name(path: Path) -> str:
    return str(path[0]) + "".join(f"[{key!r}]" for key in path[1:])
