#!/usr/bin/env bash
# Checks the shell scripts with ShellCheck. Exits with 75, a skip, if ShellCheck is not installed.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/environment.sh
export PATH="$TRIREME_PEERS/shellcheck:$PATH"

if ! command -v shellcheck > /dev/null; then
  echo 'shell scripts: skipped, because ShellCheck is not installed; scripts/peers.sh downloads it on x86-64'
  exit 75
fi
find . \( -path ./.git -o -path ./target \) -prune -o -name '*.sh' -print0 | xargs -0 shellcheck --severity warning
