#!/usr/bin/env bash
# Installs the programs by cargo alone from this checkout's last commit, as docs/getting-started/installation.md says, and runs a cluster with
# them elsewhere.
# Usage: scripts/installed.sh
set -euo pipefail
cd "$(dirname "$0")/.."
checkout=$PWD
elsewhere=$(mktemp -d /var/tmp/trireme-installed-XXXXXX)
program="$elsewhere/bin/trireme"
remove() {
  if [ -x "$program" ]; then "$program" down --data "$elsewhere/up" > /dev/null; fi
  rm -rf "$elsewhere"
}
trap remove EXIT
cd "$elsewhere"
ROCKSDB_LIB_DIR="/usr/lib/$(gcc -dumpmachine)" \
  cargo install --locked --git "file://$checkout" trireme trireme-proxy --root "$elsewhere"
if [[ $(ldd "$program") == *librocksdb* ]]; then
  echo "installed: $("$program" --version), with the distribution's RocksDB"
else
  echo 'installed: the distribution has a RocksDB, and the program brought its own' >&2; exit 1
fi
"$program" up --data "$elsewhere/up" --servers 1 --nodes 1
