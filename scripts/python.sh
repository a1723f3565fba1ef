#!/usr/bin/env bash
# Usage: scripts/python.sh install|lint
#   install  Builds the package in clients/python, and installs it for the gRPC end-to-end test, which runs its tests.
#   lint     Runs the linter and the type checker on the package and on the Python scripts, and checks that the
#            generated protobuf files are current.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/release/downloads.sh
venv="$PEERS/trireme-python"

# Builds the wheel from a copy of the package, so that the checkout stays clean. The wheel is built from the source
# archive, which tests both. The build tools are the pinned ones in the environment.
build_package() {
  cp -rL clients/python "$work/package"
  if ! python -m build --no-isolation "$work/package" > "$work/build.log" 2>&1; then
    cat "$work/build.log" >&2
    exit 1
  fi
}

install_package() {
  build_package
  pip install --quiet --disable-pip-version-check --no-deps --force-reinstall "$work"/package/dist/*.whl
  # Fails if trireme-python.in lacks a dependency of the package.
  pip check --disable-pip-version-check
}

lint_test_scripts() {
  local config=tests/apiserver-parity/pyproject.toml
  local scripts=(tests/e2e/tests/e2e/{extensions,import}/*.py cli/src/import/datastore/generate.py)
  (
    cd tests/apiserver-parity
    ruff check
    ruff format --check
    mypy .
  )
  ruff check --config "$config" "${scripts[@]}"
  ruff format --check --config "$config" "${scripts[@]}"
  mypy --config-file "$config" "${scripts[@]}"
}

# The generators and the scripts are checked with the package's settings.
lint_package() {
  build_package
  cp proto/generate_k8s.py lib/rules/src/openapi/enums.py scripts/{build_site,release/trace_functions}.py "$work/package"
  (
    cd "$work/package"
    ruff check
    ruff format --check
    mypy setup.py build_site.py enums.py generate_k8s.py trace_functions.py
    # Only the wheel has the generated modules.
    python -m zipfile -e dist/*.whl .
    mypy trireme
  )
}

lint() {
  python proto/generate_k8s.py --check
  lint_test_scripts
  lint_package
}

case ${1:-} in
  install) action=install_package ;;
  lint) action=lint ;;
  *)
    echo 'usage: scripts/python.sh install|lint' >&2
    exit 1
    ;;
esac

create_venv "$venv" "$PWD/scripts/peers/python/trireme-python.txt"
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
export PATH="$venv/bin:$PATH" RUFF_NO_CACHE=true MYPY_CACHE_DIR="$work/cache"
"$action"
