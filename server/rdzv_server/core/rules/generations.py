"""Forms and ends generations, and removes members from them.

Every cause goes through `end`: a loss, a leave, a replacement, a rejoin, a scale-up, or the end of
the run. A generation ends only once, so all of its members see the same reason.
"""

import hashlib
import ipaddress
from collections.abc import Sequence
from functools import lru_cache
from itertools import islice

import msgspec

from rdzv_proto.errors import ErrorCode
from rdzv_proto.limits import HEARTBEATS_PER_LEASE
from rdzv_proto.messages import Address, Ended, Error, Fence, Join, Joined
from rdzv_proto.reasons import Reason
from rdzv_server.core.rules import (
    barriers,
    communicator_ends,
    history,
    launches,
    refused_nodes,
    roster,
    tcpstore,
    waits,
    words,
)
from rdzv_server.core.rules.phases import Cause, move
from rdzv_server.core.rules.quorum import Candidate, left_over, seats
from rdzv_server.core.rules.views import push_view
from rdzv_server.core.state.keys import KeySpace
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Participant, Run, Seat, keys_of_generation
from rdzv_server.core.state.sessions import Member, Session
from rdzv_server.core.state.tables import Tables, hash_of

GIVING_UP_S = 1.0
"""A node that has given up on a failing storage may say so this long after the failure."""

SCALE_UP_MEMORY_S = 600.0
"""Scale-ups within this time lengthen the delay before the next one."""

WORKER_TOKENS_KEPT = 4
"""Tokens kept for each node. A generation can have two if the server restarted, and workers of an
older generation should learn that it has ended.
"""

_GONE = {"lost": ErrorCode.SESSION_LOST, "replaced": ErrorCode.FENCED}
"""The error for a removed member's waiting requests. A member that left gets NOT_A_MEMBER."""


def form(tables: Tables, run: Run, chosen: Sequence[Candidate], reason: str) -> None:
    """Form the next generation from these nodes, in rank order. `answer_joins` tells them."""
    old = run.generation
    if old is not None:
        waits.fail_for_generation(tables, run, old)
        tables.save_all(keys_of_generation(run, old))
    run.number += 1
    members = [run.members[c.node_id] for c in chosen]
    fence = Fence(_epoch(tables, None if run.beyond_copy else old, members), run.number)
    run.beyond_copy = None
    elastic = all(member.warm for member in members)
    if not elastic:  # All workers restart, and show again what they are.
        run.elastic_launches, run.warm_up_in_doubt = (), False
    _note_newcomers(tables, run, members, elastic=elastic)
    participants = tuple(map(_participant, members))
    master, master_reason = _master(members)
    generation = Generation(
        fence=fence,
        participants=participants,
        rank_of={p.session_id: rank for rank, p in enumerate(participants)},
        digest=_digest(fence, participants),
        reason=reason,
        master=master,
        master_reason=master_reason,
        formed_at=tables.t,
        kv=KeySpace(run.quota),
        seats=tuple(Seat(p.node_id, p.name, p.domain) for p in participants),
        store=tcpstore.adopt(tables, run, fence),
        launches=launches.of_members(members),
        allocation=run.allocation,
        elastic=elastic,
        previous=None if old is None else _last_begun(old, members),
        trained=not elastic,
    )
    if generation.store is not None:
        generation.served, generation.store_port = True, generation.store.port
    generation.starting.update(generation.rank_of)
    history.formed(tables, run, generation, members)
    move(tables, run, Cause.FORMED)
    run.generation = generation
    run.formed += 1
    tables.totals.generations_formed += 1
    run.min_met_at = run.newcomer_at = None
    run.announced = 0
    run.departed.clear()
    launches.note_world(tables, run, members)
    tables.save_all(keys_of_generation(run, generation))
    _seat(tables, run, generation, members)
    tables.report(
        "generation_formed", run=run.id, fence=fence, world_size=len(participants),
        rank0=participants[0].node_id, reason=reason,
        after_s=round(tables.t - run.forming_at, 3),
    )  # fmt: skip
    launches.warn_of_mixture(tables, run, generation)
    if old is not None and run.successors:
        _release_restarted_hosts(tables, run, old)


