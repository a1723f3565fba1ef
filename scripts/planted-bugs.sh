#!/usr/bin/env bash
# Plants each bug that needs real files or processes, and requires that one run of its test finds it.
# Usage: scripts/planted-bugs.sh [release|dev]
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
profile=${1:-release}

# This build has its own target directory, so that no package or other test can use its binaries.
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}/planted-bugs"
export TRIREME_BINARY="$CARGO_TARGET_DIR/${profile/dev/debug}/trireme"
export TRIREME_PROXY="$TRIREME_BINARY-proxy"
cargo_options=(--locked --profile "$profile" --workspace --features trireme-raft/planted-bugs)
scripts/checkout.sh
cargo build "${cargo_options[@]}" --bin trireme --bin trireme-shim --bin trireme-proxy \
  --test replica --test e2e_repair --test e2e_disk
scripts/checkout.sh built

# Arguments: the bug, the test binary, the start of the test's name, and a part of the expected failure.
check() {
  local output
  if ! output=$(TRIREME_PLANTED_BUG=$1 cargo test "${cargo_options[@]}" --test "$2" "$3" 2>&1) &&
    [[ $output == *"$4"*'0 passed; 1 failed'* ]]; then
    echo "$1: found by $2"
  else
    printf '%s\nerror: %s did not find the planted bug %s\n' "$output" "$2" "$1"
    return 1
  fi
}

# Most of these tests fail by a timeout, so they run concurrently.
pids=()
while IFS='|' read -r bug binary name failure; do
  check "$bug" "$binary" "$name" "$failure" &
  pids+=($!)
done <<'BUGS'
close-during-scrub|replica|lost_writes::a_clean_shutdown_during_a_scrub|Damage
meta-damage-misreported|replica|lost_writes::a_corrupt_sync_counter|Corruption
damaged-peer-forgotten|replica|repair::a_damaged_peer_that_has_exited|still waiting
repaired-leader-waits|e2e_repair|a_repaired_server_that_is_elected|the repair completes: timed out
join-ignored|e2e_repair|a_damaged_server_that_knows_no_peers|the server is repaired: timed out
never-reopened|e2e_repair|servers_without_a_quorum_keep|the quorum returns: timed out
exit-on-full-disk|e2e_disk|a_server_recovers_from_a_write|the store does not open: timed out
BUGS
status=0
for pid in "${pids[@]}"; do wait "$pid" || status=1; done
exit "$status"
