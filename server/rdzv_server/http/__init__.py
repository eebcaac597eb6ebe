"""Health checks and metrics on a separate, read-only port.

The server imports this package only when it needs it, because aiohttp takes 0.25 s to load.
"""
