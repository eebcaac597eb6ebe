"""The data, the network and the checkpoints of both training scripts. It is plain torch code."""

import argparse
import functools
import os
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy

TRAIN = 1536
"""The number of training images. The other 261 are the test set."""


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Train a small network on handwritten digits.")
    parser.add_argument(
        "--checkpoint", type=Path, required=True, help="a file that all nodes can read and write"
    )
    parser.add_argument("--checkpoint-every", type=int, default=20, help="steps")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--batch", type=int, default=256, help="global batch size")
    parser.add_argument("--lr", type=float, default=0.02)
    parser.add_argument(
        "--pace",
        type=float,
        default=0.0,
        help="minimum seconds per step, so that a demo lasts long enough to interrupt",
    )
    return parser.parse_args()


@functools.cache
def dataset() -> tuple[torch.Tensor, torch.Tensor]:
    """Images of 8 x 8 grey values and the digits they show, shuffled in the same way everywhere."""
    values, shown = load_digits(return_X_y=True)
    order = torch.randperm(len(shown), generator=torch.Generator().manual_seed(0))
    images = torch.tensor(values / 16, dtype=torch.float32).view(-1, 1, 8, 8)
    return images[order], torch.tensor(shown)[order]


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(
        nn.Conv2d(1, 64, 3, padding=1), nn.ReLU(),
        nn.Conv2d(64, 64, 3, padding=1), nn.ReLU(),
        nn.Flatten(), nn.Linear(64 * 8 * 8, 10),
    )  # fmt: skip


def share(step: int, batch: int) -> torch.Tensor:
    """Indices of this rank's part of the batch of a step.

    The batch depends on the step alone: in a world of any size, and after any number of
    interruptions, the job sees the same images in the same order.
    """
    epoch, part = divmod(step, TRAIN // batch)
    order = torch.randperm(TRAIN, generator=torch.Generator().manual_seed(epoch))
    return order[part * batch : (part + 1) * batch][dist.get_rank() :: dist.get_world_size()]


def say(line: str) -> None:
    """Use one write, or a line of torchrun could come between the text and its end."""
    print(f"{line}\n", end="", flush=True)


def train_step(
    ddp: nn.Module, optimizer: torch.optim.Optimizer, step: int, args: argparse.Namespace
) -> None:
    """Train on the batch that follows `step`, and print the loss over all ranks."""
    began = time.monotonic()
    images, labels = dataset()
    mine = share(step, args.batch)
    loss = cross_entropy(ddp(images[mine]), labels[mine])
    optimizer.zero_grad()
    loss.backward()
    mean = loss.detach() / dist.get_world_size()
    # A collective may raise. After the update, that would keep the caller from counting the step.
    dist.all_reduce(mean)
    optimizer.step()
    say(f"step {step + 1} of {args.steps}: loss {mean:.4f}")
    time.sleep(max(0.0, began + args.pace - time.monotonic()))


@torch.no_grad()
def evaluate(model: nn.Module) -> None:
    if dist.get_rank() == 0:
        images, labels = dataset()
        right = model(images[TRAIN:]).argmax(1) == labels[TRAIN:]
        say(f"finished: {right.float().mean():.1%} of unseen digits read correctly")


@dataclass
class Checkpoint:
    """Keeps the training state in a file. All ranks call its methods."""

    path: Path
    model: nn.Module
    optimizer: torch.optim.Optimizer
    progress: dict[str, int]

    def save(self) -> None:
        """Replace the file atomically, so that a crash leaves the old one intact."""
        if dist.get_rank() != 0:
            return
        new = self.path.with_name(f"{self.path.name}.{uuid.uuid4().hex}.new")
        with open(new, "wb") as file:
            torch.save((self.model.state_dict(), self.optimizer.state_dict(), self.progress), file)
            file.flush()
            os.fsync(file.fileno())
        os.replace(new, self.path)

    def load(self) -> None:
        """Read the file on rank 0 and broadcast it, so that all ranks start at the same step."""
        found = [torch.load(self.path) if dist.get_rank() == 0 and self.path.exists() else None]
        dist.broadcast_object_list(found)
        if found[0] is not None:
            model, optimizer, progress = found[0]
            self.model.load_state_dict(model)
            self.optimizer.load_state_dict(optimizer)
            self.progress.update(progress)
            say(f"loaded the checkpoint of step {progress['step']}")
