"""Checks what must hold between any two steps of the core."""
