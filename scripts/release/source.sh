#!/usr/bin/env bash
# Archives the sources of Trireme and of the installed libseccomp. Section 6 of the LGPL 2.1 requires both to be
# offered with the statically linked binaries, so that users can relink them.
# Usage: scripts/release/source.sh OUTPUT
set -euo pipefail
output=$(realpath "${1:?usage: source.sh OUTPUT}")
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
library_version=$(dpkg-query --show --showformat '${source:Version}' "libseccomp-dev:$HOST_ARCHITECTURE")
library_source="$CARGO_TARGET_DIR/library-sources/libseccomp-$library_version"

# Uses private package lists, because the host's apt configuration may have no deb-src entries.
download_library_source() {
  local apt=(apt-get -qq -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=-
    -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work/cache" -o "APT::Sandbox::User=$(id -un)")
  mkdir -p "$work"/{lists/partial,cache,download} "$(dirname "$library_source")"
  apt-cache madison libseccomp-dev | awk '{ sub("/", " ", $6); print "deb-src", $5, $6 }' | sort -u > "$work/sources.list"
  "${apt[@]}" update
  (cd "$work/download" && "${apt[@]}" source --download-only "libseccomp=$library_version" > /dev/null) \
    || fail "failed to download the source of libseccomp $library_version; run apt-get update, and upgrade libseccomp-dev"
  mv "$work/download" "$library_source"
}

[ -d "$library_source" ] || download_library_source
tree="$work/trireme-$VERSION"
mkdir -p "$tree/third-party"
# The binaries are built from the working tree, which can differ from HEAD.
git ls-files -z | tar --create --null --ignore-failed-read --files-from - | tar --extract --directory "$tree"
cp -r "$library_source" "$tree/third-party/libseccomp"
create_archive "$tree" "$output/trireme-$VERSION-source.tar.gz"
