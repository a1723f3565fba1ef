#!/usr/bin/env bash
# Builds the binaries of a release, which link no shared library but glibc, into $CARGO_TARGET_DIR/shipped/ARCH.
# Usage: scripts/release/binaries.sh ARCH
# RESUME=1 continues an interrupted build of the same checkout, with the PGO profile that it has recorded.
set -euo pipefail
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
source scripts/release/toolchain.sh
architecture=${1:?usage: binaries.sh ARCH}
check_architecture "$architecture"
[ "$HOST_ARCHITECTURE" = amd64 ] || fail 'releases are built on x86-64'
output="$CARGO_TARGET_DIR/shipped/$architecture"
build="$CARGO_TARGET_DIR/dist-$architecture"

scripts/release/libraries.sh "$architecture"
use_toolchain "$architecture"
# A profile applies only to the architecture that recorded it.
if [ "$architecture" = "$HOST_ARCHITECTURE" ]; then
  profile="$CARGO_TARGET_DIR/trireme.profdata"
  [[ ${RESUME:-} = 1 && -e $profile ]] || scripts/release/train.sh "$profile"
  RUSTFLAGS+=" $PGO_FLAGS -Cprofile-use=$profile -Clinker=$PWD/scripts/release/ordering-cc.sh"
  export FUNCTION_ORDER="$profile.order" LINK_INPUTS="$build/link-inputs.tar"
  # With full RELRO, rustc makes every call between crates an indirect one. `-z now` restores full RELRO in the linker.
  RUSTFLAGS+=' -Crelro-level=partial -Clink-arg=-Wl,-z,now'
else
  # LTO would double the build time, and an emulator cannot show whether it pays.
  export CARGO_PROFILE_DIST_LTO=false
fi
build_workspace "$build" --bin trireme --bin trireme-shim --bin trireme-proxy --bin simulation

rm -rf "$output"
mkdir -p "$output"
for program in "${PROGRAMS[@]}"; do
  "${MACHINE_TYPES[$architecture]}-linux-gnu-strip" -o "$output/$program" \
    "$build/$target/dist/${program/trireme-simulate/simulation}"
done
if [ "$architecture" = "$HOST_ARCHITECTURE" ]; then
  scripts/release/relink.sh "$build/$target/dist/trireme" "$LINK_INPUTS" "$build/trireme"
  strip -o "$output/trireme" "$build/trireme"
fi
cp -r "$libraries"/{licenses,native-libraries.tsv} "$output"
rustc --version | cut -d' ' -f2 > "$output/rust-version"
