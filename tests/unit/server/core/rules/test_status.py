"""The views that tools get of the server, its runs, members, generations and stores."""

import json

import pytest

from rdzv_proto import PROTOCOL_VERSION, limits
from rdzv_proto import messages as msg
from rdzv_proto.errors import ErrorCode
from rdzv_server.core.rules.status import BARRIERS_SHOWN_MAX
from tests.lab import EPOCH, RUN, Lab, Node, StoreWire, beat_all, expect, policy, refused, some
from tests.unit.proto.tcpstore_bytes import multi_set, ping, set_


def test_the_server_shows_its_identity_and_uptime(lab: Lab) -> None:
    lab.world("a", "b")
    lab.advance(4)
    lab.stall(3)
    status = expect(msg.ServerStatus, lab.send(lab.admin(), 2, msg.Status()))
    assert (status.protocol, status.epoch, status.state) == (PROTOCOL_VERSION, EPOCH, "memory")
    assert (status.sessions, status.runs, status.stalls) == (2, 1, 1)
    assert status.uptime_ms == pytest.approx(7000, abs=1)
    assert status.stalled_ms == pytest.approx(2900, abs=1)


def test_a_run_shows_its_phase_generation_and_the_reason(lab: Lab) -> None:
    a = lab.node("a", rules=policy(2, 4)).join()
    assert (lab.status().phase, lab.status().reason) == ("forming", "1 of min 2 nodes joined")
    b = lab.node("b", rules=policy(2, 4)).join()
    assert lab.status().phase == "last_call"
    lab.advance(2.2)
    status = lab.status()
    assert (status.phase, status.participants) == ("live", 2)
    assert status.fence == a.live_fence()
    assert "last call is over" in status.reason
    b.lose()
    beat_all(lab, [a], 1.4, every=0.2)
    status = lab.status()
    assert status.phase == "forming"
    assert some(status.ended).kind == "lost"
    assert status.waiting_for == ["a", "b"]


