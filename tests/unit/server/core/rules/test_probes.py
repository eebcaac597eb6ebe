"""Tests of the agents' reports about the master address and their workers."""

from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules import probes
from tests.lab import Lab, Node, code, policy, some

MASTER = msg.Address(host="10.0.0.1", port=43211)


def world(lab: Lab, count: int) -> list[Node]:
    return lab.world(*(f"node-{i}" for i in range(count)))


def probe(
    node: Node, error: str = "", after_ms: int = 6000, *, refused: bool = False,
    fence: msg.Fence | None = None,
) -> object:  # fmt: skip
    return node.ask(
        msg.MasterProbe(
            fence=fence or node.live_fence(), master=MASTER, error=error, refused=refused,
            after_ms=after_ms,
        )
    )  # fmt: skip


def reports(lab: Lab, event: str) -> list[tuple[str, object]]:
    return [(r.level, r.fields.get("text")) for r in lab.reported(event)]


def test_an_unreachable_master_is_a_warning_and_enters_the_history(lab: Lab) -> None:
    nodes = world(lab, 4)
    assert probe(nodes[3], "timed out") == msg.Done()
    text = "node-3 cannot reach 10.0.0.1:43211 (timed out)"
    assert reports(lab, "master_unreachable") == [("warning", text)]
    assert text in str(lab.run().trace)
    (report,) = lab.reported("master_unreachable")
    assert (report.node, report.fence) == ("node-3", str(nodes[3].live_fence()))
    assert report.fields["after_s"] == 6.0


def test_a_master_that_is_not_listening_yet_is_not_a_warning(lab: Lab) -> None:
    nodes = world(lab, 2)
    probe(nodes[1], "nothing is listening there yet (60 s)", refused=True)
    assert reports(lab, "master_unreachable") == []
    text = "node-1 reached 10.0.0.1:43211, but nothing is listening there yet (60 s)"
    assert reports(lab, "master_not_listening") == [("info", text)]


def test_success_is_noted_without_noise(lab: Lab) -> None:
    nodes = world(lab, 2)
    probe(nodes[0], after_ms=800)
    assert reports(lab, "master_reached") == [("debug", "node-0 reached 10.0.0.1:43211")]


def test_the_latest_probe_counts_and_only_changes_are_logged(lab: Lab) -> None:
    nodes = world(lab, 2)
    probe(nodes[1], "timed out", 6000)
    probe(nodes[1], "timed out", 9000)
    assert len(reports(lab, "master_unreachable")) == 1
    probe(nodes[1], "", 12_000)
    assert probes.show(some(lab.run().live)) == [msg.ProbeStatus(node="node-1", after_ms=12_000)]


def test_the_status_lists_failed_probes_first(lab: Lab) -> None:
    nodes = world(lab, 3)
    probe(nodes[2], "no route to host", 3000)
    probe(nodes[0], "", 100)
    probe(nodes[1], "timed out", 6000)
    rows = [(row.node, row.error) for row in probes.show(some(lab.run().live))]
    assert rows == [("node-1", "timed out"), ("node-2", "no route to host"), ("node-0", "")]


def test_an_ipv6_address_is_shown_in_brackets() -> None:
    assert probes.master_text(msg.Address(host="fd00::1", port=5)) == "[fd00::1]:5"


def test_warnings_are_limited_when_all_nodes_are_cut_off(lab: Lab) -> None:
    nodes = world(lab, probes.WARNINGS_MAX + 4)
    for node in nodes:
        probe(node, "timed out")
    assert len(reports(lab, "master_unreachable")) == probes.WARNINGS_MAX
    assert len(probes.show(some(lab.run().live))) == len(nodes), "the status has them all"


def test_a_new_generation_begins_without_reports(lab: Lab) -> None:
    nodes = world(lab, 2)
    probe(nodes[1], "timed out")
    nodes[1].ask(
        msg.WorkersStarted(fence=nodes[1].live_fence(), ranks=[1], pids=[77], world_size=2)
    )
    old = nodes[1].live_fence()
    for node in nodes:
        node.join()
    assert nodes[1].live_fence() != old
    now = some(lab.run().live)
    assert (probes.show(now), now.worker_pids, now.worker_world) == ([], {}, 0)
    assert code(probe(nodes[1], "timed out", fence=old)) is ErrorCode.STALE_GENERATION


def test_a_standby_cannot_report(lab: Lab) -> None:
    nodes = world(lab, 2)
    other = Node(lab, "other", rules=policy(2))
    other.join()
    assert code(probe(other, "timed out", fence=nodes[0].live_fence())) is ErrorCode.NOT_A_MEMBER


def test_the_processes_of_the_workers_are_kept_by_session(lab: Lab) -> None:
    nodes = world(lab, 2)
    for number, node in enumerate(nodes):
        ranks = [2 * number, 2 * number + 1]
        pids = [4_000_000 + number, 900 + number]
        ask = msg.WorkersStarted(fence=node.live_fence(), ranks=ranks, pids=pids, world_size=4)
        assert node.ask(ask) == msg.Done()
    now = some(lab.run().live)
    (first, second) = (p.session_id for p in now.participants)
    assert now.worker_pids == {first: {"4000000": 0, "900": 1}, second: {"4000001": 2, "901": 3}}
    assert now.worker_world == 4


def test_ranks_and_processes_of_unequal_number_are_refused(lab: Lab) -> None:
    nodes = world(lab, 2)
    reply = nodes[0].ask(msg.WorkersStarted(fence=nodes[0].live_fence(), ranks=[0, 1], pids=[5]))
    assert code(reply) is ErrorCode.MALFORMED
    assert some(lab.run().live).worker_pids == {}
