"""Runs in each worker, and takes it from one world to the next.

`loop` yields the worlds. `link` follows the agent's orders, `groups` owns the process groups,
`gate` guards the optimizer, and `exchange` brings all ranks to the same step.
"""
