"""The default groups in the signatures of torch's functions."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.torch

LATE_IMPORT = """
import inspect, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
from torch.distributed.fsdp.sharded_grad_scaler import ShardedGradScaler
from torch.distributed.nn import all_gather, all_reduce
from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.release import release_old_world
dist.destroy_process_group()
release_old_world(Parts(()))
for one in (all_gather, all_reduce, ShardedGradScaler):
    *_, group = inspect.signature(one).parameters.values()
    assert group.default is None, one
"""


def test_a_function_that_was_imported_in_an_earlier_world_uses_the_current_group() -> None:
    subprocess.run([sys.executable, "-c", LATE_IMPORT], check=True, timeout=120)
