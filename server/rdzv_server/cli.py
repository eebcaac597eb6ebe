"""The `rdzv-server` command.

It exits with 0 after an orderly shutdown. If it cannot start, it prints one line and exits with 2.
"""

import dataclasses
import gc
import os
import signal
import sys
import threading
from importlib.util import find_spec
from typing import Any, NoReturn, get_args

import click

from rdzv_proto import __version__
from rdzv_proto.durations import UNITS_S, duration
from rdzv_server import log
from rdzv_server.background import VERIFIER_THREAD
from rdzv_server.config import OFF, Config

EXIT_USAGE = 2

GARBAGE_THRESHOLDS = (2_500, 0, 480)
"""All runs wait while the garbage collector scans. With these numbers it scans at most 5,000 new
objects at a time, in a few milliseconds. It scans everything only after 2.4 million, which is more
than the largest world creates. The server makes little cyclic garbage.
"""

_INSTALL = f'make wheel && pip install "dist/rdzv-{__version__}-py3-none-any.whl[server]"'


class Duration(click.ParamType):  # type: ignore[type-arg]  # It is generic only since click 8.4.
    """`500ms`, `10s`, `2m`, `1h`, `7d`, or a number of seconds."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        if isinstance(value, (int, float)):
            return float(value)
        try:
            return duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


def _option(field: dataclasses.Field[Any]) -> click.Option:
    """Make the flag and the `RDZV_*` variable for a field of `Config`."""
    name = field.name.removesuffix("_s")
    default: Any = field.default
    kind: Any = field.type
    if kind is float:
        unit = next((unit for unit in "dm" if not default % UNITS_S[unit]), "s")
        kind, default = Duration(), f"{default / UNITS_S[unit]:g}{unit}"
    elif kind is int:
        kind = click.IntRange(**field.metadata["bounds"])
    elif choices := get_args(kind):
        kind = click.Choice(choices)
    return click.Option(
        ["--" + name.replace("_", "-"), field.name],
        type=kind,
        is_flag=kind is bool or None,
        default=default,
        show_default=bool(default),
        envvar=f"RDZV_{name.upper()}",
        show_envvar=True,
        help=field.metadata["help"],
        metavar=field.metadata["metavar"],
    )


@click.command(
    params=[_option(field) for field in dataclasses.fields(Config)],
    context_settings={"help_option_names": ["-h", "--help"]},
)
@click.version_option(__version__, prog_name="rdzv-server", message="%(prog)s %(version)s")
def command(**options: Any) -> None:
    """Rendezvous server for elastic distributed training.

    Nodes of a training job meet here: start it once, on any machine that all nodes can reach, and
    point torchrun at it:

    \b
    torchrun --rdzv-backend=rdzv --rdzv-endpoint=HOST:29500 --rdzv-id=JOB --nnodes=2:4 train.py

    When it accepts connections it prints one line on stdout, which scripts can wait for:

    \b
    READY host=… port=… http_port=… instance=… epoch=… state=sqlite

    SIGTERM or SIGINT shuts it down gracefully. A second signal ends it at once.
    """
    config = Config(**options)
    try:
        config.check()
    except ValueError as error:
        _fail(str(error))
    needs_http = (config.http_port != OFF and not config.repair) or config.etcd_place() is not None
    if needs_http and not (find_spec("aiohttp") and find_spec("prometheus_client")):
        _fail(f"needs the server extra: {_INSTALL}", sep=" ")
    gc.disable()  # Modules are no garbage, so scanning them would only delay the start.
    # These take a while to load, so they wait until SIGHUP is ignored and the flags are checked.
    from rdzv_server.net.listen import ListenError, is_loopback
    from rdzv_server.process import LoopError, serve
    from rdzv_server.reload import LevelError
    from rdzv_server.startup import AccessError, repair_state
    from rdzv_server.storage.base import StorageError

    gc.enable()
    try:
        if config.repair:
            click.echo(repair_state(config))
            sys.exit(0)
        guarded = config.token_file or config.insecure_no_auth
        if not guarded and not is_loopback(config.host):
            _fail(
                f"refusing to listen on {config.host}: without authentication anyone who reaches "
                "the port can join and end runs. Give --token-file FILE (`rdzv token new > FILE` "
                "makes one), or --insecure-no-auth on a network that you trust."
            )
        _exit(serve(config))
    except (ListenError, AccessError, LevelError, StorageError) as error:
        _fail(str(error))
    except MemoryError:  # The exit code is 1, because the next start may well succeed.
        sys.exit(
            "rdzv-server: out of memory; the stored state is kept. Raise the server's memory "
            "limit. A start or a repair needs several times the size of that state"
        )
    except LoopError as error:
        _fail(f"{error}: {_INSTALL}")


def main() -> None:
    # Until the server runs there is nothing to reload, and the default would end the process.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    gc.set_threshold(*GARBAGE_THRESHOLDS)
    log.install()
    _ignore_kubernetes_links()
    command(prog_name="rdzv-server")


def _ignore_kubernetes_links() -> None:
    """Kubernetes sets these variables to tcp://… if a Service is named rdzv or rdzv-http."""
    for variable in ("RDZV_PORT", "RDZV_HTTP_PORT"):
        value = os.environ.get(variable, "")
        if "://" in value:
            del os.environ[variable]
            sys.stderr.write(
                f"rdzv-server: ignoring {variable}={value} (set by Kubernetes for a Service; use "
                "enableServiceLinks: false)\n"
            )


def _exit(code: int) -> NoReturn:
    """OpenSSL frees its tables at a normal exit. That crashes a thread that still verifies."""
    if any(one.name == VERIFIER_THREAD for one in threading.enumerate()):
        log.drain()
        os._exit(code)
    sys.exit(code)


def _fail(text: str, sep: str = ": ") -> NoReturn:
    sys.stderr.write(f"rdzv-server{sep}{text}\n")
    sys.exit(EXIT_USAGE)
