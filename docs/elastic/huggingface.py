"""An elastic Accelerate loop. It teaches a tiny GPT-2 to count. Start it with torchrun."""

import sys

import torch
from accelerate import Accelerator
from transformers import GPT2Config, GPT2LMHeadModel, get_linear_schedule_with_warmup

from rdzv.torch import elastic

STEPS = int(sys.argv[1])

accelerator = Accelerator(cpu=not torch.cuda.is_available())
config = GPT2Config(vocab_size=64, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config).to(accelerator.device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.003)
# A prepared scheduler would advance once per process, so its speed would depend on the world.
scheduler = get_linear_schedule_with_warmup(optimizer, 10, STEPS)
progress = {"step": 0}

for world in elastic(model, optimizer, scheduler, progress):
    with world:
        print(f"rank {world.rank} of {world.size} at step {progress['step']}: {world.reason}")
        # Accelerate remembers the rank and the size, so each world needs a new Accelerator.
        accelerator.unwrap_model(model, keep_fp32_wrapper=False)
        accelerator.state._reset_state(reset_partial_state=True)
        accelerator = Accelerator(cpu=not torch.cuda.is_available())
        # Keep the originals. Accelerate would not split a prepared loader again.
        prepared = accelerator.prepare_model(model)
        while progress["step"] < STEPS:
            generator = torch.Generator().manual_seed(progress["step"])
            batch = (torch.randint(64, (24, 1), generator=generator) + torch.arange(8)) % 64
            tokens = batch[world.rank :: world.size].to(accelerator.device)
            loss = prepared(tokens, labels=tokens).loss
            optimizer.zero_grad()
            accelerator.backward(loss)
            optimizer.step()
            scheduler.step()
            progress["step"] += 1
            if progress["step"] % 100 == 0:
                accelerator.print(f"step {progress['step']}: loss {loss:.4f}")
