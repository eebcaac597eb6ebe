"""What the subcommands share: their server, their way to print, and their exit codes."""

import math
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Any

import click

import rdzv
from rdzv import endpoint
from rdzv.cli.admin import Admin
from rdzv.credentials import Credentials
from rdzv.endpoint import Endpoint
from rdzv.engine import epochs
from rdzv.engine.access import ClientAccess
from rdzv.errors import RdzvError, RequestTimeout, UnknownRun, Unreachable
from rdzv_proto.auth import Grant, Scope
from rdzv_proto.durations import duration
from rdzv_proto.messages import ANY_SHARD
from rdzv_proto.text import visible

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_NO_RUN = 3
EXIT_NO_SERVER = 4
EXIT_TIMEOUT = 124
"""timeout(1) uses the same code."""
EXIT_INTERRUPTED = 130
"""A shell shows this code for a death by SIGINT."""

PLAIN_MARKS = str.maketrans("✓✗·–…", "+x--.")
"""These stand in where the locale lacks a character."""


@dataclass(frozen=True)
class Target:
    """The server and the credentials that the global options name."""

    server: str | None
    timeout_s: float
    credentials: Credentials
    address: str = ""
    """The one address to use, of those behind the server's name."""

    def admin(self, run: str = "", scope: Scope = Scope.READ, shard: int = ANY_SHARD) -> Admin:
        return Admin(
            self.server,
            self.timeout_s,
            scope=scope,
            run=run,
            shard=shard,
            address=self.address,
            credentials=self.credentials,
        )

    def conflict(self, run: str, scope: Scope = Scope.READ) -> str:
        """Return a message if the servers lead on different state. A command would see only one."""
        if len(listed := endpoint.find(self.server)) == 1:
            return ""
        _, text = epochs.fetch(listed, ClientAccess(self.credentials, Grant(scope, run)), run)
        return text and f"{text}. {epochs.ACTION}"

    def warn_of_conflict(self, run: str) -> None:
        if text := self.conflict(run):
            say(f"rdzv: warning: {text}", err=True)

    def each_shard[T](
        self, ask: Callable[[Admin], T], scope: Scope = Scope.READ
    ) -> list[T | RdzvError]:
        """Return the answer or the error of each shard. Without shards, an error is raised."""
        with closing(self.admin(scope=scope)) as admin:
            if (shards := admin.welcome.shards) == 1:
                return [ask(admin)]

        answers: list[T | RdzvError] = []
        for shard in range(shards):
            try:
                with closing(self.admin(scope=scope, shard=shard)) as admin:
                    answers.append(ask(admin))
            except RdzvError as error:
                answers.append(error)
        return answers

    def visit(self, run: str, who: str = "") -> rdzv.Client:
        """Connect to a run without joining it."""
        client = rdzv.Client(  # The package loads it only now, and most commands do without it.
            self.server,
            run=run,
            name=who,
            connect_timeout_s=self.timeout_s,
            credentials=self.credentials,
        )
        try:
            client.connect()
        except BaseException:
            client.close()
            raise
        return client


def each_address(listed: list[Endpoint]) -> Iterator[Endpoint]:
    """One name may stand for all servers. One IPv4 and one IPv6 address are usually one of them."""
    for to in listed:
        try:
            found = socket.getaddrinfo(to.host, to.port, type=socket.SOCK_STREAM)
        except OSError, ValueError:
            found = []  # The attempt to connect explains it.
        families = (
            list(dict.fromkeys(str(row[4][0]) for row in found if row[0] == family))
            for family in (socket.AF_INET, socket.AF_INET6)
        )
        hosts = max(families, key=len)
        yield from [to._replace(address=host) for host in hosts] if len(hosts) > 1 else [to]


class Seconds(click.FloatRange):
    """A number of seconds, or a duration such as `10m`."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        with suppress(ValueError):
            value = duration(str(value))
        if math.isnan(seconds := super().convert(value, param, ctx)):
            self.fail(f"{value!r} is not a valid duration.", param, ctx)
        return seconds


output_option = click.option(
    "-o",
    "--output",
    type=click.Choice(["table", "wide", "json"]),
    default="table",
    help="Output format. wide adds details. The JSON keys are stable.",
)


def say(text: str, *, err: bool = False) -> None:
    """Print text for people, and escape control characters that a peer may have put into it."""
    text = "\n".join(visible(line) for line in text.split("\n"))
    try:
        click.echo(text, err=err)
    except UnicodeEncodeError:
        encoding = (sys.stderr if err else sys.stdout).encoding
        plain = text.translate(PLAIN_MARKS).encode(encoding, "replace")
        click.echo(plain.decode(encoding), err=err)


def exit_code(error: RdzvError) -> int:
    if isinstance(error, UnknownRun):
        return EXIT_NO_RUN
    return EXIT_NO_SERVER if isinstance(error, Unreachable | RequestTimeout) else EXIT_FAILED
