#!/usr/bin/env bash
# Installs missing dependencies with apt on Debian, and prints the purpose of each.
# Usage: scripts/setup.sh [build] [run] [package] [release] [test] [long] [bench]
set -euo pipefail
cd "$(dirname "$0")/.."

log() { printf 'setup: %s\n' "$*"; }
fail() { printf 'setup: %s\n' "$*" >&2; exit 1; }

# Format: package|purpose
build_packages='g++|linker for Rust, with the C++ library that RocksDB needs
make|runs the Makefile
pkg-config|finds the C libraries
librocksdb-dev|the storage engine (compiling it from source would take 40 minutes of CPU)
libseccomp-dev|seccomp filters for containers'
run_packages='nftables|Service routing
iproute2|inspects network namespaces
conntrack|deletes UDP flows to removed endpoints'
package_packages='dpkg-dev|computes the package dependencies'
release_packages='g++-aarch64-linux-gnu|cross-compiles for arm64
patch|patches RocksDB
llvm-22|merges the profiles for profile-guided optimization
curl|downloads RocksDB and the arm64 toolchain
ca-certificates|verifies the download servers
python3|unpacks conda packages, and traces idle servers
zstd|unpacks conda packages
git|lists the files of the source archive
dpkg-dev|downloads the source of libseccomp
rpm|builds the RPM packages
jq|writes the SBOM'
test_packages='docker-registry|a real registry for the end-to-end tests
umoci|builds test images
skopeo|copies images into the registry
busybox-static|content of the test images
git|serves a repository for the Dockerfile tests
bzip2|compresses archives for the Dockerfile tests
xz-utils|compresses archives for the Dockerfile tests
etcd-server|the store of kube-apiserver in tests
etcd-client|client for the etcd API
zstd|unpacks released binaries and conda packages
python3-venv|installs the Kubernetes Python client
openssl|creates keys and CSRs in tests
apache2-utils|htpasswd for the test registry
binutils|measures object code for the build budget
curl|a plain HTTP client
jq|reads JSON in tests
libyajl2|the JSON library of crun
bird2|a BGP router for the data center test
iptables|a legacy host firewall for tests
chromium|browser for the dashboard tests
libnss3-tools|imports certificates into Chromium
fonts-inter|font for dashboard screenshots
prometheus|evaluates the Grafana dashboard queries and the alert rules
libfaketime|simulates clock jumps in individual processes
strace|interrupts commands at chosen system calls
systemd-container|runs test machines with their own systemd
e2fsprogs|formats test volumes and the disk of the test VM
dpkg-dev|builds the package for the installation tests'
long_packages='secilc|compiles the SELinux policy for the test VM
wireguard-tools|configures WireGuard in the test VM
xfsprogs|formats a volume in the test VM
gcc-aarch64-linux-gnu|cross-compiles for arm64
libc6-dev-arm64-cross|C library for arm64
libglib2.0-0|library of qemu-user, which runs the unit tests for arm64
qemu-system-arm|runs a pod on an arm64 kernel
debootstrap|creates the Debian roots for the installation tests
libclang-dev|builds release 0.1.0-alpha
postgresql|the database that Patroni manages
default-jdk-headless|compiles and runs the tests of fabric8 and Spark'
bench_packages='wrk|HTTP/1.1 load generator for the proxy benchmark
nghttp2-client|HTTP/2 load generator for the proxy benchmark (h2load)
haproxy|baseline for the proxy benchmark
nginx-light|baseline and upstream server for the proxy benchmark
crun|baseline for the container start benchmark
runc|baseline for the container start benchmark
zstd|unpacks the released binary for the release benchmark'

# If Rust is not installed, rustup must be downloaded.
if ! PATH="$HOME/.cargo/bin:$PATH" command -v cargo >/dev/null 2>&1; then
  build_packages+='
curl|fetches rustup
ca-certificates|verifies the rustup download server'
fi

packages_for() {
  case "$1" in
    build) printf '%s\n' "$build_packages" ;;
    run) printf '%s\n' "$run_packages" ;;
    package) printf '%s\n' "$package_packages" ;;
    release) printf '%s\n' "$release_packages" ;;
    test) printf '%s\n' "$test_packages" ;;
    long) printf '%s\n' "$long_packages" ;;
    bench) printf '%s\n' "$bench_packages" ;;
    *) fail "unknown group $1; expected one of: build run package release test long bench" ;;
  esac
}

missing=()
reasons=()
for group in "$@"; do
  while IFS='|' read -r package purpose; do
    if ! command -v dpkg-query >/dev/null 2>&1; then
      missing+=("$package"); reasons+=("$package: $purpose"); continue
    fi
    state=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null || true)
    if [ "$state" != installed ]; then
      missing+=("$package"); reasons+=("$package: $purpose")
    fi
  done < <(packages_for "$group")
done

if [ ${#missing[@]} -gt 0 ]; then
  if ! command -v apt-get >/dev/null 2>&1; then
    log 'this is neither Debian nor Ubuntu; please install the equivalents of:'
    printf '  %s\n' "${reasons[@]}"
    fail 'then run this again (RocksDB 7.8 or later and zstd with headers, libseccomp with headers, nft, ip)'
  fi
  log 'installing with apt-get:'
  printf '  %s\n' "${reasons[@]}"
  sudo=
  if [ "$(id -u)" != 0 ]; then
    command -v sudo >/dev/null 2>&1 || fail 'run as root, or install sudo'
    sudo=sudo
  fi
  $sudo env DEBIAN_FRONTEND=noninteractive apt-get update -qq
  # The registry, etcd, haproxy and nginx are only for tests and benchmarks. Prevent apt from starting their
  # services.
  policy=
  if [ ! -e /usr/sbin/policy-rc.d ]; then
    policy=1
    printf '#!/bin/sh\nexit 101\n' | $sudo tee /usr/sbin/policy-rc.d >/dev/null
    $sudo chmod +x /usr/sbin/policy-rc.d
  fi
  status=0
  $sudo env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null || status=$?
  [ -z "$policy" ] || $sudo rm -f /usr/sbin/policy-rc.d
  [ "$status" = 0 ] || fail "apt-get install ${missing[*]} failed; run it manually to see the error"
fi

case " $* " in *' build '*)
  export PATH="$HOME/.cargo/bin:$PATH"
  if ! command -v cargo >/dev/null 2>&1; then
    log 'installing Rust with rustup (no cargo on the PATH)'
    command -v curl >/dev/null 2>&1 || fail 'curl is needed to fetch rustup: apt-get install curl'
    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal -c clippy -c rustfmt \
      || fail 'failed to download rustup; install Rust 1.95 or later yourself (https://rustup.rs)'
  fi
  need=1.95
  have=$(rustc --version | cut -d' ' -f2)
  [ "$(printf '%s\n%s\n' "$need" "$have" | sort -V | head -1)" = "$need" ] \
    || fail "rustc $have is older than $need; run: rustup update stable"
  ;;
esac
