"""Formats durations, tables, keys, and the details of a server and of a generation."""

import base64
import json
import re
import sys
from collections.abc import Sequence
from itertools import zip_longest

import msgspec

from rdzv.operations import KeyEntry
from rdzv_proto import messages as msg
from rdzv_proto.addresses import host_port
from rdzv_proto.codec import versions
from rdzv_proto.text import visible

NONE = "–"

NAMES_SHOWN_MAX = 8
"""More node names would not fit on one line."""

VALUE_CHARS_SHOWN = 60
"""Longer values are cut, so that a row fits on one line."""

STORE_LOST = (
    "master: the workers' store was lost when the server restarted; "
    "running workers continue, and the next generation gets a new store"
)

RANKS_SHOWN_MAX = 16
"""More ranks and ranges would not fit on one line."""

RELOAD_FAILING = "the server cannot use a changed file, so its next start may fail"

CUT_OFF_ADVICE = "check its network, its firewall, and whether it refuses the nodes' tokens"


def duration(ms: float) -> str:
    """Format a duration as `850 ms`, `41 s`, `12 min`, `3.5 h` or `2.1 d`."""
    for unit, size_ms, below, digits in (
        ("ms", 1, 1_000, 0),
        ("s", 1_000, 120_000, 0),
        ("min", 60_000, 7_200_000, 0),
        ("h", 3_600_000, 172_800_000, 1),
    ):
        if ms < below:
            return f"{ms / size_ms:.{digits}f} {unit}"
    return f"{ms / 86_400_000:.1f} d"


def exact(ms: int | None) -> str:
    """Format a cost as `85 ms`, `1.0 s`, `31 s` or `7 min 58 s`."""
    if ms is None:
        return NONE
    if 1_000 <= ms < 9_950:
        return f"{ms / 1000:.1f} s"
    minutes, seconds = divmod(round(ms / 1000), 60)
    return f"{minutes} min {seconds} s" if 2 <= minutes < 60 and seconds else duration(ms)


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Align rows in columns. The last cell of a short row spans the remaining ones.

    Cells may come from other clients, so they are escaped.
    """
    rows = [[visible(cell) for cell in row] for row in (head, *rows) if row]
    widths = [max(map(len, cells)) for cells in zip_longest(*(r[:-1] for r in rows), fillvalue="")]
    return "\n".join(
        "  ".join([*map(str.ljust, row[:-1], widths, strict=False), row[-1]]).rstrip()
        for row in rows
    )


def as_json(data: object) -> str:
    """JSON itself escapes only the controls of ASCII. A terminal obeys others too.

    Programs read it as UTF-8, so in any other locale all but ASCII is escaped.
    """
    is_utf8 = str(getattr(sys.stdout, "encoding", "")).lower() in ("utf-8", "utf8")

    def escape(found: re.Match[str]) -> str:
        return found[0] if is_utf8 and found[0].isprintable() else json.dumps(found[0])[1:-1]

    text = msgspec.json.format(msgspec.json.encode(data), indent=2).decode()
    return re.sub(r"[^\n -~]+", escape, text)


def problems(status: msg.ServerStatus) -> list[str]:
    lines = [f"READ-ONLY: {status.read_only}"] if status.read_only else []
    if status.damaged:
        lines.append("DAMAGED: the database needs `rdzv-server --repair`")
    if status.log_lost or status.log_trouble:
        now = f"cannot be written: {status.log_trouble}" if status.log_trouble else "works again"
        lines.append(f"LOG: {count(status.log_lost, 'line')} lost; the server's stderr {now}")
    if status.reload_failing:
        lines.append(f"RELOAD: {RELOAD_FAILING}; see `reload_failed` in its log")
    if status.starved:
        lines.append(f"STARVED: {status.starved}")
    if status.cut_off_ms:
        lines.append(f"CUT OFF: {cut_off(status)}; {CUT_OFF_ADVICE}")
    return lines


def heard(member: msg.MemberStatus) -> str:
    if not member.protocol:  # It has not returned, so the time is that of the server's start.
        return "before the restart"
    return f"{duration(member.heard_ms_ago)} ago"


def cut_off(status: msg.ServerStatus) -> str:
    return f"the server hears no node, and has kept them all for {duration(status.cut_off_ms)}"


def server_lines(
    where: str, status: msg.ServerStatus, round_trip_s: float, agreed: int | None = None
) -> str:
    """Describe the server in two lines, plus one for each problem that it has.

    `agreed` is the protocol version of this connection.
    """
    trouble = "".join(f"\n{line}" for line in problems(status))
    refused = f" · {status.denied} refused for their credentials" if status.denied else ""
    leads = f" · leader {status.leader}" if status.leader else ""
    oldest = status.protocol_min or status.protocol
    protocol = versions(oldest, status.protocol).partition(" ")[2]
    if agreed not in (None, status.protocol):
        protocol += f" ({agreed} with this client)"
    return (
        f"server {where} · {status.server} · protocol {protocol} · instance "
        f"{status.instance} · epoch {status.epoch} · state {status.state}{leads} · up "
        f"{duration(status.uptime_ms)}\n"
        f"{count(status.runs, 'run')} · {count(status.sessions, 'session')} · "
        f"{count(status.connections, 'connection')} · stalled {count(status.stalls, 'time')} "
        f"({duration(status.stalled_ms)}) · round trip {round_trip_s * 1000:.1f} ms"
        f"{refused}{trouble}"
    )


def skew(members: Sequence[msg.MemberStatus], newest: int) -> str:
    """List the nodes' versions if they differ from each other or from the server's `newest`."""
    found: dict[tuple[int, str], list[str]] = {}
    for member in members:
        if member.protocol:
            found.setdefault((member.protocol, member.client), []).append(member.name)
    if len(found) < 2 and (not newest or all(protocol == newest for protocol, _ in found)):
        return ""
    parts = []
    for (protocol, client), names in sorted(found.items()):
        shown = ", ".join(names[:NAMES_SHOWN_MAX]) + (", …" if len(names) > NAMES_SHOWN_MAX else "")
        parts.append(f"{len(names)} × {client or 'unnamed'}, protocol {protocol} ({shown})")
    return " · ".join(parts)


def fields(of: msgspec.Struct) -> dict[str, object]:
    """Include fields that have their default, so that programs need not handle missing keys."""
    return {name: msgspec.to_builtins(getattr(of, name)) for name in of.__struct_fields__}


def count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def address(member: msg.MemberStatus) -> str:
    address = member.address
    if not address.host:
        return member.peer or NONE
    return host_port(address.host, address.port or None)


def generation_lines(status: msg.GenerationStatus) -> str:
    """Describe a generation's store, keys, barriers and communicators, if it has any."""
    parts = []
    if status.store_lost:
        parts.append(STORE_LOST)
    elif status.master.host or status.store is not None:
        parts.append(_master(status))
    if status.store is not None:
        parts.append(_store(status.store))
    if status.keys or status.run_keys:
        parts.append(
            f"keys: {status.keys} of the generation, {status.run_keys} of the run, "
            f"{status.value_bytes} bytes"
        )
    parts += [_barrier(row) for row in status.barriers]
    parts += [_communicator(row) for row in status.communicators]
    return "\n".join(parts)


