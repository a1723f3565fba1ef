# shellcheck shell=bash
# Runs the steps of a test tier or suite, and prints their summary. Source this file.

# The exit code with which a script reports a missing prerequisite.
SKIPPED=75
# The number of lines of a failed step that the summary repeats.
MAX_FAILURE_LINES=20

work=$(mktemp -d)
# Tests report skips and retries to this file, through the crate in tests/testing.
export TRIREME_TEST_REPORT="$work/report"
touch "$TRIREME_TEST_REPORT" "$work/failures"
summary_rows=()
passed=0
failed=0
skipped=0
# The file that lists the steps that have passed, if the run can be resumed.
progress=
running_step=
running_since=

# Usage: record NAME SECONDS RESULT
record() {
  summary_rows+=("$(printf '%-36s %7d  %s' "$@")")
}

# Usage: run_step NAME COMMAND...
# Returns the command's exit code.
run_step() {
  local name=$1
  running_step=$name
  running_since=$SECONDS
  printf '\n=== %s\n' "$name"
  "${@:2}" 2>&1 | tee --ignore-interrupts "$work/output"
  local status=${PIPESTATUS[0]}
  local seconds=$((SECONDS - running_since))
  running_step=

  if [ "$status" = 0 ]; then
    passed=$((passed + 1))
    record "$name" "$seconds" passed
  elif [ "$status" = "$SKIPPED" ]; then
    skipped=$((skipped + 1))
    record "$name" "$seconds" "skipped: $(tail -n 1 "$work/output")"
  else
    failed=$((failed + 1))
    record "$name" "$seconds" "FAILED ($status)"
    repeat_failures "$name" >> "$work/failures"
  fi
  return "$status"
}

# Prints the failed tests and the errors of the last step. An error that starts with a cluster's logs has its cause after them.
repeat_failures() {
  sed -nE '/^ *((FAIL|TIMEOUT|SIG[A-Z]+) \[|Error: |error(\[|:)|thread .* panicked at )/p; /^ *Caused by:$/,+2p' "$work/output" |
    awk -v name="$1" -v max="$MAX_FAILURE_LINES" '
      { sub(/^ +/, "") }
      $0 != "" && !seen[$0]++ && ++count <= max { print name ": " substr($0, 1, 400) }'
}

# Usage: require NAME COMMAND...
# Runs a step that the later steps depend on. The run ends here unless the step passes.
require() {
  run_step "$@" || exit
}

# Usage: step NAME COMMAND...
# Runs a check. The run continues if it fails.
step() {
  if [ -n "$progress" ] && grep -qxF "$1" "$progress"; then
    passed=$((passed + 1))
    record "$1" 0 'passed earlier'
  elif run_step "$@" && [ -n "$progress" ]; then
    echo "$1" >> "$progress"
  fi
}

# Usage: track_progress NAME
# Records the steps that pass. With RESUME=1, skips those that have already passed with the same sources.
track_progress() {
  local sources
  sources=$({ git rev-parse HEAD; git diff HEAD; } | sha256sum)
  mkdir -p "$CARGO_TARGET_DIR"
  progress="$CARGO_TARGET_DIR/passed-steps-$1"
  if [ "${RESUME:-}" != 1 ] || ! grep -sqxF "$sources" "$progress"; then
    echo "$sources" > "$progress"
  fi
}

# Asks for the password now, so that the run needs no attention later.
keep_sudo_alive() {
  [ "$(id -u)" != 0 ] || return 0
  as_root true || exit 1
  while sleep 60 && kill -0 $$; do
    sudo --non-interactive true
  done > /dev/null 2>&1 &
}

print_summary() {
  local skips retries
  mapfile -t skips < <(sed -n 's/^SKIPPED //p' "$TRIREME_TEST_REPORT" | sort -u)
  mapfile -t retries < <(sed -n 's/^RETRIED //p' "$TRIREME_TEST_REPORT")

  printf '\n%-36s %7s  %s\n' step seconds result
  printf '%s\n' "${summary_rows[@]}"
  printf '%-36s %7d\n' total "$SECONDS"
  [ ${#skips[@]} = 0 ] || printf 'skipped: %s\n' "${skips[@]}"
  [ ${#retries[@]} = 0 ] || printf 'retried: %s\n' "${retries[@]}"
  echo "retries: ${#retries[@]}"
  cat "$work/failures"
  echo "$passed passed, $failed failed, $((skipped + ${#skips[@]})) skipped"
}

finish() {
  local status=$?
  jobs -p | xargs --no-run-if-empty kill 2> /dev/null
  if [ -n "$running_step" ]; then
    failed=$((failed + 1))
    record "$running_step" $((SECONDS - running_since)) INTERRUPTED
  fi
  [ ${#summary_rows[@]} = 0 ] || print_summary
  rm -rf "$work"
  [ "$failed" = 0 ] || [ "$status" = 130 ] || status=1
  exit "$status"
}
trap finish EXIT
trap 'echo "test: interrupted" >&2; exit 130' HUP INT TERM
