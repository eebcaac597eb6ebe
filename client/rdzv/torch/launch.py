"""Decides which run a node joins, and describes the launch that it belongs to."""

import getpass
import hashlib
import json
import logging
import os
import re
import secrets
from collections.abc import Mapping

from rdzv.torch.command import Command
from rdzv.torch.schedulers import Job, find_job
from rdzv_proto import limits
from rdzv_proto.messages import Launch

log = logging.getLogger("rdzv")

NO_RUN_ID = "none"
"""The default of torchrun and Accelerate. All jobs without an id would meet under it."""

DIGEST_ROUNDS = 20_000
"""Arguments may hold a password. With this many rounds each guess at it costs several milliseconds."""


def identify(
    run_id: str, max_nodes: int, command: Command, environ: Mapping[str, str], *, spare: bool
) -> tuple[str, Launch]:
    """The run id to use, and this node's launch.

    Raises:
        ValueError: there is no run id, and none can be chosen.
    """
    job = find_job(environ)
    if run_id in ("", NO_RUN_ID):
        # Only launchers that use torchrun's parser have read this variable.
        run_id = environ.get("PET_RDZV_ID") or NO_RUN_ID
    chosen = run_id == NO_RUN_ID
    if chosen and spare and max_nodes == 1:
        raise ValueError(
            "a job of one node without a run id gets a random one, so this spare cannot find it; "
            "your script never ran. Give the job and its spare the same --rdzv-id=NAME"
        )
    if chosen:
        run_id = _choose_run_id(job, alone=max_nodes == 1)
    folder = _folder()
    arguments = json.dumps(list(command.arguments)).encode()
    return run_id, Launch(
        user=_name(_user()),
        script=_name(command.script),
        arguments=hashlib.pbkdf2_hmac("sha256", arguments, os.fsencode(run_id), DIGEST_ROUNDS, 8),
        job=_name(job.id) if job else "",
        step=_name(job.step) if job else "",
        spare=spare,
        exclusive=chosen,
        folder=_name(folder),
        opaque=command.opaque or not folder,
    )


def _choose_run_id(job: Job | None, *, alone: bool) -> str:
    if alone:  # One allocation may run many of these side by side.
        text = f"{job.id if job else 'single'}-{secrets.token_hex(6)}"
        why = "a job of one node gets an id of its own"
    elif job is not None:
        text = f"{job.id}.{job.step}" if job.step else job.id
        why = f"the scheduler's job id ({job.variable}) takes its place"
    else:
        raise ValueError(
            f"this job has no run id ({NO_RUN_ID!r} is the launcher's default) and no scheduler "
            "names it, so its nodes could meet those of another job; your script never ran. Give "
            "all its nodes the same --rdzv-id=NAME, or set PET_RDZV_ID=NAME if the launcher has no "
            "such flag"
        )
    # torch makes the run id part of a folder's name.
    run_id = re.sub(r"[^\w.-]", "_", _name(text))
    log.info("rdzv[%s] no run id was given: %s", run_id, why)
    return run_id


def _name(text: str) -> str:
    """Fit a text into a name of the protocol. Different texts stay different."""
    if text.isprintable() and len(text.encode()) <= limits.NAME_CHARS_MAX:
        return text
    escaped = text.encode("unicode_escape")
    head = f"{hashlib.sha256(escaped).hexdigest()[:12]}..."
    return head + escaped.decode()[len(head) - limits.NAME_CHARS_MAX :]


def _folder() -> str:
    try:
        return os.getcwd()
    except OSError:  # It was deleted.
        return ""


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # Containers often run under an id that has no name.
        return str(os.getuid())
