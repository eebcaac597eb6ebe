# Runs before a page's commands, inside private namespaces. $SCRATCH/log collects all output.
set -eo pipefail

ip link set lo up
echo "127.0.0.1 localhost HOST $HOSTNAME" >"$SCRATCH/hosts"
mount --bind "$SCRATCH/hosts" /etc/hosts

# The test's timeout bounds this wait.
eventually() { until "$@"; do sleep 0.1; done; }

# A reader sees the READY line before typing the next command.
servers=0
server_is_ready() {
    kill -0 $! || exit 1
    [ "$(grep -c 'READY host=' "$SCRATCH/log")" -gt $servers ]
}
await_server() {
    eventually server_is_ready
    servers=$((servers + 1))
}

# Runs a command on several "nodes" at once, and fails if any of them fails.
on_nodes() {
    local pids=() pid
    for _ in $(seq "$1"); do
        "${@:2}" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
}

# The copy of the repository borrows the tests' environment, so make must not set it up again.
make() { command make --assume-old=.venv/ready-test "$@"; }
