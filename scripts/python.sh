#!/usr/bin/env bash
# Builds the Python package outside the checkout, installs it next to the other test clients, and runs the linter and the
# type checker on it, on tests/apiserver-parity and on the import tests. e2e_grpc runs the package's tests.
set -euo pipefail
cd "$(dirname "$0")/.."
venv="${TRIREME_PEERS:-$HOME/.cache/trireme/peers}/trireme-python"
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
export PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_QUIET=1 RUFF_NO_CACHE=true MYPY_CACHE_DIR="$work/cache" PATH="$venv/bin:$PATH"
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
hash -r
# The linters are pinned, because a new release can add checks.
pip install build grpcio-reflection mypy==2.5.0 pytest pytest-timeout ruff==0.17.8 types-grpcio types-protobuf types-PyYAML types-setuptools
python proto/generate_k8s.py --check
(cd tests/apiserver-parity && ruff check && ruff format --check && mypy .)
lint_config=tests/apiserver-parity/pyproject.toml
test_scripts=(tests/e2e/tests/e2e_{extensions,import}/*.py cli/src/import/datastore/generate.py)
ruff check --config "$lint_config" "${test_scripts[@]}"
ruff format --check --config "$lint_config" "${test_scripts[@]}"
mypy --config-file "$lint_config" "${test_scripts[@]}"
cp -rL clients/python "$work/package"
cp proto/generate_k8s.py lib/rules/src/openapi/enums.py scripts/release/trace_functions.py "$work/package"
cd "$work/package"
ruff check
ruff format --check
# The wheel is built from the source archive, which tests both.
python -m build > ../build.log 2>&1 || { cat ../build.log; exit 1; }
pip uninstall --yes trireme 2> /dev/null
pip install dist/*.whl
mypy setup.py enums.py generate_k8s.py trace_functions.py
python -m zipfile -e dist/*.whl .
mypy trireme
