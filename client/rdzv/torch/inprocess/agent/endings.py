"""The ways in which a supervisor stops serving its workers."""


class RestartError(Exception):
    """torchrun must restart the workers. This does not count against --max-restarts."""


class FailedError(Exception):
    """A worker has failed, and torchrun will see it exit."""


class DetachedError(Exception):
    """The workers are ordinary ones from now on."""


class ClosedError(Exception):
    """The agent has no more use for this supervisor."""
