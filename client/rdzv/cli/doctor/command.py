"""Runs the checks in order, prints them as they come, and chooses the exit code."""

import os
import ssl
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace

import click

from rdzv import endpoint, options
from rdzv.cli import verdict
from rdzv.cli.admin import Admin
from rdzv.cli.common import EXIT_FAILED, EXIT_NO_SERVER, Target, each_address, exit_code, say
from rdzv.cli.doctor import network, node, server
from rdzv.cli.doctor.finding import Finding
from rdzv.cli.show import as_json
from rdzv.credentials import shown
from rdzv.engine import epochs, tls
from rdzv.errors import GenerationEnded, RdzvError
from rdzv_proto import certificates
from rdzv_proto.auth import Grant, Scope
from rdzv_proto.messages import ANY_SHARD
from rdzv_proto.names import speaks_for


class _Checklist:
    """The findings so far. Each is printed at once, since the next check may take a while."""

    def __init__(self, *, quiet: bool) -> None:
        self.rows: list[dict[str, str]] = []
        self._quiet = quiet

    def add(self, group: str, findings: Iterable[Finding]) -> bool:
        """Return True if none of these has failed."""
        passed = True
        for finding in findings:
            if not self._quiet:
                same = self.rows and self.rows[-1]["group"] == group
                say(finding.lines() if same else f"{group}\n{finding.lines()}")
            self.rows.append({"group": group, **finding._asdict()})
            passed &= finding.result != "failed"
        return passed


@click.command()
@click.argument("run", required=False)
@click.option(
    "-o", "--output", type=click.Choice(["table", "json"]), default="table", help="Output format."
)
@click.pass_obj
def doctor(target: Target, run: str | None, output: str) -> None:
    """Check this node, the server, and the network of RUN.

    Run it on a node, with the job's environment. With RUN it also names the nodes that have a wrong
    address or interface, and that works from any machine. Warnings do not change the exit code.
    """
    checklist = _Checklist(quiet=output == "json")
    code = _examine(checklist, target, "" if run is None else options.checked(run, "run id"))
    counts = Counter(row["result"] for row in checklist.rows)
    if output == "json":
        click.echo(as_json({"ok": not counts["failed"], "checks": checklist.rows}))
    else:
        say("\n{failed} failed, {warning} with a warning, {ok} passed".format_map(counts))
        if not run and not counts["failed"]:
            say("`rdzv doctor RUN` also checks the network between the nodes of a run.")
    sys.exit(code or (EXIT_FAILED if counts["failed"] else 0))


def _examine(checklist: _Checklist, target: Target, run: str) -> int:
    """Return the exit code of a failure that stopped the checks, or else 0."""
    if not checklist.add("Settings", _check_settings(target, run)):
        return EXIT_FAILED
    with ExitStack() as stack:
        admins, code, shard = {}, EXIT_NO_SERVER, ANY_SHARD
        for to in each_address(endpoint.find(target.server)):
            group = f"Server {to} at {to.address}" if to.address else f"Server {to}"
            if not checklist.add(group, server.check_path(to, target)):
                code = EXIT_FAILED if checklist.rows[-1]["check"] == "TLS" else code
                continue
            try:
                admin = replace(target, server=str(to), address=to.address).admin(run, shard=shard)
                stack.callback(admin.close)
                shard = admin.welcome.shard  # Only the epochs of one shard can be compared.
                checklist.add(group, server.check_server(admin, target))
                admins[to] = admin
            except RdzvError as error:
                checklist.add(group, [server.refusal(error)])
                code = min(code, exit_code(error))
        if not admins:
            return code
        if text := epochs.conflict({to: one.welcome for to, one in admins.items()}):
            fix = f"If a failover has just happened, try again. {epochs.ACTION}"
            checklist.add("All servers", [Finding("state", "failed", text, fix)])
        admin = next(iter(admins.values()))
        if admin.welcome.shards > 1 and not run:
            reachable = replace(target, server=endpoint.show(list(admins)))
            checklist.add("Shards", server.check_shards(reachable))
        here = node.check_node(admin.local_host, admin.welcome.observed_host, target.timeout_s)
        checklist.add(f"This node, {options.host_name()}", here)
        try:
            checklist.add(f"Run {run}", _check_run(admin, run) if run else ())
        except RdzvError as error:
            checklist.add(f"Run {run}", [Finding("run", "failed", error.message, error.action)])
            return exit_code(error)
    return 0


