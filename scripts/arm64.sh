#!/usr/bin/env bash
# Cross-compiles the product for arm64 on x86-64 Debian, and runs its unit tests under qemu-user.
# Needs the packages of `scripts/setup.sh build test long`.
set -euo pipefail
cd "$(dirname "$0")/.."
[ "$(uname -m)" = x86_64 ] || { echo 'arm64: the cross toolchain runs only on x86-64'; exit 75; }
tools="${TRIREME_PEERS:-$HOME/.cache/trireme/peers}/arm64"
target=aarch64-unknown-linux-gnu

# conda-forge's newest Rust that has a standard library for arm64.
fetch_rust() {
  while read -r sum package; do
    curl -fsSL -o package.conda "https://conda.anaconda.org/conda-forge/$package.conda"
    sha256sum --check --quiet <<< "$sum  package.conda"
    python3 -m zipfile -e package.conda package
    tar --zstd -xf package/pkg-*.tar.zst --exclude share
    rm -r package package.conda
  done <<'PACKAGES'
be1a6c99d1b9b03d6154a1de8580c8368753c8cd857f90f92298447bc206cff3 linux-64/rust-1.94.0-h53717f1_1
d8a988a8d49c4f3c769ef9871e500512c3a8103003e632b683a35031da5d7e36 noarch/rust-std-x86_64-unknown-linux-gnu-1.94.0-h2c6d0dc_1
b3b9f6624c01d34377742a44db9b8a2edbb849ea8285dd50361f76d6ef979203 noarch/rust-std-aarch64-unknown-linux-gnu-1.94.0-hbe8e118_0
PACKAGES
}

# Debian's arm64 libraries. apt gets its own state, so the machine's package database does not change.
fetch_libraries() {
  mkdir -p apt/lists/partial arm64-lib
  touch apt/status
  local apt=(apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User=root
    -o "Dir::State=$PWD/apt" -o "Dir::State::status=$PWD/apt/status" -o "Dir::Cache=$PWD/apt")
  "${apt[@]}" update
  "${apt[@]}" download librocksdb7.8 libseccomp2 libzstd1 libzstd-dev libstdc++6 libbz2-1.0 libgflags2.2 liblz4-1 libsnappy1v5 zlib1g
  for package in ./*.deb; do dpkg -x "$package" apt/root; done
  cp -a apt/root/{,usr/}lib/aarch64-linux-gnu/* arm64-lib
  for library in rocksdb.so.7.8 seccomp.so.2 stdc++.so.6; do ln -s "lib$library" "arm64-lib/lib${library%%.*}.so"; done
  rm -r apt ./*.deb
}

if [ ! -d "$tools" ]; then
  rm -rf "$tools.partial" && mkdir -p "$tools.partial"
  (cd "$tools.partial"; fetch_rust; fetch_libraries)
  mv "$tools.partial" "$tools"
fi

libraries="$tools/arm64-lib"
runner=(qemu-aarch64 -L /usr/aarch64-linux-gnu -E "LD_LIBRARY_PATH=$libraries")
export PATH="$tools/bin:$PATH" CARGO_INCREMENTAL=0
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}/arm64"
export ROCKSDB_LIB_DIR="$libraries" PKG_CONFIG_ALLOW_CROSS=1 PKG_CONFIG_LIBDIR="$libraries/pkgconfig"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS="-L $libraries -C link-arg=-Wl,-rpath-link,$libraries"
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="${runner[*]}"
options=(--locked --ignore-rust-version --target "$target" --package trireme --package 'trireme-*')
cargo build "${options[@]}" --bin trireme --bin trireme-shim --bin trireme-proxy
"${runner[@]}" "$CARGO_TARGET_DIR/$target/debug/trireme" --version
cargo test "${options[@]}" --lib --bins --no-fail-fast
