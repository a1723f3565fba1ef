#!/usr/bin/env bash
# Builds the binaries of a release, which link no shared library but glibc, into $CARGO_TARGET_DIR/shipped/ARCH.
# Usage: scripts/release/binaries.sh ARCH
# RESUME=1 continues an interrupted build of the same checkout.
set -euo pipefail
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
source scripts/release/downloads.sh
architecture=${1:?usage: binaries.sh ARCH}
check_architecture "$architecture"
[ "$HOST_ARCHITECTURE" = amd64 ] || fail 'releases are built on x86-64'
target="${MACHINE_TYPES[$architecture]}-unknown-linux-gnu"
libraries="$CARGO_TARGET_DIR/static-libraries/$architecture"
output="$CARGO_TARGET_DIR/shipped/$architecture"
build="$CARGO_TARGET_DIR/dist-$architecture"

scripts/release/libraries.sh "$architecture"
[ "$architecture" != arm64 ] || use_arm64_toolchain
export ROCKSDB_LIB_DIR="$libraries" PKG_CONFIG_LIBDIR="$libraries/pkgconfig"
export RUSTFLAGS="-Lnative=$libraries --remap-path-prefix=${CARGO_HOME:-$HOME/.cargo}=cargo"
options=(--locked --profile dist --target "$target" --target-dir "$build")

# Cargo notices neither a changed static library nor the files of another checkout, so the workspace is rebuilt.
[ "${RESUME:-}" = 1 ] || cargo clean --quiet --workspace "${options[@]}"
cargo build --ignore-rust-version "${options[@]}" -p trireme -p trireme-proxy -p simulation

rm -rf "$output"
mkdir -p "$output"
for program in "${PROGRAMS[@]}"; do
  "${MACHINE_TYPES[$architecture]}-linux-gnu-strip" -o "$output/$program" \
    "$build/$target/dist/${program/trireme-simulate/simulation}"
done
cp -r "$libraries"/{licenses,native-libraries.tsv} "$output"
rustc --version | cut -d' ' -f2 > "$output/rust-version"
