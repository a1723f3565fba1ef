#!/usr/bin/env bash
# Prints the functions that the servers of an idle cluster run, starting with those that every server runs.
# Usage: idle-functions.sh INSTRUMENTED_TRIREME LLVM_PROFDATA
# Run it as root, in a new network namespace.
set -euo pipefail
export LC_ALL=C
trireme=$1
profdata=$2
SETTLE_SECONDS=15
# Covers the tasks that run once a minute.
RECORD_SECONDS=65

# Prints a line for each server and each function that it has run, with the function's name, its counters and the PID.
counters() {
  local pid
  for pid in $(jq '.machines[] | select(.name | startswith("server")) | .process.pid' cluster/up.json); do
    "$profdata" merge --sparse --text --output - "$pid.profraw" \
      | grep -v '^[#:]' | awk -v RS= -v "pid=$pid" '{ $1 = $1; print $0, pid }'
  done | sort
}

work=$(mktemp -d -p /var/tmp)
cd "$work"
trap '"$trireme" down --data cluster > /dev/null && rm -rf "$work"' EXIT
export LLVM_PROFILE_FILE=/dev/null
ip link set lo up
LLVM_PROFILE_FILE="$work/%p%c.profraw" "$trireme" up --data cluster --no-sample \
  --disable=ingress-gateway,egress-gateway > /dev/null

sleep "$SETTLE_SECONDS"
counters > before
sleep "$RECORD_SECONDS"
# Health checks and monitoring also reach an idle server.
"$trireme" status --data cluster > /dev/null
counters | comm -13 before - | cut -d' ' -f1 | uniq -c | sort --stable -nr | awk '{ print $2 }'
