"""The scheduler's job id."""

from pathlib import Path

import pytest

from rdzv.torch import schedulers
from rdzv.torch.schedulers import SCHEDULERS, find_job


@pytest.fixture(autouse=True)
def _namespace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedulers, "NAMESPACE_FILE", tmp_path / "namespace")
    schedulers.NAMESPACE_FILE.write_text("team\n")


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, None),
        ({"SLURM_JOB_ID": ""}, None),
        ({"SLURM_JOB_ID": "8", "SLURM_ARRAY_JOB_ID": "7"}, "slurm-8"),
        ({"SLURM_JOB_ID": "7", "SLURM_CLUSTER_NAME": "east"}, "slurm-7-east"),
        ({"SLURM_JOB_ID": "7", "FLUX_JOB_ID": "f2", "FLUX_JOB_ID_PATH": "/f1/f2"}, "flux-f1/f2"),
        ({"LSB_JOBID": "7", "LSB_JOBINDEX": "3"}, "lsf-7-3"),
        ({"PBS_JOBID": "7[3].head"}, "pbs-7[3].head"),
        ({"AWS_BATCH_JOB_ID": "ab-cd#1"}, "aws-batch-ab-cd"),
        ({"JOBSET_UID": "set", "K8S_JOB_UID": "part"}, "jobset-set"),
        ({"PET_MASTER_ADDR": "llama-master-0"}, "kubeflow-llama-team"),
        ({"PET_MASTER_ADDR": "llama-node-0-0.llama"}, "kubeflow-llama-team"),
        ({"PET_MASTER_ADDR": "localhost"}, None),
    ],
)
def test_the_job_id_comes_from_the_environment(
    environ: dict[str, str], expected: str | None
) -> None:
    job = find_job(environ)
    assert (job and job.id) == expected


def test_a_name_without_its_namespace_is_not_a_job_id() -> None:
    schedulers.NAMESPACE_FILE.unlink()
    assert find_job({"PET_MASTER_ADDR": "llama-master-0"}) is None


def test_the_documentation_names_every_variable() -> None:
    page = (Path(__file__).parents[4] / "docs" / "settings.md").read_text(encoding="utf-8")
    for one in SCHEDULERS:
        assert all(f"`{name}`" in page for name in (one.variable, *one.qualifiers, *one.steps))
