"""Elastic training: the workers keep running when nodes come and go.

    agent/      in torchrun: joins each generation on behalf of the workers
    worker/     in the script: the loop, its process groups, and the optimizer's gate
    checks/     warns of a script's mistakes
    state/      reads, packs and loads models, optimizers and dicts
    signals/    runs a script's handlers only when it has a state to save
    patches/    adapts the parts of torch that expect a single world

Agent and worker share only `channel`, which defines what they say, and the limits in `patience`.

One order makes this safe: shut the gates, join, and only then abort. An aborted NCCL collective
feeds garbage to its peers without an error. A generation forms only when all its nodes have joined,
so by then none of them can take another step.
"""
