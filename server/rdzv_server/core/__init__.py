"""The server's state machine. It does no I/O, reads no clock and draws no random numbers.

Start reading at `coordinator`. It passes `requests` to the functions in `rules/`, which change the
data in `state/`. `durable/` converts that data to stored records and back.
"""
