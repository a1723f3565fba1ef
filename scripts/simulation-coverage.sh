#!/usr/bin/env bash
# Prints the line coverage of the I/O crates under simulation, without and with the `cluster` mode.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/environment.sh
export CARGO_TARGET_DIR="$CARGO_TARGET_DIR/coverage"
use_llvm_tools
profiles="$CARGO_TARGET_DIR/profiles" simulation="$CARGO_TARGET_DIR/debug/simulation"
rm -rf "$profiles" && mkdir -p "$profiles"

# Only the workspace's own crates are instrumented.
export RUSTC_WORKSPACE_WRAPPER="$CARGO_TARGET_DIR/instrument" LLVM_PROFILE_FILE="$profiles/build-%m"
# shellcheck disable=SC2016
printf '#!/bin/sh\nexec "$@" -C instrument-coverage -C opt-level=0\n' > "$RUSTC_WORKSPACE_WRAPPER"
chmod +x "$RUSTC_WORKSPACE_WRAPPER"
cargo build --locked --workspace --bin simulation

report() {
  echo "$1"
  llvm-profdata merge -sparse "$profiles"/run-* -o "$profiles/merged"
  llvm-cov export -summary-only -instr-profile "$profiles/merged" "$simulation" | jq -r --arg root "$PWD" '
    .data[0].files as $files
    | ("server/raft", "server/api", "server/xds", "server/daemon", "lib/client", "node/agent", "node/agent/src/pod/dispatcher.rs",
       "node/agent/src/pod/worker.rs", "node/agent/src/pod/adopt.rs", "node/lifecycle", "proxy/runtime|lib/http/codec") as $crate
    | [$files[] | select(.filename | ltrimstr("\($root)/") | test("^(\($crate))")) | .summary.lines]
    | [(map(.covered) | add), (map(.count) | add)]
    | "  \($crate): \(.[0] * 100 / .[1] | round)% (\(.[0]) of \(.[1]) lines)"'
}
LLVM_PROFILE_FILE="$profiles/run-%m"
for mode in world replicas proxy; do "$simulation" $mode --seeds 0..6 > /dev/null; done
"$simulation" resilience --seed 0 > /dev/null
report 'Without the cluster mode:'
"$simulation" cluster --seeds 0..2 > /dev/null
report 'With the cluster mode:'
