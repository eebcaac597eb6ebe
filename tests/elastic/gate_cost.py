"""Measures what the gate adds to a training step on one GPU: `python -m tests.elastic.gate_cost`."""

import statistics
import time
from types import SimpleNamespace
from typing import Any, cast

import torch

from rdzv.torch.inprocess.state.parts import Parts
from rdzv.torch.inprocess.worker.gate import StepGate
from rdzv.torch.inprocess.worker.stay import Stay

ROUNDS, STEPS = 5, 10


def step_ms(model: torch.nn.Module, optimizer: torch.optim.Optimizer, batch: torch.Tensor) -> float:
    began = 0.0
    for step in range(-2, STEPS):
        if step == 0:
            torch.cuda.synchronize()
            began = time.monotonic()
        with torch.autocast("cuda", torch.bfloat16):
            loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.cuda.synchronize()
    return 1000 * (time.monotonic() - began) / STEPS


def main() -> None:
    link = cast("Any", SimpleNamespace(stay=Stay(1, ""), begin_step=lambda: ""))
    gate = StepGate(link, torch.device("cuda", 0))
    print(f"the GPU reads the gate itself: {gate._flag is not None and gate._flag.works}")
    layers = (torch.nn.TransformerEncoderLayer(1024, 16, 4096, device="cuda") for _ in range(12))
    model, batch = torch.nn.Sequential(*layers), torch.randn(1024, 16, 1024, device="cuda")
    for fused in (True, None):
        optimizer = torch.optim.AdamW(model.parameters(), fused=fused)
        plain, guarded = [], []
        for _ in range(ROUNDS):
            plain.append(step_ms(model, optimizer, batch))
            gate.guard(Parts((model, optimizer)))
            guarded.append(step_ms(model, optimizer, batch))
            gate.remove()
        without, with_gate = statistics.median(plain), statistics.median(guarded)
        print(f"fused={fused}: {without:.2f} ms a step, {with_gate:.2f} ms with the gate")


if __name__ == "__main__":
    main()
