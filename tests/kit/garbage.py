"""Finds errors that only the garbage collector would free.

The server almost never collects old cycles. So such an error is a leak, with all that its frames hold.
"""

import contextlib
import gc
from collections.abc import Iterator
from types import FrameType


@contextlib.contextmanager
def no_garbage(*kinds: type) -> Iterator[None]:
    """Fail if the block leaves an error, a frame or one of these kinds in a cycle."""
    gc.freeze()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        found = [one for one in gc.garbage if isinstance(one, (BaseException, FrameType, *kinds))]
        assert not found, f"garbage: {found}"
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.unfreeze()
