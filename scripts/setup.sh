#!/usr/bin/env bash
# Checks for the tools and libraries that the given groups need, and installs the missing ones with apt. Without apt,
# it prints the dnf command.
#
# Set-up adds no service to the machine. If a package or one of its dependencies ships a systemd unit or an init script,
# do not list it here: unpack it in scripts/peers.sh. The exceptions start no daemon: nftables, whose unit is disabled by
# default, and procps, which only minimal images lack.
#
# Usage: scripts/setup.sh GROUP...
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/peers/groups.sh
export PATH="$HOME/.cargo/bin:$PATH:/usr/local/sbin:/usr/sbin:/sbin"

MINIMUM_RUST_VERSION=1.100
PROXY_VARIABLES=(http_proxy https_proxy no_proxy all_proxy HTTP_PROXY HTTPS_PROXY NO_PROXY ALL_PROXY)

missing_apt_packages=()
missing_dnf_packages=()
missing_descriptions=()

log() {
  printf 'setup: %s\n' "$*"
}

fail() {
  log "$@" >&2
  exit 1
}

has_program() {
  command -v "$1" > /dev/null
}

# Usage: has_library FILE [COMPILER]
has_library() {
  # The compiler prints an absolute path only if it finds the file.
  [[ $("${2:-g++}" -print-file-name="$1") == /* ]]
}

has_any_file() {
  local path
  for path in "$@"; do
    [ ! -e "$path" ] || return 0
  done
  return 1
}

has_ca_certificates() {
  has_any_file /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem
}

has_static_busybox() {
  [ -x /bin/busybox ] && ! ldd /bin/busybox
}

has_font() {
  [ -n "$(fc-list "$1")" ]
}

has_libclang() {
  has_any_file /usr/lib/llvm-*/lib/libclang.so{,.1} || has_library libclang.so
}

has_clang_headers() {
  has_any_file /usr/lib{,64,/llvm-*/lib}/clang/*/include/stdbool.h
}

# Usage: need APT_PACKAGE DNF_PACKAGE PURPOSE CHECK...
# Records the package as missing if the check fails. The dnf package is Fedora's.
need() {
  local apt_package=$1 dnf_package=$2 purpose=$3
  shift 3
  if "$@" > /dev/null 2>&1 || [[ " ${missing_apt_packages[*]} " == *" $apt_package "* ]]; then
    return
  fi
  missing_apt_packages+=("$apt_package")
  missing_dnf_packages+=("$dnf_package")
  missing_descriptions+=("$apt_package: $purpose")
}

need_curl() {
  need curl curl 'downloads files, and is the HTTP client of the tests' has_program curl
  need ca-certificates ca-certificates 'verifies the download servers' has_ca_certificates
}

# The tools that scripts/peers.sh and scripts/release/downloads.sh use.
need_download_tools() {
  need_curl
  need binutils binutils 'unpacks Debian packages, and measures object code' has_program ar
  need xz-utils xz 'unpacks Debian packages' has_program xz
  need zstd zstd 'unpacks conda packages and released binaries' has_program zstd
  need bzip2 bzip2 'unpacks conda packages' has_program bzip2
  need python3-venv python3 'installs Python packages, and unpacks conda packages' python3 -c 'import ensurepip'
}

need_busybox() {
  need busybox-static busybox 'the content of the test images' has_static_busybox
}

need_procps() {
  need procps procps-ng 'kill, pgrep and sysctl' has_program pgrep
}

# bindgen needs only libclang and Clang's own headers. Their packages are versioned, so other distributions get the
# larger libclang-dev.
need_libclang() {
  local library=libclang-dev headers=libclang-dev
  case $(cat /etc/debian_version 2> /dev/null) in
    12.*) library=libclang1-14 headers=libclang-common-14-dev ;;
    13.*) library=libclang1-19 headers=libclang-common-19-dev ;;
  esac
  need "$library" clang-devel 'generates the bindings for RocksDB' has_libclang
  need "$headers" clang-libs 'the standard C headers of libclang' has_clang_headers
}

group_build() {
  need g++ gcc-c++ 'the linker for Rust, with the C++ library that RocksDB needs' has_program g++
  need make make 'runs the Makefile' has_program make
  need pkg-config pkgconf-pkg-config 'finds the C libraries' has_program pkg-config
  need librocksdb-dev rocksdb-devel 'the storage engine, RocksDB 7.8 or later' has_library librocksdb.so
  need_libclang
  need libzstd-dev libzstd-devel 'compression' pkg-config --exists libzstd
  need libseccomp-dev libseccomp-devel 'seccomp filters for containers' pkg-config --exists libseccomp
  # install_rust downloads rustup.
  has_program cargo || need_curl
}

group_run() {
  need nftables nftables 'Service routing' has_program nft
  need iproute2 iproute 'inspects network namespaces' has_program ip
}

group_test() {
  need_download_tools
  need_busybox
  need_procps
  group_package
  need umoci umoci 'builds test images' has_program umoci
  need git git-core 'serves a repository for the Dockerfile tests' has_program git
  need openssl openssl 'creates keys and CSRs' has_program openssl
  need apache2-utils httpd-tools 'htpasswd for the test registry' has_program htpasswd
  need jq jq 'reads JSON' has_program jq
  need libyajl2 yajl 'the JSON library of crun' has_library libyajl.so.2
  need iptables iptables-legacy 'a legacy host firewall for the test machines' has_program iptables-legacy
  need libnss3-tools nss-tools 'imports certificates into Chromium' has_program certutil
  need fontconfig fontconfig 'finds fonts for Chromium' has_program fc-list
  need fonts-inter rsms-inter-fonts 'the font of the dashboard screenshots' has_font Inter
  need libfaketime libfaketime 'simulates clock jumps in individual processes' has_library faketime/libfaketimeMT.so.1
  need strace strace 'interrupts commands at chosen system calls' has_program strace
  # The test machines boot this root file system. A container has no init, so nothing starts these units there.
  if [ ! -e /sbin/init ]; then
    need systemd systemd 'the init of the test machines' has_any_file /lib/systemd/systemd
    need dbus dbus 'the message bus of the test machines' has_program dbus-daemon
  fi
}

group_kubernetes() {
  need_download_tools
}

group_etcd() {
  need_download_tools
}

group_clients() {
  need_download_tools
  need default-jdk-headless java-devel 'compiles and runs the tests of fabric8 and Spark' has_program javac
}

group_kernel() {
  need_download_tools
  need_busybox
  need secilc secilc 'compiles the SELinux policy for the test VM' has_program secilc
}

group_arm64() {
  need_download_tools
  need_busybox
  need gcc-aarch64-linux-gnu gcc-aarch64-linux-gnu 'cross-compiles for arm64' has_program aarch64-linux-gnu-gcc
  need libc6-dev-arm64-cross 'sysroot-aarch64-fc*-glibc' 'the C library for arm64' has_library libc.so aarch64-linux-gnu-gcc
  need libglib2.0-0 glib2 'a library of qemu-user, which runs the unit tests for arm64' has_library libglib-2.0.so.0
}

group_old_releases() {
  need zstd zstd 'unpacks conda packages and released binaries' has_program zstd
  need_libclang
}

group_advisories() {
  need_download_tools
  need git git-core 'downloads the advisory database' has_program git
}

group_engine() {
  need_download_tools
  need patch patch 'patches RocksDB' has_program patch
}

group_package() {
  need dpkg-dev dpkg-dev 'builds the Debian package' has_program dpkg-shlibdeps
}

group_release() {
  group_engine
  group_package
  need_busybox
  need g++-aarch64-linux-gnu gcc-c++-aarch64-linux-gnu 'cross-compiles for arm64' has_program aarch64-linux-gnu-g++
  need git git-core 'lists the files of the source archive' has_program git
  need rpm rpm-build 'builds the RPM packages' has_program rpmbuild
  need jq jq 'writes the SBOM and the metadata of the simulator image' has_program jq
  need debootstrap debootstrap 'creates the Debian roots for the installation tests' has_program debootstrap
}

group_bench() {
  need_download_tools
  need_busybox
  need_procps
  need wrk wrk 'the HTTP/1.1 load generator of the proxy benchmark' has_program wrk
  need nghttp2-client nghttp2 'the HTTP/2 load generator of the proxy benchmark' has_program h2load
  need crun crun 'a baseline for the container start benchmark' has_program crun
  need runc runc 'a baseline for the container start benchmark' has_program runc
}

# Runs apt-get as root, without prompts and without restarting services. sudo would drop the proxy variables.
apt_get() {
  local command=(env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get "$@")
  if [ "$(id -u)" = 0 ]; then
    "${command[@]}"
    return
  fi
  has_program sudo || fail 'run as root, or install sudo'
  sudo "${PROXY_VARIABLES[@]/#/--preserve-env=}" "${command[@]}"
}

install_missing_packages() {
  log 'these tools and libraries are missing:'
  printf '  %s\n' "${missing_descriptions[@]}"
  if ! has_program apt-get; then
    fail "install them, and run this command again. On Fedora: sudo dnf install ${missing_dnf_packages[*]}"
  fi

  log 'installing them with apt-get'
  # One unreachable repository fails the update, although the others may have all the packages.
  apt_get update -qq || log 'apt-get update failed; continuing with the existing package lists'

  local output
  if ! output=$(apt_get install --yes --no-install-recommends --no-upgrade --no-remove "${missing_apt_packages[@]}" 2>&1); then
    printf '%s\n' "$output" >&2
    fail "failed to install ${missing_apt_packages[*]}"
  fi
}

install_rust() {
  log 'installing Rust with rustup (no cargo on the PATH)'
  curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --profile minimal -c clippy -c rustfmt \
    || fail "failed to download rustup; install Rust $MINIMUM_RUST_VERSION or later yourself (https://rustup.rs)"
}

check_rust_version() {
  local version
  version=$(rustc --version | cut -d ' ' -f 2)
  printf '%s\n' "$MINIMUM_RUST_VERSION" "$version" | sort --version-sort --check=quiet \
    || fail "rustc $version is older than $MINIMUM_RUST_VERSION; run: rustup update stable"
}

[ $# -gt 0 ] || fail "usage: scripts/setup.sh GROUP...; the groups are: ${KNOWN_GROUPS[*]}"
run_groups "$@"
[ ${#missing_apt_packages[@]} = 0 ] || install_missing_packages

if [[ " $* " == *' build '* ]]; then
  has_program cargo || install_rust
  check_rust_version
fi
