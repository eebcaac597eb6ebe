"""Finds the NCCL library that the Makefile installs for the tests, apart from torch's copy."""

import functools
import os
import sys
from pathlib import Path

from rdzv.errors import MintFailed
from rdzv.nccl import library

FOLDER = Path(sys.prefix) / "nccl" / "nvidia" / "nccl" / "lib"


@functools.cache
def path() -> str:
    """Return the library's path, or an empty string. RDZV_NCCL_LIB overrides it."""
    chosen = os.environ.get("RDZV_NCCL_LIB")
    if chosen:
        return chosen
    for found in sorted(FOLDER.glob("libnccl.so*")):
        return str(found)
    try:
        return library.find().where
    except MintFailed:
        return ""


MISSING = "no NCCL library here (the Makefile installs a wheel where there is one for the platform)"
