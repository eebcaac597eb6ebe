"""Chooses the run id, and describes the launch (user, script, job) that a node belongs to."""

import hashlib
import inspect
import json
import logging
import os
import re
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from rdzv.options import user_name
from rdzv.torch.command import (
    Command,
    calls_elastic,
    of_entrypoint,
    of_this_process,
    text_of,
    wraps_elastic,
)
from rdzv.torch.schedulers import Job, find_job
from rdzv_proto import limits
from rdzv_proto.messages import Launch

log = logging.getLogger("rdzv")

NO_RUN_ID = "none"
"""The default of torchrun and Accelerate. All jobs without an id would meet under it."""

DIGEST_ROUNDS = 20_000
"""Arguments may hold a password. This many rounds make each guess cost several milliseconds."""

SHUTDOWN_S = 30.0
"""Older versions of torchrun have no setting for it, and always wait this long."""

_random_run_ids: set[str] = set()
"""torch writes its random id into the caller's config, so a second launch comes with it again."""


def find_command() -> Command:
    """Return the command of the agent that is being created, or else that of this process.

    torch does not pass the command to a rendezvous handler, and each launcher has its own command
    line. But torchrun, Accelerate and `elastic_launch` all create the handler in torch's
    `launch_agent`, so we read the arguments of that call from the stack.
    """
    given = _launch_agent_locals()
    if given.get("entrypoint") and "args" in given:
        return of_entrypoint(given["entrypoint"], given["args"])
    return of_this_process()._replace(opaque=True)


def given_run_id(run_id: str) -> str:
    """Return the user's run id. torch replaces an empty one with a random id on each node."""
    if run_id.isdecimal() and _launch_agent_locals().get("run_id") == run_id:
        _random_run_ids.add(run_id)
    return "" if run_id in _random_run_ids else run_id


def shutdown_timeout_s() -> float:
    """Return how long the agent that is being created lets its workers take to exit."""
    return float(getattr(_launch_agent_locals().get("config"), "shutdown_timeout", SHUTDOWN_S))


def _launch_agent_locals() -> dict[str, Any]:
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "launch_agent":
        frame = frame.f_back
    return {} if frame is None else dict(frame.f_locals)


def identify(
    run_id: str, max_nodes: int, command: Command, environ: Mapping[str, str], *, spare: bool
) -> tuple[str, Launch]:
    """Return the run id and this node's launch. Raises a ValueError if no id can be chosen."""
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
    folder, text = _folder(), text_of(command.file or command.script)
    is_absent = bool(command.file) and not os.path.exists(command.file)
    if defect := command.defect or ("does not exist on this node" if is_absent else ""):
        log.warning("rdzv[%s] the script %r %s", run_id, command.file, defect)
    return run_id, Launch(
        user=_name(user_name()),
        script=_name(command.script),
        arguments=digest(command.arguments, run_id),
        job=_name(job.id) if job else "",
        step=_name(job.step) if job else "",
        spare=spare,
        exclusive=chosen,
        folder=_name(folder),
        opaque=command.opaque or not folder,
        calls_elastic=calls_elastic(text),
        unread=not text,
        missing=bool(defect),
        wraps_elastic=wraps_elastic(command, text),
    )


def digest(arguments: Sequence[str], run_id: str) -> bytes:
    """Return a digest by which nodes can compare their arguments without showing them."""
    text = json.dumps(list(arguments)).encode()
    return hashlib.pbkdf2_hmac("sha256", text, os.fsencode(run_id), DIGEST_ROUNDS, 8)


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
