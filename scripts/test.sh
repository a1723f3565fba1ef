#!/usr/bin/env bash
# Everything that CI runs, part by part, with a table of what ran and how long it took at the end.
# Usage: scripts/test.sh [long]
set -uo pipefail
cd "$(dirname "$0")/.."
export PATH="$HOME/.cargo/bin:$PATH"
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}"
export CARGO_TERM_COLOR=never
mode=${1:-short}

if [ "$(id -u)" != 0 ]; then
  command -v sudo >/dev/null 2>&1 || { echo 'test: containers need root; run as root or install sudo' >&2; exit 1; }
  exec sudo --preserve-env=CARGO_TARGET_DIR,HOME,PATH "$0" "$@"
fi

# Everything printed goes through one log too, so that the end can say again what went wrong.
log=$(mktemp)
aside=$(mktemp -d)
# shellcheck disable=SC2046
trap 'kill $(jobs -p) 2>/dev/null; rm -rf "$log" "$aside"' EXIT
exec 3>&1
exec > >(exec tee --ignore-interrupts "$log") 2>&1

names=() times=() results=()
failed=0 skipped=0
part() {
  local name=$1; shift
  printf '\n=== %s: %s\n' "$name" "$*"
  local begin=$SECONDS status=0
  "$@" || status=$?
  names+=("$name"); times+=($((SECONDS - begin)))
  if [ "$status" = 0 ]; then results+=(passed)
  elif [ "$status" = 75 ]; then results+=('skipped, see above'); skipped=$((skipped + 1))
  else results+=("FAILED ($status)"); failed=$((failed + 1)); fi
}

# Begins what leaves room for others beside it. `finished NAME` waits for it, and says what it said.
begin() {
  local name=$1; shift
  nice -n 10 "$@" > "$aside/$name" 2>&1 &
  echo $! > "$aside/$name.pid"
}
finished() {
  local status=0
  wait "$(cat "$aside/$1.pid")" || status=$?
  cat "$aside/$1"
  return "$status"
}

also=()
[ "$mode" != long ] || also=(long)
part 'set-up' scripts/setup.sh build run test "${also[@]}"
scripts/checkout.sh
begin peers scripts/peers.sh "$mode"
part 'format' cargo fmt --all --check
part 'clippy' cargo clippy --locked --release --workspace --all-targets -- -D warnings
part 'purity' cargo run --locked --release --quiet --package xtask -- tidy
part 'licences' cargo run --locked --release --quiet --package xtask -- licences
part 'build' scripts/build.sh tests
part 'stock clients' finished peers
part 'unit and property tests' scripts/programs.sh 3 regression_seeds --exclude e2e --exclude envoy-parity --tests --
begin simulation scripts/simulate.sh "$mode"
part 'Envoy parity' cargo test --locked --release --workspace --test envoy_parity --no-fail-fast -- --nocapture
part 'simulation' finished simulation
part 'end to end' scripts/programs.sh 3 'e2e_resource_budgets|e2e_upgrade' --test 'e2e_*' -- --test-threads=1 --nocapture
if [ "$mode" = long ]; then
  part 'end to end, long' cargo test --locked --release --workspace --test 'e2e_*' --no-fail-fast -- --test-threads=1 --nocapture --ignored
  part 'installed by cargo' scripts/installed.sh
  part 'fuzzing' scripts/fuzz.sh 45
  part 'measurements' scripts/bench.sh
fi

scripts/checkout.sh built

# What made parts fail, by the log: a panic's or an error's first lines, with the test's name where it is known. Parts
# that passed may have them too, as the oracle where it asked again.
failures() {
  local index bad='|'
  for index in "${!names[@]}"; do
    [[ ${results[$index]} != FAILED* ]] || bad+="${names[$index]}|"
  done
  awk -v bad="$bad" '
    /^=== /                { part = $0; sub(/^=== /, "", part); sub(/:.*/, "", part); shown = index(bad, "|" part "|") }
    !shown                 { next }
    /^(=== |test )/         { test = ""; left = 0 }
    /^---- .* stdout ----$/ { test = $2 ": " }
    /^(thread .* panicked at |Error: )|  DIFFERENT$/ { left = 3 }
    /^stack backtrace:/     { left = 0 }
    left > 0 && /[^ \t]/   { print part ": " test $0; left-- }
    /^error(\[|:)/         { left = 0; if (!/test failed, to rerun|target(s)? failed/) print part ": " $0 }
  ' "$log" | cut -c1-400 | head -n 40
}

# The rest is printed past the log, once all before it has gone through.
printf '\n%-28s %8s  %s\n' part seconds result
until grep -q '^part  *seconds  result$' "$log"; do sleep 0.05; done
exec >&3 2>&3
total=0
for index in "${!names[@]}"; do
  printf '%-28s %8d  %s\n' "${names[$index]}" "${times[$index]}" "${results[$index]}"
  total=$((total + times[index]))
done
printf '%-28s %8d\n' all "$total"
# Tests with a missing prerequisite report themselves through the crate in tests/skip.
mapfile -t skipped_tests < <(sed -n 's/^SKIPPED //p' "$log" | sort -u)
[ ${#skipped_tests[@]} = 0 ] || printf 'skipped: %s\n' "${skipped_tests[@]}"
[ "$failed" = 0 ] || failures
printf '%d passed, %d failed, %d skipped\n' $((${#names[@]} - failed - skipped)) "$failed" $((skipped + ${#skipped_tests[@]}))
[ "$failed" = 0 ]
