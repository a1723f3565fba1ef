#!/usr/bin/env bash
# One target directory serves all checkouts, and cargo judges what it compiled by the age of the sources alone: what
# another checkout built would be taken for this one's, or all of it would be compiled again because a fresh clone's
# files are new. So where another checkout built last, files that are what they were there get the age that they had
# there, and all others that of now.
# That wants to be sure of what was compiled from: where cargo was called by hand since the scripts' last build, the
# workspace's own crates are compiled again; dependencies stay.
# Usage: scripts/checkout.sh [built]; `built` says that a build of the scripts has ended.
set -euo pipefail
cd "$(dirname "$0")/.."
target="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}"
place="$target/checkout"
sources="$target/sources"
built="$target/built"
# Another checkout may have come into the place of this one.
here="$PWD $(stat -c '%i %W' .)"
mkdir -p "$target"

# What each file holds and each directory lists, its age, and its path.
list() {
  find . \( -path ./.git -o -path ./target \) -prune -o -type f -print0 | sort -z > "$target/files"
  paste -d ' ' <(xargs -0 sha256sum -- < "$target/files" | cut -c 1-64) <(xargs -0 stat -c '%.9Y %n' -- < "$target/files")
  rm "$target/files"
  find . \( -path ./.git -o -path ./target \) -prune -o -type d -print | sort | while read -r directory; do
    # An empty directory has no line for grep to find.
    names=$(ls -A "$directory" | { grep -vx 'target' || true; } | sha256sum | cut -c 1-64)
    echo "$names $(stat -c '%.9Y %n' "$directory")"
  done
}

if [ "${1:-}" = built ]; then
  # Not where sources were changed meanwhile: nobody knows which of them the compiler read.
  if [ "$(cat "$place" 2>/dev/null)" = "$here" ]; then
    list > "$sources.now"
    if cmp -s "$sources.now" "$sources"; then touch "$built"; fi
    rm "$sources.now"
  fi
  exit 0
fi

last=$(cat "$place" 2>/dev/null || true)
if [ -n "$last" ] && [ "$last" != "$here" ]; then
  own=$(find . -name Cargo.toml -not -path './target/*' -not -path ./Cargo.toml -exec sed -n 's/^name = "\(.*\)"$/\1/p;/^\[dep/q' {} \; | sort -u)
  by_hand=yes
  if [ -e "$built" ] && [ -e "$sources" ]; then
    by_hand=$(find "$target"/*/.fingerprint -mindepth 2 -newer "$built" -printf '%h\n' 2>/dev/null \
      | sed 's|.*/||; s/-[0-9a-f]*$//' | sort -u | grep -Fx -m 1 -f <(echo "$own") || true)
  fi
  if [ -n "$by_hand" ]; then
    echo "build: ${last%% *} built here last; the workspace's own crates are compiled again"
    for package in $own; do rm -rf "$target"/*/.fingerprint/"$package"-*; done
  else
    echo "build: ${last%% *} built here last; what is the same here is not compiled again"
    list | awk 'NR == FNR { age[$1 " " $3] = $2; next } { print (($1 " " $3) in age ? "@" age[$1 " " $3] : "now"), $3 }' "$sources" - \
      | while read -r age path; do touch -d "$age" -- "$path"; done
    # These hold the path of where they were compiled.
    [ "${last%% *}" = "$PWD" ] || grep -rlZ --include='*.rs' --exclude-dir=target 'env!("CARGO_MANIFEST_DIR")' . | xargs -0r touch --
  fi
fi
# The commit that cli/build.rs recorded may be another checkout's, whatever the age of the files in .git.
commit=$(git --git-dir=.git rev-parse --verify --quiet HEAD 2>/dev/null || true)
for output in "$target"/*/build/trireme-*/output; do
  if grep -qs '^cargo:rustc-env=TRIREME_COMMIT=' "$output" && ! grep -qx "cargo:rustc-env=TRIREME_COMMIT=${commit:0:12}" "$output"; then
    run=${output%/output}
    rm -rf "${run%/build/*}/.fingerprint/${run##*/}"
  fi
done
rm -f "$built"
printf '%s\n' "$here" > "$place"
list > "$sources"
