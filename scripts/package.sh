#!/usr/bin/env bash
# Builds a Debian package from binaries that use this distribution's shared libraries. For portable packages, see
# scripts/release.sh.
# Usage: scripts/package.sh [DIRECTORY [BINARIES]]
# BINARIES is the directory of the binaries to package. The default is that of the release profile.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/release/common.sh
built=${2:-$CARGO_TARGET_DIR/release}
target=$(realpath -m "${1:-$built/..}")
[[ -x $built/trireme && -x $built/simulation ]] || fail "$built lacks the binaries: run make simulator"

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
tree="$scratch/tree"
install -D -m 755 -t "$tree/usr/bin" "$built"/trireme{,-shim,-proxy}
install -s -m 755 "$built/simulation" "$tree/usr/bin/trireme-simulate"
stage_files "$tree" "$built/trireme"

# dpkg-shlibdeps must run inside a source package.
mkdir "$scratch/debian"
printf 'Source: trireme\n\nPackage: trireme\nArchitecture: any\n' > "$scratch/debian/control"
depends=$(cd "$scratch" && dpkg-shlibdeps -O -e"$tree/usr/bin/trireme" 2>/dev/null | sed 's/^shlibs:Depends=//')

file="$target/trireme_${VERSION}_$HOST_ARCHITECTURE.deb"
mkdir -p "$target"
build_deb "$tree" "$HOST_ARCHITECTURE" "$depends" "$file"
echo "package: built $file; install it with: sudo apt-get install $file"
