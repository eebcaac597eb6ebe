"""Keeps drained nodes out of a run's generations. They stay members, and their joins stand by.

A drain never ends a generation. With `now` it is announced like a newcomer, and the first rejoin
ends the generation, so the participants choose the moment.

`drain` and `undrain` return two sentences: what was done, which is empty if nothing changed, and
the effect on the run.
"""

from collections import Counter
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from rdzv_proto import limits
from rdzv_proto import messages as msg
from rdzv_proto.auth import node_id_suffix
from rdzv_proto.errors import ErrorCode
from rdzv_proto.names import GENERATED_SUFFIX, label, one_host, same_host
from rdzv_server.core.rules import history, roster, words
from rdzv_server.core.rules.quorum import Candidate, choose, seats
from rdzv_server.core.rules.views import push_view
from rdzv_server.core.state.refusal import Refused
from rdzv_server.core.state.runs import Generation, Run
from rdzv_server.core.state.sessions import LEAVING, Kind, Member
from rdzv_server.core.state.tables import Tables


def drain(tables: Tables, run: Run, ask: msg.Drain, by: str) -> tuple[str, str]:
    nodes = _lasting_names(run, ask)
    if ask.now or not ask.force:
        _check_known(run, nodes, "`--force` without `--now` drains a node before it joins.")
    if len(run.drains.keys() | nodes) > limits.DRAINS_PER_RUN_MAX:
        text = f"run {run.id!r} can have at most {limits.DRAINS_PER_RUN_MAX} drained nodes"
        raise Refused(ErrorCode.LIMIT_EXCEEDED, text, "Undrain nodes that are gone for good.")
    members = _covered(run, nodes)
    urgent = {node for node, entry in run.drains.items() if entry.now}  # Workers may be stopping.
    entries = {n: msg.DrainStatus(node=n, by=by, now=ask.now or n in urgent) for n in nodes}
    is_done = entries.items() <= run.drains.items()  # A retry must not be refused then.
    effect = _drain_effect(tables, run, replace(ask, force=True) if is_done else ask, members)
    if ask.dry_run or is_done:
        return "", effect
    run.drains.update(entries)
    _apply(tables, run, nodes)
    return f"{_were(nodes)} drained by {by}", effect


def undrain(tables: Tables, run: Run, ask: msg.Undrain, by: str) -> tuple[str, str]:
    named = _lasting_names(run, ask)
    _check_known(run, named, advice(run) if run.drains else "It has no drained nodes.")
    aliases = (name for m in _covered(run, named) for name in (m.node_id, m.name))
    nodes = sorted(run.drains.keys() & {*ask.nodes, *named, *aliases})
    if not nodes:
        return "", f"nothing changes, because {_were(ask.nodes)} not drained"
    members = _covered(run, nodes)
    _check_ranks_free(run, members)
    effect = f"{words.names(nodes)} can get a rank again"
    if run.live is not None and run.policy is not None:
        back = [m for m in members if m.join is not None or m.kind in LEAVING]
        effect += _growth(tables, run, run.policy, run.live, back)
    if holders := _holders_left_out(run, members):
        effect += (
            f"; the training state is with {words.names(holders)}, still drained, "
            "so the job may return to its checkpoint"
        )
    if ask.dry_run:
        return "", effect
    for node in nodes:
        del run.drains[node]
    _apply(tables, run, nodes)
    return f"{_were(nodes)} undrained by {by}", effect


def announce(tables: Tables, run: Run) -> None:
    """Ask the participants to rejoin while one of them must leave now."""
    assert run.live is not None, "a live run without a generation"
    # A job cannot restart once some of its nodes have finished.
    count = 0 if run.live.finished else run.tally[Kind.LEAVES_NOW]
    if count == run.drains_announced:
        return
    history.announcing(tables, run)
    run.drains_announced = count
    if count:
        leaving = _leaving_now(run)
        by = words.names(list(dict.fromkeys(m.drain.by for m in leaving if m.drain)))
        run.drain_reason = f"{_were([words.node(m, m.seat) for m in leaving])} drained by {by}"
    push_view(tables, run)


def ending(run: Run) -> msg.Ended:
    """Return the end of a generation whose participants rejoin for an announced drain."""
    node_id = next((m.node_id for m in _leaving_now(run)), "")
    return msg.Ended(kind="drained", reason=run.drain_reason, node_id=node_id)


