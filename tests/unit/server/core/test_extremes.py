"""Sends requests with fields at their limits. All replies and records must stay readable."""

import random
from typing import Any

import msgspec
import pytest

from rdzv_proto import limits
from rdzv_proto.messages import REQUESTS, CloseRun, Leave, ListRuns, Members, ShowGeneration
from rdzv_proto.versions import OPENING
from rdzv_server.core.durable.restoring import set_aside
from rdzv_server.core.events import Effect
from tests.extremes import CHARACTERS, Extreme
from tests.fuzz.scene import check_readable
from tests.ids import unique_id
from tests.lab import EPOCH, Lab, policy, some

LAST = (Leave, CloseRun)


class ReadingLab(Lab):
    """Every message goes through the codec."""

    def apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            check_readable(effect)
        super().apply(effects)


def mixed(largest: Any, usual: dict[str, Any], rng: random.Random) -> Any:
    """Some fields get usual values, so that the request is not refused at its first check."""
    changes = {}
    for field in msgspec.structs.fields(largest):
        if field.name in usual:
            if rng.random() < 0.9:
                changes[field.name] = usual[field.name]
        elif field.default is not msgspec.NODEFAULT and rng.random() < 0.5:
            changes[field.name] = field.default
    return msgspec.structs.replace(largest, **changes)


@pytest.mark.parametrize("seed", range(12))
def test_extreme_requests_can_be_answered_shown_restored_and_repaired(seed: int) -> None:
    rng, character = random.Random(seed), CHARACTERS[seed % len(CHARACTERS)]
    extreme, lab = Extreme(character, bytes_max=200), ReadingLab()
    run, *names = (str(n).ljust(limits.NAME_CHARS_MAX, character) for n in range(4))
    rules = policy(3, join_timeout_s=limits.DURATION_MS_MAX / 1000, worker_store="server")
    nodes = [lab.node(name, node_id=name[::-1], run=run, rules=rules).join() for name in names]
    fence, admin = nodes[0].live_fence(), lab.admin()
    kinds = [kind for kind in REQUESTS.values() if kind not in (*OPENING, *LAST)] * 3
    rng.shuffle(kinds)
    # These may end the generation or the session, after which little else is accepted.
    kinds.sort(key=lambda kind: kind.op in ("join", "finished", "heartbeat"))
    for kind in (*kinds, *LAST):
        rank = rng.randrange(len(nodes))
        usual = {
            "run": run, "fence": fence, "last": fence, "policy": rules, "of": "nodes",
            "members": [], "count": 0, "rank": rank, "nranks": 3, "n_ids": 1, "minter": None,
            "attempt": 0, "index": 0, "id": unique_id(rank), "kind": "failed", "acknowledged": 0,
        }  # fmt: skip
        nodes[rank].ask(mixed(extreme.of(kind), usual, rng))
        for look in (ListRuns(), Members(run=run), ShowGeneration(run=run)):
            assert some(lab.send(admin, 2, look)).op == look.answer
    lab.advance(1.5)
    lab.restart()
    lab.status(run)
    assert set_aside(lab.stored, EPOCH + 1)[1] == []
