"""The subcommands of `rdzv`.

An error is one line on stderr, never a traceback. `common` has the exit codes.
"""

import contextlib
import os
import re
import secrets
import stat
import sys
from collections.abc import Callable
from typing import Any

import click

from rdzv import endpoint, operations
from rdzv.cli import actions, history, show, status, wait
from rdzv.cli.common import (
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_USAGE,
    Seconds,
    Target,
    exit_code,
    say,
)
from rdzv.cli.doctor.command import doctor
from rdzv.cli.ui.command import ui
from rdzv.credentials import Credentials, shown, variable
from rdzv.errors import RdzvError
from rdzv_proto import __version__, auth
from rdzv_proto.auth import EVERYTHING, Grant, Scope, Token

Function = Callable[..., Any]

_FILES = (
    ("token_file", "FILE", "File with your access token."),
    ("tls_ca", "FILE|system", "CA of the server's certificate. Turns TLS on."),
    ("tls_cert", "FILE", "Your certificate, for servers that ask for one."),
    ("tls_key", "FILE", "Your private key, if it is not in --tls-cert."),
    ("tls_server_name", "NAME", "Name in the server's certificate, if that is not the host."),
)


def credential_options(command: Function) -> Function:
    """Add an option for each field of `Credentials`."""
    for name, metavar, text in reversed(_FILES):
        command = click.option(
            f"--{name.replace('_', '-')}",
            envvar=variable(name),
            show_envvar=True,
            metavar=metavar,
            help=text,
        )(command)
    return command


class _Group(click.Group):
    """Turns the library's errors into one line and an exit code."""

    def invoke(self, ctx: click.Context) -> Any:
        if sys.stdout is None:  # The shell has closed it.
            sys.stdout = open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 (until the exit)
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            sys.exit(EXIT_INTERRUPTED)
        except click.Abort as abort:
            if isinstance(abort.__context__, KeyboardInterrupt):  # It came during a question.
                sys.exit(EXIT_INTERRUPTED)
            raise
        except RdzvError as error:
            say(f"rdzv: {error}", err=True)
            sys.exit(exit_code(error))
        except ValueError as error:
            say(f"rdzv: {error}", err=True)
            sys.exit(EXIT_USAGE)
        except BrokenPipeError:
            raise  # click ends in silence, as `| head` expects.
        except OSError as error:
            say(f"rdzv: {error}", err=True)
            try:
                sys.stdout.flush()
            except OSError:  # The disk is full. Python would report that again at its exit.
                with contextlib.suppress(OSError):
                    sys.stdout.close()
            sys.exit(EXIT_FAILED)
        except click.NoSuchOption as error:
            name = error.option_name
            if any(name in option.opts for option in self.params):
                text = f"{name} goes before the command: rdzv {name} … {ctx.invoked_subcommand}"
                raise click.UsageError(text, ctx) from None
            raise


@click.group(
    cls=_Group, context_settings={"help_option_names": ["-h", "--help"], "show_default": True}
)
@click.option(
    "--server",
    envvar=endpoint.VARIABLE,
    show_envvar=True,
    metavar="HOST[:PORT]",
    help=f"Address of rdzv-server. The default is {endpoint.FALLBACK}.",
)
@click.option(
    "--timeout",
    type=Seconds(min=0.1),
    default=3.0,
    help="How long to wait for the server.",
)
@credential_options
@click.version_option(__version__, prog_name="rdzv", message="%(prog)s %(version)s")
@click.pass_context
def command(ctx: click.Context, /, server: str | None, timeout: float, **files: str | None) -> None:
    """Inspect and manage the runs on an rdzv server."""
    ctx.obj = Target(server, timeout, Credentials.find({}, **files))


