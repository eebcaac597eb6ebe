"""The wire protocol of rdzv: a table of messages, a table of errors, and the framing.

This package knows neither the server nor the client, and only `files` does IO. Start with
`messages.py`, from which docs/protocol.md is generated.
"""

__version__ = "0.1.0"

PROTOCOL_VERSION = 1
"""The newest protocol version. A server of version N also serves N - 1 (see `codec.SUPPORTED`)."""

PORT_DEFAULT = 29500
"""The default port of the server and of endpoints. It is also torch's default master port."""

__all__ = ["PORT_DEFAULT", "PROTOCOL_VERSION", "__version__"]
