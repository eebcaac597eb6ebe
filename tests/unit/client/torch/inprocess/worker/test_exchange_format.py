"""Builds that begin a world with different collectives or barriers need different format numbers."""

from typing import Any, get_args
from unittest.mock import Mock

import pytest
import torch
import torch._dynamo  # The first optimizer would import it, which sets a variable.

from rdzv.torch.inprocess.agent.network.partition import PingTarget, Result
from rdzv.torch.inprocess.agent.requests import Meeting
from rdzv.torch.inprocess.agent.shapes import NodeShape
from rdzv.torch.inprocess.checks import resuming
from rdzv.torch.inprocess.checks.builds import Build
from rdzv.torch.inprocess.checks.origin import Origin
from rdzv.torch.inprocess.state import caches, packing
from rdzv.torch.inprocess.state.packing import Courier, Packed
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker import exchange, gate
from tests.kit.processes import ROOT

pytestmark = pytest.mark.torch

FORMATS: dict[int, dict[str, Any]] = {
    1: {
        "calls": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], gather 3, send [1]",
        "fields": ["version has needs by_hand checksum statistics", "script text arguments"],
        "broadcasts": [8, 106, 8],
        "checksum": 28227826753688004,
        "chunk": 64 * 1024 * 1024,
    },
    2: {
        "calls": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], gather 3, send [1]",
        "fields": ["version has needs by_hand checksum statistics", "script text arguments"],
        "broadcasts": [8, 106, 8],
        "checksum": 28227826753688004,
        "chunk": 64 * 1024 * 1024,
        "parameters": ([], [True, True], [], [], [True], [[0, 1]]),
    },
    3: {
        "calls": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], gather 3, send [1]",
        "at the start": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], gather 2",
        "fields": ["version has needs by_hand checksum statistics", "script text arguments"],
        "broadcasts": [8, 106, 8],
        "checksum": 28227826753688004,
        "chunk": 64 * 1024 * 1024,
        "parameters": ([], [True, True], [], [], [True], [[0, 1]]),
    },
    4: {
        "calls": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], "
        "gather 1, gather 3, send [1]",
        "at the start": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], gather 2",
        "fields": ["version has needs by_hand checksum statistics", "script text arguments"],
        "broadcasts": [8, 106, 8],
        "checksum": 28227826753688004,
        "chunk": 64 * 1024 * 1024,
        "parameters": ([], [True, True], [], [], [True], [[0, 1]]),
    },
}
"""Never edit an entry. Raise `EXCHANGE_FORMAT`, and add one."""

FORMATS[5] = FORMATS[4] | {"iteration of a stage": 1 << 20}
FORMATS[6] = FORMATS[5] | {
    "at the start": "gather 2, gather 6, send [5, 0, 0], send [0, 0, 0, 0], gather 3"
}
FORMATS[7] = FORMATS[6] | {"sent as text": ["dtype", "int", "path", "version"]}
FORMATS[8] = FORMATS[7] | {
    "sent as text": ["dtype", "int", "path", "str", "version"],
    "parameters": (
        *FORMATS[7]["parameters"],
        [(torch.float32, [2], [1])] * 2,
        [
            {
                "running_mean": torch.float32,
                "running_var": torch.float32,
                "num_batches_tracked": torch.int64,
            }
        ],
    ),
}
FORMATS[9] = FORMATS[8] | {
    "calls": "gather 2, gather 6, send [5, 0, 0, 0], send [0, 0, 0, 0, 0], "
    "gather 1, gather 3, send [1]",
    "at the start": "gather 2, gather 6, send [5, 0, 0, 0], send [0, 0, 0, 0, 0], gather 3",
    "fields": [*FORMATS[8]["fields"], "types members children"],
    "caches": (
        [None, None],
        [{"table": torch.float32}],
        ["0"],
        ["0.weight", "0.bias"],
    ),
}
FORMATS[10] = FORMATS[9] | {
    "barriers of the agents": "addresses complete entered last-step pinged ranks stopped",
    "fields of the agents": [
        "role workers survivor broke trained busy late new",
        "name has_state host port fault has_connected domain has_trained",
        "errors waited_s",
    ],
}
FORMATS[11] = FORMATS[10] | {
    "fields of the agents": [
        "role workers survivor broke trained busy late new",
        "name has_state host port fault has_connected domain has_trained is_returning",
        "errors waited_s missed_master",
    ],
}
FORMATS[12] = FORMATS[11] | {
    "calls": FORMATS[11]["calls"].replace("gather 6", "gather 7"),
    "at the start": FORMATS[11]["at the start"].replace("gather 6", "gather 7"),
    "fields": ["version has needs by_hand checksum statistics loads", *FORMATS[11]["fields"][1:]],
    "fields of the agents": [
        "role workers survivor broke trained busy late new",
        FORMATS[11]["fields of the agents"][1] + " store_host needs_restart",
        "errors waited_s master_error missed_stores",
    ],
}
FORMATS[13] = FORMATS[12] | {
    "calls": FORMATS[12]["calls"].replace("gather 7", "gather 8"),
    "at the start": FORMATS[12]["at the start"].replace("gather 7", "gather 8"),
    "fields": [FORMATS[12]["fields"][0] + " doubted", *FORMATS[12]["fields"][1:]],
}
FORMATS[14] = FORMATS[13] | {"sent as text": ["complex", *FORMATS[13]["sent as text"]]}