def _last_begun(old: Generation, members: Sequence[Member]) -> Fence:
    """Skip an elastic generation if a participant never heard of it. Nobody has trained in it."""
    known = (m.join.last for m in members if m.join and old.had(m.session.incarnation))
    last = max((one for one in known if one is not None and one < old.fence), default=None)
    if last is None or not old.elastic:
        return old.fence
    is_next = last.generation + 1 == old.fence.generation  # A restart forgets `previous`.
    return old.previous or (last if is_next else old.fence)


def _note_newcomers(tables: Tables, run: Run, members: Sequence[Member], *, elastic: bool) -> None:
    """Mark the nodes that the others restart or pause for."""
    pauses = elastic and any(m.seat is not None and not m.connecting for m in members)
    for member in members if run.formed else ():
        member.connecting = pauses and (member.connecting or member.seat is None)
        member.on_trial = pauses and (member.on_trial or member.seat is None)
        member.came_late = pauses and (member.came_late or member.seat is None)
        if member.seat is None and not elastic:
            member.admitted_at, member.read_only_s = tables.t, tables.read_only_s


def _seat(tables: Tables, run: Run, generation: Generation, members: Sequence[Member]) -> None:
    """Give out the seats. A participant's own record can wait, since the generation's has them."""
    for rank, member in enumerate(members):
        assert member.join is not None, "a participant without a join"
        generation.unanswered[member.session.id] = member.join
        member.seat, member.join = rank, None
    others = []
    if len(members) < len(run.members):
        others = [m for m in run.members.values() if m.session.id not in generation.rank_of]
    run.joins = {name: m for name, m in run.joins.items() if m.join} if others else {}
    for member in others:
        if member.seat is not None:
            member.seat, member.connecting, member.has_state = None, False, False
            tables.save("session", member.session.id)
    roster.seated(run, members, others)


def answer_joins(tables: Tables, generation: Generation) -> None:
    """Tell the next portion of the participants their ranks, from rank 0 up."""
    for session_id in list(islice(generation.unanswered, tables.settings.answers_per_step)):
        answer_join(tables, generation, tables.sessions[session_id])


def answer_join(tables: Tables, generation: Generation, session: Session) -> None:
    reply = joined(tables, tables.runs[session.run_id], session)
    tables.answer(session, generation.unanswered.pop(session.id).request_id, reply, keep=True)


def _wait_again(tables: Tables, run: Run, generation: Generation) -> None:
    """Let the joins that an ended generation never answered wait for the next one."""
    for session_id, join in generation.unanswered.items():
        member = tables.sessions[session_id].member
        assert member is not None, "a join without a member"
        member.join, run.joins[member.node_id] = join, member
        roster.recount(run, member)
        tables.save("session", session_id)
    generation.unanswered.clear()


def joined(tables: Tables, run: Run, session: Session) -> Joined:
    """Build a participant's reply to its join, and remember the worker token in it."""
    generation = run.generation
    assert generation is not None, "a join reply without a generation"
    token = tables.worker_token(run.id, session.node_id, generation.fence)
    mine = (generation.fence.generation, hash_of(token))
    if mine not in session.worker_hashes:
        session.worker_hashes = (*session.worker_hashes[1 - WORKER_TOKENS_KEPT :], mine)
    tables.save("session", session.id)
    reply = Joined(
        fence=generation.fence,
        group_rank=generation.rank_of[session.id],
        world_size=len(generation.participants),
        digest=generation.digest,
        reason=generation.reason,
        master=generation.master,
        master_reason=generation.master_reason,
        worker_token=token,
        store_port=0 if generation.store is None else generation.store.port,
    )
    if not generation.elastic:
        return reply
    idle_ms = None if run.trained_until is None else round((tables.t - run.trained_until) * 1000)
    return msgspec.structs.replace(
        reply, elastic=True, idle_ms=idle_ms, previous=generation.previous
    )


