"""Tells a worker if the state that it gets began with another command.

A user who restarts the nodes of a job in turn may expect a fresh start. But the state lives on, and
passes from node to node. So it carries its origin, also when no node has that command any more.
"""

import hashlib
import logging
import os
from typing import NamedTuple

from rdzv import worker
from rdzv.torch.command import of_this_process, text_of
from rdzv.torch.launch import digest

log = logging.getLogger("rdzv")

START_ANEW = "To start anew, stop all nodes before you start the first one, or use a new --rdzv-id"


class Origin(NamedTuple):
    """The command of the worker that built or loaded a state."""

    script: str
    """The file's name. Its folder may differ from node to node."""
    text: bytes
    """A digest of the file."""
    arguments: bytes
    """A digest of the arguments."""


def own_origin() -> Origin:
    command = of_this_process()
    # torch.distributed.launch gives each worker its own.
    shared = [w for w in command.arguments if not w.startswith(("--local-rank=", "--local_rank="))]
    return Origin(
        os.fsencode(os.path.basename(command.script)).decode(errors="replace"),
        hashlib.sha256(text_of(command.script)).digest(),
        digest(shared, os.environ.get(worker.RUN, "")),
    )


def check_origin(own: Origin, state: Origin) -> None:
    """Refuse the state of another script. A replacement may have a fix or other arguments."""
    if own.script != state.script:
        raise ValueError(
            f"this worker runs {own.script}, but the job's state is that of {state.script}, so it "
            f"was not loaded. {START_ANEW}. To go on with that state, give the scripts one name"
        )
    if own != state and os.environ.get("LOCAL_RANK", "0") == "0":
        version = "another version of " if own.text != state.text else ""
        arguments = " with other arguments" if own.arguments != state.arguments else ""
        log.warning(
            "rdzv: this node gets the state of %s. It goes on with the weights, the step and the "
            "optimizer's settings of that command. Whatever its own command sets in the loop, "
            "such as a learning rate, must be the same as on the other nodes. %s",
            version + state.script + arguments, START_ANEW,
        )  # fmt: skip


def check_worker_count() -> None:
    """A replacement may have been started without the job's `--nproc-per-node`."""
    own, nodes, size = (int(os.environ[f"{one}WORLD_SIZE"]) for one in ("LOCAL_", "GROUP_", ""))
    if own * nodes != size and os.environ["LOCAL_RANK"] == "0":
        log.warning(
            "rdzv: the nodes have different numbers of workers: %d of %d are on this one, in a "
            "world of %d nodes. Check --nproc-per-node. A mesh built from LOCAL_WORLD_SIZE would "
            "hang all nodes", own, size, nodes,
        )  # fmt: skip
