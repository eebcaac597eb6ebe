"""The rdzv server: a pure state machine (`core`) with sockets and storage around it."""
