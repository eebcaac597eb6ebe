#!/bin/bash
# Runs a torchrun job with its own rdzv-server on the first node. All arguments go to torchrun.
# Submit it from a folder that all nodes share.
#
#     sbatch --nodes=4 --gpus-per-node=8 job-with-server.sbatch train.py
#
#SBATCH --ntasks-per-node=1
#SBATCH --no-kill
set -eu

# Without a certificate, this server has no TLS. The site may have set these for its central one.
[[ ${RDZV_TLS_CERT:-} ]] || unset RDZV_TLS_CA RDZV_TLS_SERVER_NAME
# In a shared folder, another user could have made a file with a name that is known beforehand.
RDZV_TOKEN_FILE=$(mktemp "$PWD/slurm-$SLURM_JOB_ID-XXXXXX.token")
export RDZV_TOKEN_FILE
trap 'rm -f "$RDZV_TOKEN_FILE"; kill "${server:-}" 2>/dev/null || true' EXIT
rdzv token new >"$RDZV_TOKEN_FILE"

# Other jobs may share this node, so the server picks a free port.
exec 3< <(exec rdzv-server --host 0.0.0.0 --port 0 --http-port off --state memory --log-level warning)
server=$!
if ! read -r -t 300 ready <&3 || [[ ! $ready =~ \ port=([0-9]+) ]]; then
    echo "rdzv-server did not start on $HOSTNAME. Its messages are above." >&2
    exit 1
fi
endpoint=$HOSTNAME:${BASH_REMATCH[1]}
echo "To see this job: rdzv --server $endpoint --token-file ${RDZV_TOKEN_FILE@Q} status $SLURM_JOB_ID"

# The first three flags keep Slurm from ending the other nodes when one dies.
# Some versions of srun do not inherit --cpus-per-task.
srun --no-kill --kill-on-bad-exit=0 --wait=0 \
    ${SLURM_CPUS_PER_TASK:+"--cpus-per-task=$SLURM_CPUS_PER_TASK"} \
    torchrun --nnodes="$SLURM_NNODES" --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" \
    --max-restarts=3 --rdzv-backend=rdzv --rdzv-id="$SLURM_JOB_ID" \
    --rdzv-endpoint="$endpoint" "$@"
