"""The few calls of NCCL that the checks need, through ctypes, on torch's tensors.

`ncclUniqueId` is passed by value, so it has to be a structure: an array would decay to a pointer.
"""

import ctypes
import os
import threading
import time
from typing import Any

from rdzv_proto import limits

FLOAT32, SUM = 7, 0
IN_PROGRESS = 7
CONFIG_MAGIC = 0xCAFEBEEF
CONFIG_VERSION = 21_400
"""The first version of the configuration: `blocking` is its only field, later ones get their defaults."""

INIT_S = 30.0

POLL_S = 0.005
"""The polling interval for a non-blocking init."""


class NcclError(Exception):
    """A call failed."""


class UniqueId(ctypes.Structure):
    _fields_ = [("internal", ctypes.c_byte * limits.NCCL_ID_BYTES)]  # type: ignore[mutable-override]


class Config(ctypes.Structure):
    _fields_ = [  # type: ignore[mutable-override]
        ("size", ctypes.c_size_t),
        ("magic", ctypes.c_uint),
        ("version", ctypes.c_uint),
        ("blocking", ctypes.c_int),
        ("unused", ctypes.c_int),
    ]


class Nccl:
    """A loaded NCCL library."""

    def __init__(self, path: str) -> None:
        self._lib = ctypes.CDLL(path, mode=os.RTLD_NOW | os.RTLD_LOCAL)
        self._lib.ncclGetErrorString.restype = ctypes.c_char_p
        number = ctypes.c_int()
        self._call("ncclGetVersion", ctypes.byref(number))
        self.version = number.value

    def init(self, nranks: int, ids: list[bytes], rank: int) -> Comm:
        """Create a communicator from one or more ids, and block until it is ready."""
        handle = ctypes.c_void_p()
        if len(ids) == 1:
            self._call("ncclCommInitRank", ctypes.byref(handle), nranks, _id(ids[0]), rank)
        else:
            many = (UniqueId * len(ids))(*map(_id, ids))
            self._call(
                "ncclCommInitRankScalable", ctypes.byref(handle), nranks, rank, len(ids), many, None
            )
        return Comm(self, handle, nranks, rank)

    def begin(self, nranks: int, raw: bytes, rank: int) -> Comm:
        """Start to create a communicator. It can be aborted until `Comm.wait` returns."""
        handle = ctypes.c_void_p()
        config = Config(ctypes.sizeof(Config), CONFIG_MAGIC, CONFIG_VERSION, 0, -(2**31))
        code = self._lib.ncclCommInitRankConfig(
            ctypes.byref(handle), nranks, _id(raw), rank, ctypes.byref(config)
        )
        if code not in (0, IN_PROGRESS):
            raise NcclError(self._text("ncclCommInitRankConfig", code))
        return Comm(self, handle, nranks, rank)

    def _call(self, name: str, *arguments: Any) -> None:
        code = getattr(self._lib, name)(*arguments)
        if code != 0:
            raise NcclError(self._text(name, code))

    def _text(self, name: str, code: int) -> str:
        return f"{name}: code {code}, {self._lib.ncclGetErrorString(code).decode()}"


class Comm:
    """One communicator."""

    def __init__(self, nccl: Nccl, handle: ctypes.c_void_p, nranks: int, rank: int) -> None:
        self._nccl, self._handle = nccl, handle
        self.nranks, self.rank = nranks, rank
        self._aborted = False
        self._lock = threading.Lock()
        """An abort frees the communicator, so it must not overlap with another call."""

    def wait(self, timeout_s: float = INIT_S) -> None:
        """Wait until the communicator is ready, or raise NcclError."""
        ends_at = time.monotonic() + timeout_s
        state = ctypes.c_int(IN_PROGRESS)
        while state.value == IN_PROGRESS:
            if time.monotonic() > ends_at:
                raise NcclError(f"init takes longer than {timeout_s:g} s")
            self._use("ncclCommGetAsyncError", self._handle, ctypes.byref(state))
            time.sleep(POLL_S)
        if state.value != 0:
            raise NcclError(self._nccl._text("init", state.value))

    def all_reduce(self, source: Any, target: Any, stream: int) -> None:
        """Start to sum float32 tensors."""
        self._use(
            "ncclAllReduce",
            ctypes.c_void_p(source.data_ptr()),
            ctypes.c_void_p(target.data_ptr()),
            ctypes.c_size_t(source.numel()),
            FLOAT32,
            SUM,
            self._handle,
            ctypes.c_void_p(stream),
        )

    def abort(self) -> bool:
        """Abort from any thread. Return False if it was already aborted."""
        with self._lock:
            if self._aborted:
                return False
            self._aborted = True
            self._nccl._call("ncclCommAbort", self._handle)
            return True

    def aborted(self) -> bool:
        return self._aborted

    def destroy(self) -> None:
        self._use("ncclCommDestroy", self._handle)

    def _use(self, name: str, *arguments: Any) -> None:
        with self._lock:
            if self._aborted:
                raise NcclError("aborted")
            self._nccl._call(name, *arguments)


def _id(raw: bytes) -> UniqueId:
    return UniqueId.from_buffer_copy(raw)
