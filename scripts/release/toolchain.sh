# shellcheck shell=bash disable=SC2034
# The compiler settings that the instrumented and the final build of a release share. Source this file after common.sh.
source scripts/release/downloads.sh

# Servers exit without running destructors, so their profile is a memory-mapped file. It cannot hold value profiles.
PGO_FLAGS='-Cllvm-args=-disable-vp'

# Usage: use_toolchain ARCH
use_toolchain() {
  target="${MACHINE_TYPES[$1]}-unknown-linux-gnu"
  libraries="$CARGO_TARGET_DIR/static-libraries/$1"
  [ "$1" != arm64 ] || use_arm64_toolchain
  export ROCKSDB_LIB_DIR="$libraries" PKG_CONFIG_LIBDIR="$libraries/pkgconfig"
  export RUSTFLAGS="-Lnative=$libraries --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo"
}

# Usage: build_workspace TARGET_DIRECTORY CARGO_OPTION...
# Cargo notices neither a changed static library nor the files of another checkout, so the workspace is rebuilt. With
# RESUME=1, a build continues with the crates that it has.
build_workspace() {
  local options=(--locked --profile dist --target "$target" --target-dir "$1")
  [ "${RESUME:-}" = 1 ] || cargo clean --quiet --workspace "${options[@]}"
  cargo build "${options[@]}" -p trireme -p trireme-proxy -p simulation -p bench "${@:2}"
}