def _check_settings(target: Target, run: str) -> Iterator[Finding]:
    fix = f"Set {endpoint.VARIABLE} or --server to the server's HOST:PORT."
    try:
        where = endpoint.show(endpoint.find(target.server))
    except ValueError as error:
        yield Finding("endpoint", "failed", str(error), fix)
    else:
        default = Finding("endpoint", "warning", f"none is given, so {where} is used", fix)
        yield Finding("endpoint", "ok", where) if target.server else default
    credentials = target.credentials
    fix = "A node needs a private file with a token from `rdzv token new --run RUN`."
    try:
        if (token := credentials.token(Grant(Scope.READ, run))) is not None:
            text = f"key {token.key} allows {shown(token.grant)}"
            grants = [one.grant for one in credentials.tokens() if not run or one.grant.covers(run)]
            if any(grant.scope.includes(Scope.JOIN) for grant in grants):
                yield Finding("token file", "ok", text)
            else:
                yield Finding("token file", "warning", f"{text}, but not join", fix)
    except ValueError as error:
        yield Finding("token file", "failed", str(error), fix)
    if credentials.tls:
        try:
            expiries = tls.ClientTls(credentials).expiries
        except ValueError as error:
            yield Finding("TLS files", "failed", str(error), tls.ACTION)
        else:
            fix = "Renew it. Running jobs read the new file when they reconnect."
            for path, at in expiries.items():
                whose = "this node's" if path == credentials.tls_cert else "the newest authority's"
                yield server.check_expiry("TLS files", whose, at, fix)
            if credentials.tls_cert:
                yield _check_certificate_name(credentials.tls_cert)


def _check_certificate_name(path: str) -> Finding:
    """The server checks the name only when a node connects, and the doctor is none."""
    try:
        names = certificates.names(vars(ssl)["_ssl"]._test_decode_cert(path))
    except ssl.SSLError, UnicodeDecodeError:
        names = ()
    given = os.environ.get(options.NODE_ID_VARIABLE)
    node_id = given or options.unique_node_id(options.host_name(), bytes(16))
    whose = f"the node id {given!r}" if given else f"the host name {options.host_name()!r}"
    if speaks_for(names, node_id):
        return Finding("certificate", "ok", f"it is for {whose}")
    text = f"it is for {', '.join(names[:8]) or 'no name'}, not for {whose}"
    fix = (
        "With --tls-client-ca, the server refuses this node. "
        f"Set {options.NODE_ID_VARIABLE} to a name of the certificate, or get one for this name."
    )
    return Finding("certificate", "warning", text, fix)


def _check_run(admin: Admin, run: str) -> Iterator[Finding]:
    """Examine the last generation, because a wrong interface may have ended the job already."""
    status, inside = admin.runs(run)[0], admin.generation(run)
    fix = f"`rdzv status {run}` has the details."
    if status.phase != "live":
        text = f"it is not live: {status.reason or 'no node has joined'}"
        yield Finding("run", "warning", text, fix)
    elif (said := verdict.judge(status)).group == "trouble":
        yield Finding("run", "warning", f"it is live, but {said.cause}", fix)
    else:
        yield Finding("run", "ok", "it is live")
    if inside is None:
        return
    try:
        nodes = admin.members(run, inside.fence)
    except GenerationEnded:
        yield Finding("run", "warning", "it formed again during the check", "Try again.")
    else:
        yield from network.check_network(nodes, inside)
