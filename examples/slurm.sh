#!/bin/bash
# One run as a Slurm job, which queues itself again until the run is done (docs/how-to/cluster.md):
#   sbatch [--nodes=N --exclusive] slurm.sh SCENARIO RUN [further options of p2pftl run]
# It asks for one GPU on each node. For a run on CPUs, delete the line with --gres.
#SBATCH --job-name=p2pftl
#SBATCH --time=04:00:00
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --gres=gpu:1
#SBATCH --mem=32G
#SBATCH --requeue
#SBATCH --open-mode=append
set -eu
margin=${MARGIN:-300}    # seconds of a job for starting Ray and for saving the run
max_jobs=${MAX_JOBS:-20} # a run that needs more is left for you to look at

fail() { echo "slurm.sh: $1" >&2; exit "$2"; }
[ $# -ge 2 ] || fail "usage: sbatch slurm.sh SCENARIO RUN [further options of p2pftl run]" 2
[ -n "${SLURM_JOB_ID:-}" ] || fail "this is no Slurm job; start it with sbatch" 2
command -v p2pftl >/dev/null || fail "p2pftl is not found; activate its environment first" 2

start_node() {
    # symmetric-run gives up on a head that is slow to start, so the other nodes wait for it first
    until [ "$SLURM_NODEID" -eq 0 ] || (: <"/dev/tcp/$1/6379") 2>/dev/null; do sleep 2; done
    [ "$SLURM_NODEID" -ne 0 ] || export P2PFTL_ACTOR_HOME=$HOME HOME=$2
    exec ray symmetric-run --address "$1:6379" --min-nodes "$SLURM_JOB_NUM_NODES" \
        --num-cpus="$SLURM_CPUS_PER_TASK" -- env HOME="${P2PFTL_ACTOR_HOME:-$HOME}" \
        "${@:3}" --address "$1:6379"
}

run=(p2pftl run "$1" --out "$2" --resume "${@:3}")
end=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs="$SLURM_JOB_ID" --format=%e)
if [[ $end =~ ^[0-9]+$ ]]; then # else the job has no time limit
    seconds=$((end - $(date +%s) - margin))
    [ "$seconds" -gt 0 ] || fail "the job is shorter than MARGIN, $margin s; raise --time" 2
    run+=(--time-limit "${seconds}s")
fi

unset RAY_ADDRESS
trap : TERM # after scancel, stay until the run has saved itself
code=0
if [ "$SLURM_JOB_NUM_NODES" -eq 1 ]; then
    "${run[@]}" || code=$?
else
    # at its end, symmetric-run stops all of your Ray processes on these nodes
    case $(squeue --noheader --jobs="$SLURM_JOB_ID" --format=%h) in
    OK | YES | USER | MCS) fail "other jobs may share these nodes; add --exclusive to sbatch" 2 ;;
    esac
    first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
    head=$(getent ahostsv4 "$first" | awk '$1 !~ /^127\./ { print $1; exit }')
    [ -n "$head" ] || fail "the name $first has no IPv4 address that other nodes can reach" 2
    # without a token, every user of the cluster could run code through Ray in your name
    RAY_AUTH_TOKEN=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
    export RAY_AUTH_TOKEN RAY_AUTH_MODE=token RAY_worker_niceness=0
    export RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT=120
    export -f start_node
    ray_home=$(mktemp -d)
    trap 'rm -rf "$ray_home"' EXIT
    # without this file in its home, Ray's head asks three addresses of cloud providers
    echo '{}' >"$ray_home/ray_bootstrap_config.yaml"
    # with an address for reports, Ray would report that its usage statistics are off
    export RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=
    # symmetric-run ends with 0 also if Ray did not start, so the run's code comes through a file
    result=$(mktemp -p "$ray_home")
    srun --ntasks-per-node=1 --cpus-per-task="$SLURM_CPUS_PER_TASK" --wait=10 \
        bash -c 'start_node "$@"' - "$head" "$ray_home" \
        bash -c '"$@"; echo $? >"$0"' "$result" "${run[@]}" || true
    code=$(cat "$result")
    [ -n "$code" ] || fail "Ray did not start, or was ended before the run; see above" 1
fi

if [ "$code" -eq 124 ]; then
    jobs=$((${SLURM_RESTART_COUNT:-0} + 1))
    [ "$jobs" -lt "$max_jobs" ] || fail "not done after $jobs jobs; sbatch continues the run" 124
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
