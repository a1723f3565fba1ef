#!/usr/bin/env bash
# A linker for rustc. It places the functions that the file $FUNCTION_ORDER lists next to each other, in that order.
# It also saves the inputs of `trireme` in the archive $LINK_INPUTS, for relink.sh.
set -euo pipefail

objects=()
for argument in "$@"; do
  [[ $argument != *.o ]] || objects+=("$argument")
  [[ ! $argument =~ /out/trireme$ ]] || export LLD_REPRODUCE=$LINK_INPUTS
done

symbols=$(mktemp)
trap 'rm -f "$symbols"' EXIT
# LTO appends ".llvm.HASH" to the names of the local functions that it shares between modules.
nm --quiet --defined-only --format=just-symbols "${objects[@]}" | awk '
  FILENAME == "-" { name = $0; sub(/\.llvm\..*/, "", name); symbols[name] = symbols[name] $0 "\n"; next }
  { printf "%s", symbols[$0]; delete symbols[$0] }
' - "$FUNCTION_ORDER" > "$symbols"

cc "$@" "-Wl,--symbol-ordering-file=$symbols,--no-warn-symbol-ordering"
