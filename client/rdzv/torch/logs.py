"""Makes rdzv's log lines appear in torchrun's output by default."""

import logging
import os
import sys

log = logging.getLogger("rdzv")

VARIABLE = "RDZV_LOG_LEVEL"


def set_up() -> None:
    """Log to stderr at `RDZV_LOG_LEVEL`, unless the program has configured logging itself.

    A waiting job must say what it waits for, and torchrun shows only its own warnings.
    """
    own = [h for h in log.handlers if not isinstance(h, logging.NullHandler)]
    if own or logging.getLogger().handlers:
        return
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("[%(asctime)s] %(levelname)s %(message)s"))
    log.addHandler(handler)
    log.propagate = False
    level = logging.getLevelName(os.environ.get(VARIABLE, "info").upper())
    log.setLevel(level if isinstance(level, int) else logging.INFO)


def keep_warnings() -> None:
    """Undo what usual setups do to all loggers: `dictConfig` disables them, and scripts raise the
    level on most ranks. A warning may be the only sign that a job trains wrongly.
    """
    log.disabled = False
    if log.level == logging.NOTSET and not log.isEnabledFor(logging.WARNING):
        log.setLevel(logging.WARNING)


class NameWarning:
    """A warning that lists names in place of its `%s`. It lists each name only once."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._listed: set[str] = set()

    def give(self, names: set[str]) -> None:
        """Log the warning, if any of the names is new."""
        if new := names - self._listed:
            self._listed |= new
            log.warning(self._text, ", ".join(sorted(new)))
