"""The checker must find misused and leaked unique ids."""

from collections.abc import Callable

import pytest

from rdzv_proto.messages import Ended, Notice
from rdzv_server.core.events import Broadcast, Report, Send
from rdzv_server.core.state.communicators import Attempt, AttemptState, Communicators
from rdzv_server.core.state.runs import Generation
from tests.ids import processes, publish, unique_id
from tests.invariants.core import check, check_effects
from tests.lab import Lab, some


def _two_slots(ids: Communicators, record: Attempt) -> None:
    other = Attempt("tp", 0, 0, record.shape, "rank 0", 0.0, 300.0)
    ids.open(other)
    ids.put(other, 0, record.ids[0], 1.0)


def _overwritten(ids: Communicators, record: Attempt) -> None:
    record.ids[0] = unique_id(7)


def _short(ids: Communicators, record: Attempt) -> None:
    record.ids[0] = record.ids[0][:-1]


def _kept(ids: Communicators, record: Attempt) -> None:
    raw = list(record.ids)
    ids.close(record, AttemptState.SPENT, 1.0)
    record.ids = raw


def _too_early(ids: Communicators, record: Attempt) -> None:
    record.state = AttemptState.MINTING


def _lost_rank(ids: Communicators, record: Attempt) -> None:
    record.ranks[0].session_id = 99


def _unnoticed(ids: Communicators, record: Attempt) -> None:
    for rank in record.ranks.values():
        rank.ready = True
    record.unready = 0


@pytest.mark.parametrize(
    ("breach", "rule"),
    [
        (_two_slots, "S18"),
        (_overwritten, "S19"),
        (_short, "S19"),
        (_kept, "S22"),
        (_too_early, "S20"),
        (_lost_rank, "S21"),
        (_unnoticed, "spent, unnoticed"),
    ],
)
def test_a_breach_is_found_and_named(
    breach: Callable[[Communicators, Attempt], None], rule: str
) -> None:
    lab, generation, record = published()
    check(lab.core.tables)
    breach(generation.communicators, record)
    with pytest.raises(AssertionError, match=rule):
        check(lab.core.tables)


def test_ids_of_a_dead_generation_are_found() -> None:
    lab, generation, _ = published()
    run = lab.run()
    generation.ended = Ended(kind="lost", reason="it is over")
    run.phase = type(run.phase).ENDED
    with pytest.raises(AssertionError, match="S20"):
        check(lab.core.tables)


def test_an_id_in_a_push_or_a_report_is_found() -> None:
    lab, _, record = published()
    raw = record.ids[0]
    conn = next(iter(lab.wires))
    for effect in (
        Report("leak", fields={"magic": raw[:8].hex()}),
        Send(conn, 3, Notice(message=repr(raw))),
        Broadcast((conn,), Notice(message=repr(raw))),
    ):
        with pytest.raises(AssertionError, match="S22"):
            check_effects(lab.core.tables, [effect])


def published() -> tuple[Lab, Generation, Attempt]:
    lab = Lab()
    _, all_of = processes(lab)
    publish(all_of)
    generation = some(lab.run().generation)
    return lab, generation, generation.communicators.attempts()[0]
