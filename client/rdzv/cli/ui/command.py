"""The options of `rdzv ui`. The web server is loaded only when the command runs."""

import contextlib
import importlib.util
import os
import secrets
import stat
from typing import TextIO
lazy import asyncio

import click

from rdzv.cli.common import Target
from rdzv_proto.auth import check_private
lazy from rdzv.cli.ui import web

PORT = 29580
"""This is near the server's ports, but beyond those that people pick for a second server."""

PASSWORD_CHARS_MIN, PASSWORD_CHARS_MAX = 16, 256
"""Guesses are not slowed down, so a password must be long. It must also fit into a header."""


@click.command()
@click.option("--host", default="127.0.0.1", help="Address to listen on.")
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=PORT,
    help="Port to listen on. 0 picks a free one.",
)
@click.option(
    "--password-file",
    type=click.File(encoding="utf-8"),
    help=f"File with the page's password, of at least {PASSWORD_CHARS_MIN} characters. "
    "By default a new one is part of the link.",
)
@click.pass_obj
def ui(target: Target, host: str, port: int, password_file: TextIO | None) -> None:
    """Serve a page that shows all runs, and print its link.

    The page can only read. It shows what your token may see, but the token stays in this process.
    """
    if importlib.util.find_spec("aiohttp") is None:
        raise click.ClickException("the page needs aiohttp: run `pip install aiohttp`")
    password = secrets.token_urlsafe(18)
    if password_file is not None:
        password = password_file.readline(PASSWORD_CHARS_MAX + 1).strip()
        if not PASSWORD_CHARS_MIN <= len(password) <= PASSWORD_CHARS_MAX:
            raise ValueError(
                f"--password-file {password_file.name}: its first line must have "
                f"{PASSWORD_CHARS_MIN} to {PASSWORD_CHARS_MAX} characters"
            )
        if stat.S_ISREG(mode := os.fstat(password_file.fileno()).st_mode):  # It may be a pipe.
            check_private(mode, f"--password-file {password_file.name}", password_file.name)
    target.admin().close()  # A wrong address or token is better reported here than on the page.

    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(web.serve(target, host, port, password, in_link=password_file is None))
