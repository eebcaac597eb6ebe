"""Parses `--rdzv-conf`. torch's own keys keep their meaning, and unknown keys are refused.

Keys can also be set in the environment as `RDZV_<KEY>`, but the command line wins.
"""

import contextlib
import difflib
import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

from rdzv.credentials import Credentials
from rdzv.torch.topology import find_domain
from rdzv_proto.durations import duration

KEYS: dict[str, str] = {
    "join_timeout": "seconds to wait for the minimum number of nodes (600)",
    "last_call_timeout": "seconds to wait for more nodes once the minimum has joined (30)",
    "close_timeout": "seconds to wait for the server when leaving (30)",
    "keep_alive_interval": "seconds between heartbeats (5); above 30, it only lengthens the lease",
    "keep_alive_max_attempt": "missed heartbeats after which a node counts as lost (3)",
    "read_timeout": "seconds an agent waits for another one's value in the rank exchange (60)",
    "connect_timeout": "seconds to keep trying the first connection (300)",
    "reconnect_timeout": "seconds to keep trying after contact is lost (300, or a longer lease)",
    "reconnect_grace": "seconds until a disconnected node is lost (the server's; 0.4 if elastic)",
    "elastic": "auto (default) detects elastic(); yes declares it; no always restarts the workers",
    "pause_timeout": "seconds an elastic worker may take to react before it is restarted (30)",
    "rank": "preferred position among the nodes, starting at 0",
    "node_id": "fixed identity: a new agent with the same id takes the old one's place",
    "spare": "yes: this node is a spare of the job with this run id; it exits with 0 if not needed",
    "endpoint": "HOST:PORT of the server (several separated by ; or +); overrides the launcher's",
    "node_unit": "world sizes are multiples of this (1)",
    "domain": "this node's rack or switch, for consecutive ranks: a name, slurm, nvlink or none",
    "expected_nodes": "names separated by ; or +: the job starts as soon as all have joined",
    "below_min": "after a failure that leaves too few nodes: stop (default) or wait",
    "worker_store": "host of the workers' store: rank0 (default) or server",
    "token_file": "file with the token that this node and the server authenticate with",
    "tls_ca": "PEM file with the CA of the server's certificate, or system; turns TLS on",
    "tls_cert": "PEM file with this node's certificate, for servers that ask for one",
    "tls_key": "PEM file with the private key, if it is not in tls_cert",
    "tls_server_name": "name in the server's certificate, if that is not the endpoint's host",
}

VARIABLES = {key: f"RDZV_{key.upper()}" for key in KEYS if key != "node_id"} | {
    "endpoint": "RDZV_ENDPOINT_OVERRIDE"
}
"""The variable of each key. Two names have their own rules: `RDZV_ENDPOINT` must not override the
launcher's endpoint, and `RDZV_NODE_ID` applies only to the agent.
"""

IGNORED, TORCH_TIMEOUT = {"timeout"}, "900"
"""torch always adds this key with this value, for the etcd backend."""

C10D_ONLY = {"store_type", "is_host", "heartbeat_timeout"}
"""These have no effect here, because no agent hosts the rendezvous."""

WORKER_STORES = ("rank0", "server")


@dataclass(frozen=True)
class Conf:
    """The settings of one agent."""

    options: dict[str, Any]
    """Keyword arguments for `NodeOptions`."""
    credentials: Credentials
    close_timeout_s: float
    read_timeout_s: float
    warnings: tuple[str, ...]
    endpoint: str
    spare: bool
    elastic: str
    pause_timeout_s: float


def read(config: Mapping[str, object], environ: Mapping[str, str]) -> Conf:
    """Combine torchrun's parsed --rdzv-conf with the environment, or raise a ValueError."""
    for key in config:
        if key not in KEYS and key not in IGNORED and key not in C10D_ONLY:
            raise ValueError(_unknown(key))
    values = {key: environ[name] for key, name in VARIABLES.items() if environ.get(name)}
    values |= {key: str(value) for key, value in config.items() if key in KEYS}
    warnings = [
        f"--rdzv-conf {key} belongs to the c10d backend and has no effect here"
        for key in sorted(C10D_ONLY & config.keys())
    ]
    if str(config.get("timeout", TORCH_TIMEOUT)) != TORCH_TIMEOUT:
        warnings.append("--rdzv-conf timeout has no effect here; use join_timeout")
    options = _options(values)
    options["domain"] = find_domain(values.get("domain", ""), options["node_unit"], environ)
    return Conf(
        options=options,
        credentials=Credentials.find(
            {}, **{field.name: values.get(field.name) for field in fields(Credentials)}
        ),
        close_timeout_s=_number(values, "close_timeout", 30.0),
        read_timeout_s=_number(values, "read_timeout", 60.0),
        endpoint=re.sub(r"[;+\s]+", ",", values.get("endpoint", "")),
        spare=_choice(values, "spare", ("no", "yes")) == "yes",
        elastic=_choice(values, "elastic", ("auto", "yes", "no")),
        pause_timeout_s=_pause_timeout_s(values),
        warnings=tuple(warnings),
    )


