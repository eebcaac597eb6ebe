"""The keys through which the supervisors of a generation tell each other something."""

PAUSE_KEY = "rdzv/elastic/pause"
"""A node that wants to leave sets this key of the generation. All nodes wait for it."""

STATE_KEY = "rdzv/elastic/state"
"""A node sets this key of the generation once its workers have entered it with the state."""
