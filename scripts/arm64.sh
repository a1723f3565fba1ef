#!/usr/bin/env bash
# Cross-compiles the product for arm64 on x86-64 Debian, and runs its unit tests under qemu-user.
# Needs `scripts/setup.sh build arm64`.
set -euo pipefail
cd "$(dirname "$0")/.."
[ "$(uname -m)" = x86_64 ] || { echo 'arm64: the cross toolchain runs only on x86-64'; exit 75; }
source scripts/release/downloads.sh
tools="$PEERS/arm64"
target=aarch64-unknown-linux-gnu

download_tools() {
  # Debian's qemu-user lacks openat2(2).
  unpack_conda_packages <<'PACKAGES'
aca48faa8a4e3dac33326273e66ec973f513b911f6108eb948f30d87de9f239f linux-64/qemu-execve-aarch64-10.2.2-h8ac8581_0
27dca4a5e0fcb913bd23d5628f913933b5b69931a17103cc249f6754db49f399 linux-64/libcapstone-5.0.9-hb03c661_0
PACKAGES

  unpack_debian_packages arm64 root \
    librocksdb7.8 libseccomp2 libzstd1 libzstd-dev libstdc++6 libbz2-1.0 libgflags2.2 liblz4-1 libsnappy1v5 zlib1g
  mkdir -p arm64-lib sysroot/usr/lib
  cp -a root/{,usr/}lib/aarch64-linux-gnu/* arm64-lib
  rm -r root
  for library in rocksdb.so.7.8 seccomp.so.2 stdc++.so.6; do ln -s "lib$library" "arm64-lib/lib${library%%.*}.so"; done
  ln -s /usr/aarch64-linux-gnu/lib sysroot/lib
  ln -s ../../../arm64-lib sysroot/usr/lib/aarch64-linux-gnu
}

create_once "$tools" download_tools
use_arm64_toolchain

libraries="$tools/arm64-lib"
runner=(qemu-execve-aarch64 -L "$tools/sysroot")
export PATH="$tools/bin:$PATH" CARGO_INCREMENTAL=0
export CARGO_TARGET_DIR="$CARGO_TARGET_DIR/arm64"
export ROCKSDB_LIB_DIR="$libraries" PKG_CONFIG_LIBDIR="$libraries/pkgconfig"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS="-L $libraries -C link-arg=-Wl,-rpath-link,$libraries"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="${runner[*]}"
options=(--locked --target "$target" --package trireme --package 'trireme-*')
cargo build "${options[@]}" --bin trireme --bin trireme-shim --bin trireme-proxy
"${runner[@]}" "$CARGO_TARGET_DIR/$target/debug/trireme" --version
skips=()
while read -r name reason; do
  echo "SKIPPED arm64 $name: $reason"
  skips+=(--skip "$name")
done <<'TESTS'
kernel_enforces_device_rules qemu-user lacks bpf(2)
finds_only_listeners_that_accept_the_address qemu-user lacks NETLINK_SOCK_DIAG
reused_pid_is_not_mistaken_for_the_process qemu-user reports no memory in /proc/self/stat
plugin_failures_name_their_cause under qemu-user, posix_spawn(3) does not report a missing program
the_largest_dockerfile_parses_in_linear_time its time limit assumes native speed
patterns_and_ignore_rules_are_limited its time limit assumes native speed
bytes_arrive_in_order_and_are_counted its time limit assumes native speed
TESTS
cargo test "${options[@]}" --lib --bins --no-fail-fast -- "${skips[@]}"
