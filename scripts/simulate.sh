#!/usr/bin/env bash
# Runs each simulation seed in two processes and compares their traces byte for byte. A separate test checks that
# the simulator detects injected bugs (simulation/tests/regression_seeds.rs).
# Usage: scripts/simulate.sh [short|long]
# A short run uses fixed seeds. A long run starts at a random seed, or at FIRST_SEED if that variable is set.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}"
# A short run omits the last controller workload, which simulates 90 minutes.
first=0 servers=20 replicas=20 machines=6 logic=6 proxies=20 clusters=2 workloads=22
if [ "${1:-short}" != short ]; then
  first=${FIRST_SEED:-$((RANDOM << 15 | RANDOM))} servers=200 replicas=500 machines=200 logic=96 proxies=200 clusters=100 workloads=184
  echo "The seeds start at $first. To repeat this run: FIRST_SEED=$first scripts/simulate.sh long"
fi
simulation="$CARGO_TARGET_DIR/release/simulation"
"$simulation" world --seeds "$first..$((first + servers))" --twice
"$simulation" replicas --seeds "$first..$((first + replicas))" --twice
"$simulation" etcd --seeds "$first..$((first + replicas / 2))" --twice
"$simulation" witness --seeds "$first..$((first + machines))" --twice
"$simulation" machines --seeds "$first..$((first + machines))" --twice
"$simulation" logic --seeds "$first..$((first + logic))" --twice
# Six seeds cover every workload.
[ "${1:-short}" = short ] || "$simulation" logic --seeds "$first..$((first + 6))" --every-crash
"$simulation" proxy --seeds "$first..$((first + proxies))" --twice
"$simulation" resilience --seeds "$first..$((first + proxies))"
"$simulation" cluster --seeds "$first..$((first + clusters))"
"$simulation" cluster --suite controllers --seeds "$first..$((first + workloads))"