@command.command()
@click.argument("run")
@click.argument("name")
@click.option("--count", type=click.IntRange(min=1), required=True, help="Clients to wait for.")
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(min=0),
    default=operations.BARRIER_S,
    help="How long to wait after the first arrival. The first client's value applies to all.",
)
@click.option(
    "--as",
    "who",
    default="",
    show_default=False,
    help="Your name in messages. The default is the host name.",
)
@click.pass_obj
def barrier(target: Target, run: str, name: str, count: int, timeout_s: float, who: str) -> None:
    """Wait at barrier NAME of RUN until --count clients have arrived.

    This is meant for shell scripts, and does not join the run. A name can be used again for the
    next round. If the wait fails, the command lists the clients that arrived and exits with 1.
    """
    with target.visit(run, who) as client:
        meeting = client.barrier(name, count, timeout=timeout_s)
    say(f"{name}: all {count} have arrived (round {meeting.round})")


@command.group()
def kv() -> None:
    """Read and write the keys of a run.

    They outlive its generations, and last until the job has finished.
    """


@kv.command("get")
@click.argument("run")
@click.argument("key")
@click.option(
    "--wait", "wait_s", type=Seconds(min=0), default=0.0,
    help="How long to wait for the key, as in 30s or 10m.",
)  # fmt: skip
@click.pass_obj
def kv_get(target: Target, run: str, key: str, wait_s: float) -> None:
    """Print the value of KEY, byte for byte."""
    with target.visit(run) as client:
        value = client.kv.get(key, wait_s)
    out = sys.stdout.buffer
    out.write(value + (b"\n" if out.isatty() else b""))
    out.flush()


