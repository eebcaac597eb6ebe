"""The table of reason codes. Scripts match on a code, because the sentence beside it may change.

Codes are never removed or given another meaning. A client may meet one that it does not know.
"""

import enum


class Reason(enum.Enum):
    """Why a run is in its state, or why it changed."""

    def __init__(self, meaning: str, action: str = "") -> None:
        self.code = self.name.title().replace("_", "")
        self.meaning, self.action = meaning, action

    RUNNING = ("The nodes have their ranks, and the server knows of no trouble.",)
    TOO_FEW_NODES = (
        "Fewer nodes than the minimum have joined.",
        "Check that the missing nodes were started with this run id, and read their logs.",
    )
    LAST_CALL = (
        "The run has its minimum, and waits a little for more nodes.",
        "To start sooner, lower last_call_timeout or set expected_nodes.",
    )
    SAVING = (
        "No node has the training state, and the last workers that had it may be saving it.",
        "Wait. The next workers then read that checkpoint.",
    )
    ONLY_SPARES = ("Only spares have joined.", "Start a node without spare=yes.")
    NO_STORE_PORT = (
        "The server cannot open a port for the workers' store.",
        "Widen the server's --store-ports, or use worker_store=rank0.",
    )
    SERVER_READ_ONLY = (
        "The server cannot store its state, so no node learns of a change.",
        "Free the server's disk, or look at its etcd.",
    )
    STOPPING_WORKERS = (
        "Nodes are alive but have not joined again, because their old workers are still running.",
        "Find out why those workers take so long to exit after SIGTERM. Only torchrun sends one.",
    )
    STOPPING = (
        "All nodes are about to leave, but their workers have not exited yet and may be saving.",
        "Wait. If it takes too long, look at what these workers are doing.",
    )
    WARMING_UP = (
        "An elastic run needs nodes whose workers have not reached `elastic()` yet.",
        "Look at what these workers are doing. A spare or a lower minimum avoids the wait.",
    )
    NODE_DISCONNECTED = ("A node has lost its connection, and has a short time to come back.",)
    WORKERS_STARTING = (
        "Workers were started, but have not connected to their store in `init_process_group`.",
        "Look at what these workers are doing, rank 0 first: the others cannot connect before it.",
    )
    FINISHED_EARLY = (
        "A node's workers exited with 0, but were never seen in `init_process_group`.",
        "If the others wait there, mend that node's command and restart the job.",
    )
    WORKERS_LOADING = (
        "Elastic workers have their ranks, but are still connecting or loading the training state.",
        "Look at what these workers are doing. One rank that hangs in `load` holds up all others.",
    )
    NEWCOMERS_CONNECTING = (
        "An elastic run pauses until its new nodes have connected to the others and got the state.",
        "If the state is small and no worker is busy, check the new nodes' firewall and interface.",
    )
    WORLDS_FAIL = (
        "An elastic run does not train: no node was lost, but its worlds fail as they connect.",
        "Look for a worker that hangs, or a node whose network is broken. Others may report it.",
    )
    COLLECTIVES_FAIL = (
        "The last two worlds of an elastic run ended with a failed collective, but lost no node.",
        "If the job makes no steps, look for a slow rank, or test its network with large packets.",
    )
    MASTER_UNREACHABLE = (
        "Nodes cannot connect to MASTER_ADDR and MASTER_PORT, so their workers hang.",
        "Look for a firewall. If the address is on the wrong network, set --local-addr on rank 0.",
    )
    MIXED_LAUNCHES = (
        "Nodes with different commands or from different scheduler jobs train together.",
        "If they are different jobs, stop them and give each its own --rdzv-id.",
    )
    RESTARTS_OFTEN = (
        "In ten minutes, the run had three unplanned restarts, or pauses that awaited new workers.",
        "Look for a node that keeps appearing in the history, and read its log.",
    )
    NEWCOMERS_HELD = (
        "Nodes joined and left again too often, so new ones have to wait.",
        "Read the log of the node that left last.",
    )
    KEYS_ONLY = ("The run id is used for keys or barriers, but no node has joined it.",)

    # --- why it changed ---------------------------------------------------------------------------

    STARTED = ("The first node of a job joined.",)
    NODE_LOST = (
        "A node's connection closed and did not come back.",
        "Unless it was refused, it was probably killed. Read the scheduler's and its kernel's log.",
    )
    NODE_REFUSED = (
        "A node lost its connection. Then its token, or a certificate from its address, failed.",
        "Check its credentials with `rdzv doctor`. By default the node tries for five minutes.",
    )
    NODE_SILENT = (
        "A node sent no heartbeat for its whole lease.",
        "Check that the machine is up, has its network, and is not swapping.",
    )
    NODE_FAILED = (
        "A node reported a failure and left. With torchrun, it had used up `--max-restarts`.",
        "Read that node's log. If its workers died of a broken collective, look at the others too.",
    )
    NODE_LEFT = ("A node left in an orderly way, for example after SIGTERM.",)
    NODE_REPLACED = (
        "A new process took over a node's id.",
        "If the node was not restarted, two machines have the same node id.",
    )
    WORKERS_RESTARTED = (
        "A node asked for a restart. torchrun does that when one of its workers has failed.",
        "Read that node's log. It was the first to notice, so the fault may be on another node.",
    )
    REGROUPED = (
        "A node of an elastic run asked for a new world, usually because a collective failed.",
        "Read that node's log. If no node was lost, check the network between them.",
    )
    NODE_DRAINED = ("An operator took a node out of the run with `rdzv drain`.",)
    NODE_UNDRAINED = ("An operator let a drained node get a rank again.",)
    REOPENED = ("An operator let a closed run accept nodes again.",)
    NODES_ADDED = ("The run made room for more nodes.",)
    STORE_LOST = ("The server hosted the workers' store, and was restarted before they used it.",)

    # --- why it ended -----------------------------------------------------------------------------

    FINISHED = ("The nodes finished their work.",)
    CLOSED = ("An operator or a node closed the run.",)
    JOIN_TIMEOUT = (
        "Too few nodes came within `join_timeout`, so the others gave up.",
        "Read the logs of the missing nodes. If they are only slow to start, raise join_timeout.",
    )
    ABANDONED = ("All nodes left while the run was waiting. The job was probably cancelled.",)
    RESIZED = ("The surviving nodes all asked for other settings, and began again with those.",)
    STATE_LOST = (
        "The server's state was repaired. Nodes that are still alive start the run again.",
    )


REASONS = {reason.code: reason for reason in Reason}
