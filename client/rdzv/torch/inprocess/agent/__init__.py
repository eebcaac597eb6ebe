"""Runs in torchrun's agent, and joins each generation on behalf of the workers.

Begin with `supervisor`. The other modules each make one of its decisions.
"""
