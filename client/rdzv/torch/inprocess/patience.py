"""How long agents and workers wait, how often they try, and why."""

LEAVING_S = 20.0
"""A node waits this long for a step to end. Slurm and Kubernetes kill it 30 s after SIGTERM."""

AGREE_S = 8.0
"""A node that is leaving waits this long for the server to name the last step. That outlasts a
failover, and leaves most of the 30 s to a script that saves its state.
"""

FOLLOW_S = 1.0
"""Workers in step pause together. One that has counted fewer steps, as with DDP's `join()`, goes on
into a collective that only the next world can end.
"""

COMPLETE_S = 300.0
"""Workers that have completed the loop wait this long for the rest, as in torch's exit barrier."""

PROGRESS_STEPS = 10
"""A failure after this many steps is a new one. A fault of the script would show within fewer."""

RETRIES_MAX = 6
"""If collectives end this many worlds in a row, the fault will not go away."""

NEWCOMER_RETRIES_MAX = 3
"""A newcomer gives up sooner, in case it is the cause."""

EARLY_ENDS_MAX = 2
"""A worker that completes the block before the others gets a second try. If all have had a signal,
only a step apart, they then end together.
"""

RETRY_DELAYS_S = {2: 5.0, 4: 8.0, 5: 16.0}
"""The wait before a world, by the number of failed ones, if the last could not connect. Otherwise a
name server's hiccup would use up all tries at once. A wait at either limit would help nobody.
"""

CUT_OFF_S = 30.0
"""The job waits this long for a node that the training network has cut off. A port that flaps is
back by then.
"""

CHECK_S = 1.0
"""Losing the connection to the server wakes nobody, so waits that depend on it look this often."""

STARTUP_S = 0.5
"""No worker reads a checkpoint sooner than this after its start, because it imports torch first."""

STOPPING_S = 5.0
"""Other nodes add this to a node's time for its save, because torchrun starts its clock later."""

SECOND_SIGNAL_S = 1.0
"""torchrun's SIGTERM follows a scheduler's within 0.1 s by default. A save needs the other time."""

UNEVEN = (
    "is still in the loop, which another worker of this node completed minutes ago. If it is not "
    "working, it waits in a collective: check that all ranks make the same number of steps"
)
"""Nothing shows which of the two it is, so the others keep waiting."""

PREMATURE = (
    "this worker has joined a running job, and completed the loop without a step. That is right "
    "only if the others have no step left either"
)
"""The others may be in a long final save, so the newcomer leaves only once they have missed it."""

LEFT_IDLE = (
    "its worker completed the loop without a step, but the other ranks went on. Compare its "
    "arguments and its data with those of the other nodes"
)

LEFT_ON_SIGNAL = (
    "its worker got a signal and completed the loop, but the other ranks went on. To stop the "
    "job, let all ranks agree on the last step"
)

EXITED_IDLE = (
    "this worker has joined a running job, and called sys.exit() before its first step. "
    "Compare its arguments and its data with those of the other nodes"
)

UNREACHABLE = (
    "this node is new, and the ranks did not connect in time since it joined. Look for a firewall "
    "or a wrong interface between it and the others. If they are only slow, raise pause_timeout"
)
"""A newcomer fails with this when the time to connect is up."""
