"""The limits of the protocol, each with its reason."""

NAME_CHARS_MAX = 128
"""Run, node and host names. A pod name (63) with its domain fits, and log lines stay readable."""

PROTOCOL_VERSION_MAX = 255
"""A version of the protocol is one byte in the preamble."""

REQUEST_ID_MAX = 1 << 40
"""At its highest rate a session needs seven years for these. With ids of any size, clients could
make the hashes of their waits equal, however those are salted.
"""

TEXT_CHARS_MAX = 1024
"""Free text, such as a reason or an error. It should fit in one paragraph on a screen."""

KEY_CHARS_MAX = 1024
"""A KV key. torch's own keys are below 100 characters."""

VALUE_BYTES_MAX = 1 << 20
"""A KV value. Rendezvous values are addresses and small tables; checkpoints do not belong here."""

KEYS_PER_REQUEST_MAX = 16_384
"""Keys in one multi-get, multi-set or wait. torch's rank exchange asks for one key per node."""

EXPECTED_NODES_MAX = 4_096
"""Names in `expected_nodes`. At full length they fill half of a frame."""

DRAINS_PER_RUN_MAX = 1_024
"""Drained nodes of one run: a tenth of the largest world. Their list fits in one frame."""

INTERFACES_MAX = 3
"""Network interfaces that a node reports: those of its address, of NCCL and of gloo."""
HOSTLIST_CHARS_MAX = 256 * 1024
"""The scheduler's list of nodes. The largest run fits with names of 25 characters and no ranges."""

MEMBERS_PER_PAGE_MAX = 256
"""Rows in one page of the member table: 256 rows of about 400 bytes stay below 128 KiB."""

RUNS_PER_PAGE_MAX = 256
"""Rows in one page of the run list, for the same reason."""

HISTORY_PER_PAGE_MAX = 128
"""Entries in one page of a run's history. At the longest names and texts they fill 2 MiB."""

FRAME_BYTES_MAX_HELLO = 4_096
"""Frames before the hello is accepted. An unknown peer gets no more room than a hello needs."""

FRAME_BYTES_MAX_CONTROL = 64 * 1024
"""Requests without values or long lists. Each of them fits with all its fields at their limits."""

FRAME_BYTES_MAX = VALUE_BYTES_MAX + 64 * 1024
"""Requests that carry values: one value of the largest size plus its key and envelope."""

FRAME_BYTES_MAX_CLIENT = 16 * 1024 * 1024
"""Frames from the server. A multi-get with a key for every node of a large world must fit."""

REPLIES_RECORDED_MAX = 1_024
"""Unacknowledged recorded replies of one session. A client has far fewer requests in flight."""

REPLIES_PER_RUN_MAX = 300_000
"""Unacknowledged recorded replies of one run: all that a server can give between two heartbeats."""

DEFAULT_LEASE_MS = 15_000
"""It is the default of a message's field, so it cannot change within a protocol version."""

LEASE_S_MAX = 3600
"""A silent node blocks its job for at most an hour."""

HEARTBEATS_PER_LEASE = 3
"""A session then survives a lost heartbeat. The server knows from this when one is overdue."""

REJOIN_S = 35
"""The shortest wait for survivors, however short the last call is. torch gives workers 30 s to stop
(`--shutdown-timeout`) before their agent rejoins. A world that formed without that agent would be
torn down when it arrives, and this could repeat forever.
"""

REPLIES_FREE = 16
"""A session with fewer recorded replies is outside that limit, so it can always join and leave."""

PARKED_PER_SESSION_MAX = 1_024
"""Requests of one session that may wait at the same time (joins, KV waits, barriers, ids)."""

PARKED_PER_RUN_MAX = 200_000
"""Waiting requests of one run, of all kinds. The end of a generation answers them in one step,
for which all other runs wait. A session's first one is never refused for this.
"""

PENDING_MAX = REPLIES_RECORDED_MAX + PARKED_PER_SESSION_MAX
"""Unanswered requests that a heartbeat names: the server cannot hold more for a session."""

