"""Distinguishes a job's spare nodes from the nodes of another job with the same run id.

An explicit run id admits any launch while there are free places, because a replacement may have
different arguments. A node without a place is compared with the launches of the participants.
"""

import itertools
import math
from collections.abc import Iterable
from functools import lru_cache

from msgspec.structs import replace

from rdzv_proto.errors import ErrorCode
from rdzv_proto.messages import Error, Fence, Join, Launch, Notice, Policy
from rdzv_server.core.rules import leases, silence, words
from rdzv_server.core.rules.quorum import seats
from rdzv_server.core.state.first_agents import FirstAgents
from rdzv_server.core.state.refusal import Refused, RefusedUnread
from rdzv_server.core.state.runs import Generation, Phase, Run
from rdzv_server.core.state.sessions import Member, Session
from rdzv_server.core.state.tables import Tables

LAUNCHES_KEPT_MAX = 16
"""A generation usually has one launch. This bounds its record if arguments differ by node."""

MUST_AGREE = ("min_nodes", "max_nodes", "node_unit", "worker_store")
"""All nodes of a job must agree on these fields of the policy."""

ASK_AGAIN_S_MIN, ASK_AGAIN_S_MAX = 0.1, 5.0
"""A join that is put off comes again when the old job should be gone. That job may also return or
end early, which the join should learn within seconds.
"""

ASK_AGAIN_S_STOPPING = 1.0
"""Nobody knows when a save ends, and all nodes of the next job may be asking."""

_OWN_ID = "Give each job its own --rdzv-id (or PET_RDZV_ID, if the launcher has no such flag)."


@lru_cache(maxsize=LAUNCHES_KEPT_MAX)
def shared(launch: Launch | None) -> Launch | None:
    """Return one object for equal launches. Thousands of them then compare in no time."""
    return launch


def of_members(members: Iterable[Member]) -> tuple[Launch, ...]:
    """Return the distinct launches in the joins of these members."""
    launches = [m.join.launch for m in members if m.join and m.join.launch]
    found = dict.fromkeys(launch for launch, _ in itertools.groupby(launches))
    return tuple(found)[:LAUNCHES_KEPT_MAX]


class _Finished(Refused):
    """RUN_FINISHED with its extra field."""

    def __init__(self, text: str, *, same_launch: bool) -> None:
        super().__init__(ErrorCode.RUN_FINISHED, text)
        self._same_launch = same_launch

    def reply(self) -> Error:
        return replace(super().reply(), same_launch=self._same_launch)


def dismissal(run: Run, session: Session, launch: Launch | None, last: Fence | None) -> Refused:
    """Tell a node that the run finished without it, and whether it was certainly its own launch."""
    generation = run.generation
    assert generation is not None, "a finished run without a generation"
    assert generation.ended is not None, "a finished run with a live generation"
    if generation.ended.kind != "finished":  # The lost node's part was never done.
        text = f"run {run.id!r}: {generation.ended.reason}; all other nodes finished"
        return _Finished(text, same_launch=False)
    others = generation.launches
    if last is not None and others and all(other.spare for other in others):
        same = True  # Its spares took over.
    elif launch is None or launch.opaque or run.policy is None or run.policy.max_nodes == 1:
        same = False  # The trials of a sweep may differ only in their environment or files.
    else:
        same = any(_same_start(launch, other) for other in others)
        if last is None:  # One launch starts one agent on each host.
            first = session.member is not None and session.member.first_on_host
            alone = first and not generation.on_host(session.name)
            same = same and bool(launch.job) and alone and not mixture(generation)
    return _Finished(f"run {run.id!r}: {generation.ended.reason}", same_launch=same)


def begin(tables: Tables, run: Run, launch: Launch | None) -> None:
    """Count the agents of each host anew, if the next job is certainly another launch."""
    last = run.generation if run.formed else None
    if last is None or launch is None or launch.spare:
        return
    if not any(_same_start(launch, other) for other in last.launches):
        _forget_first_agents(tables, run)
        run.first_agents = FirstAgents()


def note_world(tables: Tables, run: Run, members: Iterable[Member]) -> None:
    """A world without a first agent may be a later trial, so its finish proves nothing."""
    if not any(member.first_on_host for member in members):
        _forget_first_agents(tables, run)


def _forget_first_agents(tables: Tables, run: Run) -> None:
    tables.save_all(("session", m.session.id) for m in run.members.values() if m.first_on_host)
    run.first_agents.give_up(run.members.values())


