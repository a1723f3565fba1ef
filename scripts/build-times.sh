#!/usr/bin/env bash
# Measures a clean build: builds into an empty directory and prints CPU seconds per crate, highest first. CPU time
# is largely independent of other load on the machine; the wall-clock totals are not.
# Usage: scripts/build-times.sh [product|release|tests|lints|-p CRATE...]...
# `product` is the build of `make up`, and `release` is the optimized build.
# Each step reuses the artifacts of the previous steps. Set TRIREME_TIMES_DIR to choose the target directory and
# keep it, including cargo's timing reports (cargo-timings/).
set -euo pipefail

# When invoked as RUSTC_WRAPPER, run the compiler unchanged and log its CPU time.
if [ -n "${TRIREME_TIMES_LOG:-}" ]; then
  name='' kind=''
  for argument in "$@"; do
    case "$argument" in
      --test) kind=' (test)' ;;
      --emit=*link*) ;;
      --emit=*) kind=' (checked)' ;;
    esac
    [ "$name" != next ] || name=$argument
    [ "$argument" != --crate-name ] || name=next
  done
  [ -n "$name" ] || exec "$@"
  exec {out}>&1 {err}>&2
  status=0
  TIMEFORMAT='%U %S'
  # shellcheck disable=SC2261 # `out` and `err` are file descriptors.
  elapsed=$({ time "$@" >&"$out" 2>&"$err"; } 2>&1) || status=$?
  printf '%s %s%s\n' "$elapsed" "$name" "$kind" >> "$TRIREME_TIMES_LOG"
  exit "$status"
fi

cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
if [ -n "${TRIREME_TIMES_DIR:-}" ]; then
  mkdir -p "$TRIREME_TIMES_DIR"
  export CARGO_TARGET_DIR="$TRIREME_TIMES_DIR"
else
  CARGO_TARGET_DIR=$(mktemp -d)
  export CARGO_TARGET_DIR
  trap 'rm -rf "$CARGO_TARGET_DIR"' EXIT
fi
log="$CARGO_TARGET_DIR/times"
wrapper="$PWD/scripts/build-times.sh"

# Usage: step NAME COMMAND...
step() {
  local name=$1 begin=$SECONDS; shift
  : > "$log"
  TRIREME_TIMES_LOG="$log" RUSTC_WRAPPER="$wrapper" "$@"
  awk -v name="$name" -v elapsed="$((SECONDS - begin))" -v cores="$(nproc)" '
    { cpu = $1 + $2; sum += cpu; $1 = ""; $2 = ""; by[$0] += cpu; units[$0]++ }
    END {
      for (crate in by) printf "%8.1f %s%s\n", by[crate], crate, (units[crate] > 1 ? " (" units[crate] " times)" : "") | "sort -rn"
      close("sort -rn")
      printf "%s: %d crates, %d s of compiler CPU time, %d s elapsed on %d cores\n\n", name, NR, sum, elapsed, cores
    }' "$log"
}

[ $# -gt 0 ] || set -- product
while [ $# -gt 0 ]; do
  case "$1" in
    product) step product scripts/build.sh product dev ;;
    release) step release scripts/build.sh product release ;;
    tests) step tests scripts/build.sh tests dev ;;
    lints) step lints cargo clippy --locked --workspace --all-targets ;;
    -p) shift; step "$1" cargo build --locked -p "$1" ;;
    *) echo "build-times: unknown step $1; expected one of: product release tests lints -p CRATE" >&2; exit 1 ;;
  esac
  shift
done