class Survivor(Courier):
    """Notes the collectives of rank 0. The other rank is a newcomer."""

    def __init__(self) -> None:
        super().__init__(torch.device("cpu"), lambda: None, lambda call, *args: call(*args))
        self.calls: list[str] = []

    def gather(self, numbers: tuple[int, ...]) -> list[list[int]]:
        self.calls.append(f"gather {len(numbers)}")
        theirs = list(numbers)
        at = 0 if isinstance(numbers, exchange.Offer) else min(1, len(numbers) - 1)
        theirs[at] = 0  # It has no version or buffer.
        return [list(numbers), theirs]

    def send(self, values: list[Packed]) -> None:
        self.calls.append(f"send {[len(one.tensors) for one in values]}")


def test_a_change_of_the_exchange_raises_its_format(monkeypatch: pytest.MonkeyPatch) -> None:
    dist = Mock(get_rank=lambda: 0, get_world_size=lambda: 2)
    for module in (caches, packing, exchange):
        monkeypatch.setattr(module, "dist", dist)
    model = torch.nn.BatchNorm1d(2)
    model.register_buffer("table", torch.ones(3), persistent=False)
    courier, parts = Survivor(), Parts((model, torch.optim.SGD(model.parameters()), {"step": 7}))
    own, buffers = exchange.TrainingState(courier), caches.Caches(courier)
    exchange.TrainingState(courier).restore(parts, None, rebuilt=False)
    at_the_start = ", ".join(courier.calls)
    own.version = 1
    buffers.share(parts, rebuilt=False)
    buffers.forget(stepped=True)
    courier.calls.clear()
    own.restore(parts, None, rebuilt=False)
    resuming.check_together(courier, None, broke=True)
    buffers.share(parts, rebuilt=False)
    buffers.forget(stepped=True)

    sample = [packing.pack({"a": (1, 2**70, [0.5], {None}), 3: torch.ones(2)}, "sample")]
    Courier.send(courier, sample)
    assert {
        "calls": ", ".join(courier.calls),
        "at the start": at_the_start,
        "fields": [" ".join(one._fields) for one in (exchange.Offer, Origin, Build)],
        "broadcasts": [len(one.args[0]) for one in dist.broadcast.call_args_list],
        "checksum": courier.checksum(sample),
        "chunk": packing.CHUNK_BYTES,
        "sent as text": sorted(packing._FROM_TEXT),
        "iteration of a stage": gate.OPTIMIZERS_MAX,
        "parameters": packing.unpack(parts.capture().weights[-2], {}, to_gpu=False),
        "caches": packing.unpack(parts.capture().weights[-1], {}, to_gpu=False),
        "barriers of the agents": " ".join(sorted(get_args(Meeting))),
        "fields of the agents": [" ".join(one._fields) for one in (NodeShape, PingTarget, Result)],
    } == FORMATS[exchange.EXCHANGE_FORMAT]


def test_the_changelog_names_the_format_because_operators_decide_by_it() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert f"exchanges state in format {exchange.EXCHANGE_FORMAT}," in changelog
