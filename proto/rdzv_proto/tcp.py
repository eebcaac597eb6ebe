"""A TCP option that both sides set, and for which Python has no name yet."""

RTO_MAX_OPTION = 44
"""`TCP_RTO_MAX_MS` of Linux 6.15: the longest pause between two tries to send a packet.

TCP gives up after a number of tries, so set `TCP_USER_TIMEOUT` first.
"""

RTO_MAX_MS = 5_000
"""By default the pause doubles up to two minutes. A connection with a long lease would then stay
silent for that long after an outage. No usable link has a round trip as long as this.
"""