def notify(tables: Tables, run: Run, member: Member) -> None:
    """Tell a drained node why its join waits."""
    if (entry := member.drain) is not None and member.join is not None:
        text = (
            f"this node stands by until `rdzv undrain {entry.node} --run {run.id}`; "
            f"it was drained by {entry.by}"
        )
        tables.push(member.session, msg.Notice(message=text))


def advice(run: Run) -> str:
    """Return a sentence for errors that a drain may have caused."""
    return f"Drained until `rdzv undrain`: {words.names(sorted(run.drains))}."


def _apply(tables: Tables, run: Run, nodes: Collection[str]) -> None:
    """Store these entries of `run.drains`, and update the members that they cover."""
    tables.save_all(("drain", run.id, node) for node in nodes)
    for member in _covered(run, nodes):
        stored, was_drained = (member.stored_hint, member.was_undrained), member.drain is not None
        member.drain = run.drain_of(member)
        member.was_undrained |= was_drained and member.drain is None
        if member.drain is not None:
            member.admitted_at = None  # If its host is shut down now, that is no crash loop.
        hint = member.drained_hint if member.hint is None else member.hint
        if member.heirs:
            tables.save_hints(member)
        taken = member.drain is None and hint in run.hints
        roster.take_hint(run, member, None if taken else hint, None)
        if (member.stored_hint, member.was_undrained) != stored:  # The rest is not in its record.
            tables.save("session", member.session.id)
        roster.recount(run, member)
        notify(tables, run, member)


def _drain_effect(tables: Tables, run: Run, ask: msg.Drain, members: list[Member]) -> str:
    """Say what the run does without these members. Refuse if it needs them."""
    live, policy = run.live, run.policy
    if policy is None or not (live or run.forming) or not members:
        return "it takes effect when the node joins under exactly this name"
    stops = run.is_stopping and all(m.stopping_since is not None for m in members)
    if stops or (live is not None and live.finished):
        doing = "stopping" if stops else "finishing"
        return f"the job is already {doing}, and is not interrupted"
    counted = _counted(run)
    staying = counted - set(members)
    seated = any(m.seat is not None for m in members)
    ranked = seated and live is not None
    away = {m for m in staying if seated and m.session.may_be_dead(tables.t)}
    size = _next_size(tables, run, policy, staying - away)
    timeout = words.seconds(policy.join_timeout_ms / 1000)
    is_whole = ranked or _next_size(tables, run, policy, counted)
    if not size and not ask.force and (is_whole or _ends_recovery(tables, run, policy, members)):
        why, action = "", "Start a spare first."
        cut = {m for m in run.members.values() if m.session.suspect and m.drain is None}
        absent = (away | cut) - set(members)
        if _next_size(tables, run, policy, staying | absent):
            why = f", because it has no connection to {words.names(sorted(map(label, absent)))}"
            action = "Try again in a few seconds, or start a spare."
        elif is_whole and run.counts.warming:
            action = "Try again when the spare has started its workers."
        raise Refused(
            ErrorCode.DRAIN_REFUSED,
            f"without {words.names(ask.nodes)}, run {run.id!r} would be below its minimum of "
            f"{words.nodes(policy.min_nodes)}{why}",
            f"{action} With `--force`, the job waits {timeout} for one and then fails.",
        )
    _check_all_would_hear(run, ask, away if ranked else set())
    # A holder of the state may need this spare for its segment.
    fills = size and policy.node_unit > 1 and any(m.has_state for m in _usable(policy, counted))
    if run.elastic and not ask.force and (seated or fills):
        _check_state_is_kept(run, _usable(policy, staying - away) if size else staying - away)
    if live is not None and not ask.force:
        # Without a spare, an earlier drain may come to rely on the next one.
        due = set(() if ranked else _spares_in_next_world(tables, run, policy, counted))
        spares = _spares_in_next_world(tables, run, policy, staying - away)
        _check_spares(run, [one for one in spares if one not in due])
    if not size:
        when = "at its next change " if live is not None and not (ranked and ask.now) else ""
        return f"{when}the run waits up to {timeout} for more nodes, and fails without them"
    if not ranked:
        return "no workers are interrupted"
    if ask.now and live is not None and live.elastic:
        return (
            f"the run forms again after its current step, with {words.nodes(size)}; "
            "it waits for that step at most pause_timeout"
        )
    if ask.now:
        unaided = "without torchrun, only once its scripts rejoin"
        return f"the run forms again now, with {words.nodes(size)} ({unaided})"
    return f"it takes effect at the run's next change, which then has {words.nodes(size)}"


