#!/usr/bin/env bash
# Builds and checks the artifacts of a release, and replaces $CARGO_TARGET_DIR/artifacts with them.
# Usage: scripts/release.sh [ARCH...]
# ARCH is amd64 or arm64; the default is both. Optional variables:
#   MAINTAINER    the packages' maintainer, as "NAME <ADDRESS>"
#   DOWNLOAD_URL  the URL of the directory in which the artifacts will be published, which install.sh uses by default
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/release/common.sh
[ $# -gt 0 ] || set -- amd64 arm64
for architecture in "$@"; do check_architecture "$architecture"; done
for tool in jq readelf rpmbuild; do
  command -v "$tool" > /dev/null || fail "$tool is not installed"
done

shipped="$CARGO_TARGET_DIR/shipped"
artifacts="$CARGO_TARGET_DIR/artifacts"
output="$artifacts.partial"
rm -rf "$output"
mkdir -p "$output"

# The host's binary generates the completions and man pages of every architecture.
scripts/release/binaries.sh "$HOST_ARCHITECTURE"
host_trireme="$shipped/$HOST_ARCHITECTURE/trireme"
[ "$("$host_trireme" --version | cut -d' ' -f2)" = "$VERSION" ] || fail "$host_trireme is not version $VERSION"
scripts/release/source.sh "$output"

for architecture in "$@"; do
  [ "$architecture" = "$HOST_ARCHITECTURE" ] || scripts/release/binaries.sh "$architecture"
  scripts/release/assemble.sh "$architecture" "$shipped/$architecture" "$output" "$host_trireme"
  scripts/release/check-portability.sh "$architecture" "$output"
  [ "$architecture" != "$HOST_ARCHITECTURE" ] || scripts/release/check-image.sh "$output"
done

rm -rf "$artifacts"
mv "$output" "$artifacts"
echo "release: the artifacts of $VERSION are in $artifacts"
(cd "$artifacts" && du -h --apparent-size -- *)
