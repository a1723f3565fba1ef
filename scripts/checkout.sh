#!/usr/bin/env bash
# Makes it safe for several checkouts to share one target directory.
#
# Cargo detects changes by mtime only. It could therefore reuse another checkout's artifacts by mistake, or rebuild
# everything because the files of a fresh clone are new. If another checkout built last, this script gives identical
# files the mtime that they had there, and sets all other mtimes to the current time.
#
# This requires knowing which sources were compiled. If cargo was run manually since the last scripted build, the
# workspace crates are rebuilt. Dependencies are kept.
#
# Usage: scripts/checkout.sh [built]
# `built` records that a scripted build has finished.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/environment.sh
target=$CARGO_TARGET_DIR
owner_file="$target/checkout"
sources="$target/sources"
built="$target/built"
# Include the inode and birth time, because another checkout may have replaced this one at the same path.
here="$PWD $(stat -c '%i %W' .)"
mkdir -p "$target"
# Commands such as `make test` and `make lint` may run at the same time.
exec 9> "$target/checkout.lock"
flock 9

# Prints the content, mtime and path of every file and directory. The content is a hash, or the names of the entries.
list() {
  find . \( -path ./.git -o -path ./target \) -prune -o -type f -print0 | sort -z > "$target/files"
  paste -d ' ' <(xargs -0 sha256sum -- < "$target/files" | cut -c 1-64) <(xargs -0 stat -c '%.9Y %n' -- < "$target/files")
  rm "$target/files"
  find . \( -path ./.git -o -path ./target \) -prune -o -printf '%y %T@ %p\n' | LC_ALL=C sort -k 3 | awk '
    $1 == "d" { directories[++count] = $3; mtime[$3] = $2 }
    match($3, /\/[^\/]*$/) { parent = substr($3, 1, RSTART - 1); names[parent] = names[parent] substr($3, RSTART) }
    END { for (i = 1; i <= count; i++) print "/" names[directories[i]], mtime[directories[i]], directories[i] }'
}

if [ "${1:-}" = built ]; then
  # Record the build only if the sources are unchanged. Otherwise it is unknown which version the compiler read.
  if [ "$(cat "$owner_file" 2>/dev/null)" = "$here" ]; then
    list > "$sources.now"
    if cmp -s "$sources.now" "$sources"; then touch "$built"; fi
    rm "$sources.now"
  fi
  exit 0
fi

last=$(cat "$owner_file" 2>/dev/null || true)
if [ -n "$last" ] && [ "$last" != "$here" ]; then
  workspace_crates=$(find . -name Cargo.toml -not -path './target/*' -not -path ./Cargo.toml -exec sed -n 's/^name = "\(.*\)"$/\1/p;/^\[dep/q' {} \; | sort -u)
  manual_build=yes
  if [ -e "$built" ] && [ -e "$sources" ]; then
    manual_build=$(find "$target"/*/build -mindepth 4 -maxdepth 4 -path '*/fingerprint/*' -newer "$built" -printf '%P\n' 2>/dev/null \
      | cut -d / -f 1 | sort -u | grep -Fx -m 1 -f <(echo "$workspace_crates") || true)
  fi
  if [ -n "$manual_build" ]; then
    echo "build: the target directory was last used by ${last%% *}; rebuilding the workspace crates"
    for package in $workspace_crates; do rm -rf "$target"/*/build/"$package"/*/fingerprint; done
  else
    echo "build: the target directory was last used by ${last%% *}; reusing artifacts of unchanged files"
    list | awk 'NR == FNR { mtime[$1 " " $3] = $2; next } { print (($1 " " $3) in mtime ? "@" mtime[$1 " " $3] : "now"), $3 }' "$sources" - \
      | while read -r mtime path; do touch -d "$mtime" -- "$path"; done
    # These files embed the path of the checkout that compiled them.
    [ "${last%% *}" = "$PWD" ] || grep -rlZ --include='*.rs' --exclude-dir=target 'env!("CARGO_MANIFEST_DIR")' . | xargs -0r touch --
  fi
fi
# The commit recorded by cli/build.rs may belong to another checkout, regardless of the mtimes in .git.
commit=$(git --git-dir=.git rev-parse --verify --quiet HEAD 2>/dev/null || true)
for output in "$target"/*/build/trireme/*/run/stdout; do
  if grep -qs '^cargo:rustc-env=TRIREME_COMMIT=' "$output" && ! grep -qx "cargo:rustc-env=TRIREME_COMMIT=${commit:0:12}" "$output"; then
    rm -rf "${output%/run/stdout}/fingerprint"
  fi
done
rm -f "$built"
printf '%s\n' "$here" > "$owner_file"
list > "$sources"
