"""A training script that attaches to its agent's generation: attaching.py LOG. The workers meet at a barrier."""

import sys

from rdzv import Client
from tests.kit import leaks
from tests.kit.worker import say

with Client.from_env() as worker:
    leaks.note(worker._engine.welcome.token)  # type: ignore[union-attr]
    meeting = worker.generation.barrier("start", payload=b"here", timeout=60)
    say(sys.argv[1], "met", met=len(meeting.payloads))
