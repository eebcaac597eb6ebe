"""Mutants of forming and ending generations."""

from typing import Any

from msgspec.structs import replace

from rdzv_proto.messages import Ended, Fence
from rdzv_server.core.rules import (
    forming,
    generations,
    membership,
    quorum,
    replies,
    tcpstore,
    views,
    waits,
)
from rdzv_server.core.state.keys import KeySpace
from rdzv_server.core.state.runs import Flaps, Generation, Run
from rdzv_server.core.state.sessions import Member
from rdzv_server.core.state.tables import Tables
from tests.mutants.mutant import Patch, mutant
from tests.sim.world import Mode


@mutant("S1", seed=0)
def rank_given_twice(patch: Patch) -> None:
    """The last two nodes of a world get the same rank."""
    joined = generations.joined

    def told(tables: Tables, run: Run, session: Any) -> Any:
        reply = joined(tables, run, session)
        return replace(reply, group_rank=max(0, min(reply.group_rank, reply.world_size - 2)))

    patch(generations, "joined", told)


@mutant("S1", seed=1)
def below_the_minimum(patch: Patch) -> None:
    """A world forms with one node too few."""
    patch(
        quorum,
        "seats",
        lambda policy, nodes: min(nodes, policy.max_nodes) * (nodes >= policy.min_nodes - 1),
    )


@mutant("S2", Mode.CRASHES, seed=0)
def epoch_not_raised(patch: Patch) -> None:
    """A server that lost its state reuses the previous epoch."""
    patch(generations, "Fence", lambda epoch, generation: Fence(1, generation))


@mutant("S2", seed=86)
def number_not_kept(patch: Patch) -> None:
    """A run that was forgotten begins with generation 1 again."""
    forget = Tables.forget_run

    def forgetting(tables: Tables, run: Run) -> None:
        forget(tables, run)
        tables.tombstones.pop(run.id, None)

    patch(Tables, "forget_run", forgetting)


@mutant("S8", seed=50)
def reply_without_recheck(patch: Patch) -> None:
    """A recorded assignment is repeated after its generation has ended."""
    patch(replies, "outdated", lambda tables, session, recorded: False)


@mutant("S9", seed=0)
def loss_is_no_end(patch: Patch) -> None:
    """A generation goes on without a member that was lost."""
    end = generations.end

    def ending(tables: Tables, run: Run, ended: Ended) -> None:
        if ended.kind != "lost":
            end(tables, run, ended)

    patch(generations, "end", ending)


@mutant("S9", scenario="first_reason")
def two_reasons(patch: Patch) -> None:
    """A second reason for a generation's end replaces the first."""
    end = generations.end

    def ending(tables: Tables, run: Run, ended: Ended) -> None:
        if run.live is None and run.generation is not None:
            run.generation.ended = ended
        end(tables, run, ended)

    patch(generations, "end", ending)


@mutant("S9", seed=1)
def survivors_are_not_told(patch: Patch) -> None:
    """The end of a generation is not pushed to its members."""
    patch(generations, "push_view", lambda tables, run: None)


@mutant("S10", seed=10)
def generation_not_fenced(patch: Patch) -> None:
    """A request for an old generation is executed in the current one."""

    def of(tables: Tables, session: Any, fence: Fence) -> tuple[Run, Generation]:
        run = tables.runs[session.run_id]
        generation = run.generation
        assert generation is not None
        return run, waits.usable_generation(run, generation.fence)

    patch(waits, "generation_of", of)


@mutant("S11", seed=0)
def keys_are_inherited(patch: Patch) -> None:
    """A generation begins with the keys of the one before."""
    form = generations.form

    over = waits.fail_for_generation
    kept: dict[tuple[int, str], Any] = {}

    def forming_with(tables: Tables, run: Run, chosen: Any, reason: str) -> None:
        form(tables, run, chosen, reason)
        assert run.generation is not None
        for name, entry in kept.pop((id(tables), run.id), ()):
            run.generation.kv.set((name,), (entry.value,))

    def keeping(tables: Tables, run: Run, generation: Generation) -> None:
        if len(generation.kv):
            kept[id(tables), run.id] = generation.kv.page("", "", 1000)
        over(tables, run, generation)

    patch(waits, "fail_for_generation", keeping)
    patch(generations, "form", forming_with)


@mutant("S11", seed=0)
def keys_are_kept(patch: Patch) -> None:
    """The keys of a generation that ended stay."""
    patch(KeySpace, "clear", lambda space: None)


@mutant("S11", seed=0)
def waits_go_on(patch: Patch) -> None:
    """Waits for keys continue after their generation has ended."""
    patch(waits, "fail_for_generation", lambda tables, run, generation: generation.kv.clear())


@mutant("S12", seed=0)
def newcomer_ends_the_world(patch: Patch) -> None:
    """A join ends the generation that it is not in."""
    park = membership._park

    def parking(tables: Tables, run: Run, member: Member, *rest: Any) -> None:
        park(tables, run, member, *rest)
        if run.live is not None:
            text = "somebody came"
            generations.end(
                tables, run, Ended(kind="scale_up", reason=text, node_id=member.node_id)
            )

    patch(membership, "_park", parking)


@mutant("B29", seed=1)
def standby_counted(patch: Patch) -> None:
    """Nodes above the maximum are announced."""
    announce = forming._announce

    def announcing(tables: Tables, run: Run) -> float | None:
        at = announce(tables, run)
        if run.live is not None and not run.live.finished and run.counts.ready_new:
            forming._set_announced(tables, run, run.counts.ready_new)
        return at

    patch(forming, "_announce", announcing)


