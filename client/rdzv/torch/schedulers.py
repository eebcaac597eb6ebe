"""Finds the scheduler's job id in the environment."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")
"""Kubernetes puts the pod's namespace here, unless the pod has no service account token."""


@dataclass(frozen=True)
class Scheduler:
    """How a scheduler names a job. The name is equal on all nodes of the job and on no others."""

    name: str
    variable: str
    source: str
    """Where the variables are documented."""
    pattern: str = "(.+)"
    """The value must match this. The group is the job id."""
    qualifiers: tuple[str, ...] = ()
    """Variables that tell jobs with the same id apart, if they are set."""
    steps: tuple[str, ...] = ()
    """Variables that tell the launches inside one job apart, if they are set."""
    namespaced: bool = False
    """The id is unique only within a Kubernetes namespace."""


SCHEDULERS = (
    Scheduler("job", "RDZV_JOB_ID", "set by the user, for any other scheduler"),
    Scheduler("torchx", "TORCHX_JOB_ID", "torchx.tracker.api"),
    Scheduler("flux", "FLUX_JOB_ID_PATH", "flux-environment(7)", pattern="/(.+)"),
    Scheduler("flux", "FLUX_JOB_ID", "flux-environment(7)"),
    Scheduler(
        "slurm",
        "SLURM_JOB_ID",  # Each task of an array has its own.
        "sbatch(1), srun(1)",
        qualifiers=("SLURM_CLUSTER_NAME",),
        steps=("SLURM_STEP_ID", "SLURM_RESTART_COUNT"),
    ),
    Scheduler(
        "lsf", "LSB_JOBID", "LSF: Environment variables set for job execution",
        qualifiers=("LSB_JOBINDEX",),
    ),
    Scheduler("pbs", "PBS_JOBID", "qsub(1)"),  # It includes the array index and the server.
    Scheduler("skypilot", "SKYPILOT_TASK_ID", "SkyPilot: Environment variables"),
    Scheduler(
        "aws-batch", "AWS_BATCH_JOB_ID", "AWS Batch: Job environment variables",
        pattern=r"([^#]+)(?:#\d+)?",  # The suffix is the index of the node.
    ),
    # Kubernetes sets no such variables. The pod's template copies them from these labels.
    Scheduler("jobset", "JOBSET_UID", "jobset.sigs.k8s.io/jobset-uid"),
    Scheduler("k8s-job", "K8S_JOB_UID", "batch.kubernetes.io/controller-uid"),
    Scheduler(
        "kubeflow", "PET_MASTER_ADDR", "Kubeflow: the first pod of a PyTorchJob or TrainJob",
        pattern=r"(.+?)-(?:master-0|worker-0|node-0-0\..+)", namespaced=True,
    ),
)  # fmt: skip
"""The first match counts, so a scheduler comes before those that it can run inside."""


@dataclass(frozen=True)
class Job:
    """A job of a scheduler."""

    id: str
    step: str
    variable: str


def find_job(environ: Mapping[str, str]) -> Job | None:
    """The job that this process belongs to, if a known scheduler started it."""
    for scheduler in SCHEDULERS:
        match = re.fullmatch(scheduler.pattern, environ.get(scheduler.variable, ""))
        if match is None:
            continue
        parts = [scheduler.name, match[1], *(environ.get(name) for name in scheduler.qualifiers)]
        if scheduler.namespaced:
            try:
                parts.append(NAMESPACE_FILE.read_text().strip())
            except OSError:
                continue
        step = ".".join(environ.get(name, "") for name in scheduler.steps).rstrip(".")
        return Job("-".join(filter(None, parts)), step, scheduler.variable)
    return None