class _EndsWithNumber(click.Command):
    """A command whose last argument may be negative. click would take that for an option."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if args and "--" not in args and re.fullmatch(r"-\.?\d.*", args[-1]):
            args = [*args[:-1], "--", args[-1]]
        return super().parse_args(ctx, args)


@kv.command("set", cls=_EndsWithNumber)
@click.argument("run")
@click.argument("key")
@click.argument("value")
@click.option("--if-absent", is_flag=True, help="Set the key only if it does not exist.")
@click.option(
    "--if-revision", type=click.IntRange(min=1), help="Set the key only if it has this revision."
)
@click.pass_obj
def kv_set(
    target: Target,
    run: str,
    key: str,
    value: str,
    if_absent: bool,
    if_revision: int | None,
) -> None:
    """Set KEY to VALUE and print the new revision.

    If VALUE is `-`, it is read from stdin. Put `--` before any other VALUE that begins with `-`,
    unless it is a number and comes last.
    """
    if if_absent and if_revision is not None:
        raise click.UsageError("--if-absent cannot be combined with --if-revision")
    if value == "-" and sys.stdin is None:
        raise click.UsageError("VALUE is `-`, but stdin is closed")
    data = sys.stdin.buffer.read() if value == "-" else os.fsencode(value)
    with target.visit(run) as client:
        if not if_absent and if_revision is None:
            click.echo(client.kv.set(key, data))
            return
        done = client.kv.cas(key, None, data, revision=if_revision or 0)
    if not done.swapped:
        there = "it does not exist" if done.value is None else f"it has revision {done.revision}"
        say(f"rdzv: {key} was not set: {there}", err=True)
        sys.exit(EXIT_FAILED)
    click.echo(done.revision)


@kv.command("add", cls=_EndsWithNumber)
@click.argument("run")
@click.argument("key")
@click.argument("delta", type=int, default=1)
@click.pass_obj
def kv_add(target: Target, run: str, key: str, delta: int) -> None:
    """Add DELTA to the counter KEY, and print the sum."""
    with target.visit(run) as client:
        click.echo(client.kv.add(key, delta))


@kv.command("delete")
@click.argument("run")
@click.argument("keys", nargs=-1, required=True)
@click.pass_obj
def kv_delete(target: Target, run: str, keys: tuple[str, ...]) -> None:
    """Delete KEYS, and print how many of them existed."""
    with target.visit(run) as client:
        click.echo(client.kv.delete(*keys))


@kv.command("list")
@click.argument("run")
@click.argument("prefix", default="")
@click.option("--values", is_flag=True, help="Also show the values.")
@click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), default="table",
    help="Output format.",
)  # fmt: skip
@click.pass_obj
def kv_list(target: Target, run: str, prefix: str, values: bool, output: str) -> None:
    """List the keys that begin with PREFIX."""
    with target.visit(run) as client:
        rows = client.kv.list(prefix, values=values)
    if output == "json":
        click.echo(show.keys_document(rows))
    else:
        say(show.keys_table(rows, values=values) if rows else "no keys")


@command.group()
def token() -> None:
    """Create and inspect access tokens."""


@token.command("new")
@click.option("--run", help="Limit the token to this run.")
@click.option(
    "--scope",
    type=click.Choice([scope.value for scope in Scope]),
    help="read: see the status. join: also take part in runs. admin: also manage runs. "
    "The default with --run is join.",
)
@click.pass_obj
def token_new(target: Target, run: str | None, scope: str | None) -> None:
    """Print a new token.

    Without options this is a master token. With --run or --scope it is a token with fewer rights,
    derived from the master token in --token-file. The server accepts every token derived from its
    master token.

    `rdzv token new > rdzv.token` also makes the file readable only by you.
    """
    if run == "":  # An unset variable must not give a tenant all runs.
        raise click.UsageError("--run is empty: give a run id, or leave it out for all runs")
    _guard_stdout()
    if not run and scope is None:
        click.echo(Token(EVERYTHING, secrets.token_bytes(auth.SECRET_BYTES)).text())
        return
    grant = Grant(Scope(scope or Scope.JOIN.value), run or auth.ALL_RUNS)
    if grant == EVERYTHING:
        raise click.UsageError(
            "a token for everything is a master token: `rdzv token new` makes one without --scope"
        )
    click.echo(_master(target).derive(grant).text())


@token.command("show")
@click.pass_obj
def token_show(target: Target) -> None:
    """Show what the tokens in --token-file allow, without their secrets."""
    rows = [
        (
            one.key,
            one.grant.scope.value,
            one.grant.run or "all runs",
            "master" if one.master else "derived",
        )
        for one in _tokens(target)
    ]
    say(show.table(("KEY", "SCOPE", "RUN", "KIND"), rows))


def _tokens(target: Target) -> list[Token]:
    tokens = target.credentials.tokens()
    if not tokens:
        raise click.UsageError("no token file was given; use --token-file or set RDZV_TOKEN_FILE")
    return tokens


def _master(target: Target) -> Token:
    tokens = _tokens(target)
    master = auth.choose(tokens, EVERYTHING)
    if master is None:
        there = ", ".join(shown(one.grant) for one in tokens)
        raise ValueError(
            f"token file {target.credentials.token_file}: tokens are derived from a "
            "master token, and "
            f"the file only contains: {there}"
        )
    if sum(one.grant == master.grant for one in tokens) > 1:
        text = "the file has several master tokens, and the first one is used. While you rotate"
        say(f"rdzv: {text} them, give --token-file a file with only the new one", err=True)
    return master


def _guard_stdout() -> None:
    """Make a redirected stdout private, since the shell usually creates world-readable files."""
    try:
        file = sys.stdout.fileno()
    except OSError, ValueError:
        return  # the output is captured in memory
    if os.isatty(file):
        say("rdzv: a token is a secret: `rdzv token new > FILE` keeps it off the screen", err=True)
        return
    found = os.fstat(file)
    if not stat.S_ISREG(found.st_mode):
        return
    # An existing file may be shared with a group on purpose. A new one is only for its owner.
    if found.st_uid == os.geteuid():
        if not found.st_size or found.st_mode & (stat.S_IRWXO | stat.S_IWGRP):
            os.fchmod(file, 0o600)
            # `>` empties an existing file too, so it looks like a new one.
            if found.st_mode & stat.S_IRGRP and not found.st_mode & stat.S_IRWXO:
                say(
                    "rdzv: the file's group can no longer read it; `chmod 640` undoes that",
                    err=True,
                )
    elif found.st_mode & (stat.S_IRWXO | stat.S_IRWXG):
        say("rdzv: others can read the file this token goes to: `chmod 600` it", err=True)


for _subcommand in (
    status.status,
    history.history,
    ui,
    actions.close,
    actions.drain,
    actions.undrain,
    wait.wait,
    doctor,
):
    command.add_command(_subcommand)
