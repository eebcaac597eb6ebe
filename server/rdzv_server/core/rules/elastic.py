"""The rules for elastic jobs, whose workers keep running from one generation to the next.

The server learns from the nodes that a command is elastic. While one of those remains, a node with
that command starts its workers first and gets a rank only when they are ready, so nobody waits.
A node with any other command is never told to do so: an ordinary script would train alone.
"""

from collections.abc import Iterable, Iterator

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import generations, history, launches, roster
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import Kind, Member, Session
from rdzv_server.core.state.tables import Tables

STOPPING_S = 35.0
"""A node that saves in its script's own signal handler looks like one that waits for a replacement.
torchrun ends it after 30 s. Until then, another script may be the next job, and asks again.
"""

ASK_AGAIN_S = 2.0
"""This is short beside the start of a job."""


def note_training(tables: Tables, run: Run, generation: Generation) -> None:
    """Handle a node's report that all workers of its generation are elastic and have the state."""
    is_first = not generation.shares_state
    generation.trained = generation.shares_state = True
    if not (generation.elastic and run.elastic_launches):
        generation.elastic = True
        tables.save("end", run.id)
        _learn(tables, run, generation.launches)
    if is_first:
        _check_waiting_scripts(tables, run)


def note_join(tables: Tables, run: Run, member: Member, reason: str) -> None:
    """Learn from a join with ready workers, or tell a node without workers to start them."""
    join = member.join
    if join is not None and join.workers == "ready" and join.launch is not None:
        _learn(tables, run, [join.launch])
        note_return(tables, run, member)
    elif not member.warm:
        member.has_state = False
        history.workers_failed(tables, run, member, reason)
        # The others have paused in vain, and would do so at each try.
        if member.connecting or _fell_out_of_a_pause(run, member):
            member.connecting = False
            generations.count_flap(tables, run, member)
        if join is not None and join.workers == "stopped":
            _forget_without_witness(tables, run)
            if not run.warm_up_in_doubt and _is_other_command(run, join.launch):
                _weigh_other_command(tables, run)
        _ask_to_warm_up(tables, run, member)


def check_script(tables: Tables, run: Run, session: Session, ask: msg.Join) -> None:
    """Refuse a newcomer that would cost the job its state."""
    if ask.launch is None or not (why := _why_not(run, session.member, ask.workers, ask.launch)):
        return
    if all(one.drain or one.session.may_be_dead(tables.t) for one in _holders(run)):
        return
    refusal = _refusal(tables, run, session, ask.launch, why)
    if ask.workers == "stopped" and run.forming and tables.t < run.forming_at + STOPPING_S:
        action = f"{why} It may also be stopping, so try again soon."
        raise launches.ask_again(tables, session, refusal, action, ASK_AGAIN_S)
    raise refusal


def _check_waiting_scripts(tables: Tables, run: Run) -> None:
    """A spare usually comes with its job, before anybody has the state."""
    for member in list(run.joins.values()):
        if member.drain or member.join is None or (launch := member.join.launch) is None:
            continue
        if why := _why_not(run, member, member.join.workers, launch):
            refusal = _refusal(tables, run, member.session, launch, why)
            generations.refuse_join(tables, run, member, refusal.reply())
            tables.touch(run)


def _why_not(run: Run, member: Member | None, workers: msg.WorkerStage, launch: msg.Launch) -> str:
    """Say why a script of another name cannot join, if it cannot.

    An elastic one may warm up first, since the user may be stopping the old job node by node.
    """
    known = run.elastic_launches
    if not known or (member is not None and member.seat is not None):
        return ""
    is_handed_over = run.policy is not None and run.policy.max_nodes > 1
    if not is_handed_over or any(_has_same_script(launch, one) for one in known):
        return ""
    if workers == "stopped" and not _can_warm_up(run, launch):
        return (
            "That job is elastic, and this node would restart it. If this command starts the "
            "job's script, add --rdzv-conf=elastic=yes."
        )
    # Behind a wrapper or `-m`, only the workers know the name of their script.
    is_named = all(one.calls_elastic and one.script.endswith(".py") for one in (launch, *known))
    if workers == "ready" and is_named:
        return "That job is elastic, so all its scripts need the same name."
    return ""


def _refusal(tables: Tables, run: Run, session: Session, launch: msg.Launch, why: str) -> Refused:
    text = launches.report(tables, run, session, launch, run.elastic_launches[0])
    anew = "To start anew, stop all nodes before you start the first one, or use a new --rdzv-id."
    return Refused(ErrorCode.POLICY_MISMATCH, text, f"{why} {anew}")


def _fell_out_of_a_pause(run: Run, member: Member) -> bool:
    """Its workers restart because of a pause for a newcomer, and their return causes the next."""
    ended = None if run.generation is None else run.generation.ended
    if ended is None or ended.node_id != member.node_id or member.seat is None:
        return False
    return any(one.connecting for one in run.members.values())


def companions(run: Run, ask: msg.Join) -> list[str]:
    """Return the nodes to expect if a world returns after all of it was lost.

    A short break of a shared proxy does that. The job begins anew, but needs no last call.
    """
    last = run.generation
    if run.formed or run.expected or last is None or ask.workers != "ready":
        return []
    return [one.node_id for one in last.participants] if ask.last == last.fence else []