def _ends_recovery(tables: Tables, run: Run, policy: msg.Policy, members: list[Member]) -> bool:
    """Return True if an elastic job waits only for workers that start, and needs these members."""
    coming = _counted(run) | {m for m in run.members.values() if m.kind is Kind.WARMING}
    is_under_way = _holders(run) or (run.formed and run.elastic)
    if not (is_under_way and _next_size(tables, run, policy, coming)):
        return False
    return not _next_size(tables, run, policy, coming - set(members))


def _growth(
    tables: Tables, run: Run, policy: msg.Policy, live: Generation, back: list[Member]
) -> str:
    """Say when the world grows by these members, if it does."""
    ready = [m for m in back if m.join is None or m.join.workers != "starting"]
    for members, when in ((ready, "now"), (back, "when the new workers are ready")):
        size = _next_size(tables, run, policy, {*_counted(run), *members})
        if size > len(live.participants) and not live.finished:
            return f"; the run forms again {when}, with {words.nodes(size)}{_cost(live, members)}"
    return ""


def _cost(live: Generation, back: list[Member]) -> str:
    cold = sorted(label(m) for m in back if m.join and m.join.workers in ("stopped", "ordinary"))
    if not (cold and live.elastic):
        return ""
    return (
        "; all workers restart from the last checkpoint, because the command of "
        f"{words.names(cold)} is not known to be elastic"
    )


def _next_size(tables: Tables, run: Run, policy: msg.Policy, members: Collection[Member]) -> int:
    """Return the size of the world that these members would form, or 0 if they are too few."""

    def size(some: Iterable[Member]) -> int:
        domains = Counter(m.session.domain for m in some)
        return seats(policy, sum(count - count % policy.node_unit for count in domains.values()))

    survivors = size(m for m in members if m.seat is not None)
    return survivors if survivors and run.flaps.holds(tables.t) else size(members)


def _usable(policy: msg.Policy, members: set[Member]) -> set[Member]:
    """Leave out the members whose domain has too few for a segment."""
    domains = Counter(m.session.domain for m in members)
    return {m for m in members if domains[m.session.domain] >= policy.node_unit}


def _counted(run: Run) -> set[Member]:
    """Return the members that a run can rely on. A standby without a connection is not one."""
    usable = {m for m in run.members.values() if m.ready or m.kind is Kind.AWAITED_PRIOR}
    return usable - set(run.stopping.values())


def _covered(run: Run, nodes: Iterable[str]) -> list[Member]:
    names = set(nodes)
    return [m for m in run.members.values() if m.node_id in names or m.name in names]


def _leaving_now(run: Run) -> list[Member]:
    return [m for m in run.members.values() if m.kind is Kind.LEAVES_NOW]


def _lasting_names(run: Run, ask: msg.Drain | msg.Undrain) -> list[str]:
    """Return every name that the run has for these nodes. Refuse one that fits several hosts."""
    hosts = sorted({*(m.name for m in run.members.values()), *(s.name for s in run.seats)})
    drained, ids = sorted(run.drains), _hosts_of_ids(run, ask.nodes)
    found: list[str] = []
    for node in dict.fromkeys(ask.nodes):
        names = same_host(node, hosts)
        names += same_host(max([node, *names], key=len), drained)
        if node in ids:
            found.append(ids[node])
        elif one_host(names):
            # The host may come back under its full name.
            fullest = isinstance(ask, msg.Drain) and all(len(name) < len(node) for name in names)
            found += [*names, node] if fullest or node in run.members or not names else names
        elif isinstance(ask, msg.Undrain) and node in run.drains:
            found.append(node)
        else:
            text = f"{node} fits several hosts of run {run.id!r}: {words.names(sorted(set(names)))}"
            raise Refused(ErrorCode.DRAIN_REFUSED, text, "Give the full name, or a node id.")
    return list(dict.fromkeys(found))


def _hosts_of_ids(run: Run, nodes: list[str]) -> dict[str, str]:
    """A generated id ends with its process, so it stands for a name that only this node has."""
    sharing = Counter(m.name for m in run.members.values())
    gone = {
        seat.node_id: seat.name
        for seat in run.seats
        if not sharing[seat.name]
        and GENERATED_SUFFIX.fullmatch(seat.node_id.removeprefix(seat.name))
    }
    return gone | {
        m.node_id: m.name
        for m in _covered(run, nodes)
        if sharing[m.name] == 1 and m.node_id.endswith(node_id_suffix(m.session.incarnation))
    }


