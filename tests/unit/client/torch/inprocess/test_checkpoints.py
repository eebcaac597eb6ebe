"""Which ranks of a distributed save are on this node."""

import pytest

from rdzv.torch.inprocess.checkpoints import _ranks_of_node

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("nodes", "is_virtual"), [((3, 2), False), ((8, 7, 8), False), ((2, 2), False), ((3, 3), True)]
)
def test_each_worker_knows_the_ranks_of_its_node(
    monkeypatch: pytest.MonkeyPatch, nodes: tuple[int, ...], is_virtual: bool
) -> None:
    for node, workers in enumerate(nodes):
        ranks = range(sum(nodes[:node]), sum(nodes[: node + 1]))
        for local_rank, rank in enumerate(ranks):
            variables = {
                "RANK": rank, "WORLD_SIZE": sum(nodes), "GROUP_RANK": node,
                "GROUP_WORLD_SIZE": len(nodes), "LOCAL_WORLD_SIZE": workers,
                "LOCAL_RANK": 0 if is_virtual else local_rank,
            }  # fmt: skip
            for name, value in variables.items():
                monkeypatch.setenv(name, str(value))
            assert _ranks_of_node() == ranks