def _forget_without_witness(tables: Tables, run: Run) -> None:
    """The script may have been edited since. So nodes that only warm up vouch for a command only
    if its own text calls `elastic()`, because then such an edit shows in the next launch. They
    stop after one join timeout, because a script that cannot warm up in time can still start anew.
    """
    timeout_s = 0.0 if run.policy is None else run.policy.join_timeout_ms / 1000
    vouch = run.counts.warming and tables.t < run.forming_at + timeout_s
    elastic = run.generation is not None and run.generation.elastic
    witnesses = (m.warm or (elastic and m.seat is not None) for m in run.members.values())
    kept = tuple(one for one in run.elastic_launches if vouch and one.calls_elastic)
    if kept != run.elastic_launches and not any(witnesses):
        run.elastic_launches = kept
        tables.save("run", run.id)


def note_return(tables: Tables, run: Run, member: Member) -> None:
    """Let the nodes with other arguments warm up, if they have waited for this one's state."""
    if run.warm_up_in_doubt and _may_have_state(run, member):
        run.warm_up_in_doubt = False
        _ask_all_to_warm_up(tables, run)


def settle(tables: Tables, run: Run) -> None:
    """Stop waiting for the holders of the state when the last one has expired."""
    if run.warm_up_in_doubt and not any(_holders(run)):
        _forget(tables, run)


def _is_other_command(run: Run, launch: msg.Launch | None) -> bool:
    if launch is None or not _is_elastic(run, launch):
        return False
    own = _file_name(launch), launch.arguments
    return all(own != (_file_name(known), known.arguments) for known in run.elastic_launches)


def _weigh_other_command(tables: Tables, run: Run) -> None:
    """Other arguments, such as `--eval`, may skip the loop. That risk is taken only for a state,
    or for the workers of another node, which a cold one would make start again.

    Otherwise the job begins anew. The next node that shows an elastic command then makes the
    others warm up after all. If the server has restarted, its job may have been stopped with it.
    So the question stays open until a holder of the state returns, or all have expired.
    """
    if any(_brings_workers(run, one) for one in run.joins.values()):
        return
    if any(_holders(run)):
        run.warm_up_in_doubt = not any(one.session.seen_since_start for one in _holders(run))
    else:
        _forget(tables, run)


def _brings_workers(run: Run, member: Member) -> bool:
    """Return True if the member has elastic workers for the next world, or starts them.

    A node that saves before it exits is warming too. A first world may well do without its spares.
    """
    session = member.session
    is_here = session.seen_since_start and not session.suspect and session.id not in run.saving
    is_wanted = bool(run.formed) or not roster.is_unused_spare(member)
    return (member.kind is Kind.WARMING or (member.warm and member.ready)) and is_here and is_wanted


def _forget(tables: Tables, run: Run) -> None:
    run.elastic_launches, run.warm_up_in_doubt = (), False
    tables.save("run", run.id)


def _holders(run: Run) -> Iterator[Member]:
    return (member for member in run.members.values() if _may_have_state(run, member))


def _may_have_state(run: Run, member: Member) -> bool:
    """A server that has lost its own state knows only that the node was in a world."""
    if member.session.id in run.saving:  # Its workers have left the loop for good.
        return False
    join, is_in_world = member.join, run.live is not None and member.session.id in run.live.rank_of
    was_in_world = join is not None and member.warm and join.last is not None
    return member.has_state or is_in_world or was_in_world


def _learn(tables: Tables, run: Run, found: Iterable[msg.Launch]) -> None:
    def adds_nothing(launch: msg.Launch, known: msg.Launch) -> bool:
        return _runs_alike(launch, known) and _runs_alike(known, launch)

    new = [one for one in found if not any(adds_nothing(one, k) for k in run.elastic_launches)]
    known = (*run.elastic_launches, *new)[: launches.LAUNCHES_KEPT_MAX]
    if len(known) > len(run.elastic_launches):
        run.elastic_launches = known
        tables.save("run", run.id)
        _ask_all_to_warm_up(tables, run)


def _ask_all_to_warm_up(tables: Tables, run: Run) -> None:
    for member in list(run.joins.values()):
        _ask_to_warm_up(tables, run, member)


def _ask_to_warm_up(tables: Tables, run: Run, member: Member) -> None:
    join = member.join
    if not (join and join.workers == "stopped" and join.launch and run.elastic_launches):
        return
    if run.warm_up_in_doubt and _is_other_command(run, join.launch):
        return
    if _can_warm_up(run, join.launch):
        refusal = Refused(ErrorCode.WARM_UP_FIRST, f"run {run.id!r} is elastic").reply()
        generations.refuse_join(tables, run, member, refusal)
        tables.touch(run)


def _can_warm_up(run: Run, launch: msg.Launch) -> bool:
    """Workers without a script cannot train alone. In a warm-up, their failure disturbs nobody."""
    return launch.missing or _is_elastic(run, launch)


def _is_elastic(run: Run, launch: msg.Launch) -> bool:
    """An elastic script of another name cannot get the state. After a warm-up it fails alone."""
    return any(launch.calls_elastic or _runs_alike(launch, known) for known in run.elastic_launches)


def _file_name(launch: msg.Launch) -> str:
    return launch.script.rpartition("/")[2]


def _has_same_script(new: msg.Launch, known: msg.Launch) -> bool:
    """A wrapper such as `nice` gets its script as an argument, which may be a wrong one."""
    return _file_name(new) == _file_name(known) and (new.wraps_elastic or not known.wraps_elastic)


def _runs_alike(new: msg.Launch, known: msg.Launch) -> bool:
    """A replacement that is not known costs the job its state. So its script may be edited, lie in
    another folder, or run under another user. If it calls `elastic()` or wraps a file that does, it
    may also have other arguments, such as `--resume`.
    """
    lost_its_call = known.calls_elastic and not new.unread
    is_same = new.arguments == known.arguments and not lost_its_call
    shows_it = new.calls_elastic or new.wraps_elastic
    return _file_name(new) == _file_name(known) and (shows_it or is_same)
