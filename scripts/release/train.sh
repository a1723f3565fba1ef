#!/usr/bin/env bash
# Records a profile for profile-guided optimization (PGO): builds instrumented servers, and runs benchmarks on them.
# Also writes PROFILE.order, the order of functions for ordering-cc.sh.
# Usage: scripts/release/train.sh PROFILE
set -euo pipefail
profile=$(realpath "${1:?usage: train.sh PROFILE}")
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
source scripts/release/toolchain.sh
use_llvm_tools

use_toolchain "$HOST_ARCHITECTURE"
build="$CARGO_TARGET_DIR/dist-instrumented"
RUSTFLAGS+=" $PGO_FLAGS -Cprofile-generate -Cllvm-args=-runtime-counter-relocation"
# Skip the expensive optimizations that follow the instrumentation. Another Cargo profile would change the symbol names.
RUSTFLAGS+=' -Clto=off -Clinker-plugin-lto=no -Cllvm-args=-inline-threshold=0 -Cllvm-args=-inlinehint-threshold=0'
# rustc keeps unused code in an instrumented binary, but unused wrappers refer to functions that RocksDB has removed.
RUSTFLAGS+=' -Clink-arg=-Wl,--gc-sections'
build_workspace "$build" --bin trireme --bin bench

work=$(mktemp -d -p "$build")
trap 'rm -rf "$work"' EXIT
cd "$work"
# The benchmarks run the `trireme` next to them. This wrapper keeps the load generator out of the profile.
cp "$build/$target/dist/bench" .
printf '#!/bin/bash\nLLVM_PROFILE_FILE=%q exec %q "$@"\n' "$work/%p%c.profraw" "$build/$target/dist/trireme" > trireme
chmod +x trireme
export LLVM_PROFILE_FILE=/dev/null

./bench scale --only-trireme --idle-seconds 1
./bench scale --only-trireme --nodes-watch rest --kubelet-leases --idle-seconds 1 --skip-update
./bench scale --only-trireme --servers 3 --nodes 50 --pods 500 --idle-seconds 15
./bench api --rounds 1 --seconds 2 --watchers 100 --events 100 --objects 10000
./bench store --alone --spread --rounds 1 --seconds 2 --clients 1,64

# A sparse profile omits the functions that never ran, so that they are optimized as usual and not for size.
llvm-profdata merge --sparse --output "$profile" ./*.profraw

# The most frequently run functions come first. The name of a local function starts with its module and a semicolon.
llvm-profdata show --topn=1000000 "$profile" | sed -n 's/.*[ ;]\([^ ;]*\), max count = .*/\1/p' > "$profile.order"