def end(tables: Tables, run: Run, ended: Ended) -> None:
    """End the live generation, if there is one, and push the reason to its members."""
    generation = run.live
    if generation is None:
        return
    generation.ended = run.last_ended = ended
    tables.save("end", run.id)
    tables.totals.generations_ended[ended.kind] += 1
    tables.report(
        "generation_ended", run=run.id, node=ended.node_id or "-", fence=generation.fence,
        level="info" if ended.kind == "finished" else "warning",
        kind=ended.kind, reason=ended.reason, lived_s=round(tables.t - generation.formed_at, 3),
    )  # fmt: skip
    history.interrupted(tables, run, generation, ended)
    tcpstore.retire(tables, generation)
    if generation.trained:
        run.trained_until = tables.t
    if ended.kind == "scale_up" and not generation.elastic:
        run.scale_ups.append(tables.t)
    communicator_ends.generation_over(
        tables, run, generation, waits.stale_text(run, generation.fence)
    )
    run.announced = run.drains_announced = 0
    run.newcomer_at = run.min_met_at = None
    run.forming_at = run.renewed_at = tables.t
    run.renewals = 0
    _release_successors(tables, run, generation, ended)
    if ended.kind == "finished":
        move(tables, run, Cause.COMPLETED)
        run.reason = ended.reason
        history.ended(tables, run.id, Reason.FINISHED, ended.reason)
        _dismiss_standbys(tables, run, generation)
    else:
        waits.fail_for_generation(tables, run, generation)
        move(tables, run, Cause.GENERATION_ENDED)
        _wait_again(tables, run, generation)
        for member in run.joins.values():  # Standbys had no deadline until now.
            if member.join is not None:
                member.join.since = tables.t
        _note_finished(run, generation)
    push_view(tables, run)
    tables.touch(run)


def _release_successors(tables: Tables, run: Run, generation: Generation, ended: Ended) -> None:
    """When a generation ends unfinished, each successor waits on, replaces a node, or is refused.

    Waiting is the rule, because a refusal puts its host one trial ahead of the others.
    """
    if ended.kind in ("finished", "closed"):
        return
    stops = ended.kind == "failed" and run.policy is not None and run.policy.below_min == "stop"
    for member in list(run.successors.values()):
        if (ask := member.deferred) and launches.can_replace(run, generation, ask):
            # Without torchrun, a preempted process can look as if it had finished.
            if not stops and (ask.launch is None or ask.launch.opaque):
                _make_newcomer(tables, run, member, ask)
        elif member.join and ended.kind in ("lost", "drained", "replaced"):  # It may start again.
            text = f"run {run.id!r}: the previous job did not finish: {ended.reason}"
            advice = "Start this job again when that one is over, or give it its own run id."
            refuse_join(tables, run, member, Refused(ErrorCode.RUN_FAILED, text, advice).reply())
            turn_away(tables, run, member)


def _release_restarted_hosts(tables: Tables, run: Run, old: Generation) -> None:
    """When a job survives a failure, admit the nodes that were waiting for it to stop.

    A host that finished its part has moved on to the next job, so its node keeps waiting.
    """
    hosts = {p.name for p in old.participants}
    hosts -= {p.name for p in old.participants if p.session_id in old.finished}
    for member in [m for m in run.successors.values() if m.name in hosts]:
        if (ask := member.deferred) and launches.can_replace(run, old, ask):
            run.arrivals += 1  # It enters this job only now, behind the other newcomers.
            member.order = run.arrivals
            tables.save("run", run.id)
            _make_newcomer(tables, run, member, ask)


def _make_newcomer(tables: Tables, run: Run, member: Member, ask: Join) -> None:
    """Apply a successor's deferred request to the current job."""
    member.deferred, member.successor = None, False
    del run.successors[member.node_id]
    if (join := member.join) is not None:  # After a restart, the node has yet to repeat it.
        join.address, join.last, join.launch = ask.address, ask.last, ask.launch
        join.workers = ask.workers
        roster.take_hint(run, member, ask.rank_hint, None)
    roster.recount(run, member)
    tables.save("session", member.session.id)


def turn_away(tables: Tables, run: Run, member: Member) -> None:
    """Remove a node whose join was refused, so that the run does not wait for it."""
    if member.session.member is member:
        roster.leave(run, member)
        member.session.member = None
        tables.save("session", member.session.id)