def _check_known(run: Run, nodes: list[str], action: str) -> None:
    """Refuse a mistyped name, or the operator would shut down a host that is still training."""
    known = {*run.drains, *run.members, *(m.name for m in run.members.values())}
    known.update(name for seat in run.seats for name in (seat.node_id, seat.name))
    given = sorted(known.intersection(nodes))
    if unknown := [node for node in nodes if node not in known and not same_host(node, given)]:
        text = f"run {run.id!r} does not know {words.names(unknown)}"
        if present := sorted({_both_names(m) for m in run.members.values()}):
            text += f"; it has {words.names(present)}"
        raise Refused(ErrorCode.DRAIN_REFUSED, text, action)


def _both_names(member: Member) -> str:
    return member.name if label(member) == member.name else words.node(member)


def _holders(run: Run) -> set[Member]:
    return {member for member in run.members.values() if member.has_state}


def _holders_left_out(run: Run, back: list[Member]) -> list[str]:
    """Name the nodes with the training state, if all of them stay drained."""
    holders = _holders(run)
    if any(member.drain is None for member in holders) or not holders.isdisjoint(back):
        return []
    return sorted(map(label, holders))


def _check_all_would_hear(run: Run, ask: msg.Drain, away: set[Member]) -> None:
    """Ordinary workers crash if the others stop without them, which uses one of --max-restarts."""
    unaware = sorted(label(member) for member in away if member.seat is not None)
    if unaware and ask.now and not (ask.force or run.elastic or run.asked_to_rejoin):
        raise Refused(
            ErrorCode.DRAIN_REFUSED,
            f"run {run.id!r} has no connection to {words.names(unaware)}, whose workers would fail",
            "Try again in a few seconds, or use `--force`.",
        )


def _check_state_is_kept(run: Run, staying: set[Member]) -> None:
    if all(member.seat is None for member in staying):
        raise Refused(
            ErrorCode.DRAIN_REFUSED,
            f"no node that has the training state of run {run.id!r} would remain in its world",
            "With `--force`, the spares continue from the last checkpoint.",
        )
    # Between two generations, the workers of a node with a rank may have restarted.
    all_have_it = run.live is not None and (run.live.shares_state or not run.live.elastic)
    holders = None if all_have_it else _holders(run)
    if holders and holders.isdisjoint(staying):
        raise Refused(
            ErrorCode.DRAIN_REFUSED,
            f"the other nodes of run {run.id!r} are still receiving the training state",
            "Try again when they train. With `--force`, they continue from the last checkpoint.",
        )


def _spares_in_next_world(
    tables: Tables, run: Run, policy: msg.Policy, staying: set[Member]
) -> list[Member]:
    by_id = {member.node_id: member for member in staying}
    candidates = [
        Candidate(m.node_id, m.name, m.order, m.seat, domain=m.session.domain) for m in staying
    ]
    size = _next_size(tables, run, policy, staying)
    world = (by_id[one.node_id] for one in choose(candidates, size, policy.node_unit, run.seats))
    return [member for member in world if member.seat is None]


def _check_spares(run: Run, spares: list[Member]) -> None:
    cold = [member for member in spares if not member.warm]
    # A job that runs with such a script has it elsewhere, as in the workers' container.
    works = {one.script for one in (run.live.launches if run.live else ()) if one.missing}
    known = ((m, m.join.launch) for m in cold if m.join and m.join.launch)
    if broken := [m for m, launch in known if launch.missing and launch.script not in works]:
        raise Refused(
            ErrorCode.DRAIN_REFUSED,
            f"run {run.id!r} would rely on a broken spare: "
            f"{words.names(sorted(map(label, broken)))} could not find or start its script",
            "That spare's log says why. Stop it, or use `--force` if you have mended the script.",
        )
    if cold and run.elastic:
        raise Refused(
            ErrorCode.DRAIN_REFUSED,
            f"all workers of run {run.id!r} would restart, because the command of "
            f"{words.names(sorted(map(label, cold)))} is not known to be elastic",
            "Stop that spare, and start it with --rdzv-conf=elastic=yes. With `--force`, the job "
            "continues from the last checkpoint.",
        )


def _check_ranks_free(run: Run, members: list[Member]) -> None:
    """A node whose rank hint is taken would be refused at its next join, and exit."""
    for member in members:
        hint = member.drained_hint
        if hint is not None and (holder := run.hints.get(hint)) is not None:
            raise Refused(
                ErrorCode.DRAIN_REFUSED,
                f"{words.node(member)} has rank={hint}, which {words.node(holder)} has taken",
                "Drain that node first, or restart this one with another rank.",
            )


def _were(nodes: list[str]) -> str:
    return f"{words.names(nodes)} {'was' if len(nodes) == 1 else 'were'}"