def comes_too_late(run: Run, session: Session, ask: Join) -> bool:
    """Return True if this node's job finished without it, so that its join would repeat the job."""
    generation, launch = run.generation, ask.launch
    if launch is None or generation is None or generation.ended is None:
        return False
    if session.member is not None and session.member.missed == generation.fence:
        return True
    if generation.ended.kind == "lost" and run.phase is Phase.ENDED:
        others_finished = 0 < len(generation.finished) == len(generation.participants) - 1
        was_lost = ask.last == generation.fence and generation.ended.node_id == session.node_id
        return was_lost and others_finished
    if generation.ended.kind != "finished":
        return False
    if ask.last is not None:
        return ask.last < generation.fence and not generation.had(session.incarnation)
    if ask.stood_by_for is not None:
        return ask.stood_by_for <= generation.fence  # An old backup may have an earlier job.
    if ask.stood_by:  # An older client does not say which job it stood by for.
        return True
    # Any other spare may be early for the next job under this run id.
    known = launch.spare and bool(launch.job) and run.phase is Phase.ENDED
    return known and any(_same_start(launch, other) for other in generation.launches)


def mixture(generation: Generation) -> str:
    """Return a warning if the participants come from different launches, or an empty string."""
    return _mixture(generation.launches)


@lru_cache(maxsize=1)  # The end of a job asks once for each standby.
def _mixture(launches: tuple[Launch, ...]) -> str:
    for one, other in itertools.combinations(launches, 2):
        if (one.spare or other.spare) and same_command(one, other):
            continue  # A spare often has a scheduler job of its own.
        if not _possibly_same(one, other) or (
            one.step != other.step and not same_command(one, other)
        ):
            how = " with other arguments" if _describe(one) == _describe(other) else ""
            return (
                "different launches train as one job: "
                f"{_describe(one)} and {_describe(other)}{how}. "
                "If they are different jobs, stop them and give each its own --rdzv-id"
            )
    return ""


def warn_of_mixture(tables: Tables, run: Run, generation: Generation) -> None:
    if text := mixture(generation):
        tables.report(
            "launches_mixed", level="warning", run=run.id, fence=generation.fence, text=text
        )
        sessions = [run.members[p.node_id].session for p in generation.participants]
        tables.broadcast(sessions, Notice(message=text))


def await_exit(tables: Tables, holder: Session) -> None:
    """Keep a node id with a cancelled job that still saves. Its save could undo newer work.

    A job that goes on needs the replacement at once, and could even finish while that waits.
    """
    run, member = tables.runs.get(holder.run_id), holder.member
    if run is None or not holder.may_still_save(tables.t):
        return
    if member is None:
        goes_on = (m.has_state and m.stopping_since is None for m in run.members.values())
        saves = tables.t < run.saving.get(holder.id, 0.0) and not any(goes_on)
    else:
        saves = member.stopping_since is not None and _is_cancelled(tables, run)
    if saves:
        raise Refused(
            ErrorCode.NODE_ID_BUSY,
            f"run {run.id!r}: the last process with node id {holder.node_id!r} is stopping, and "
            "its workers may still be saving",
            retry_after_ms=round(ASK_AGAIN_S_STOPPING * 1000),
        )


def _is_cancelled(tables: Tables, run: Run) -> bool:
    """A scheduler often cancels a job because one of its nodes has died. That one never says so."""
    return run.loses_a_node and all(one.session.may_be_dead(tables.t) for one in run.staying())


def check_takeover(tables: Tables, holder: Session, script: str) -> None:
    """Keep a different script that inherited a node id from fencing the healthy node."""
    run, member = tables.runs.get(holder.run_id), holder.member
    if not script or run is None or member is None or member.finished or holder.suspect:
        return
    present = of_members([member])
    if not present and run.generation is not None and member.seat is not None:
        present = run.generation.launches
    if present and all(launch.script != script for launch in present):
        raise Refused(
            ErrorCode.FENCED,
            f"run {run.id!r}: node id {holder.node_id!r} (from RDZV_NODE_ID) is in use by another "
            f"launch, {_describe(present[0])}; this process wants to run {script}",
            f"{_OWN_ID} To replace that node, stop it first.",
        )