def _dismiss_standbys(tables: Tables, run: Run, generation: Generation) -> None:
    """Tell each standby that the run finished, and whether that was certainly its own launch."""
    for member in run.members.values():
        if not (member.join or member.finished or member.successor or member.gave_up):
            member.missed = generation.fence
    for member in list(run.joins.values()):
        if (join := member.join) is not None and not member.successor:
            refusal = launches.dismissal(run, member.session, join.launch, join.last).reply()
            refuse_join(tables, run, member, refusal)


def finish(tables: Tables, run: Run, member: Member) -> None:
    """Mark a node's work as done. It may now leave without ending the generation."""
    generation = run.generation
    if member.finished or generation is None:
        return
    if (join := generation.unanswered.pop(member.session.id, None)) is not None:
        refusal = Refused(ErrorCode.SUPERSEDED, "this node finished while its join was waiting")
        tables.answer(member.session, join.request_id, refusal.reply(), keep=True)
    member.finished = True
    generation.finished.add(member.session.id)
    tables.save("end", run.id)
    tables.save_hints(member)
    roster.release_hint(run, member)
    roster.recount(run, member)
    rank = generation.rank_of.get(member.session.id)
    tables.report("node_finished", run=run.id, node=member.node_id, fence=generation.fence)
    barriers.node_finished(tables, run, generation, rank)
    if generation.live:
        if len(generation.finished) == len(generation.participants):
            count = len(generation.participants)
            text = "its only node finished" if count == 1 else f"all {count} nodes finished"
            end(tables, run, Ended(kind="finished", reason=text))
    else:
        _note_departure(run, f"{words.node(member, rank)} finished")
        history.finished_late(tables, run, generation)
        done = (m.finished or m.successor for m in run.members.values())
        if run.forming and run.formed and all(done):
            run.kv_over = True  # The survivors finished the job without a new generation.
    tables.touch(run)


def depart(tables: Tables, run: Run, member: Member, ended: Ended) -> None:
    """Remove a member. If it is an unfinished participant, end its generation with `ended`."""
    session = member.session
    generation = run.live
    in_world = generation is not None and session.id in generation.rank_of
    awaits_replacement = run.policy is not None and run.policy.below_min == "wait"
    failed = ended.kind == "failed" and member.seat is not None and not awaits_replacement
    failed &= in_world or member.drain is None  # The job no longer depends on a drained node.
    failed &= not member.on_trial
    communicator_ends.session_gone(tables, run, session, ended.reason)
    if member.seat is not None:
        # A silent node may have lived until its next heartbeat was due.
        due_at = min(session.heard_at + session.lease_s / HEARTBEATS_PER_LEASE, tables.t)
        alive_at = due_at if session.dropped_at is None else session.dropped_at
        run.seated_until = max(run.seated_until or 0.0, alive_at)
        if member.stopping_since is not None:  # Its workers may have saved until now.
            run.trained_until = tables.t
    join, member.join = member.join, None
    if generation is not None:
        join = generation.unanswered.pop(session.id, join)
    tables.save_hints(member)
    roster.leave(run, member)
    session.member = None
    note_flap(tables, run, member)
    gone = _why_gone(run, session, ended)
    if join is not None and ended.kind == "lost":  # The client joins again in a new session.
        tables.settle(session, join.request_id, gone, keep=False)
    elif join is not None:
        tables.answer(session, join.request_id, gone, keep=True)
    if generation and member.finished and ended.kind != "finished" and session.seen_since_start:
        generation.interrupted.add(session.id)
    if failed and not member.finished:
        _note_departure(run, ended.reason)
    if in_world and not member.finished:
        if failed:
            ended = msgspec.structs.replace(ended, reason=_with_shortfall(run, ended.reason))
        end(tables, run, ended)
    history.departed(tables, run, member, ended)
    barriers.withdraw_session(tables, run, session, ended.reason)
    waits.fail_for_session(tables, session, gone)
    tables.touch(run)


