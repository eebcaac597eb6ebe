"""A communicator is stored in parts. Older servers stored it as one record."""

import pytest

from rdzv_proto import messages as msg
from rdzv_server.core.state import paged, records
from tests.ids import Process, processes, publish
from tests.lab import RUN, Lab, expect


@pytest.mark.parametrize("older", [False, True])
def test_all_holders_learn_of_the_lost_ids(monkeypatch: pytest.MonkeyPatch, older: bool) -> None:
    monkeypatch.setattr(paged, "PAGE_ROWS", 2)
    lab = Lab()
    nodes, ranks = processes(lab, 5)
    publish(ranks)
    if older:
        holders = [(node.rank, node.session.id, "who") for node in nodes]
        attempt = records.StoredAttempt(0, 5, 1, 0, "rank 0", "begun", 0, "", holders, [])
        whole = records.pack(records.StoredGroup(0, {}, [attempt]))
        lab.stored = {key: one for key, one in lab.stored.items() if not key.startswith(b"nccl")}
        lab.stored[records.key_bytes(("nccl", RUN, "dp"))] = whole
    for node, rank in zip(nodes, ranks, strict=True):
        lab.restart()
        back = Process(lab, node.resume().wire, rank.fence, rank.rank)
        assert len(back.revoked) == 1
        back.fail()
    lab.restart()
    assert not any(node.resume().wire.all(msg.NcclRevoked) for node in nodes)
    minter = Process(lab, nodes[0].wire, ranks[0].fence, 0)
    assert expect(msg.NcclIds, minter.get(5)).attempt == 1
