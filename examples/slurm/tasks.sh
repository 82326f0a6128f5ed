#!/bin/bash
# One job whose tasks are the workers. It survives lost nodes, and resumes after a requeue or after its time limit.
#
#   sbatch --ntasks 8 --gpus-per-task 1 --time 4:00:00 tasks.sh python train.py
#
# The script must write the file final.pt after its training loop.
#SBATCH --requeue
#SBATCH --no-kill
#SBATCH --signal=TERM@60
#SBATCH --open-mode=append

srun --no-kill "$@"
status=$?
[ -e final.pt ] && exit 0
# Before the time limit, workers leave with status 0. A script that has failed would only fail again.
[ "$status" -eq 0 ] && scontrol requeue "$SLURM_JOB_ID"
exit "$status"
