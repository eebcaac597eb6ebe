"""Sockets and timers around the core: they feed it events and carry out its effects."""
