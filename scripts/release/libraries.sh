#!/usr/bin/env bash
# Collects the static C and C++ libraries of a release, their licences and native-libraries.tsv in
# $CARGO_TARGET_DIR/static-libraries/ARCH. The linker searches that directory first, and finds no shared library there.
# Usage: scripts/release/libraries.sh ARCH
set -euo pipefail
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
source scripts/release/downloads.sh
architecture=${1:?usage: libraries.sh ARCH}
check_architecture "$architecture"
triplet="${MACHINE_TYPES[$architecture]}-linux-gnu"
scripts="$PWD/scripts/release"
output="$CARGO_TARGET_DIR/static-libraries/$architecture"

ROCKSDB_VERSION=11.8.1
# Only the sources of RocksDB and Snappy are taken from this crate.
ROCKSDB_CRATE="librocksdb-sys-0.19.0+$ROCKSDB_VERSION"
ROCKSDB_CRATE_SHA256=4f45e86edad8e88efe97dbf384b4e48e1ff0f111eabf154c7b09d7a1e5fb573c
# Debian 12's static libstdc++ and libgcc_eh need glibc 2.36 and 2.35. conda-forge builds them for an older glibc.
GCC_VERSION=14.3.0
declare -A GCC_PACKAGES=(
  [amd64]='5b7fd889a648c71d71a7cdda09107c0f189aa306f77c33cd66678a56cb225e53 noarch/libstdcxx-devel_linux-64-14.3.0-h9f08a49_120
9e2a3e7de26fc149707f9ff3988dc3e6a0b9534aea1bedcaa6ec9ba93dfdd013 noarch/libgcc-devel_linux-64-14.3.0-hf649bbc_120'
  [arm64]='609585a02b05a2b0f2cabb18849328455cbce576f2e3eb8108f3ef7f4cb165a6 noarch/libstdcxx-devel_linux-aarch64-14.3.0-h57c8d61_118
058fab0156cb13897f7e4a2fc9d63c922d3de09b6429390365f91b62f1dddb0e noarch/libgcc-devel_linux-aarch64-14.3.0-h25ba3ff_118'
)

# Usage: record NAME VERSION SPDX_LICENCE LICENCE_FILE...
record() {
  cat "${@:4}" > "$output/licenses/$1"
  printf '%s\t%s\t%s\tlicenses/%s\n' "$1" "$2" "$3" "$1" >> "$output/native-libraries.tsv"
}

download_rocksdb() {
  curl -fsSL -o crate "https://static.crates.io/crates/librocksdb-sys/$ROCKSDB_CRATE.crate"
  sha256sum --check --quiet <<< "$ROCKSDB_CRATE_SHA256  crate"
  tar -xzf crate --strip-components 1
  rm crate
}

add_rocksdb() {
  local source="$PEERS/$ROCKSDB_CRATE"
  local recipe build snappy_version
  recipe=$(cat "$scripts"/rocksdb{.mk,-*.patch} | sha256sum | cut -c 1-12)
  build="$PEERS/rocksdb-$ROCKSDB_VERSION-$architecture-$recipe"
  create_once "$source" download_rocksdb
  [ -d "$build" ] || echo "libraries: compiling RocksDB $ROCKSDB_VERSION for $architecture, once"
  create_once "$build" make -s -j "$(nproc)" -f "$scripts/rocksdb.mk" "SOURCE=$source" "CXX=$triplet-g++" "AR=$triplet-ar"
  cp "$build/librocksdb.a" "$output"

  snappy_version=$(sed -n 's/^project(Snappy VERSION \([0-9.]*\).*/\1/p' "$source/snappy/CMakeLists.txt")
  record rocksdb "$ROCKSDB_VERSION" 'Apache-2.0 AND BSD-3-Clause' "$source"/rocksdb/LICENSE.{Apache,leveldb}
  record snappy "$snappy_version" BSD-3-Clause "$source/snappy/COPYING"
}

# Usage: add_debian_library NAME SPDX_LICENCE [LICENCE_FILE...]
# Every architecture gets the version that is installed on the host, whose source `source.sh` archives.
add_debian_library() {
  local version unpacked
  version=$(dpkg-query --show --showformat '${Version}' "$1-dev:$HOST_ARCHITECTURE")
  unpacked="$PEERS/$1-$version-$architecture"
  create_once "$unpacked" unpack_debian_packages "$architecture" . "$1-dev=$version"
  cp -r "$unpacked/usr/lib/$triplet"/{"$1.a",pkgconfig} "$output"
  sed -i "s|^libdir=.*|libdir=$output|" "$output/pkgconfig/$1.pc"
  record "$1" "$version" "$2" "/usr/share/doc/$1-dev/copyright" "${@:3}"
}

add_gcc_runtime() {
  local unpacked="$PEERS/gcc-runtime-$GCC_VERSION-$architecture"
  local name
  create_once "$unpacked" unpack_conda_packages <<< "${GCC_PACKAGES[$architecture]}"
  cp "$unpacked"/lib/gcc/*/"$GCC_VERSION"/lib{stdc++,gcc,gcc_eh}.a "$output"
  # Rust's standard library always links -lgcc_s. This linker script substitutes the static unwinder.
  echo 'GROUP(-lgcc_eh -lgcc)' > "$output/libgcc_s.a"
  for name in libstdc++ libgcc; do
    record "$name" "$GCC_VERSION" 'GPL-3.0-or-later WITH GCC-exception-3.1' \
      /usr/share/doc/libgcc-s1/copyright /usr/share/common-licenses/GPL-3
  done
}

rm -rf "$output"
mkdir -p "$output/licenses"
add_debian_library libseccomp LGPL-2.1-only /usr/share/common-licenses/LGPL-2.1
add_debian_library libzstd BSD-3-Clause
add_gcc_runtime
add_rocksdb