def keys_table(rows: Sequence[KeyEntry], *, values: bool) -> str:
    head = ("KEY", "REVISION", "BYTES") + (("VALUE",) if values else ())
    body = [
        (row.key, str(row.revision), str(row.value_bytes))
        + ((_value(row.value or b""),) if values else ())
        for row in rows
    ]
    return table(head, body)


def keys_document(rows: Sequence[KeyEntry]) -> str:
    """Return the keys as JSON. A value that is not text appears as `value_base64`."""
    return as_json([_key(row) for row in rows])


def _key(row: KeyEntry) -> dict[str, object]:
    data: dict[str, object] = {
        "key": row.key, "revision": row.revision, "value_bytes": row.value_bytes,
    }  # fmt: skip
    if row.value is not None:
        try:
            data["value"] = row.value.decode()
        except UnicodeDecodeError:
            data["value_base64"] = base64.b64encode(row.value).decode()
    return data


def _master(status: msg.GenerationStatus) -> str:
    """Show MASTER_ADDR and the nodes that cannot reach it."""
    text = f"master: {host_port(status.master.host, status.master.port)}"
    if status.store is not None:
        text = f"master: this server, port {status.store.port} (worker_store=server)"
    failed = [probe for probe in status.probes if probe.error]
    good = len(status.probes) - len(failed)
    if good:
        text += f" · reached by {good} of {len(status.probes)} nodes that tried"
    lines = [text, *map(_probe, failed[:NAMES_SHOWN_MAX])]
    return "\n".join([*lines, "  …"] if failed[NAMES_SHOWN_MAX:] else lines)


def _probe(probe: msg.ProbeStatus) -> str:
    if probe.refused:
        return f"  {probe.node}: {probe.error}"
    return f"  {probe.node} cannot reach it ({probe.error}), after {duration(probe.after_ms)}"


def _store(store: msg.StoreStatus) -> str:
    of = f" of {store.world_size}" if store.world_size else ""
    text = f"workers' store: {store.clients}{of} connected"
    if store.ranks:
        text += f" (ranks {_ranges(store.ranks)})"
    if store.missing:
        text += f" · not connected: {', '.join(store.missing)}"
    return f"{text} · {store.keys} keys, {store.value_bytes} bytes"


def _barrier(row: msg.BarrierStatus) -> str:
    text = (
        f"barrier {row.name} (round {row.round}): {row.arrived} of {row.needed} "
        f"{'clients' if row.of == 'count' else row.of}, for {duration(row.age_ms)}, "
        f"{duration(row.left_ms)} left"
    )
    return text + (f" · missing: {', '.join(row.missing)}" if row.missing else "")


def _communicator(row: msg.CommunicatorStatus) -> str:
    text = f"communicator {row.name} (via {row.via}): {row.state}"
    if row.attempt:
        text += f", attempt {row.attempt}"
    if row.minter:
        text += f" · id from {row.minter}"
    needed = f" of {row.needed}" if row.needed else ""
    text += f" · fetched by {row.fetched}{needed}"
    if row.ready:
        text += f", ready {row.ready}{needed}"
    if row.missing:
        text += f" · missing: {', '.join(row.missing)}"
    if row.reason:
        text += f" · {row.reason}"
    return f"{text} · for {duration(row.age_ms)}"


def _ranges(ranks: Sequence[int]) -> str:
    """Format ranks as `0-3, 7`."""
    spans: list[list[int]] = []
    for rank in sorted(ranks):
        if spans and rank == spans[-1][1] + 1:
            spans[-1][1] = rank
        else:
            spans.append([rank, rank])
    shown = [f"{a}" if a == b else f"{a}-{b}" for a, b in spans[:RANKS_SHOWN_MAX]]
    return ", ".join(shown) + (", …" if len(spans) > RANKS_SHOWN_MAX else "")


def _value(value: bytes) -> str:
    try:
        return visible(value.decode(), VALUE_CHARS_SHOWN)
    except UnicodeDecodeError:
        return visible(f"0x{value.hex()}", VALUE_CHARS_SHOWN)
