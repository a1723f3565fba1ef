#!/usr/bin/env bash
# Runs test binaries in parallel, since they spend much of their time waiting. The output of each binary is printed
# in one block when it exits.
# Usage: scripts/programs.sh JOBS SERIAL_PATTERN CARGO_SELECTION... -- TEST_ARGUMENTS...
# Binaries whose name matches SERIAL_PATTERN run first, one at a time. Use it for tests that measure performance,
# need every core or use a fixed name.
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
max_jobs=$1 serial_pattern=$2
shift 2
selection=()
while [ "$1" != -- ]; do selection+=("$1"); shift; done
shift
# Name, package directory and path of each test binary. Always select from the whole workspace, so that cargo
# unifies the same features and does not rebuild.
programs=$(cargo test --locked --workspace "${selection[@]}" --no-run --message-format=json-render-diagnostics \
  | jq -r 'select(.reason == "compiler-artifact" and .executable and .profile.test)
      | "\(.target.name) \(.manifest_path | rtrimstr("/Cargo.toml")) \(.executable)"')
log_dir=$(mktemp -d)
trap 'rm -rf "$log_dir"' EXIT
arguments=$*
run() {
  local name=$1 directory=$2 program=$3 status=0
  local log="$log_dir/${program##*/}"
  # Run in the package directory, as cargo does. The arguments contain no spaces.
  # shellcheck disable=SC2086
  (cd "$directory" && CARGO_MANIFEST_DIR=$directory "$program" $arguments) > "$log" 2>&1 || status=$?
  flock "$log_dir" sh -c 'printf "     Running %s (%s)\n" "$1" "$2"; cat "$3"' - "$name" "${directory#"$PWD/"}" "$log"
  return "$status"
}
export -f run
export log_dir arguments
status=0
awk -v serial="^($serial_pattern)$" '$1 ~ serial' <<< "$programs" | xargs -rL1 bash -c 'run "$@"' - || status=1
# Reverse order starts the slowest binaries first: their names sort last.
awk -v serial="^($serial_pattern)$" '$1 !~ serial' <<< "$programs" | sort -r | xargs -rL1 -P "$max_jobs" bash -c 'run "$@"' - || status=1
exit "$status"
