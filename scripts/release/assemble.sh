#!/usr/bin/env bash
# Assembles one architecture's tarball, .deb, .rpm, simulator image, SBOM and licence file from the output of binaries.sh.
# Also writes install.sh, and SHA256SUMS for everything in OUTPUT.
# Usage: scripts/release/assemble.sh ARCH BINARIES OUTPUT [HOST_TRIREME]
# HOST_TRIREME is a trireme binary that runs on this machine. The default is the one in BINARIES.
set -euo pipefail
output=$(realpath -m "${3:?usage: assemble.sh ARCH BINARIES OUTPUT [HOST_TRIREME]}")
architecture=$1
binaries=$(realpath "$2")
host_trireme=$(realpath "${4:-$binaries/trireme}")
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
check_architecture "$architecture"
[[ ${DOWNLOAD_URL:-} != *[\'[:space:]]* ]] || fail 'DOWNLOAD_URL must not contain quotes or whitespace'

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree="$work/tree"
name="trireme-$VERSION-linux-$architecture"

build_rpm() {
  rpmbuild -bb --quiet --target "${MACHINE_TYPES[$architecture]}-linux" \
    --define "_topdir $work/rpm" --define "_dbpath $work/rpm/database" --define '_buildhost localhost' \
    --define 'use_source_date_epoch_as_buildtime 1' --define 'clamp_mtime_to_source_date_epoch 1' \
    --define "trireme_version $VERSION" --define "glibc_version $MIN_GLIBC" --define "staged_tree $tree" \
    packaging/trireme.spec > /dev/null
  mv "$work"/rpm/RPMS/*/*.rpm "$output"
}

# The tarball is the staged /usr, relocated to /usr/local.
build_tarball() {
  local root="$work/$name"
  cp -al "$tree/usr" "$root"
  install -m 755 -t "$root/bin" packaging/trireme-uninstall
  install -D -m 755 -t "$root/share/trireme/scripts" packaging/{postinst,prerm,postrm}
  sed -i 's|/usr/|/usr/local/|g' "$root"/lib/systemd/system/* "$root"/share/trireme/scripts/postinst

  touch "$root/share/trireme/files"
  find "$root" -type f -printf '%P\n' | sort > "$root/share/trireme/files"
  create_archive "$root" "$output/$name.tar.gz"
}

mkdir -p "$output"
scripts/release/sbom.sh "$architecture" "$binaries" "$output/$name.cdx.json" "$output/$name-licenses.txt"
install -D -m 755 -t "$tree/usr/bin" "${PROGRAMS[@]/#/$binaries/}"
stage_files "$tree" "$host_trireme"
install -m 644 "$output/$name.cdx.json" "$tree/usr/share/trireme/sbom.cdx.json"
install -m 644 "$output/$name-licenses.txt" "$tree/usr/share/licenses/trireme/THIRD-PARTY"

build_deb "$tree" "$architecture" "libc6 (>= $MIN_GLIBC)" "$output/trireme_${VERSION}_$architecture.deb" -z9
build_rpm
build_tarball
scripts/release/image.sh "$architecture" "$tree" "$output"
render packaging/install.sh "GLIBC=$MIN_GLIBC" "DOWNLOAD_URL=${DOWNLOAD_URL:-}" > "$output/install.sh"
chmod 755 "$output/install.sh"
(cd "$output" && sha256sum install.sh trireme* > SHA256SUMS)