def is_successor(run: Run, session: Session, launch: Launch | None) -> bool:
    """Return True if a join is the next job of a host that has finished its part of this one.

    Each participant that finished and left has at most one successor. A standby never becomes one.
    """
    generation = run.live
    if session.member is not None:
        return session.member.successor
    if generation is None or not generation.finished or session.id in generation.rank_of:
        return False
    if launch is not None and launch.spare:
        return False
    ranks = generation.on_host(session.name)
    places = len(ranks & generation.finished)
    for member in run.members.values():
        other = member.session
        if other.name != session.name:
            continue
        if other.id in ranks and other.suspect and not member.finished:
            return False  # The join may be the replacement of that participant.
        if member.successor or (other.id in generation.finished and not other.suspect):
            places -= 1
    return places > 0


def is_restart(run: Run, session: Session, launch: Launch | None) -> bool:
    """Return True if an apparent successor is really an agent that was killed in the exit barrier.

    An agent also leaves early when that barrier times out, but then it reports that it finished.
    A scheduler with steps restarts no task within a step, so there the new agent comes from a loop.
    """
    generation = run.live
    if launch is None or launch.opaque or launch.step or generation is None:
        return False
    killed = generation.interrupted | {m.session.id for m in run.members.values() if _dropped(m)}
    if killed.isdisjoint(generation.on_host(session.name)):
        return False
    return any(_same_start(launch, other) for other in generation.launches)


def _dropped(member: Member) -> bool:
    return member.finished and member.session.suspect and member.session.seen_since_start


def can_replace(run: Run, generation: Generation, ask: Join) -> bool:
    """Return True if a successor fits into the current job, whose generation ended unfinished."""
    if not same_policy(run.policy, ask.policy) or ask.rank_hint in run.hints:
        return False
    if ask.launch is None:
        return not generation.launches
    return _ran_in(generation, ask.launch)


def foreign_spares(
    tables: Tables, run: Run, launch: Launch, policy: Policy
) -> list[tuple[Member, Refused]]:
    """Return the waiting spares that do not belong to the job that this launch starts."""
    refused, agrees = [], same_policy(run.policy, policy)
    for member in run.joins.values():
        if member.join is None or (spare := member.join.launch) is None:
            continue
        left_over = _ran_in(run.generation, spare) and not _ran_in(run.generation, launch)
        if left_over or spare.script != launch.script or not agrees:
            text = report(tables, run, member.session, spare, launch)
            if not agrees:
                text += ", and their --nnodes or --rdzv-conf differ"
            advice = f"A spare needs the command and the settings of its job. {_OWN_ID}"
            refused.append((member, Refused(ErrorCode.POLICY_MISMATCH, text, advice)))
    return refused


def check_exclusive(tables: Tables, run: Run, session: Session, launch: Launch | None) -> None:
    """Allow only one command under a derived run id, since an allocation may hold several jobs."""
    if launch is None or not launch.exclusive or launch.spare:
        return
    last = run.generation.launches if run.formed and run.generation is not None else ()
    waiting = (m.join.launch for m in run.joins.values() if m.join)
    present = next((one for one in itertools.chain(last, waiting) if one and not one.spare), None)
    if present is not None and not same_command(launch, present):
        advice = f"{_OWN_ID} If these nodes are one job, give them the same one."
        raise Refused(
            ErrorCode.POLICY_MISMATCH, report(tables, run, session, launch, present), advice
        )


def await_stop(tables: Tables, run: Run, session: Session, ask: Join) -> None:
    """Keep a new node outside until a cancelled job is over. It then starts the next job.

    As a member it would get that job's keys and its vote to stop, and could start before its save.
    """
    if session.member or ask.last or ask.stood_by or not _is_cancelled(tables, run):
        return
    action = "That job is stopping. Try again when it has ended, or use another run id."
    text = f"run {run.id!r}: an earlier job still has this run id"
    if ask.timeout_ms == 0:  # The client has charged each pause to it.
        raise Refused(ErrorCode.JOIN_TIMEOUT, text, action)
    pause_s = min(ASK_AGAIN_S_STOPPING, (ask.timeout_ms or math.inf) / 1000)
    raise ask_again(tables, session, Refused(ErrorCode.POLICY_MISMATCH, text), action, pause_s)


