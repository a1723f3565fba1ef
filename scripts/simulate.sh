#!/usr/bin/env bash
# Runs each simulation seed in two processes and compares their traces byte for byte. A separate test checks that
# the simulator detects injected bugs (simulation/tests/regression_seeds.rs).
# Usage: scripts/simulate.sh [short|long]
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}"
servers=0..20 logic=0..6 proxies=0..20
[ "${1:-short}" = short ] || servers=0..200 logic=0..96 proxies=0..200
simulation="$CARGO_TARGET_DIR/release/simulation"
"$simulation" world --seeds "$servers" --twice
"$simulation" logic --seeds "$logic" --twice
# Six seeds cover every workload.
[ "${1:-short}" = short ] || "$simulation" logic --seeds 0..6 --every-crash
"$simulation" proxy --seeds "$proxies" --twice
"$simulation" resilience --seeds "$proxies"
