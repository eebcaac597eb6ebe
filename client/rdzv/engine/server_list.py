"""Which of the servers is tried next: those that were named, in turn, and the one that leads."""

from collections.abc import Iterable, Sequence

from rdzv import endpoint
from rdzv.endpoint import Endpoint
from rdzv.session.reconnect import Reconnect

Address = tuple[str, int]
"""Of a server: numeric host and port."""


class ServerList:
    """The servers of one client. Pure.

    Args:
        endpoints: as they were named; at least one.
    """

    def __init__(self, endpoints: Sequence[Endpoint]) -> None:
        self._endpoints = list(endpoints)
        self._turn = 0
        self._at = self._endpoints[0]
        self._tried: Endpoint | None = None
        """The one that came to nothing last: it is another one's turn now, if there is another."""
        self._first: Endpoint | None = None
        """Tried before it is anybody's turn."""
        self._reached: Address = ("", 0)
        self._fell_silent: Address | None = None
        """The one that said nothing any more; until one lets us in."""
        self._way: set[tuple[str, int]] = set()
        """The server of this attempt, and the one that redirected us to it."""
        self._known: set[tuple[str, int]] = set()
        """The same for all attempts that ended in a welcome, and the servers that share their state."""
        self._several = len(self._endpoints) > 1
        """There is more than one server, in the list or behind a name."""
        self._good: Address | None = None
        """The address that let us in, until it is tried again or falls silent."""
        self._used: list[Address] = []
        """Addresses that accepted a connection since the last welcome, the latest last."""

    @property
    def familiar(self) -> bool:
        """This attempt goes to a server of the cluster that let us in, or follows its redirect. Only there does
        unknown state mean a restart. Elsewhere it means an unrelated server."""
        return len(self._endpoints) == 1 or not self._way.isdisjoint(self._known)

    @property
    def doubtful(self) -> bool:
        """What `reached` returned last."""
        return self._reached == self._fell_silent and self._several

    def related(self, servers: Iterable[Endpoint]) -> None:
        """These servers share their state with the one that let us in."""
        self._known.update(server[:2] for server in servers)

    def order(self, hosts: Sequence[str]) -> list[str]:
        """The numeric addresses of this attempt's name, in the order to try them.

        They take turns, because a frozen server and one without etcd still accept connections.
        """
        # One IPv4 and one IPv6 address are usually one server.
        self._several |= len(set(hosts)) > len({":" in host for host in hosts})
        ranks = {address: rank for rank, address in enumerate(self._used, 1)}
        if self._good is not None:
            ranks[self._good] = -1
        return sorted(hosts, key=lambda host: ranks.get((host, self._at.port), 0))

    def reached(self, host: str) -> bool:
        """The attempt has led to a connection.

        Args:
            host: the address at the other end. The server that fell silent may be named otherwise by another
                one than by the user.

        Returns:
            True if this server has just fallen silent, and another one says that it leads: that one may not
            have noticed yet, and there is no time to wait long.
        """
        self._reached = host, self._at.port
        self._used = [*(one for one in self._used if one != self._reached), self._reached]
        self._good = None
        return self.doubtful

    def next(self, again: Reconnect) -> Endpoint:
        """The server for the attempt that begins now.

        Args:
            again: knows how the last connection ended; what it says of that is used up.
        """
        self._way = set()
        if again.leader:
            self._redirected(again.leader)
            if self._first is not None:
                self._way.add(self._at[:2])
                self._several = True
                if self._first[:2] in self._known:
                    self.related([self._at])
        elif again.silent:
            self._silent()
        again.leader, again.silent = "", False
        to, self._first = self._first, None
        if to is None:
            self._pass_by(self._tried)
            to = self._endpoints[self._turn % len(self._endpoints)]
            self._turn += 1
        self._at = self._tried = to
        self._way.add(to[:2])
        return to

    def welcomed(self) -> None:
        """The last one let us in. When contact to it breaks it is asked first: mostly only the connection
        has gone, and the others would send us back to it."""
        self._first, self._tried, self._fell_silent = self._at, None, None
        self._known |= self._way
        self._good, self._used = self._reached, [self._reached]

    def _silent(self) -> None:
        """The last one says nothing any more: it is the others' turn before its own."""
        self._first, self._tried, self._fell_silent = None, self._at, self._reached
        self._good = None

    def _redirected(self, leader: str) -> None:
        """The last one stands by, and named who leads (HOST:PORT). That one is asked once; if it does not
        answer, it is the others' turn again, who will know its successor."""
        try:
            self._first = endpoint.parse(leader)[0]
        except ValueError:
            self._first = None  # a name that cannot be one; the turn goes on

    def _pass_by(self, one: Endpoint | None) -> None:
        """If it is the turn of this one, it is the next one's."""
        whose = self._endpoints[self._turn % len(self._endpoints)]
        if one is not None and whose[:2] == one[:2]:  # a port is one, whether it was written or not
            self._turn += 1
