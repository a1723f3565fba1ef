# shellcheck shell=bash
# The directories and the functions that the build and test scripts share. Source this file.

# The target directory is outside the checkout so that clones share build artifacts.
export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-$HOME/.cache/trireme/target}"
export TRIREME_PEERS="${TRIREME_PEERS:-$HOME/.cache/trireme/peers}"
export TRIREME_RELEASE_CACHE="${TRIREME_RELEASE_CACHE:-$HOME/.cache/trireme/releases}"
export PATH="$TRIREME_PEERS/bin:$HOME/.cargo/bin:$PATH:/usr/sbin:/sbin"

# Runs a command as root, with the PATH and the variables of Trireme, the tests and HTTP proxies. The command gets root's
# HOME, so it leaves no files in the user's.
as_root() {
  if [ "$(id -u)" = 0 ]; then
    "$@"
    return
  fi
  if ! command -v sudo > /dev/null; then
    echo 'containers need root: run this as root, or install sudo' >&2
    return 1
  fi
  local variables
  variables=$(compgen -e | grep -iE '^(TRIREME_|CARGO_TARGET_DIR$|NEXTEST_|RUST_|UPDATE_GOLDEN$)|_proxy$' | paste -sd ,)
  sudo --set-home --preserve-env="$variables" env PATH="$PATH" "$@"
}

# Puts the LLVM tools that can read rustc's profiles on the PATH. Debian 12's are too old.
use_llvm_tools() {
  local version
  version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  PATH="$(rustc --print target-libdir)/../bin:$PATH"
  [[ $(llvm-profdata --version 2> /dev/null) == *"version $version."* ]] || rustup component add llvm-tools
}