def put_off(tables: Tables, run: Run, session: Session, ask: Join, mismatch: Refused) -> Refused:
    """Make a mismatch provisional if the job that it is about has probably died.

    The client then repeats its join, until that job's nodes have expired or one of them is back.
    """
    sessions = (member.session for member in run.members.values() if not member.successor)
    left_s = 0.0
    for one in sessions:
        if not one.may_be_dead(tables.t):
            return mismatch
        # A server that is cut off stops sparing them once it has heard the new node for a while.
        spared_s = silence.VISIT_S + one.lease_s
        left_s = max(left_s, spared_s if one.cut_off else leases.expires_at(tables, one) - tables.t)
    action = (
        f"No node of that job answers, and they expire in {words.seconds(left_s)}. "
        "Try again then, or use another run id."
    )
    timeout_ms = ask.policy.join_timeout_ms if ask.timeout_ms is None else ask.timeout_ms
    pause_s = min(left_s + ASK_AGAIN_S_MIN, ASK_AGAIN_S_MAX)
    if timeout_ms / 1000 <= left_s + ASK_AGAIN_S_MIN:
        return Refused(mismatch.code, mismatch.message, action)
    return ask_again(tables, session, mismatch, action, pause_s)


def ask_again(
    tables: Tables, session: Session, mismatch: Refused, action: str, pause_s: float
) -> Refused:
    """Return a refusal after which the client repeats its join."""
    session.joining_until = tables.t + pause_s + session.lease_s
    return RefusedUnread(mismatch.code, mismatch.message, action, round(pause_s * 1000))


def refusals(tables: Tables, run: Run) -> list[tuple[Member, Refused]] | None:
    """Return the waiting nodes of other launches for which the live generation has no place.

    None means that this is still open. A replacement often comes before its node counts as lost.
    """
    generation = run.live
    if generation is None or not generation.launches or not run.joins:
        return []
    if has_room(run, generation):
        return []
    foreign = (
        (member, launch)
        for member in run.joins.values()
        if member.join and (launch := member.join.launch) and not launch.spare
        if not any(_possibly_same(launch, other) for other in generation.launches)
        if member.join.last is None or not _was_replaced(member, launch, generation)
    )
    if (first := next(foreign, None)) is None:  # Thousands may wait for the next check.
        return []
    working = (m for m in run.members.values() if m.is_working)
    if run.loses_a_node or any(member.session.may_be_dead(tables.t) for member in working):
        return None
    advice = f"{_OWN_ID} If this node is a spare of that job, add --rdzv-conf=spare=yes."
    refused = []
    for member, launch in [first, *foreign]:
        text = report(tables, run, member.session, launch, generation.launches[0])
        text += ", and the run is full"
        refused.append((member, Refused(ErrorCode.POLICY_MISMATCH, text, advice)))
    return refused


def _was_replaced(member: Member, launch: Launch, generation: Generation) -> bool:
    """A former participant's spares and replacements often have scheduler jobs of their own.

    An elastic one may itself have been a replacement with other arguments.
    """
    made_way = member.drain is not None or member.was_undrained
    heirs = (one for one in generation.launches if one.spare or made_way)
    if member.join is not None and member.join.workers in ("starting", "ready"):
        return any((launch.user, launch.script) == (heir.user, heir.script) for heir in heirs)
    return any(same_command(launch, heir) for heir in heirs)


def has_room(run: Run, generation: Generation) -> bool:
    assert run.policy is not None, "a live run without a policy"
    largest = seats(run.policy, run.policy.max_nodes)
    return len(generation.participants) < largest and not generation.finished


def same_policy(one: Policy | None, other: Policy) -> bool:
    return one is not None and all(getattr(one, n) == getattr(other, n) for n in MUST_AGREE)


def _ran_in(generation: Generation | None, launch: Launch) -> bool:
    return generation is not None and any(same_command(launch, one) for one in generation.launches)


def same_command(one: Launch, other: Launch) -> bool:
    return (one.user, one.script, one.arguments) == (other.user, other.script, other.arguments)


def _same_start(one: Launch, other: Launch) -> bool:
    same_place = (one.job, one.step, one.folder) == (other.job, other.step, other.folder)
    return same_place and same_command(one, other)


def _possibly_same(launch: Launch, other: Launch) -> bool:
    if launch.job and other.job:  # A job may give each node different arguments.
        return (launch.job, launch.script) == (other.job, other.script)
    return same_command(launch, other)


def report(tables: Tables, run: Run, session: Session, launch: Launch, present: Launch) -> str:
    """Log that two launches met, and return the sentence that names both."""
    text = (
        f"run {run.id!r} is in use by another launch, {_describe(present)}; "
        f"{words.node(session)} wants to run {_describe(launch)}"
    )
    if launch.script == present.script and launch.arguments != present.arguments:
        text += " with other arguments"
    tables.report("launch_refused", level="warning", run=run.id, node=session.node_id, reason=text)
    return text


def _describe(launch: Launch) -> str:
    job = f", job {launch.job}" if launch.job else ""
    return f"{launch.script} (user {launch.user}{job})"
