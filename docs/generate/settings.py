"""Generates docs/settings.md from the commands and the tables of settings."""

import dataclasses
import inspect
from collections.abc import Iterable, Iterator, Mapping

import click

from docs.generate.markdown import attribute_docs, table
from rdzv.cli import commands
from rdzv.options import NodeOptions
from rdzv.torch import conf, url
from rdzv.torch.schedulers import SCHEDULERS
from rdzv_server import cli

# The code has no table of these. A test checks that the page names every RDZV_* variable.
_VARIABLES = {
    "RDZV_ENDPOINT": "The server, if no other setting names one. Separate several with commas.",
    "RDZV_NODE_ID": "The [node id](jobs.md#node-ids) of a torchrun agent.",
    "RDZV_LOG_LEVEL": "The log level of an agent: `debug`, `info` (default), `warning` or `error`.",
    "RDZV_NCCL_LIB": "The NCCL library that creates unique ids. `VLLM_NCCL_SO_PATH` also works.",
    "PET_RDZV_ID": "The run id, under any launcher. torchrun reads each flag as `PET_<FLAG>`.",
}

_INTERNAL_OPTIONS = {"launch", "incarnation"}


def page() -> str:
    return f"""\
# Settings

- Nodes: [`--rdzv-conf`](#keys-of---rdzv-conf), [URL options](#url-options),
  [`Client`](#options-of-client), [environment](#environment), [schedulers](#scheduler-variables)
- Commands: [`rdzv-server`](#rdzv-server), [`rdzv`](#rdzv)

## Keys of `--rdzv-conf`

Separate keys with commas, as in `--rdzv-conf=join_timeout=900,rank=0`. A key overrides its variable.
Defaults are in parentheses. [Launchers](launchers.md#torchrun) explains how the keys work together.

{table(("Key", "Variable", "Meaning"), _conf_rows())}
## URL options

A URL such as `{url.FORM}` accepts all keys above, and these:

{_meanings("Option", url.OWN)}
## Options of `Client`

`Client` and `AsyncClient` take these keyword arguments, and also `token_file` and the `tls_*` keys.
Durations are in seconds.

{table(("Option", "Default", "Notes"), _client_rows())}
## Environment

{_meanings("Variable", _VARIABLES)}
An agent sets `RDZV_RUN`, `RDZV_FENCE`, `RDZV_LEASE_MS`, `RDZV_WORKER_NODE`, `RDZV_WORKER_RECONNECT_S`,
`RDZV_WORKER_TOKEN_FILE` and `RDZV_WORKER_TOKEN_LINK` for `Client.from_env()` in its workers, and `RDZV_AGENT_SOCKET` for
`elastic()`. Do not set them yourself.

## Scheduler variables

These identify [a node's job](jobs.md#without-a-run-id). The first row that applies counts.

{table(("Scheduler", "Job", "Step", "Source"), _scheduler_rows())}
## rdzv-server

A flag overrides its variable. Write durations as `500ms`, `10s`, `2m` or `1h`.

{_options(cli.command)}
## rdzv

These flags go before the subcommand. The exit code is 0 on success, 2 for wrong usage, 3 if there is
no such run, 4 if no server answers, 124 if `rdzv wait` times out, and 1 for any other failure.
Ctrl-C ends a command by SIGINT, so that a script around it stops too. Only `rdzv ui` then exits with 0.

{_options(commands.command)}
""" + "\n".join(_subcommands("rdzv", commands.command))


def _code(*words: str) -> str:
    return ", ".join(f"`{word}`" for word in words if word)


def _meanings(title: str, meanings: Mapping[str, str]) -> str:
    return table((title, "Meaning"), ((_code(name), text) for name, text in meanings.items()))


def _conf_rows() -> Iterable[tuple[str, ...]]:
    for key, text in conf.KEYS.items():
        yield _code(key), _code(conf.VARIABLES.get(key, "")), text


def _client_rows() -> Iterable[tuple[str, ...]]:
    docs = attribute_docs(NodeOptions)
    for field in dataclasses.fields(NodeOptions):
        if field.name not in _INTERNAL_OPTIONS:
            default = "required" if field.default is dataclasses.MISSING else f"`{field.default!r}`"
            key = field.name.removesuffix("_s")
            fallback = f"See `{key}` above." if key in conf.KEYS else ""
            yield _code(field.name), default, docs.get(field.name, fallback)


def _scheduler_rows() -> Iterable[tuple[str, ...]]:
    for one in SCHEDULERS:
        namespace = " and the pod's namespace" if one.namespaced else ""
        job = _code(one.variable, *one.qualifiers) + namespace
        yield one.name, job, _code(*one.steps), one.source


def _subcommands(name: str, command: click.Command) -> Iterator[str]:
    if isinstance(command, click.Group):
        for word, subcommand in sorted(command.commands.items()):
            yield from _subcommands(f"{name} {word}", subcommand)
        return
    usage = " ".join(command.collect_usage_pieces(click.Context(command)))
    yield f"### {name}\n\n`{name} {usage}`\n\n{inspect.cleandoc(command.help or '')}\n"
    if options := _options(command):
        yield options


def _options(command: click.Command) -> str:
    rows = []
    for option in command.params:
        if isinstance(option, click.Option):
            flag, default = ", ".join(option.opts), ""
            if not option.is_flag:
                flag += " " + option.make_metavar(click.Context(command)).removesuffix(" RANGE")
                if isinstance(option.default, str | int | float):
                    default = _code(str(option.default))
            names = _code(flag) + (f"<br>`{option.envvar}`" if option.envvar else "")
            rows.append((names, "required" if option.required else default, option.help or ""))
    return table(("Flag", "Default", "Meaning"), rows) if rows else ""
