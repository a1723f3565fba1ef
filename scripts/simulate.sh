#!/usr/bin/env bash
# Runs one mode of the optimized simulator with many seeds. Most modes run each seed in two processes, and compare their
# traces byte for byte. The seeds start at FIRST_SEED, or at a random number.
# Usage: scripts/simulate.sh MODE | --list
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/environment.sh

# Format: name|number of seeds|arguments. Six seeds of `logic` cover all its workloads.
MODES='world|200|world --twice
replicas|500|replicas --twice
etcd|250|etcd --twice
witness|200|witness --twice
machines|200|machines --twice
status|200|status --twice
logic|96|logic --twice
every-crash|6|logic --every-crash
proxy|200|proxy --twice
resilience|200|resilience
network-feed|100|network-feed --twice
cluster|100|cluster
controllers|184|cluster --suite controllers'

if [ "${1:-}" = --list ]; then
  cut -d '|' -f 1 <<< "$MODES"
  exit
fi
if ! row=$(grep -- "^${1:-}|" <<< "$MODES"); then
  echo 'usage: scripts/simulate.sh MODE | --list' >&2
  exit 2
fi

IFS='|' read -r mode count arguments <<< "$row"
first=${FIRST_SEED:-$((RANDOM << 15 | RANDOM))}
echo "To repeat this run: FIRST_SEED=$first scripts/simulate.sh $mode"
# shellcheck disable=SC2086
"$CARGO_TARGET_DIR/release/simulation" $arguments --seeds "$first..$((first + count))"
