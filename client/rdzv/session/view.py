"""The cached view of a node's generation, which `num_nodes_waiting()` and `g.ended` read.

Pushes keep it current. Views of older generations are dropped, and an end is never undone.
"""

from rdzv_proto import limits
from rdzv_proto.messages import Ended, Fence, View


class ViewCache:
    """Holds the newest view. Methods that return a bool return True if it changed.

    `view` is replaced as a whole, so any thread may read it at any time.
    """

    def __init__(self) -> None:
        self.view = View()
        self._epoch_changed = False
        """After an epoch change, accept the next generation even if its epoch is lower. Epochs come
        from a wall clock, which may have been set back or belong to another machine.
        """
        self._from_copy: Fence | None = None
        """A generation that a server with an old copy of its state takes for this node's latest. If
        the next join named it, the server would issue the following fence a second time.
        """

    def take(self, view: View) -> bool:
        mine = self.view
        if mine.fence is not None and (view.fence is None or self._older(view.fence, mine.fence)):
            return False
        if view.fence == mine.fence and mine.ended is not None and view.ended is None:
            return False
        changed = view != mine
        self.view = view
        self._epoch_changed = self._epoch_changed and view.fence == mine.fence
        return changed

    def joined(self, fence: Fence) -> bool:
        """Apply a join reply, unless its generation is known. A replay may follow a newer push."""
        self._from_copy = None
        mine = self.view.fence
        if mine is not None and (mine == fence or self._older(fence, mine)):
            return False
        return self.take(View(fence=fence))

    def catch_up(self, view: View) -> bool:
        """Apply the view in a welcome. Pushes may have been lost during the outage."""
        mine = self.view.fence
        if mine is None or (view.fence is not None and not self._older(view.fence, mine)):
            return self.take(view)
        return self.end("superseded", f"generation {mine} ended while this node was away")

    def new_epoch(self, remembered: Fence | None = None) -> None:
        """`remembered` is the generation that the first welcome of the new epoch names."""
        self._epoch_changed, self._from_copy = self.view.fence is not None, remembered

    def _older(self, fence: Fence, mine: Fence) -> bool:
        if self._epoch_changed and fence.epoch != mine.epoch and fence != self._from_copy:
            return False
        return fence < mine

    def end(self, kind: str, reason: str) -> bool:
        """End the generation for a reason that the client found out itself."""
        fence = self.view.fence
        if fence is None or self.view.ended is not None:
            return False
        ended = Ended(kind=kind, reason=reason[: limits.TEXT_CHARS_MAX])
        self.view = View(fence=fence, waiting=1, ended=ended)
        return True
