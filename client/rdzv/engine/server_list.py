"""Chooses the server for the next connection attempt."""

import math
from collections.abc import Iterable, Sequence

from rdzv import endpoint
from rdzv.endpoint import Endpoint
from rdzv.session.reconnect import HELLO_S, Reconnect

Address = tuple[str, int]
"""A numeric host and a port."""

HASTY_TRIES = 3
"""The only address may be a load balancer, which needs a few seconds to notice a frozen server. So
this many handshakes after a silence get little time. Later ones wait for an overloaded server.
"""


class ServerList:
    """Rotates through a client's endpoints and follows redirects to the leader. It does no IO."""

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._endpoints = list(endpoints)
        self._turn = 0
        self.handshake_share_s = math.inf
        """`Reconnect.handshake_share_s` of this attempt."""
        self._lease_s = math.inf
        self._named_by: Address | None = None
        """The standby that has named the server of this attempt as its leader."""
        self._at = self._endpoints[0]
        self._tried: Endpoint | None = None
        """The endpoint that failed last. It is skipped if there is another one."""
        self._first: Endpoint | None = None
        """An endpoint to try before the rotation continues."""
        self._reached: Address = ("", 0)
        self._guessed = False
        """This is the first try of an address that no standby has named."""
        self._fell_silent: Address | None = None
        """The server that stopped answering, until the next welcome."""
        self._route: set[tuple[str, int]] = set()
        """The server of this attempt, and the one that redirected us to it."""
        self._known: set[tuple[str, int]] = set()
        """The routes that led to a welcome, and the servers that share their state."""
        self._count = len(self._endpoints)
        """There are at least this many servers, in the list or behind a name."""
        self._good: Address | None = None
        """The address of the last welcome, until it is tried again or stops answering."""
        self._used: list[Address] = []
        """Addresses that accepted a connection since the last welcome, the latest last."""
        self._home: tuple[Endpoint, str] | None = None
        """The server of the last welcome, and its numeric host."""
        self.stays = False
        """This is a quick attempt at the server whose connection just broke."""
        self._plan: Reconnect | None = None
        self._rejected: set[Address] = set()
        self._misses = 0
        """The listed servers that were tried since one of them was of use."""

    @property
    def same_cluster(self) -> bool:
        """True if this attempt goes to the cluster that admitted us, or follows its redirect.

        Only then does unknown state mean a restart. Otherwise it means an unrelated server.
        """
        return len(self._endpoints) == 1 or not self._route.isdisjoint(self._known)

    @property
    def suspect(self) -> bool:
        """True if a silence has used up half of the lease, and this server may waste the rest.

        That is the one that stopped answering: a standby may not have noticed that its leader is
        frozen. It is also the first try of any other, since only the connection may have failed.
        """
        silent = self._fell_silent
        return silent is not None and self._count > 1 and (self._reached == silent or self._guessed)

    @property
    def redirected(self) -> bool:
        """True if a running client follows a redirect. Its own list may lead there as well."""
        return self._named_by is not None and self._home is not None

    @property
    def handshake_s_max(self) -> float:
        """A frozen server must not hold us for a whole lease, while another one is leading."""
        if self._count == 1 and self._reached == self._fell_silent and self._misses <= HASTY_TRIES:
            return HELLO_S
        if self._count == 1 or (self._named_by and not self.suspect):
            return self.handshake_share_s
        return min(self.handshake_share_s, max(HELLO_S, self._lease_s / 2))

    def related(self, servers: Iterable[Endpoint]) -> None:
        """Record servers that share their state with the one that admitted us."""
        self._known.update(server[:2] for server in servers)

    def prefer(self, server: Endpoint) -> None:
        """Try this server next, because it is known to answer."""
        self._first = server

    def order(self, hosts: Sequence[str]) -> list[str]:
        """Choose and sort the numeric addresses of this attempt's host name.

        They take turns, because a frozen server and one without etcd still accept connections.
        """
        # One IPv4 and one IPv6 address are usually one server.
        ipv6 = {host for host in hosts if ":" in host}
        self._count = max(self._count, len(ipv6), len(set(hosts) - ipv6))
        if self._plan is not None:  # The servers behind a name share a short timeout too.
            self._plan.servers = self._count
            self.handshake_share_s = self._plan.handshake_share_s
        if self.stays and self._home is not None and self._home[1] in hosts:
            return [self._home[1]]
        ranks = {address: rank for rank, address in enumerate(self._used, 1)}
        if self._good is not None:
            ranks[self._good] = -1
        return sorted(hosts, key=lambda host: ranks.get((host, self._at.port), 0))

    def reached(self, host: str) -> bool:
        """Record a connection, and return True if its TLS handshake should get little time.

        That holds for a suspect, and for the first try of one of several possible leaders.
        `host` is numeric, because a redirect may use a different name than the user did.
        """
        self._reached = host, self._at.port
        self._guessed = self._misses > 0 and self._reached not in self._used
        self._used = [*(one for one in self._used if one != self._reached), self._reached]
        self._good = None
        possible_leaders = self._count - (self._home is not None)
        return self.suspect or (self._guessed and possible_leaders > 1)

    def all_rejected(self) -> bool:
        """Note a rejected certificate. Return True once every other server has had its turn."""
        # The leader's certificate may lack the address in a redirect, and have its listed name.
        turn = self._named_by or self._reached
        again = turn in self._rejected
        self._rejected.add(turn)
        return again or len(self._rejected) >= self._count

    def next(self, plan: Reconnect) -> Endpoint:
        """Return the next server. This consumes `plan.leader` and `plan.silent`."""
        self._route, self._plan, self.handshake_share_s = set(), plan, plan.handshake_share_s
        self.stays = plan.stays and not plan.leader
        self._named_by = self._reached if plan.leader else None
        if plan.leader:
            self._misses = 0
            self._redirected(plan.leader)
            if self._first is not None:
                self._route.add(self._at[:2])
                self._count = max(self._count, 2)
                if self._first[:2] in self._known:
                    self.related([self._at])
        elif plan.silent:
            self._silent()
        plan.leader, plan.silent = "", False
        to, self._first = self._first or self._home_again(), None
        if to is None:
            self._misses += 1
            self._skip(self._tried)
            to = self._endpoints[self._turn % len(self._endpoints)]
            self._turn += 1
        self._at = self._tried = to
        self._route.add(to[:2])
        return to

    def welcomed(self, lease_s: float = math.inf) -> None:
        """Try this server first after a disconnect. Usually only the connection has failed."""
        self._lease_s = lease_s
        self._first, self._tried, self._fell_silent = self._at, None, None
        self._known |= self._route
        self._good, self._used = self._reached, [self._reached]
        self._home, self._misses = (self._at, self._reached[0]), 0

    def _home_again(self) -> Endpoint | None:
        """Return the last leader if it is due. An unlisted one may outlive all listed servers."""
        if self._home is None:
            return None
        home = self._home[0]
        listed = any(home[:2] == one[:2] for one in self._endpoints)
        if not self.stays and (listed or self._misses < len(self._endpoints)):
            return None
        self._misses = 0
        return home

    def _silent(self) -> None:
        """Try the other servers before the one that stopped answering."""
        self._first, self._tried, self._fell_silent = None, self._at, self._reached
        self._good = None

    def _redirected(self, leader: str) -> None:
        """Try the leader once. If it does not answer, the others will know its successor."""
        try:
            self._first = endpoint.parse(leader)[0]
        except ValueError:
            self._first = None  # Ignore an invalid address.

    def _skip(self, one: Endpoint | None) -> None:
        due = self._endpoints[self._turn % len(self._endpoints)]
        if one is not None and due[:2] == one[:2]:  # Ignore `port_given`.
            self._turn += 1
