# shellcheck shell=bash
# Functions that download toolchains and libraries. Source this file.
PEERS="${TRIREME_PEERS:-$HOME/.cache/trireme/peers}"

# Usage: create_once DIRECTORY COMMAND...
# Runs the command in a new directory, which gets its name only if the command succeeds.
create_once() {
  [ ! -d "$1" ] || return 0
  rm -rf "$1.partial"
  mkdir -p "$1.partial"
  (cd "$1.partial"; "${@:2}")
  mv "$1.partial" "$1"
}

# Unpacks conda-forge packages into the current directory. Each line of the input has a SHA-256 and a package.
unpack_conda_packages() {
  local sum package
  while read -r sum package; do
    curl -fsSL -o package.conda "https://conda.anaconda.org/conda-forge/$package.conda"
    sha256sum --check --quiet <<< "$sum  package.conda"
    python3 -m zipfile -e package.conda package
    tar --zstd -xf package/pkg-*.tar.zst --exclude share
    rm -r package package.conda
  done
}

# Usage: private_apt ARCH PROGRAM ARGUMENT...
# Runs apt-get or apt-cache with its state in ./apt, so that the machine's package database does not change.
private_apt() {
  mkdir -p apt/{lists,archives}/partial
  touch apt/status
  "$2" -o "APT::Architecture=$1" -o "APT::Architectures=$1" -o "APT::Sandbox::User=$(id -un)" \
    -o "Dir::State=$PWD/apt" -o "Dir::State::status=$PWD/apt/status" -o "Dir::Cache=$PWD/apt" "${@:3}"
}

# Usage: unpack_debian_packages ARCH DIRECTORY PACKAGE...
unpack_debian_packages() {
  local package
  private_apt "$1" apt-get -qq update
  private_apt "$1" apt-get -qq download "${@:3}"
  for package in ./*.deb; do dpkg -x "$package" "$2"; done
  rm -r apt ./*.deb
}

# Puts conda-forge's newest Rust that has a standard library for arm64 on the PATH. It is older than the workspace's
# `rust-version`, so cargo needs --ignore-rust-version.
use_arm64_toolchain() {
  create_once "$PEERS/rust-1.94-arm64" unpack_conda_packages <<'PACKAGES'
be1a6c99d1b9b03d6154a1de8580c8368753c8cd857f90f92298447bc206cff3 linux-64/rust-1.94.0-h53717f1_1
d8a988a8d49c4f3c769ef9871e500512c3a8103003e632b683a35031da5d7e36 noarch/rust-std-x86_64-unknown-linux-gnu-1.94.0-h2c6d0dc_1
b3b9f6624c01d34377742a44db9b8a2edbb849ea8285dd50361f76d6ef979203 noarch/rust-std-aarch64-unknown-linux-gnu-1.94.0-hbe8e118_0
PACKAGES
  export PATH="$PEERS/rust-1.94-arm64/bin:$PATH"
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  export PKG_CONFIG_ALLOW_CROSS=1
}
