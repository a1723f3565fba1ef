#!/usr/bin/env bash
# Prints a directory that contains the binaries of an earlier release: trireme.zst and, from 0.1.0 on, trireme-shim.zst
# and trireme-proxy.zst. Builds them from Git history if necessary. Exits with 75, a skip, if they are unavailable.
#
# Usage: scripts/old-release.sh [--no-build] VERSION|COMMIT
#        scripts/old-release.sh --all               the directories of all earlier releases
#        scripts/old-release.sh --list              their versions, newest first
#        scripts/old-release.sh --commit VERSION    the commit of one of them
#
# TRIREME_RELEASES        prebuilt binaries, in one directory per version or commit
# TRIREME_RELEASE_CACHE   where built binaries are kept (default ~/.cache/trireme/releases)
# OLD_RELEASE_PROFILE     release (default) or dev; each has its own cache entries
# OLD_RELEASE_TARGET_DIR  Cargo's target directory (default: a temporary one). Do not name the checkout's target
#                         directory, because the build would replace its binaries.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/environment.sh
RELEASE_TABLE=docs/operations/upgrades.md
SKIPPED=75
prebuilt=${TRIREME_RELEASES:-}
cache=$(realpath -m "$TRIREME_RELEASE_CACHE")
profile=${OLD_RELEASE_PROFILE:-release}

log() { echo "old-release: $*" >&2; }
fail() { log "$@"; exit 1; }
skip() { log "$@"; exit "$SKIPPED"; }

# Prints the version and the commit of each earlier release.
releases() {
  awk '
    /^## / { in_table = ($0 == "## Releases") }
    in_table && $1 == "|" && $4 ~ /^`[0-9a-f]+`$/ { gsub(/`/, "", $4); print $2, $4 }
  ' "$RELEASE_TABLE" | grep . || fail "found no releases in $RELEASE_TABLE"
}

# Prints the commit of a version, or nothing if the table does not list one.
commit_of() {
  releases | awk -v version="$1" '$1 == version { print $2 }'
}

# Builds a commit with the package selection of its own scripts/build.sh, and moves the binaries to a new directory.
build() {
  local commit=$1 destination=$2
  local libraries target binaries selection binary
  libraries="/usr/lib/$(gcc -dumpmachine)"
  [ -e "$libraries/librocksdb.so" ] || skip 'earlier releases link the system RocksDB, which is missing; run make setup'

  work=$(mktemp -d "$cache/build.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  target=$(realpath -m "${OLD_RELEASE_TARGET_DIR:-$work/target}")
  # An archive of the sources is not enough: the build reads the commit for `trireme --version` from .git.
  git clone --quiet --shared --no-checkout . "$work/source"
  git -C "$work/source" checkout --quiet --detach "$commit"

  if grep -q trireme-shim "$work/source/cli/Cargo.toml"; then
    binaries=(trireme trireme-shim trireme-proxy)
    selection=(-p trireme -p trireme-proxy)
  else
    # Release 0.1.0-alpha is a single binary with the features of the whole workspace.
    binaries=(trireme)
    selection=(--workspace --bin trireme)
  fi
  (
    cd "$work/source"
    export ROCKSDB_LIB_DIR="$libraries"
    # Release 0.3.0 and earlier use the system's header. Later `rocksdb` crates wrap functions that it lacks.
    if grep -q '^rocksdb = .*=0\.20\.' Cargo.toml; then
      export ROCKSDB_INCLUDE_DIR=/usr/include
    fi
    export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG_ASSERTIONS=false
    CARGO_TARGET_DIR=$target cargo build --locked --profile "$profile" "${selection[@]}"
  )

  mkdir "$work/packed"
  for binary in "${binaries[@]}"; do
    strip -o "$work/$binary" "$target/${profile/dev/debug}/$binary"
    zstd --quiet -o "$work/packed/$binary.zst" "$work/$binary"
  done
  mv -T "$work/packed" "$destination"
}

# Arguments: a version or a commit, and whether to build missing binaries (true or false).
print_directory() {
  local release=$1 may_build=$2
  local commit name cached
  commit=$(commit_of "$release")
  if [ -z "$commit" ]; then
    [[ $release =~ ^[0-9a-f]{7,40}$ ]] || fail "$release is neither a commit hash nor an earlier release in $RELEASE_TABLE"
    commit=$release
  fi

  for name in "$release" "$commit"; do
    if [ -n "$prebuilt" ] && [ -e "$prebuilt/$name/trireme.zst" ]; then
      realpath "$prebuilt/$name"
      return
    fi
  done

  cached="$cache/$commit-$profile"
  if [ ! -d "$cached" ]; then
    "$may_build" || skip "the binaries of $release are missing; build them with scripts/old-release.sh $release"
    git --git-dir=.git cat-file -e "$commit^{commit}" 2> /dev/null ||
      skip "cannot build $release, because this checkout lacks commit $commit; in a shallow clone, run git fetch --unshallow"
    mkdir -p "$cache"
    exec 9> "$cache/lock"
    flock 9
    # Another process may have built the release while this one waited for the lock.
    if [ ! -d "$cached" ]; then
      log "building $release with the $profile profile"
      build "$commit" "$cached" >&2
    fi
  fi
  echo "$cached"
}

# An unavailable release does not prevent building the others.
print_all_directories() {
  local versions version status=0
  versions=$(releases | cut -d ' ' -f 1)
  for version in $versions; do
    scripts/old-release.sh "$version" || status=$?
    [ "$status" = 0 ] || [ "$status" = "$SKIPPED" ] || break
  done
  return "$status"
}

[[ $profile =~ ^(dev|release)$ ]] || fail "unknown profile $profile; expected dev or release"
case "$#:${1:-}" in
  1:--all) print_all_directories ;;
  1:--list) releases | cut -d ' ' -f 1 ;;
  2:--commit) commit_of "$2" | grep . || fail "$RELEASE_TABLE lists no commit for $2" ;;
  2:--no-build) print_directory "$2" false ;;
  1:[!-]*) print_directory "$1" true ;;
  *) fail 'usage: scripts/old-release.sh [--no-build] VERSION|COMMIT, --all, --list or --commit VERSION' ;;
esac
