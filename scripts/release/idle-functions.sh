#!/usr/bin/env bash
# Prints the functions that the servers of an idle cluster run, starting with those that every server runs.
# Usage: idle-functions.sh UNSTRIPPED_TRIREME
# Run it as root, in a new network namespace.
set -euo pipefail
export LC_ALL=C
tracer="$(dirname "$(realpath "$0")")/trace_functions.py"
trireme=$(realpath "$1")
# A server releases its code pages 10 s after its start, which would remove the breakpoints.
SETTLE_SECONDS=12
# Covers the tasks that run once a minute.
TRACE_SECONDS=70

work=$(mktemp -d -p /var/tmp)
cd "$work"
trap '"$trireme" down --data cluster > /dev/null && rm -rf "$work"' EXIT
ip link set lo up
"$trireme" up --data cluster > /dev/null
sleep "$SETTLE_SECONDS"

tracers=()
for pid in $(jq '.machines[] | select(.name | startswith("server")) | .process.pid' cluster/up.json); do
  python3 "$tracer" "$pid" "$TRACE_SECONDS" > "$pid.functions" &
  tracers+=($!)
done
sleep $((TRACE_SECONDS / 2))
# Monitoring also reaches an idle server.
"$trireme" status --data cluster > /dev/null
for job in "${tracers[@]}"; do wait "$job"; done

sort ./*.functions | uniq -c | sort --stable -nr | awk '{ print $2 }'
