#!/usr/bin/env bash
# Checks that the simulator image of the host's architecture simulates a Helm chart. The commands run in a chroot without
# a network, with the image's user, environment and working directory.
# Usage: scripts/release/check-image.sh ARTIFACTS
set -euo pipefail
artifacts=$(realpath "${1:?usage: check-image.sh ARTIFACTS}")
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
if [ "$(id -u)" != 0 ]; then
  as_root scripts/release/check-image.sh "$artifacts"
  exit
fi

work=$(mktemp -d)
trap 'rm -rf --one-file-system "$work"' EXIT
root="$work/root"

# Usage: run_in_image SCRIPT
run_in_image() {
  local user directory environment
  user=$(jq -r .config.User "$work/config.json")
  directory=$(jq -r .config.WorkingDir "$work/config.json")
  mapfile -t environment < <(jq -r '.config.Env[]' "$work/config.json")
  unshare --net --pid --mount-proc="$root/proc" --kill-child \
    chroot --userspec "$user" "$root" /usr/bin/env -i "${environment[@]}" /bin/sh -ec "cd $directory; $1"
}

# Usage: check EXPECTATION SCRIPT
check() {
  if ! run_in_image "$2" > "$work/log" 2>&1; then
    cat "$work/log" >&2
    fail "expected that $1, but this command failed in the image: $2"
  fi
}

tar -xf "$artifacts/trireme-$VERSION-linux-$HOST_ARCHITECTURE-image.tar" -C "$work"
mkdir "$root"
tar -xf "$work/layer.tar.gz" -C "$root"
# A container runtime provides these. An empty file stands in for /dev/null, because TMPDIR may not allow devices.
mkdir "$root"/{dev,proc}
install -m 666 /dev/null "$root/dev/null"

check 'the user is not root' 'test "$(id -u)" -gt 0'
check 'HOME is writable' 'touch "$HOME/file"'
check 'Helm creates a chart' 'helm create chart'
# With --update-baseline, the chart's findings do not fail the run, but an application that does not start does.
check 'the chart is simulated' \
  'trireme simulate -f chart --profile kubernetes --seeds 1 --baseline baseline.yaml --update-baseline --junit junit.xml'
check 'the report has test cases' 'grep "<testcase" junit.xml'
echo "check-image: the $HOST_ARCHITECTURE image passed"
