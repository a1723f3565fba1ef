#!/usr/bin/env bash
# Runs the benchmarks. Each comparison measures Trireme and the other system in the same run.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/environment.sh
[ "${1:-}" != targets ] || exec scripts/test.sh targets
scripts/build.sh bench
store() {
  scripts/setup.sh test
  scripts/peers.sh etcd
  "$CARGO_TARGET_DIR/release/bench" store --etcd "$TRIREME_PEERS/etcd/etcd" "$@"
}
case "${1:-all}" in
  store) shift; store "$@" ;;
  proxy) shift; scripts/setup.sh test bench; scripts/peers.sh test bench; "$CARGO_TARGET_DIR/release/bench" proxy "$@" ;;
  mesh)
    # Network namespaces and interception need root.
    shift; scripts/setup.sh run
    as_root "$CARGO_TARGET_DIR/release/bench" mesh "$@"
    ;;
  api) shift; "$CARGO_TARGET_DIR/release/bench" api "$@" ;;
  scale)
    shift; scripts/setup.sh test; scripts/peers.sh kubernetes
    command=("$CARGO_TARGET_DIR/release/bench" scale --kubernetes "$TRIREME_PEERS/kubernetes" "$@")
    if [[ " $* " == *" --join-agent "* ]]; then
      # A real agent needs root.
      scripts/setup.sh run
      as_root "${command[@]}"
    else
      "${command[@]}"
    fi
    ;;
  simulator) scripts/build.sh simulator; scripts/simulator-speed.sh 20; scripts/simulator-speed.sh 5 ;;
  scheduler) shift; "$CARGO_TARGET_DIR/release/bench" scheduler "$@" ;;
  node|agents)
    # Containers need root.
    scripts/setup.sh run test bench
    scripts/peers.sh test bench
    as_root "$CARGO_TARGET_DIR/release/bench" "$@"
    ;;
  release)
    # RELEASE is a version or a commit. The default is the previous release.
    shift; scripts/setup.sh bench
    release=${RELEASE:-$(scripts/old-release.sh --list | sed -n 1p)}
    status=0
    binaries=$(scripts/old-release.sh "$release") || status=$?
    if [ "$status" = 75 ]; then
      echo "SKIPPED bench release: the binaries of $release are unavailable"
      exit 0
    fi
    [ "$status" = 0 ] || exit "$status"
    old=$(mktemp)
    trap 'rm -f "$old"' EXIT
    zstd -dqfo "$old" "$binaries/trireme.zst"
    chmod +x "$old"
    "$CARGO_TARGET_DIR/release/bench" release --old "$old" --new "$CARGO_TARGET_DIR/release/trireme" "$@"
    ;;
  all)
    scripts/setup.sh run test bench
    scripts/peers.sh test bench
    store
    "$CARGO_TARGET_DIR/release/bench" proxy
    "$0" mesh
    "$0" api
    "$0" scale
    "$0" scheduler
    "$0" simulator
    "$0" node
    "$0" agents
    "$0" release
    "$0" targets
    ;;
  *) store "$@" ;;
esac
