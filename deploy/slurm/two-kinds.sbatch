#!/bin/bash
# A heterogeneous Slurm job that runs servers and workers on different node types. For a single node type, use
# `psctl run --on slurm` instead. Submit it from your script's folder, which must be on a shared file system:
#   sbatch two-kinds.sbatch train.py ARGS
# Two minutes before the time limit, the job writes a final checkpoint and requeues itself to resume later.
# Training continues if a worker node fails (--no-kill). If a server node fails, Slurm requeues the job.
#
#SBATCH --job-name=ps --output=slurm-%j.log --open-mode=append --requeue --signal=B:USR1@120
#SBATCH --time=4:00:00
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=4
#SBATCH hetjob
#SBATCH --nodes=4 --ntasks-per-node=1 --cpus-per-task=8 --gres=gpu:1 --no-kill

: "${1:?Missing training script. Usage: sbatch two-kinds.sbatch train.py}" # workers would idle, waiting for a job

PS_KEY=$PWD/cluster-$SLURM_JOB_ID.key
PS_CONTROLLER=$(hostname):$((20000 + SLURM_JOB_ID % 10000))
export PS_KEY PS_CONTROLLER
rm -f "$PS_KEY" # may be left from before a requeue
psctl key "$PS_KEY" && trap 'rm -f "$PS_KEY"' EXIT || exit

psctl controller --host "${PS_CONTROLLER%:*}" --port "${PS_CONTROLLER#*:}" \
    --servers "$SLURM_JOB_NUM_NODES_HET_GROUP_0" --workers "$SLURM_JOB_NUM_NODES_HET_GROUP_1" \
    --checkpoint-dir "checkpoints-$SLURM_JOB_ID" &
controller=$!
trap 'kill -TERM $controller && requeue=1' USR1

step="--quiet --no-kill --kill-on-bad-exit=0 --wait=0 --cpu-bind=none" # a failed task must not kill the others
# shellcheck disable=SC2086,SC2016 # $step must be split; hostname must expand on each node
srun --het-group=0 $step bash -c 'exec psctl server --listen 0.0.0.0:0 --advertise "$(hostname)"' &
servers=$!
# shellcheck disable=SC2086
srun --het-group=1 $step psctl worker "$@" &
workers=$!

wait $workers
code=$?
if [ -n "$requeue" ]; then
    wait
    scontrol requeue "$SLURM_JOB_ID"
elif [ $code != 0 ]; then
    kill -TERM $controller $servers 2>/dev/null # otherwise they wait for workers that exited before joining
fi
wait
exit $code
