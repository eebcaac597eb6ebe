"""Elastic training: the workers keep running when nodes come and go.

In torchrun's agent, `supervisor` joins each generation on behalf of the workers, using `joins`,
`shapes`, `pool`, `retries`, `absence`, `departure` and `completion`. In each worker, `loop` yields
the worlds: `link` follows the agent's orders, `groups` owns the process groups, `gate` guards the
optimizer, and `state` brings all ranks to the same step. `warm_up`, `muting` and `sigterm` deal
with the script's signal handlers. `channel` defines what the two sides say.

One order makes this safe: shut the gates, join, and only then abort. An aborted NCCL collective
feeds garbage to its peers without an error. A generation forms only when all its nodes have joined,
so by then none of them can take another step.
"""