def note_flap(tables: Tables, run: Run, member: Member) -> None:
    """Count a member that leaves soon after the job was restarted for it."""
    now, window_s = tables.t, tables.settings.flap_window_s
    if member.finished or member.admitted_at is None or now - member.admitted_at >= window_s:
        return
    admitted_at = member.admitted_at
    if tables.read_only or admitted_at <= tables.writable_at:
        failed_s = tables.read_only_s - member.read_only_s
        if now - admitted_at - failed_s <= max(failed_s, GIVING_UP_S):
            return  # The storage has held its replies back for most of its stay.
    for other in run.members.values():  # One admission restarted the job once, so it counts once.
        if other.admitted_at == admitted_at:
            other.admitted_at = None
    count_flap(tables, run, member)


def count_flap(tables: Tables, run: Run, member: Member) -> None:
    now = tables.t
    if run.flaps.note(now, tables.settings.flap_window_s, run.number, words.node(member)):
        tables.report(
            "newcomers_held_back", level="warning", run=run.id, node=member.node_id,
            fence=run.fence, hold_s=run.flaps.hold_s, text=run.flaps.explain(now),
        )  # fmt: skip


def _why_gone(run: Run, session: Session, ended: Ended) -> Error:
    """Return the error for the waiting requests of a removed member."""
    code = _GONE.get(ended.kind, ErrorCode.NOT_A_MEMBER)
    text = ended.reason
    if code is ErrorCode.NOT_A_MEMBER:
        text = f"{words.node(session)} left run {run.id!r}"
    return Refused(code, text).reply()


def session_expired(tables: Tables, session: Session) -> None:
    """Handle a session that did not reconnect in time, or was silent for its whole lease."""
    run, member = tables.runs.get(session.run_id), session.member
    silent_s, why = tables.t - session.heard_at, _why_lost(tables, session)
    if refused := refused_nodes.certificate_of(tables, session):
        why += f" ({refused.reason})"
    if run is None or member is None:
        end_waits(tables, run, session, why)
        return
    rank = group_rank(run, session)
    if not member.finished:
        tables.report(
            "node_lost", level="warning", run=run.id, node=session.node_id, fence=run.fence,
            name=session.name, last_heard_s_ago=round(silent_s, 3), reason=why,
        )  # fmt: skip
    text = f"{words.node(session, rank)} was lost: {why}; {words.heard(session, tables.t)}"
    depart(tables, run, member, Ended(kind="lost", reason=text, node_id=session.node_id))


def _why_lost(tables: Tables, session: Session) -> str:
    if session.suspect and session.locked_out:
        return "its connection closed, and its next one was refused for its credentials"
    if session.suspect and not session.seen_since_start:
        return "the server restarted, and it did not come back"
    if session.suspect:
        away_s = tables.t - (session.dropped_at or 0.0)
        return f"its connection closed {words.seconds(away_s)} ago and did not come back"
    return f"silent for longer than its lease of {words.seconds(session.lease_s)}"


def session_replaced(tables: Tables, session: Session) -> None:
    """Handle a session whose node id was taken over by a new process."""
    run, member = tables.runs.get(session.run_id), session.member
    if run is None or member is None:
        end_waits(tables, run, session, "a new process has taken over its node id")
        return
    who = words.node(session, group_rank(run, session))
    text = f"{who} was replaced by a new process with the same node id"
    depart(tables, run, member, Ended(kind="replaced", reason=text, node_id=session.node_id))


def end_waits(tables: Tables, run: Run | None, session: Session, why: str) -> None:
    """Fail the waiting requests of a session that is not a member, such as a worker."""
    if run is not None:
        communicator_ends.session_gone(tables, run, session, why)
        barriers.withdraw_session(tables, run, session, why)
    lost = Refused(ErrorCode.SESSION_LOST, f"{words.node(session)} is gone: {why}")
    waits.fail_for_session(tables, session, lost.reply())


def refuse_joins(tables: Tables, run: Run, code: ErrorCode, text: str) -> None:
    refusal = Refused(code, text).reply()
    for member in list(run.joins.values()):
        refuse_join(tables, run, member, refusal)


