"""Does what the `torchrun` script does, for use with a fork server."""

import os
import signal
import sys

import torch.distributed.run

from rdzv.torch.handler import RdzvHandler


def main(*arguments: str, stop_after_rendezvous: bool) -> None:
    real = RdzvHandler.next_rendezvous

    def then_stop(handler: RdzvHandler) -> object:
        info = real(handler)
        os.kill(os.getpid(), signal.SIGSTOP)
        return info

    if stop_after_rendezvous:
        RdzvHandler.next_rendezvous = then_stop  # type: ignore[method-assign,assignment]
    sys.argv = ["torchrun", *arguments]
    torch.distributed.run.main()
