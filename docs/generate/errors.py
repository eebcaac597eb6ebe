"""Generates docs/errors.md from the error table."""

from rdzv.errors import from_reply
from rdzv_proto.errors import ERRORS, ErrorInfo
from rdzv_proto.messages import Error

_HEAD = """\
# Errors

An error message ends with its code, such as `[RDZV-E008]`. If you have no code, see
[troubleshooting](troubleshooting.md).

The library's exceptions are in `rdzv.errors` and derive from `RdzvError`. You can catch them in
groups: `GenerationEnded` (join again), `Final` (no retry can help), `Timeout`, `Unreachable` and
`NcclError`. A failed request had no effect, unless its entry below states otherwise.
"""


def page() -> str:
    return "\n".join([_HEAD, *(_section(ERRORS[code]) for code in sorted(ERRORS))])


def _section(row: ErrorInfo) -> str:
    exception = type(from_reply(Error(code=row.code, message=""))).__name__
    effect = "" if row.definite else " The request may have taken effect."
    return (
        f"## {row.label}\n\n"
        f"`{exception}` in the library, `{row.torch}` in torchrun, `{row.code.name}` on the wire.\n\n"
        f"{row.meaning}{effect}\n\n"
        f"**What to do:** {row.action}\n"
    )