@mutant("L1", seed=10)
def last_call_stretched(patch: Patch) -> None:
    """Each join restarts the last call."""
    note = forming._note_min

    def noting(tables: Tables, run: Run, policy: Any) -> None:
        note(tables, run, policy)
        if run.min_met_at is not None:
            run.min_met_at = max(
                [run.min_met_at, *(m.join.since for m in run.joins.values() if m.join)]
            )

    patch(forming, "_note_min", noting)


@mutant("L4", seed=12)
def last_call_without_end(patch: Patch) -> None:
    """No timer is set for the end of the last call."""
    decide = quorum.decide
    patch(
        forming,
        "decide",
        lambda now, roster, policy: replace(decide(now, roster, policy), retry_at=None),
    )


@mutant("L8", seed=7)
def youngest_first(patch: Patch) -> None:
    """The newcomer that came last gets the free place."""
    choose = quorum.choose

    def choosing(candidates: Any, *more: Any) -> Any:
        return choose([replace(c, order=-c.order) for c in candidates], *more)

    patch(quorum, "choose", choosing)


@mutant("S1", seed=0)
def survivors_move(patch: Patch) -> None:
    """Survivors lose their order."""
    patch(quorum, "arrange", lambda chosen, last: sorted(chosen, key=lambda c: c.name[::-1]))


@mutant("S11", seed=0)
def store_outlives_its_generation(patch: Patch) -> None:
    """The workers' store of an ended generation still accepts clients."""
    patch(tcpstore, "retire", lambda tables, generation: None)


@mutant("L11", seed=25)
def held_newcomer_is_announced(patch: Patch) -> None:
    """A live job is restarted for a node that comes and goes."""
    announce = forming._announce

    def announcing(tables: Tables, run: Run) -> float | None:
        flaps, run.flaps = run.flaps, Flaps()
        at = announce(tables, run)
        run.flaps = flaps
        return at

    patch(forming, "_announce", announcing)


@mutant("L11", seed=25)
def held_newcomer_slips_in(patch: Patch) -> None:
    """A node that is back before the survivors have formed their world gets into it."""

    def decide(now: float, roster: quorum.Roster, policy: Any) -> quorum.Decision:
        return quorum.decide(now, replace(roster, newcomers_held=False), policy)

    patch(forming, "decide", decide)


@mutant("L11", seed=9)
def held_below_the_minimum(patch: Patch) -> None:
    """Newcomers are held back from a job that cannot run without them."""

    def decide(now: float, roster: quorum.Roster, policy: Any) -> quorum.Decision:
        if roster.newcomers_held:
            roster = replace(roster, tally=roster.tally._replace(ready_new=0))
        return quorum.decide(now, roster, policy)

    patch(forming, "decide", decide)


@mutant("B29", scenario="standby")
def surplus_standby_is_counted(patch: Patch) -> None:
    """A standby restarts a world that is already full."""

    def seats(policy: Any, nodes: int) -> int:
        return quorum.seats(replace(policy, max_nodes=policy.max_nodes + 1), nodes)

    patch(forming, "seats", seats)


@mutant("S10", scenario="barrier_of_old_generation")
def stale_fence_is_accepted(patch: Patch) -> None:
    """A member's request for an older generation is executed in the live one."""
    generation_of = waits.generation_of

    def of(tables: Tables, session: Any, fence: Fence) -> tuple[Run, Generation]:
        run = tables.runs.get(session.run_id)
        live = None if run is None else run.live
        return generation_of(tables, session, live.fence if live and fence < live.fence else fence)

    patch(waits, "generation_of", of)


@mutant("S9", scenario="finished")
def finished_node_is_a_loss(patch: Patch) -> None:
    """A finished node ends the generation when it leaves."""
    depart = generations.depart

    def departing(tables: Tables, run: Run, member: Member, ended: Ended) -> None:
        live = run.live
        depart(tables, run, member, ended)
        if live is not None and member.session.id in live.rank_of:
            generations.end(tables, run, ended)

    patch(generations, "depart", departing)


@mutant("L8", scenario="scale_up")
def scale_up_restarts_at_once(patch: Patch) -> None:
    """Newcomers are announced one by one instead of together."""
    patch(forming, "_scale_up_delay", lambda *_: 0.0)


@mutant("S1", scenario="standby")
def newcomer_gets_rank_0(patch: Patch) -> None:
    """Newcomers are ranked before the survivors."""

    def arrange(chosen: Any, last: Any) -> Any:
        return sorted(chosen, key=lambda c: (c.seat is not None, c.seat or 0, c.order))

    patch(quorum, "arrange", arrange)


@mutant("S1", scenario="resize")
def survivors_cannot_resize(patch: Patch) -> None:
    """The old size holds for as long as a standby waits."""
    patch(membership, "_resize", lambda *_: None)


@mutant("L1", scenario="restarted_host")
def deferred_join_is_forgotten(patch: Patch) -> None:
    """A restarted server overlooks a waiting node that has not repeated its join."""
    release = generations._release_restarted_hosts

    def releasing(tables: Tables, run: Run, old: Generation) -> None:
        if all(member.join for member in run.successors.values()):
            release(tables, run, old)

    patch(generations, "_release_restarted_hosts", releasing)


@mutant("L8", seed=10)
def standby_is_not_told_again(patch: Patch) -> None:
    """A standby that missed the news does not get it, as long as the run looks the same."""
    sent: dict[str, object] = {}
    progress = views.progress

    def once(tables: Tables, run: Run, ends_at: float | None) -> None:
        run.progress_sent = sent.get(run.id)
        progress(tables, run, ends_at)
        sent[run.id] = run.progress_sent

    patch(forming, "progress", once)
