"""L4: a real server receives generated input. `make fuzz-live` runs this for longer."""

import pytest

from tests.fuzz import live
from tests.kit.cluster import Cluster


@pytest.mark.alone
def test_l4_fuzzed_input_harms_neither_the_server_nor_other_runs(cluster: Cluster) -> None:
    seen = live.fuzz(cluster, seconds=60.0 if cluster.full else 3.0, inputs=10**9, seed=1)
    print(seen.line)
    assert seen.told["sent"] > 100
    assert seen.told["answered"] > 0
    assert not seen.errors, seen.errors[: live.ERRORS_SHOWN]
