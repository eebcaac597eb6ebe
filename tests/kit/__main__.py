"""Runs a role: `python -m tests.kit ROLE JSON_OPTIONS [ARGUMENT ...]`."""

import sys

from tests.kit.roles import run

if __name__ == "__main__":
    run(*sys.argv[1:])
