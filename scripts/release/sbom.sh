#!/usr/bin/env bash
# Writes a CycloneDX SBOM of what is linked into the binaries, and the licence texts of the third-party components.
# Build dependencies, procedural macros and the dependencies of tests are not linked, and are omitted.
# Usage: scripts/release/sbom.sh ARCH BINARIES SBOM_FILE LICENSES_FILE, with absolute paths
set -euo pipefail
cd "$(dirname "$0")/../.."
source scripts/release/common.sh
licenses_file=${4:?usage: sbom.sh ARCH BINARIES SBOM_FILE LICENSES_FILE}
architecture=$1
binaries=$2
sbom_file=$3
target="${MACHINE_TYPES[$architecture]}-unknown-linux-gnu"
rust_version=$(< "$binaries/rust-version")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# Maps the checksum of a licence text to the component under which it was printed.
declare -A printed_under=()

# `cargo metadata` alone would include the optional dependencies that only tests enable.
list_linked_crates() {
  cargo tree --locked --quiet --target "$target" -p trireme -p trireme-proxy -p simulation \
    --edges normal,no-proc-macro --prefix none | cut -d' ' -f1,2 | sort -u > "$work/linked"
  cargo metadata --locked --quiet --format-version 1 --filter-platform "$target" | jq --rawfile linked "$work/linked" '
    ($linked | split("\n")) as $names
    | [.packages[] | select("\(.name) v\(.version)" | IN($names[]))]
    # deny.toml has the same clarification.
    | map(if .name == "libyaml-safer" then .license //= "MIT" else . end)
    | map(.license |= (. // error("a linked crate declares no licence") | gsub(" */ *"; " OR ")))
    | sort_by(.name, .version)'
}

print_heading() {
  printf '\n================================================================================\n%s\nLicence: %s\n' "$1" "$2"
}

# Usage: print_text COMPONENT FILE
print_text() {
  local checksum
  checksum=$(sha256sum < "$2")
  if [ -n "${printed_under[$checksum]:-}" ]; then
    printf '\n--- %s: identical to %s\n' "${2##*/}" "${printed_under[$checksum]}"
  else
    printed_under[$checksum]="${2##*/} of $1"
    printf '\n--- %s\n\n' "${2##*/}"
    cat "$2"
  fi
}

# Usage: print_standard_text COMPONENT LICENSE AUTHORS
# For components that are published without a licence file.
print_standard_text() {
  echo "Authors: $3"
  case $2 in
    *' AND '*) fail "$1 has several licences, but no licence file" ;;
    *Apache-2.0*) print_text "$1" /usr/share/common-licenses/Apache-2.0 ;;
    MIT) print_text "$1" packaging/MIT.txt ;;
    *) fail "$1 has no licence file, and there is no standard text for $2" ;;
  esac
}

print_native_licenses() {
  local name version license path reference
  while IFS=$'\t' read -r name version license path; do
    print_heading "$name $version" "$license"
    print_text "$name" "$binaries/$path"
    # Debian's copyright files refer to texts that other distributions do not have.
    while read -r reference; do
      [ ! -f "$reference" ] || print_text "$name" "$reference"
    done < <(grep -o '/usr/share/common-licenses/[A-Za-z0-9.-]*[A-Za-z0-9]' "$binaries/$path" | sort -u)
  done < "$binaries/native-libraries.tsv"
}

print_crate_licenses() {
  local component license manifest authors files file
  jq -r '.[] | select(.source) | ["\(.name) \(.version)", .license, .manifest_path, (.authors | join(", "))] | @tsv' \
    "$work/crates.json" > "$work/crates.tsv"
  while IFS=$'\t' read -r component license manifest authors; do
    print_heading "$component" "$license"
    # Subdirectories have the licences of bundled code, such as mimalloc.
    mapfile -t files < <(find "${manifest%/*}" -type f -regextype posix-extended \
      -iregex '.*/((un)?licen[cs]e|copying|copyright|notice)[^/]*' ! -name '*.rs' | sort)
    for file in "${files[@]}"; do print_text "$component" "$file"; done
    [ ${#files[@]} -gt 0 ] || print_standard_text "$component" "$license" "${authors:-the authors of $component}"
  done < "$work/crates.tsv"
}

list_linked_crates > "$work/crates.json"
checksums=$(cd "$binaries" && sha256sum "${PROGRAMS[@]}")
jq --from-file scripts/release/sbom.jq --rawfile native "$binaries/native-libraries.tsv" --arg checksums "$checksums" \
  --arg version "$VERSION" --arg architecture "$architecture" --arg rust_version "$rust_version" \
  "$work/crates.json" > "$sbom_file"

{
  render packaging/third-party-notice.txt
  print_native_licenses
  print_heading "Rust standard library $rust_version" 'MIT OR Apache-2.0'
  print_standard_text 'the Rust standard library' 'MIT OR Apache-2.0' 'The Rust Project Developers'
  print_crate_licenses
} > "$licenses_file"
