"""The files by which Linux shows an RDMA adapter."""

from pathlib import Path


class Adapter:
    """It has one port, which is active. `file` stands for its entry in /dev/infiniband."""

    def __init__(self, root: Path, number: int) -> None:
        self.file = root / f"uverbs{number}"
        self.state = root / f"infiniband/mlx5_{number}/ports/1/state"
        name = root / "infiniband_verbs" / self.file.name / "ibdev"
        for path, text in ((self.file, ""), (self.state, "4: ACTIVE"), (name, f"mlx5_{number}")):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n")

    def set_state(self, text: str) -> None:
        self.state.write_text(f"{text}\n")