def refuse_join(tables: Tables, run: Run, member: Member, refusal: Error) -> None:
    join, member.join = member.join, None
    run.joins.pop(member.node_id, None)
    if member.stored_hint is not None:  # Thousands may time out now.
        tables.save_hints(member)
    roster.release_hint(run, member)
    roster.recount(run, member)
    if join is not None:
        tables.answer(member.session, join.request_id, refusal, keep=True)
        refused_nodes.note(tables, member.session, member.session.peer_host, refusal)


def possible_world(run: Run) -> int:
    """Return the world size that the living, unfinished nodes can form, or 0 if too few."""
    nodes = run.counts.possible - run.domains.leftovers.possible
    return 0 if run.policy is None else seats(run.policy, nodes)


def _note_departure(run: Run, text: str) -> None:
    if len(run.departed) < len(run.seats):  # One session can join and finish repeatedly.
        # Each join rewrites the run's record, so it keeps only the texts that messages show.
        run.departed.append(text if len(run.departed) < words.NAMES_SHOWN_MAX else "")
    run.departed_order, run.failure = run.arrivals, ""


def _note_finished(run: Run, generation: Generation) -> None:
    """Note the nodes that already finished, since they will not join the restart."""
    for rank, participant in enumerate(generation.participants):
        if participant.session_id in generation.finished:
            _note_departure(run, f"{words.node(participant, rank)} finished")


def _with_shortfall(run: Run, reason: str) -> str:
    if run.policy is None or possible_world(run):
        return reason
    return f"{reason}; {run.counts.possible} of min {run.policy.min_nodes} are left" + left_over(
        run.policy, run.domains.leftovers.possible
    )


def group_rank(run: Run, session: Session) -> int | None:
    return None if run.generation is None else run.generation.rank_of.get(session.id)


def _participant(member: Member) -> Participant:
    join, session = member.join, member.session
    assert join is not None, "a participant without a join"
    return Participant(
        session.node_id, session.name, session.id, session.incarnation, join.address, session.domain
    )


def _epoch(tables: Tables, old: Generation | None, members: Sequence[Member]) -> int:
    """Choose the epoch of a run's next fence.

    The stored state may be an old copy, such as a volume snapshot. Then the next generation number
    has been used before, and only the nodes know that. So a run keeps its epoch only if the newest
    generation that they name is the one on record. Otherwise it moves to the epoch of this start.
    """
    named = (m.join.last for m in members if m.join is not None and m.join.last is not None)
    if old is not None and max(named, default=None) == old.fence:
        return old.fence.epoch
    if tables.identity.fresh_epoch > max(tables.identity.epoch, tables.later_epoch):
        tables.later_epoch = tables.identity.fresh_epoch
        tables.save("meta")
    return max(tables.identity.epoch, tables.later_epoch)


def _digest(fence: Fence, participants: Sequence[Participant]) -> bytes:
    """Hash which process has which rank."""
    table = fence, [p.session_id for p in participants], [p.incarnation for p in participants]
    return hashlib.sha256(msgspec.msgpack.encode(table)).digest()[:16]


def _master(members: Sequence[Member]) -> tuple[Address, str]:
    """Choose MASTER_ADDR and MASTER_PORT for a generation, and explain the choice."""
    first, others = members[0], members[1:]
    address = Address() if first.join is None else first.join.address
    address = msgspec.structs.replace(address, interfaces=[])
    if address.explicit:
        return address, "given with --local-addr on the rank 0 node"
    # A published container port also shows as loopback to the node, but not to the server.
    on_server_host = (
        bool(address.host) and _loopback(address.host) and _loopback(first.session.peer_host)
    )
    remotes = (m.session for m in others if not _loopback(m.session.peer_host))
    if on_server_host and (remote := next(remotes, None)) is not None:
        return (
            Address(host=remote.local_host, port=address.port),
            f"rank 0 runs on the server's host; {words.node(remote)} reached it at this address",
        )
    return address, "local address of the rank 0 node's connection to the server"


@lru_cache(maxsize=256)  # A world on one machine asks about the same address for every node.
def _loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return host in ("", "localhost")  # An unknown address is not known to be remote.
