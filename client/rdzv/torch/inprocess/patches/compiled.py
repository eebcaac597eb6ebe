"""Keeps compiled code right in a new world. torch assumes that a process has only one.

It turns ranks and sizes into constants, and mostly does not check them again. But its compiler
wraps each object that it meets. We watch that, and a new world drops the compilation of each
function that has met anything of a world. All other functions keep theirs.
"""

import functools
import re
from collections.abc import Iterable
from types import BuiltinFunctionType, CodeType, FunctionType, MethodType
from typing import Any

import torch
import torch._functorch.config
import torch.distributed as dist
from torch._dynamo import convert_frame, eval_frame, trace_rules
from torch._dynamo.symbolic_convert import tls
from torch._dynamo.variables.builder import VariableBuilder
from torch._dynamo.variables.functions import UserFunctionVariable
from torch._dynamo.variables.misc import AutogradFunctionVariable
from torch._dynamo.variables.torch import BaseTorchVariable

RECOMPILES = 8
"""This is torch's own limit for one function, which a restarted worker would have anew."""

_DISTRIBUTED = re.compile(r"torch\.(_C\._distributed|distributed\.(?!algorithms\.))")
"""`algorithms` holds activation checkpointing. The compiler looks inside all of its functions."""

_VARIABLE = re.compile(r"\._data\[b'(\w+)'\]$")
"""The compiler has this name for a value in `os.environ`."""

_WORLD = ""
_users: dict[str, dict[int, CodeType]] = {}
"""The functions that have met the world, or an environment variable. Code compares by content."""


@functools.cache
def watch_compiler() -> None:
    """Note from now on what each function depends on. Earlier ones may depend on anything."""
    earlier = (reference() for reference in convert_frame.input_codes.seen)
    _users[_WORLD] = {id(code): code for code in earlier if code is not None}
    wrap = VariableBuilder.__call__

    @functools.wraps(wrap)
    def watched(builder: VariableBuilder, value: object) -> Any:
        code = builder.tx.output.root_tx.f_code
        _note(code, value)
        if type(value) is bytes and (variable := _VARIABLE.search(builder.name)):
            _users.setdefault(variable[1], {})[id(code)] = code
        return wrap(builder, value)

    VariableBuilder.__call__ = watched
    for kind in (UserFunctionVariable, BaseTorchVariable, AutogradFunctionVariable):
        _watch_functions(kind)


def _watch_functions(kind: Any) -> None:
    """The compiler wraps methods without its builder. Each constructor takes the function first."""
    create = kind.__init__

    @functools.wraps(create)
    def watched(variable: object, *args: Any, **kwargs: Any) -> None:
        if (tx := getattr(tls, "current_tx", None)) is not None:
            _note(tx.output.root_tx.f_code, args[0] if args else kwargs.get("fn"))
        create(variable, *args, **kwargs)

    kind.__init__ = watched


def _note(code: CodeType, value: object) -> None:
    if _is_of_the_world(value) or _is_opaque(value):
        _users.setdefault(_WORLD, {})[id(code)] = code
        _avoid_cached_traces()


def forget_world(variables: Iterable[str]) -> None:
    """Have torch compile again what has met the old world, or one of the new one's variables."""
    with convert_frame.compile_lock:
        for name in (_WORLD, *variables):
            for code in _users.pop(name, {}).values():
                eval_frame.reset_code(code)
    # Other functions gain a graph for each batch size. At these limits, torch raises or gives up.
    torch._dynamo.config.cache_size_limit += RECOMPILES
    torch._dynamo.config.accumulated_cache_size_limit += RECOMPILES


def _home(function: object) -> str:
    return str(getattr(function, "__module__", ""))


def _is_of_the_world(value: Any) -> bool:
    if value is dist.is_initialized:
        return not dist.is_initialized()  # It is true in every world, but may not be before.
    kind = type(value)
    if issubclass(kind, torch.nn.Module | dist.Reducer | dist.Logger):
        return False  # The compiler looks inside modules, and leaves the parts of DDP uncompiled.
    owners = [value] if kind in (FunctionType, MethodType, BuiltinFunctionType) else kind.__mro__
    return any(_DISTRIBUTED.match(_home(one)) for one in owners)


def _is_opaque(value: object) -> bool:
    """The script has told the compiler to call this function without looking inside."""
    if type(value) in (FunctionType, MethodType) and hasattr(value, "_dynamo_marked_constant"):
        # Transformers marks its checks for packages and hardware. Many plain models call one.
        return not _home(value).startswith(("torch.", "transformers."))
    allowed = id(value) in trace_rules._allowed_callable_ids
    return allowed and not _home(value).startswith(("torch.", "einops."))


def _avoid_cached_traces() -> None:
    """torch stores the trace of a DTensor operation on disk, under a key without the rank.

    Its cache of generated code stays in use, because there the whole trace is the key.
    """
    config = torch._functorch.config
    config.enable_autograd_cache = config.enable_remote_autograd_cache = False
    if config.enable_autograd_cache and dist.is_initialized():  # A variable can force it on.
        tag = torch.compiler.config.cache_key_tag.partition("/rdzv/")[0]
        torch.compiler.config.cache_key_tag = f"{tag}/rdzv/{dist.get_rank()}"