def test_an_ended_run_waits_for_no_node(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    spare = lab.node("c", rules=policy(2)).join()
    a.finish()
    b.finish()
    assert spare.error is not None
    status = lab.status()
    assert (status.phase, status.waiting_for) == ("ended", [])


def test_members_are_listed_by_rank_with_state_and_age(lab: Lab) -> None:
    nodes = lab.world("a", "b", "c")
    lab.node("d", rules=policy(3)).join()
    nodes[1].lose()
    nodes[2].finish()
    beat_all(lab, [nodes[0]], 0.5)
    rows = list(lab.members().values())
    assert [(m.node_id, m.group_rank, m.state) for m in rows] == [
        ("a", 0, "participant"),
        ("b", 1, "suspect"),
        ("c", 2, "finished"),
        ("d", None, "standby"),
    ]
    assert rows[1].incarnation_age_ms == pytest.approx(500, abs=2)
    assert rows[1].heard_ms_ago == pytest.approx(500, abs=2)


def test_a_member_that_has_not_rejoined_is_idle(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.join()
    assert {m.node_id: m.state for m in lab.members().values()} == {"a": "joining", "b": "idle"}


def test_runs_and_members_come_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RUNS_PER_PAGE_MAX", 2)
    monkeypatch.setattr(limits, "MEMBERS_PER_PAGE_MAX", 2)
    lab = Lab()
    for run in ("c", "a", "b"):
        for i in range(3):
            lab.node(f"n{i}", run=run, rules=policy(3)).join()
    admin = lab.admin()
    first = expect(msg.Runs, lab.send(admin, 2, msg.ListRuns()))
    assert ([r.run for r in first.runs], first.more) == (["a", "b"], True)
    second = expect(msg.Runs, lab.send(admin, 3, msg.ListRuns(after="b")))
    assert ([r.run for r in second.runs], second.more) == (["c"], False)
    page = expect(msg.MemberPage, lab.send(admin, 4, msg.Members(run="a", offset=2)))
    assert ([m.node_id for m in page.members], page.total) == (["n2"], 3)


def test_an_unknown_run_is_an_error(lab: Lab) -> None:
    for message in (msg.ListRuns(only="x"), msg.Members(run="x"), msg.ShowGeneration(run="x")):
        refused(lab.send(lab.admin(), 2, message), ErrorCode.UNKNOWN_RUN)


def test_a_node_may_list_its_own_run_only(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    lab.node("z", run="other", rules=policy(1)).join()
    page = expect(msg.MemberPage, a.ask(msg.Members(run=RUN)))
    assert page.fence == a.live_fence()
    refused(a.ask(msg.Members(run="other")), ErrorCode.UNKNOWN_RUN)


@pytest.mark.parametrize("is_reopened", [False, True])
def test_a_node_learns_the_last_generation_of_its_forgotten_run(
    lab: Lab, is_reopened: bool
) -> None:
    for node in lab.world("a", "b"):
        node.leave()
    lab.core.tables.forget_run(lab.core.tables.runs[RUN])
    late = lab.node("late")
    if is_reopened:
        late.join()
    page = expect(msg.MemberPage, late.ask(msg.Members(run=RUN)))
    assert (page.fence, page.last_generation) == (None, 1)


# --- generations --------------------------------------------------------------------------------


def show(lab: Lab) -> msg.GenerationStatus:
    return expect(msg.GenerationStatus, lab.send(lab.admin(), 2, msg.ShowGeneration(run=RUN)))


def test_a_run_without_a_generation_shows_its_keys(lab: Lab) -> None:
    lab.node("a").ask(msg.KvSet(key="k", value=b"1234"))
    reply = show(lab)
    assert (reply.fence, reply.run_keys, reply.keys, reply.value_bytes) == (None, 1, 0, 5)


def test_a_run_that_only_had_keys_is_idle_until_it_is_closed(lab: Lab) -> None:
    lab.node("a").ask(msg.KvSet(key="k", value=b"1"))
    assert lab.status().phase == "idle"
    lab.send(lab.admin(), 2, msg.CloseRun(run=RUN))
    assert lab.status().phase == "closed"


def test_keys_of_the_generation_and_of_the_run_are_counted_apart(lab: Lab) -> None:
    a, _ = lab.world("a", "b")
    a.set("x", b"1")
    a.ask(msg.KvSet(key="y", value=b"1"))
    a.ask(msg.KvSet(key="z", value=b"1"))
    reply = show(lab)
    assert (reply.fence, reply.keys, reply.run_keys) == (a.live_fence(), 1, 2)
    assert reply.value_bytes == 6


def test_only_the_oldest_open_rounds_are_shown(lab: Lab) -> None:
    a, b = lab.world("a", "b")
    for i in range(BARRIERS_SHOWN_MAX + 3):
        a.meet(f"b{i:03}", timeout_s=60)
        lab.advance(0.01)
    rows = show(lab).barriers
    assert [row.name for row in rows[:2]] == ["b000", "b001"]
    assert len(rows) == BARRIERS_SHOWN_MAX
    b.beat()


# --- stores -------------------------------------------------------------------------------------


ID = b"\xab" * 128
NCCL = b"/default_pg/0//cuda//0"


class Job:
    """Two nodes with a store; node-0 is at 10.0.0.1, node-1 at 10.0.0.2."""

    def __init__(self) -> None:
        self.lab = Lab()
        rules = policy(2, worker_store="server")
        self.nodes = [
            self.lab.node(f"node-{i}", rules=rules, peer=f"10.0.0.{i + 1}", lease_s=600)
            for i in range(2)
        ]
        for node in self.nodes:
            node.join()

    def client(self, node: int = 0, pid: int | None = None) -> StoreWire:
        joined = some(self.nodes[0].joined)
        wire = self.lab.store(joined.store_port, f"10.0.0.{node + 1}")
        if pid is not None:
            wire.send(ping(pid))
        return wire

    def started(self, node: int, **pids: int) -> None:
        """Report the workers of a node. `r0=11` means that rank 0 is process 11."""
        ask = msg.WorkersStarted(
            fence=self.nodes[node].live_fence(),
            ranks=[int(rank[1:]) for rank in pids],
            pids=list(pids.values()),
        )
        assert isinstance(self.nodes[node].ask(ask), msg.Done)

    def exchange_ranks(self, world: int) -> None:
        """Write the keys that torch's first agent writes."""
        a: Node = self.nodes[0]
        values = [json.dumps([base, world, base, world]).encode() for base in (0, world // 2)]
        keys = [f"torchelastic/assigned_ranks/{i}" for i in range(2)]
        a.ask(msg.KvMultiSet(fence=a.live_fence(), keys=keys, values=values))

    @property
    def store(self) -> msg.StoreStatus:
        return expect(msg.StoreStatus, show(self.lab).store)


@pytest.fixture
def job() -> Job:
    return Job()


def test_an_empty_store_shows_only_its_port(job: Job) -> None:
    assert job.store == msg.StoreStatus(port=40_001)


def test_a_store_counts_its_clients_keys_and_bytes(job: Job) -> None:
    job.client().send(set_(b"/k", b"1234"))
    job.client()
    assert (job.store.clients, job.store.keys, job.store.value_bytes) == (2, 1, 6)


def test_keys_of_gloo_reveal_ranks(job: Job) -> None:
    job.exchange_ranks(4)
    for rank in (2, 0, 3):
        job.client(pid=100 + rank).send(set_(b"/default_pg/0//cpu//0/%d" % rank, b"address"))
    assert job.store.world_size == 4
    assert job.store.ranks == [0, 2, 3]
    assert job.store.missing == ["rank 1"]


def test_a_multi_set_reveals_a_rank(job: Job) -> None:
    job.client().send(multi_set((b"/k", b""), (b"/default_pg/0//cuda//UniqueNCCLID:0", ID)))
    assert job.store.ranks == [0]


def test_reported_processes_reveal_ranks_and_nodes(job: Job) -> None:
    job.started(0, r0=11, r1=12)
    job.started(1, r2=11, r3=12)
    job.client(0, pid=11), job.client(1, pid=12)
    assert job.store.world_size == 4
    assert job.store.ranks == [0, 3]
    assert job.store.missing == ["rank 1 on node-0", "rank 2 on node-1"]


def test_a_process_id_from_another_host_identifies_no_rank(job: Job) -> None:
    job.started(0, r0=11)
    job.client(1, pid=11)
    assert job.store.ranks == []
    assert job.store.missing == [], "an unidentified client may be any rank"


def test_a_process_id_that_two_ranks_claim_identifies_neither(job: Job) -> None:
    """Two containers behind one address."""
    job.started(0, r0=11)
    job.client(0, pid=11).send(set_(b"/default_pg/0//cpu//0/5", b""))
    job.client(0, pid=11)
    assert job.store.ranks == [5]


def test_a_further_connection_of_a_known_process_is_the_same_rank(job: Job) -> None:
    job.client(0, pid=11).send(set_(b"/default_pg/0//cpu//0/1", b""))
    job.client(0, pid=11)
    assert (job.store.clients, job.store.ranks) == (2, [1])


def test_the_world_is_not_known_before_every_node_reported(job: Job) -> None:
    job.started(0, r0=11, r1=12)
    assert job.store.world_size == 0
    job.started(1, r2=11)
    assert job.store.world_size == 3


@pytest.mark.parametrize("value", [b"", b"[]", b"[1]", b"{}", b"\xff", b'["a", "b"]'])
def test_a_strange_value_in_the_rank_exchange_is_ignored(job: Job, value: bytes) -> None:
    job.nodes[0].set("torchelastic/assigned_ranks/0", value)
    assert job.store.world_size == 0


def test_long_lists_of_missing_ranks_are_cut(job: Job) -> None:
    job.exchange_ranks(4000)
    assert len(job.store.missing) == 8


def test_an_ended_generation_shows_no_store(job: Job) -> None:
    job.client(pid=1).send(set_(NCCL, ID))
    job.nodes[0].leave("failed")
    assert show(job.lab).store is None


def test_a_store_at_rank_0_is_not_shown(lab: Lab) -> None:
    lab.world("a")
    assert show(lab).store is None


def test_values_are_never_shown(job: Job) -> None:
    job.client(0, 11).send(set_(NCCL, b"secret" + b"x" * 122))
    shown = f"{job.store} {show(job.lab)} {job.lab.reports} {job.lab.core.tables.stores}"
    assert "secret" not in shown


# --- reports of agents ----------------------------------------------------------------------------


def test_a_report_about_another_generation_is_refused(job: Job) -> None:
    node = job.nodes[0]
    stale = msg.Fence(node.live_fence().epoch, 99)
    reply = node.ask(msg.WorkersStarted(fence=stale, ranks=[0], pids=[11]))
    refused(reply, ErrorCode.STALE_GENERATION)


def test_a_standby_cannot_report(job: Job) -> None:
    fence = job.nodes[0].live_fence()
    standby = job.lab.node("late", rules=policy(2, worker_store="server")).join()
    reply = standby.ask(msg.WorkersStarted(fence=fence, ranks=[0], pids=[11]))
    refused(reply, ErrorCode.NOT_A_MEMBER)
