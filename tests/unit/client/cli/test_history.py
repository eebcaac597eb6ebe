"""The text and JSON output of `rdzv history`."""

import json
import re
from typing import Any

from msgspec.structs import replace

from rdzv.cli import history, show
from rdzv_proto.messages import HistoryEntry, HistoryPage
from rdzv_proto.reasons import Reason

START = HistoryEntry(number=1, event="start", at_ms=0, code="Started", reason="a joined first")
LOSS = HistoryEntry(
    number=2, event="restart", at_ms=1_000, code="NodeLost", node="gpu-017", nodes=47,
    reason="gpu-017-31-a8b9c0 (group rank 3) was lost", noticed_ms=1_000, gathered_ms=31_000,
    median_ms=2_000, held_by="stopping", last_node="gpu-022", workers_up_ms=48_000, last_up="gpu-005",
)  # fmt: skip


def page(*entries: HistoryEntry) -> HistoryPage:
    return HistoryPage(entries=list(entries), now_ms=600_000)


def lines(*entries: HistoryEntry, last: int = 9, **more: Any) -> list[str]:
    return history.screen("llama", page(*entries), last, **more).splitlines()


def test_the_screen_sums_up_lists_and_names_the_culprits() -> None:
    first, _, row, _, _, slow, faulty = lines(LOSS, LOSS, START)
    assert first == "llama · 2 restarts in 10 min cost 2 min 40 s"
    assert re.split("  +", row)[1:] == [
        "restart", "gpu-017 lost: connection gone", "47", "1.0 s", "31 s", "gpu-022", "48 s", "80 s",
    ]  # fmt: skip
    assert (
        slow
        == "gpu-022 was the last in 2 of 2: its workers took up to 31 s to stop, those of the others 2.0 s"
    )
    assert faulty == "gpu-017 was the cause of 2 of 2"


def test_the_node_that_the_network_cuts_off_is_counted_whoever_has_reported_it() -> None:
    reason = "rejoined: the training network separates c from a, b: on c, ib0 has no link"
    cuts = [replace(LOSS, node=name, reason=reason, held_by="") for name in "aac"]
    assert history.findings([*cuts, START]) == ["the network cut off c in 3 of 3"]


def test_a_node_that_only_noticed_a_failed_collective_is_no_culprit() -> None:
    noticed = replace(LOSS, code=Reason.REGROUPED.code, node="healthy", held_by="")
    assert history.findings([noticed, noticed, noticed, START]) == []


def test_a_pause_is_called_a_pause_and_keeps_its_milliseconds() -> None:
    pause = replace(LOSS, pause=True, noticed_ms=0, gathered_ms=12, median_ms=3, workers_up_ms=85)
    shown = lines(pause, START)
    assert shown[0] == "llama · 1 pause in 10 min cost 97 ms"
    assert "restart" not in "".join(shown)
    assert history.findings([pause]) == [], "being the last by milliseconds is no fault"


def test_an_unknown_phase_makes_the_cost_a_lower_bound() -> None:
    first, _, row, *_ = lines(replace(LOSS, workers_up_ms=None), START)
    assert first.endswith("cost at least 32 s")
    assert row.endswith("≥ 32 s")


def test_only_the_last_job_and_what_is_kept_of_it_are_summed_up() -> None:
    assert lines(START, LOSS, START)[0] == "llama · no restarts"
    assert lines(LOSS, LOSS)[0].startswith("llama · the last 2 restarts")
    assert lines(START, LOSS, START, last=1)[-1] == "… and 2 older; --all shows them"


def test_an_end_has_its_whole_reason_and_only_wide_output_has_ids() -> None:
    assert lines(replace(LOSS, event="end"))[2].endswith("gpu-017 was lost [NodeLost]")
    assert lines(LOSS, wide=True)[2].endswith(f"gpu-005  {LOSS.reason} [NodeLost]")


def test_the_document_has_every_key_and_counts_in_seconds() -> None:
    data = json.loads(show.as_json(history.document("llama", page(LOSS, START))))
    assert set(data) == {
        "run",
        "now_s",
        "summary",
        "findings",
        "starts",
        "restarts",
        "ends",
        "actions",
    }
    assert (data["restarts"][0]["gathered_s"], data["restarts"][0]["total_s"]) == (31, 80)
    assert set(data["starts"][0]) == {
        "number", "event", "at_s", "code", "reason", "headline", "node", "pause", "noticed_s",
        "gathered_s", "held_by", "last_node", "median_s", "workers_up_s", "last_up", "total_s",
        "generation", "nodes", "added", "removed", "last_code",
    }  # fmt: skip


def test_a_node_that_left_by_itself_is_not_called_drained() -> None:
    assert history.plain("a was drained: SIGTERM") == "a left: SIGTERM"
    assert history.plain("a was drained by ana") == "a was drained by ana"


def test_a_failed_collective_is_named_as_the_cause_of_a_pause() -> None:
    reason = "gpu-017 rejoined: a collective of local worker 0 failed: timed out"
    entry = replace(LOSS, code=Reason.REGROUPED.code, reason=reason)
    assert history.headline(entry) == "a collective failed on gpu-017"
