# shellcheck shell=bash
# The groups of dependencies that scripts/setup.sh and scripts/peers.sh accept. Source this file.
KNOWN_GROUPS=(
  build        # Compiles the workspace.
  run          # Runs a cluster.
  test         # `make test` and .ci/run. A long suite of end-to-end tests needs this group as well as its own.
  kubernetes   # The Kubernetes control plane, the kubelet and kubernetes-validate.
  etcd         # The newest etcd, Patroni, PostgreSQL and CoreDNS.
  clients      # The JDK, Spark, and the JavaScript and Go clients.
  kernel       # The VM of the kernel tests.
  arm64        # The cross compiler and the emulators for arm64.
  old-releases # Builds earlier releases.
  advisories   # cargo-deny.
  engine       # Builds the RocksDB that the packages link.
  package      # `make package`.
  release      # `make release` and the installation tests.
  site         # `make site`.
  bench        # The load generators and baselines of the benchmarks.
)

# Usage: run_groups GROUP...
# Calls the function group_NAME for each group, if the script defines it.
run_groups() {
  local group function
  for group in "$@"; do
    if [[ " ${KNOWN_GROUPS[*]} " != *" $group "* ]]; then
      echo "$0: unknown group $group; expected one of: ${KNOWN_GROUPS[*]}" >&2
      exit 1
    fi
  done

  for group in "$@"; do
    function="group_${group//-/_}"
    if declare -F "$function" > /dev/null; then
      "$function"
    fi
  done
}
