#!/usr/bin/env bash
# Builds the release binaries: the product only, or also the simulator or the binaries for `make test` or `make bench`.
# Usage: scripts/build.sh [product|simulator|tests|bench]
set -euo pipefail
cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}"
scripts/checkout.sh
libraries="/usr/lib/$(gcc -dumpmachine)"
manifest="$PWD/Cargo.toml" workdir=.
if [ -e "$libraries/librocksdb.so" ]; then
  export ROCKSDB_LIB_DIR="$libraries" ROCKSDB_INCLUDE_DIR=/usr/include
else
  echo 'build: system librocksdb.so not found; building the bundled RocksDB (about 40 minutes of CPU, once)'
  unset ROCKSDB_LIB_DIR ROCKSDB_INCLUDE_DIR
  # Build from / so that cargo does not read .cargo/config.toml, which points to the system libraries.
  workdir=/
fi
# All selections enable the same features (enforced by `cargo xtask tidy`), so they share build artifacts.
case "${1:-product}" in
  product) selection=(-p trireme -p trireme-proxy) ;;
  simulator) selection=(-p trireme -p trireme-proxy -p simulation) ;;
  tests) selection=(--workspace --bin trireme --bin trireme-shim --bin trireme-proxy --bin configmaps --tests) ;;
  bench) selection=(-p trireme -p trireme-proxy -p bench) ;;
  *) echo "build: unknown selection $1; expected one of: product simulator tests bench" >&2; exit 1 ;;
esac
echo "build: cargo build --release ${selection[*]} (target directory $CARGO_TARGET_DIR)"
(cd "$workdir" && cargo build --release --locked --manifest-path "$manifest" "${selection[@]}")
scripts/checkout.sh built