KEYS_PER_PAGE_MAX = 1_024
"""Rows in one page of a key list; without values a page stays below 1.2 MiB at the longest keys."""

PAGE_BYTES_MAX = 1 << 20
"""Values in one page of a key list, so that listing large values cannot hold up the loop."""

RANKS_MAX = 1_000_000
"""Workers of one run, and ranks of one communicator: 100 for each node of the largest world."""

BARRIER_NAMES_MAX = 1_024
"""Barrier names that one generation (or run) remembers. Idle names are evicted, so that names with
a step number cannot fill the memory.
"""

BARRIER_ROUNDS_KEPT = 8
"""Results of one barrier that are kept for members who arrive late."""

BARRIER_PAYLOADS_BYTES_MAX = 4 * 1024 * 1024
"""All payloads of one barrier round. The server sends a copy of them to every member."""

NCCL_ID_BYTES = 128
"""`sizeof(ncclUniqueId)`, the same in every release and in RCCL."""

NCCL_IDS_MAX = 1_024
"""Unique ids of one communicator; torch uses one per 128 ranks."""

NCCL_GROUPS_MAX = 4_096
"""Communicators of one generation. Each rank of a large job belongs to dozens of them."""

STORE_KEY_BYTES_MAX = 8 * 1024
"""A key of a TCPStore client: torch's own limit."""

STORE_VALUE_BYTES_MAX = 8 * 1024 * 1024
"""A value of a TCPStore client: torch's own limit."""

STORE_KEYS_PER_REQUEST_MAX = 128 * 1024
"""Keys in one request of a TCPStore client: torch's own limit."""

STORE_REQUEST_BYTES_MAX = 64 * 1024 * 1024
"""One whole TCPStore request: room for eight of the largest values. torch has no such limit, so one
request could hold a terabyte.
"""

STORE_ANSWER_BYTES_MAX = 80 * 1024 * 1024
"""Unread answers to one TCPStore client. This exceeds the largest request, but stops a client that
asks for one large value a thousand times.
"""

KV_KEYS_PER_RUN_MAX = 100_000
"""Keys of one run: ten for each node of the largest world."""

KV_BYTES_PER_RUN_MAX = 64 * 1024 * 1024
"""Keys and values of one run together. One run must not use up the server's memory."""

MEMBERS_PER_RUN_MAX = 10_000
"""Nodes of one run, standbys included: the largest world that was measured (9,900)."""

SESSIONS_PER_RUN_MAX = 160_000
"""Sessions of one role in one run: eight processes on each node of the largest world, and twice
that during a restart.
"""

WAIT_BYTES_PER_RUN_MAX = 128 * 1024 * 1024
"""Memory for one run's waits for keys. 100,000 processes can wait for one key each, or 1,000 for
1,000 keys each.
"""

REPLY_BYTES_PER_RUN_MAX = 256 * 1024 * 1024
"""Values and payloads in the unacknowledged replies of one run: 64 of the largest gathers."""

BARRIER_OPEN_BYTES_MAX = 64 * 1024 * 1024
"""Memory for the open rounds of one generation (or run): 100,000 arrivals and six of the largest
gathers.
"""

BARRIER_HISTORY_BYTES_MAX = 64 * 1024 * 1024
"""Memory for the barrier results that one generation (or run) keeps: eight of the largest gather in
the largest world. Older results are evicted.
"""

NCCL_BYTES_MAX = 256 * 1024 * 1024
"""Memory for the communicators of one generation: 100,000 ranks that create two at a time. Finished
communicators are evicted.
"""

RUNS_MAX = 1_000
"""Runs that one server keeps at a time."""

SHARDS_MAX = 16
"""Shards of one cluster. A server checks ten leases a second, and must notice a silent leader well
before its lease ends.
"""

DURATION_MS_MAX = 10 * 365 * 24 * 3600 * 1000
"""Ten years. Longer than any job, and small enough that sums of durations stay exact."""

GENERATION_MAX = (1 << 63) - 1
"""Generation and epoch numbers are signed 64-bit, so that any client language can hold them."""
