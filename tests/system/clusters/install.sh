#!/bin/sh
# Installs the programs that `make test-clusters` needs, on Debian or Ubuntu. Needs root.
set -eu
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
apt-get install -qq --yes --no-install-recommends slurmctld slurmd slurm-client munge openmpi-bin mpich iproute2 tini
