#!/usr/bin/env bash
# Fuzzes the properties in tests/fuzz/properties with cargo-fuzz, one per CPU core at a time. Starts from the
# committed corpus and the corpus of earlier local runs.
# Usage: scripts/fuzz.sh [SECONDS [PROPERTY...]]
# Failing inputs are saved in ~/.cache/trireme/fuzz/finds/PROPERTY. Add them to tests/fuzz/corpus/PROPERTY with the
# fix.
# Uses AddressSanitizer if a nightly compiler is installed. Exits with 75 (skipped) if cargo-fuzz cannot be
# installed; `make test` checks the same properties with seeded inputs.
set -euo pipefail
cd "$(dirname "$0")/.."
version=0.13.2
seconds=${1:-60}
[ $# -eq 0 ] || shift
tools="$HOME/.cache/trireme/tools"
fuzz_dir="$HOME/.cache/trireme/fuzz"
export PATH="$HOME/.cargo/bin:$tools/bin:$PATH"

skip() { printf 'fuzz: skipped: %s\n' "$*" >&2; exit 75; }
build=(cargo fuzz build --sanitizer none)
if rustup toolchain list 2>/dev/null | grep '^nightly' > /dev/null; then
  build=(cargo +nightly fuzz build)
else
  echo 'fuzz: running without AddressSanitizer, which needs a nightly compiler (rustup toolchain install nightly)'
fi
if ! "$tools/bin/cargo-fuzz" --version 2>/dev/null | grep -x "cargo-fuzz $version" > /dev/null; then
  echo "fuzz: installing cargo-fuzz $version into $tools"
  CARGO_TARGET_DIR="$tools/target" cargo install cargo-fuzz --version "$version" --locked --quiet --force --root "$tools" \
    || skip "failed to install cargo-fuzz; run: cargo install cargo-fuzz --version $version --locked --root $tools"
  rm -rf "$tools/target"
fi

# Use the workspace's dependency versions. Cargo adds the crates that only the libFuzzer binary needs.
cp Cargo.lock tests/fuzz/Cargo.lock
export CARGO_TARGET_DIR="$fuzz_dir/target"
[ $# -gt 0 ] || mapfile -t properties < <(ls tests/fuzz/corpus)
[ $# -eq 0 ] || properties=("$@")
begin=$SECONDS
(cd tests/fuzz/properties && "${build[@]}" --fuzz-dir .. properties 2>&1) | sed -n '/^error/,$p'
echo "fuzz: built in $((SECONDS - begin)) s"
binary=$(ls -t "$CARGO_TARGET_DIR"/*/release/properties | head -n 1)
corpus="$PWD/tests/fuzz/corpus"

# Fuzzes one property and prints the result in a single write, so that parallel output does not interleave.
fuzz_property() {
  local property="$1" log="$fuzz_dir/$1.log" status=0
  mkdir -p "$fuzz_dir/corpus/$property" "$fuzz_dir/finds/$property"
  # The hang timeout is several times the usual limit, because other processes may compete for the CPU.
  TRIREME_PROPERTY="$property" "$binary" "$fuzz_dir/corpus/$property" "$corpus/$property" \
    -max_total_time="$seconds" -max_len=4096 -timeout=60 -rss_limit_mb=2048 -print_final_stats=1 \
    -artifact_prefix="$fuzz_dir/finds/$property/" >"$log" 2>&1 || status=$?
  if [ "$status" = 0 ]; then
    printf 'fuzz: %-14s passed %9s inputs, %s\n' "$property" \
      "$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")" \
      "$(sed -n 's/^.*DONE *\(cov: [0-9]* ft: [0-9]*\).*$/\1/p' "$log")"
  else
    printf '%s\nfuzz: %s: FAILED; the failing input is in %s\n' "$(tail -n 40 "$log")" "$property" "$fuzz_dir/finds/$property"
  fi
  return "$status"
}

failed=0
running=0
for property in "${properties[@]}"; do
  if [ "$running" -ge "$(nproc)" ]; then
    wait -n || failed=$((failed + 1))
    running=$((running - 1))
  fi
  fuzz_property "$property" &
  running=$((running + 1))
done
while [ "$running" -gt 0 ]; do
  wait -n || failed=$((failed + 1))
  running=$((running - 1))
done
[ "$failed" -eq 0 ] || { echo "fuzz: $failed of ${#properties[@]} properties failed"; exit 1; }
echo "fuzz: ${#properties[@]} properties passed"
