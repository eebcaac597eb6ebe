"""The ways in which a supervisor stops serving its workers."""

from rdzv.torch.inprocess.agent.pool import Pool
from rdzv.torch.inprocess.channel import Did, Do


class RestartError(Exception):
    """torchrun must restart the workers. This does not count against --max-restarts."""


class FailedError(Exception):
    """A worker has failed, and torchrun will see it exit."""


class DetachedError(Exception):
    """The workers are ordinary ones from now on."""


class ClosedError(Exception):
    """The agent has no more use for this supervisor."""


def check_workers(pool: Pool, *, is_joining: bool, between_worlds: bool) -> None:
    """Raise one of these if a worker can no longer follow the supervisor."""
    if found := pool.first(Did.FAIL):
        raise FailedError(f"{found[0]} failed: {found[1].text}")
    if found := pool.first(Did.DETACH):
        if is_joining:
            raise RestartError(f"{found[0]} left the loop between two worlds")
        pool.order(Do.FINISH)
        raise DetachedError(found[1].text)
    if between_worlds and (found := pool.first(Did.EXIT)):
        raise FailedError(f"{found[0]} left the loop before the others")
    if gone := next((w for w in pool.workers if w.gone and Did.EXIT not in w.said), None):
        raise FailedError(f"{gone} has died")
    if found := pool.first(Did.GIVE_UP):
        raise RestartError(found[1].text)