def dropped(words: Sequence[object], config: Mapping[str, object]) -> list[str]:
    """Return a warning if the command line repeats `--rdzv-conf`, and so has lost some keys."""
    flag = re.compile(r"--rdzv[-_]conf(?:=|$)")
    values = [  # A program that calls `elastic_launch` may have put anything into `sys.argv`.
        word[found.end() :] or following
        for word, following in itertools.pairwise([*map(str, words), ""])
        if (found := flag.match(word))
    ]
    keys = {pair.partition("=")[0].strip() for value in values[:-1] for pair in value.split(",")}
    if lost := ", ".join(sorted(keys & KEYS.keys() - config.keys())):
        advice = "Give the flag once, with commas between its keys"
        return [f"torchrun keeps only the last --rdzv-conf, not the one with {lost}. {advice}"]
    return []


def _options(values: Mapping[str, str]) -> dict[str, Any]:
    options: dict[str, Any] = {
        "lease_s": _lease_s(values),
        "join_timeout_s": _number(values, "join_timeout", 600.0),
        "last_call_timeout_s": _number(values, "last_call_timeout", 30.0),
        "connect_timeout_s": _number(values, "connect_timeout", 300.0),
        "reconnect_timeout_s": None,
        "node_id": values.get("node_id", ""),
        "node_unit": _integer(values, "node_unit", 1),
        "below_min": _choice(values, "below_min", ("stop", "wait")),
        "worker_store": _choice(values, "worker_store", WORKER_STORES),
        "expected_nodes": tuple(
            name for name in re.split(r"[;+\s]+", values.get("expected_nodes", "")) if name
        ),
    }
    if "rank" in values:
        options["rank"] = _integer(values, "rank", 0)
    for key in ("reconnect_grace", "reconnect_timeout"):
        if key in values:
            options[f"{key}_s"] = _number(values, key, 0.0)
    return options


def _lease_s(values: Mapping[str, str]) -> float:
    """Compute the lease from torch's two keep-alive settings."""
    interval_s = _number(values, "keep_alive_interval", 5.0)
    attempts = _integer(values, "keep_alive_max_attempt", 3)
    for key, value in (("keep_alive_interval", interval_s), ("keep_alive_max_attempt", attempts)):
        if not value:
            raise ValueError(
                f"--rdzv-conf {key}={values[key]}: must be above 0; interval times attempts is how "
                "long a node may be silent"
            )
    return interval_s * attempts


def _pause_timeout_s(values: Mapping[str, str]) -> float:
    if not (timeout_s := _number(values, "pause_timeout", 30.0)):
        raise ValueError(
            f"--rdzv-conf pause_timeout={values['pause_timeout']}: must be above 0, because no "
            "worker reacts in no time. To restart the workers at every change, set elastic=no"
        )
    return timeout_s


def _unknown(key: str) -> str:
    known = ", ".join(sorted(KEYS))
    return f"unknown --rdzv-conf key {key!r}: {nearest(key, KEYS)}known keys: {known}"


def nearest(key: str, known: Iterable[str]) -> str:
    """Suggest the closest known key, as in `did you mean 'rank'? `."""
    found = difflib.get_close_matches(key, list(known), n=1, cutoff=0.6)
    return f"did you mean {found[0]!r}? " if found else ""


def _number(values: Mapping[str, str], key: str, default: float) -> float:
    text = values.get(key)
    if text is None:
        return default
    number = -1.0
    for parse in (float, duration):  # The server reads RDZV_RECONNECT_GRACE too, with a unit.
        with contextlib.suppress(ValueError):
            number = parse(text)
    if not 0 <= number < float("inf"):
        raise ValueError(f"--rdzv-conf {key}={text}: must be a number of seconds, 0 or more")
    return number


def _integer(values: Mapping[str, str], key: str, default: int) -> int:
    text = values.get(key)
    if text is None:
        return default
    if not text.isdecimal():
        raise ValueError(f"--rdzv-conf {key}={text}: must be a whole number, 0 or more")
    return int(text)


def _choice(values: Mapping[str, str], key: str, choices: tuple[str, ...]) -> str:
    text = values.get(key, choices[0])
    if text not in choices:
        raise ValueError(f"--rdzv-conf {key}={text}: must be one of {', '.join(choices)}")
    return text
