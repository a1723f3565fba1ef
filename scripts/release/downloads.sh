# shellcheck shell=bash disable=SC2034
# Functions that download and unpack third-party software. None needs root or changes the machine. Source this file.
source "$(dirname "${BASH_SOURCE[0]}")/../environment.sh"
PEERS=$(realpath --canonicalize-missing --no-symlinks "$TRIREME_PEERS")

case $(uname -m) in
  x86_64) DEBIAN_ARCHITECTURE=amd64 ;;
  aarch64) DEBIAN_ARCHITECTURE=arm64 ;;
  *) DEBIAN_ARCHITECTURE=$(uname -m) ;;
esac

# Usage: create_once DIRECTORY COMMAND...
# Runs the command in a new directory, which gets its name only if the command succeeds. Concurrent callers wait.
create_once() {
  [ ! -d "$1" ] || return 0
  mkdir -p "$(dirname "$1")"
  (
    flock 9
    [ ! -d "$1" ] || exit 0
    rm -rf "$1.partial"
    mkdir "$1.partial"
    cd "$1.partial" || exit
    "${@:2}"
    mv "$1.partial" "$1"
  ) 9> "$1.lock"
}

# Usage: download SHA256 URL FILE
download() {
  curl -fsSL --retry 3 -o "$3" "$2"
  sha256sum --check --quiet <<< "$1  $3"
}

# Usage: unpack_conda_package SHA256 SUBDIR/PACKAGE [TAR_ARGUMENT...]
# Unpacks a conda-forge package, or the named members, into the current directory.
unpack_conda_package() {
  download "$1" "https://conda.anaconda.org/conda-forge/$2.conda" package.conda
  python3 -m zipfile -e package.conda package
  tar --zstd --no-same-owner -xf package/pkg-*.tar.zst "${@:3}"
  rm -r package package.conda
}

# Unpacks conda-forge packages into the current directory. Each line of the input has a SHA-256 and a package.
unpack_conda_packages() {
  local sum package
  while read -r sum package; do
    unpack_conda_package "$sum" "$package" --exclude share
  done
}

# Usage: unpack_deb FILE DIRECTORY
# Works like `dpkg -x`, but also on distributions without dpkg.
unpack_deb() {
  local member
  member=$(ar t "$1" | grep '^data\.tar')
  mkdir -p "$2"
  ar x "$1" "$member"
  tar --no-same-owner --keep-directory-symlink -xf "$member" -C "$2"
  rm "$member"
}

# Usage: private_apt ARCH PROGRAM ARGUMENT...
# Runs apt-get or apt-cache with its state in ./apt, so that the machine's package database does not change.
private_apt() {
  mkdir -p apt/{lists,archives}/partial
  touch apt/status
  # The machine's hooks would update the machine's caches.
  printf '#clear APT::Update::%s;\n' Pre-Invoke Post-Invoke Post-Invoke-Success > apt/no-hooks.conf
  "$2" -c apt/no-hooks.conf -o Acquire::Languages=none \
    -o "APT::Architecture=$1" -o "APT::Architectures=$1" -o "APT::Sandbox::User=$(id -un)" \
    -o "Dir::State=$PWD/apt" -o "Dir::State::status=$PWD/apt/status" -o "Dir::Cache=$PWD/apt" "${@:3}"
}

# Usage: unpack_debian_packages ARCH DIRECTORY PACKAGE...
# Unpacks packages of the machine's distribution, without their dependencies.
unpack_debian_packages() {
  local package
  private_apt "$1" apt-get -qq update
  private_apt "$1" apt-get -qq download "${@:3}"
  for package in ./*.deb; do
    unpack_deb "$package" "$2"
  done
  rm -r apt ./*.deb
}

# Usage: unpack_with_missing_dependencies DIRECTORY PACKAGE...
# Unpacks packages of the machine's distribution, and those of their dependencies that are not installed.
unpack_with_missing_dependencies() {
  local package
  private_apt "$DEBIAN_ARCHITECTURE" apt-get -qq update
  cp /var/lib/dpkg/status apt/status
  private_apt "$DEBIAN_ARCHITECTURE" apt-get -qq install --download-only --reinstall --no-install-recommends "${@:2}"
  for package in apt/archives/*.deb; do
    unpack_deb "$package" "$1"
  done
  rm -r apt
}

# Usage: unpack_from_debian_suite SUITE DIRECTORY PACKAGE...
# Unpacks packages of a Debian suite on any distribution. Of their dependencies, only Go sources are included.
unpack_from_debian_suite() {
  local archive=https://deb.debian.org/debian
  local file sum
  curl -fsSL --retry 3 -o Packages.xz "$archive/dists/$1/main/binary-$DEBIAN_ARCHITECTURE/Packages.xz"
  xz --decompress --stdout Packages.xz | awk -v wanted="${*:3}" '
    function visit(names, pattern,    all, i) {
      split(names, all, /[ ,]+/)
      for (i in all) if (all[i] ~ pattern && all[i] in file && !seen[all[i]]++) {
        print file[all[i]], sum[all[i]]
        visit(depends[all[i]], "^golang-.*-(dev|src)$")
      }
    }
    /^Package:/  { name = $2 }
    /^Depends:/  { depends[name] = $0 }
    /^Filename:/ { file[name] = $2 }
    /^SHA256:/   { sum[name] = $2 }
    END          { visit(wanted, ".") }
  ' | while read -r file sum; do
    download "$sum" "$archive/$file" package.deb
    unpack_deb package.deb "$2"
  done
  rm Packages.xz package.deb
}

# Usage: create_venv DIRECTORY REQUIREMENTS_FILE
# Creates a Python environment with exactly the pinned packages, and replaces it if the pins or Python have changed.
# An environment cannot be renamed, so the file `recipe`, which is written last, marks it as complete.
create_venv() {
  local recipe
  recipe=$(python3 --version && cat "$2")
  mkdir -p "$(dirname "$1")"
  (
    flock 9
    [ "$(cat "$1/recipe" 2> /dev/null)" != "$recipe" ] || exit 0
    echo "peers: installing the Python environment ${1##*/}"
    rm -f "$1/recipe"
    python3 -m venv --clear "$1"
    # The constraints pin the tools that build a package without a wheel. The second variable is for pip 25.3 and later.
    PIP_CONSTRAINT=$2 PIP_BUILD_CONSTRAINT=$2 \
      "$1/bin/pip" install --quiet --disable-pip-version-check --no-deps --requirement "$2"
    echo "$recipe" > "$1/recipe"
  ) 9> "$1.lock"
}

use_arm64_toolchain() {
  local target=aarch64-unknown-linux-gnu
  [ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target"
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
  export PKG_CONFIG_ALLOW_CROSS=1
  # RocksDB's C header needs only the compiler's own headers, so bindgen need not find those of the arm64 C library.
  export BINDGEN_EXTRA_CLANG_ARGS_aarch64_unknown_linux_gnu=-ffreestanding
}
