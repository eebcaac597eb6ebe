"""The server's options and their checks. Each field of `Config` becomes a flag and a variable."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from rdzv_proto import PORT_DEFAULT, limits
from rdzv_proto.addresses import host_port
from rdzv_server.core.settings import Settings
from rdzv_server.storage.etcd import place
from rdzv_server.storage.etcd.place import SCHEME, EtcdCredentials, Place

OFF = "off"
DATABASE = "rdzv.db"
WILDCARDS = frozenset(("0.0.0.0", "::", ""))  # nosec B104 (compared with, not listened on)

LEADER_LEASE_S_MIN, LEADER_LEASE_S_MAX = 2, 60
"""By default etcd grants no shorter lease. With a longer one, jobs wait too long for a leader."""


def _option[T](default: T, text: str, metavar: str | None = None, **bounds: int) -> T:
    return field(default=default, metadata={"help": text, "metavar": metavar, "bounds": bounds})


@dataclass(frozen=True, kw_only=True)
class Config:
    """The options of `rdzv-server`. An empty string means that an option was not given."""

    host: str = _option("127.0.0.1", "Address to listen on.", "HOST")
    port: int = _option(
        PORT_DEFAULT, "Port to listen on. 0 picks a free one, which READY shows.", min=0, max=65535
    )
    token_file: str = _option(
        "",
        "Require one of the tokens in this file, one per line. Create it with "
        "`rdzv token new > FILE`. It is reloaded on SIGHUP and when it changes.",
        "FILE",
    )
    tls_cert: str = _option(
        "", "Require TLS 1.3 with this PEM certificate chain. Reloaded like the token file.", "FILE"
    )
    tls_key: str = _option("", "Private key for --tls-cert, if it is in a separate file.", "FILE")
    tls_client_ca: str = _option(
        "",
        "Require client certificates from these authorities. A certificate must name the "
        "client's node id, or the host name in that id.",
        "FILE",
    )
    http_port: str = _option(
        "",
        "Port for /healthz, /readyz, /leaderz and /metrics, with plain HTTP and no token. "
        "The default is --port plus one. 0 picks a free port.",
        "PORT|off",
    )
    http_host: str = _option("", "Address for the HTTP port. The default is --host.", "HOST")
    metrics_runs: bool = _option(
        False, "Name up to 100 runs in /metrics. Anyone who reaches that port can read the names."
    )
    insecure_no_auth: bool = _option(False, "Allow a --host other than loopback without a token.")
    store_ports: str = _option(
        "", "Ports for worker_store=server, one per live run. The default is any port.", "LOW-HIGH"
    )
    store_mib: int = _option(
        Settings().store_mib,
        "Memory for one run's worker store, in MiB. A gloo group of N workers needs 8*N*N bytes.",
        min=1,
    )
    tcpstore: bool = _option(
        False,
        "Also serve TCPStore clients (MASTER_ADDR, --rdzv-backend=c10d) on the main port. They "
        "share one store, which is emptied when the last one leaves. It cannot be combined with "
        "tokens or TLS.",
    )
    data_dir: str = _option(
        "",
        "Keep state in SQLite in this directory, so that jobs survive a restart. The default is "
        "$STATE_DIRECTORY, or else a directory in ~/.local/state/rdzv. With --port 0, state stays "
        "in memory by default.",
        "DIR",
    )
    state: str = _option(
        "",
        "Where to keep state, instead of --data-dir. With memory, a restart ends all generations. "
        "Servers with the same etcd://HOST:PORT[,HOST:PORT…]/PREFIX form a cluster: one leads, "
        "and the others redirect clients to it.",
        "memory|sqlite:PATH|etcd://…",
    )
    advertise: str = _option(
        "", "With etcd: the address for clients. The default is --host and --port.", "HOST[:PORT]"
    )
    leader_lease_s: float = _option(
        5.0, "With etcd: replace a leader that is silent this long. Whole seconds, 2s to 60s."
    )
    shards: int = _option(
        1,
        "With etcd: spread the runs over this many leaders. Start at least one more server, which "
        "stands by. The number is fixed for a prefix.",
        min=1,
        max=limits.SHARDS_MAX,
    )
    cluster_id: str = _option(
        "rdzv", "With etcd: the cluster's name, which all servers of a prefix must share.", "NAME"
    )
    etcd_ca: str = _option("", "Use TLS with etcd, and trust these authorities (PEM).", "FILE")
    etcd_cert: str = _option("", "Client certificate for etcd (PEM).", "FILE")
    etcd_key: str = _option("", "Private key for --etcd-cert, if it is in a separate file.", "FILE")
    etcd_user: str = _option("", "User name for etcd.", "NAME")
    etcd_password_file: str = _option("", "File with the password of --etcd-user.", "FILE")
    force_network_fs: bool = _option(
        False, "Allow state on a network file system, where a crash can lose acknowledged changes."
    )
    repair: bool = _option(False, "Repair a damaged database, report what was lost, and exit.")
    reconnect_grace_s: float = _option(
        1.0, "Time for a node to reconnect after its connection closes, before it counts as lost."
    )
    scale_up_delay_s: float = _option(
        1.0, "Announce newcomers to a live run once no more have arrived for this long."
    )
    flap_window_s: float = _option(
        600.0,
        "If three newcomers join and leave a run within this time, later ones wait this long. "
        "The wait doubles each time. 0s turns this off.",
    )
    run_keep_s: float = _option(
        600.0, "How long ended runs keep their state, and closed ones refuse joins."
    )
    history_keep_s: float = _option(
        Settings().history_keep_s, "How long the history of a run is kept after it has ended."
    )
    log_format: Literal["text", "json"] = _option(
        "text", "Log each event to stderr as key=value pairs or as JSON."
    )
    log_level: Literal["debug", "info", "warning", "error"] = _option(
        "info", "Lowest level to log. info covers runs and nodes; debug adds every connection."
    )
    log_level_file: str = _option(
        "",
        "Read the log level from this file, on SIGHUP and when it changes. If it is missing or "
        "empty, --log-level applies.",
        "FILE",
    )
    loop: Literal["auto", "uvloop", "asyncio"] = _option(
        "auto", "Event loop. auto uses uvloop if it is installed."
    )

    def check(self) -> None:
        """Raise `ValueError` if an option is invalid or contradicts another."""
        self.settings()
        self.state_path()
        self.store_port_range()
        port = self.http_port
        if port not in ("", OFF) and not (port.isascii() and port.isdigit() and int(port) <= 65535):
            raise ValueError(f"--http-port {port}: must be a port (0 picks a free one) or off")
        if self.token_file and self.insecure_no_auth:
            raise ValueError(
                "--token-file and --insecure-no-auth contradict each other: with a token file "
                "every client must prove that it knows a token"
            )
        if self.token_file and self.tcpstore:
            raise ValueError(
                "--tcpstore cannot be combined with --token-file: torch's TCPStore protocol cannot "
                "authenticate clients, so anyone who reaches the port would bypass the token. Jobs "
                "that use --rdzv-backend=rdzv need no --tcpstore"
            )
        if self.tls_cert and self.tcpstore:
            raise ValueError(
                "--tcpstore cannot be combined with --tls-cert: TCPStore clients do not support TLS"
            )
        if not self.tls_cert and (self.tls_key or self.tls_client_ca):
            raise ValueError("--tls-key and --tls-client-ca need --tls-cert")
        if self.shards > 1 and not self.state.startswith(SCHEME):
            raise ValueError("--shards needs --state etcd://, where the servers find each other")
        if self.shards > 1 and self.tcpstore:
            raise ValueError(
                "--tcpstore cannot be combined with --shards: TCPStore clients follow no redirect, "
                "so the nodes of one job could end up in different stores"
            )

    def store_port_range(self) -> tuple[int, int]:
        """Return the inclusive range of ports for worker stores, or (0, 0) for any port."""
        if not self.store_ports:
            return 0, 0
        found = re.fullmatch(r"\s*(\d{1,5})\s*-\s*(\d{1,5})\s*", self.store_ports)
        low, high = (int(found[1]), int(found[2])) if found else (0, 0)
        if not 1 <= low <= high <= 65535:
            raise ValueError(
                f"--store-ports {self.store_ports}: must be LOW-HIGH with "
                "1 <= LOW <= HIGH <= 65535, as in 29600-29699"
            )
        if high - low + 1 < self.shards:
            raise ValueError(
                f"--store-ports {self.store_ports}: each of the {self.shards} shards needs ports "
                "of its own, so the range must be wider"
            )
        return low, high

    def state_path(self) -> Path | None:
        """Return the database that the options name, if any."""
        if self.data_dir and self.state not in ("", "memory"):
            raise ValueError("--state cannot be combined with --data-dir")
        if self.state.startswith(SCHEME):
            self._check_etcd()
            return None
        if not self.state or self.state == "memory":
            return Path(self.data_dir) / DATABASE if self.data_dir and not self.state else None
        kind, _, path = self.state.partition(":")
        if kind != "sqlite" or not path:
            raise ValueError(
                f"--state {self.state}: must be memory, sqlite:PATH or etcd://HOST:PORT[,…]/PREFIX"
            )
        return Path(path)

    def etcd_place(self) -> Place | None:
        return place.parse(self.state, self.shards) if self.state.startswith(SCHEME) else None

    def etcd_credentials(self) -> EtcdCredentials:
        ca, cert, key, password = (
            Path(p) if p else None
            for p in (self.etcd_ca, self.etcd_cert, self.etcd_key, self.etcd_password_file)
        )
        return EtcdCredentials(ca, cert, key, self.etcd_user, password)

    def address(self) -> str:
        """Return the HOST:PORT at which clients reach this server."""
        host = self.advertise or self.host
        if host.startswith("[") or host.count(":") == 1:
            return host if not host.endswith("]") else f"{host}:{self.port}"
        return host_port(host, self.port)

    def _check_etcd(self) -> None:
        place.parse(self.state)
        if not self.port:
            raise ValueError(
                "--port 0 cannot be combined with --state etcd://: clients must know the "
                "addresses of all servers beforehand"
            )
        if not self.advertise and self.host in WILDCARDS:
            raise ValueError(
                f"--host {self.host} with --state etcd:// needs --advertise HOST: clients are "
                "sent to the leader, and they cannot connect to a wildcard address"
            )
        host, _, port = self.address().rpartition(":")
        is_port = port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16
        if host.strip("[]") in WILDCARDS or not is_port or not set(host).isdisjoint("/, "):
            raise ValueError(
                f"--advertise {self.advertise}: give the HOST or HOST:PORT at which clients reach "
                "this server"
            )
        if not LEADER_LEASE_S_MIN <= self.leader_lease_s <= LEADER_LEASE_S_MAX:
            raise ValueError(
                f"--leader-lease {self.leader_lease_s:g}s: must be from {LEADER_LEASE_S_MIN}s to "
                f"{LEADER_LEASE_S_MAX}s"
            )
        if not self.cluster_id or not self.cluster_id.isprintable():
            raise ValueError("--cluster-id must be a name")
        if self.etcd_key and not self.etcd_cert:
            raise ValueError("--etcd-key needs --etcd-cert")
        if bool(self.etcd_user) != bool(self.etcd_password_file):
            raise ValueError("--etcd-user and --etcd-password-file must be given together")

    def state_path_default(self, environ: Mapping[str, str]) -> Path | None:
        """Return the default database. There is none for port 0, which differs on each start."""
        if self.state or not self.port:
            return None
        if service := environ.get("STATE_DIRECTORY", "").partition(":")[0]:
            return Path(service) / DATABASE
        home = Path(environ.get("XDG_STATE_HOME", ""))
        if not home.is_absolute():  # as the XDG specification says
            try:
                home = Path.home() / ".local" / "state"
            except RuntimeError:
                return None
        return Path(home) / "rdzv" / f"{self.host}-{self.port}".replace("/", "_") / DATABASE

    def settings(self, state: str = "memory") -> Settings:
        """Return the core's settings. `state` names the kind of storage."""
        return Settings(
            reconnect_grace_s=self.reconnect_grace_s,
            scale_up_delay_s=self.scale_up_delay_s,
            flap_window_s=self.flap_window_s,
            run_keep_s=self.run_keep_s,
            history_keep_s=self.history_keep_s,
            store_mib=self.store_mib,
            guarded=bool(self.token_file),
            state=state,
            leader=self.address() if self.state.startswith(SCHEME) else "",
        )
