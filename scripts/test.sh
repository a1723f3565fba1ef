#!/usr/bin/env bash
# Runs one tier of the tests, and prints the result and the duration of each step. See "Tests" in CONTRIBUTING.md.
# Usage: scripts/test.sh quick | lint | e2e | targets | long [SUITE]
set -uo pipefail
cd "$(dirname "$0")/.." || exit
source scripts/environment.sh
source scripts/steps.sh
source scripts/suites.sh
export CARGO_TERM_COLOR=never

# The unit tests that create namespaces, cgroups or mounts, or change file owners.
ROOT_TESTS='package(trireme-agent) | package(trireme-container) | package(trireme-image) | package(trireme-network)
  | (package(trireme) & test(/^leave::/)) | (package(trireme-proxy) & test(/^node_proxy::/))
  | (binary(replica) & test(/^disk_full::/))'
# The unit tests that take more than about ten CPU-seconds each, because they try every case or write large stores.
EXHAUSTIVE_TESTS='(package(trireme-fuzz-properties)
  | (package(trireme-rules) & test(/^(odd_values::unexpected_values_|limits::validation::validation_takes_)/))
  | (package(trireme-mesh) & test(/^kinds::generated::/))
  | (package(trireme-check) & test(/thousand_operations/))
  | (package(trireme-image) & test(/^build::tar_formats::/))
  | (binary(replica) & test(/^(snapshots|salvage|store_size)::|::overwritten_values_|::truncation_/)))'
UNIT_TESTS="not (package(e2e) | package(simulation) | binary(envoy_parity) | $EXHAUSTIVE_TESTS)"
QUICK_SIMULATIONS='package(simulation) & test(/^(failover|resilience)::/)'
QUICK_E2E_TESTS=$(e2e quick_start pods ambient docs failover repair 'jepsen::.*_leader_is_killed' 'upgrade::recorded_.*')

# Usage: set_up [GROUP...]
# Installs and downloads what the tests and the given groups need.
set_up() {
  require 'disk space' scripts/check-disk-space.sh tests
  keep_sudo_alive
  require 'set-up' scripts/setup.sh build run test "$@"
  require 'downloads' scripts/peers.sh test "$@"
}

# Usage: prepare [GROUP...]
prepare() {
  set_up "$@"
  require 'build' scripts/build.sh tests dev
}

quick() {
  prepare
  step 'simulations' scripts/run-tests.sh -E "$QUICK_SIMULATIONS"
  step 'unit and property tests' scripts/run-tests.sh --status-level slow -E "$UNIT_TESTS & not ($ROOT_TESTS)"
  step 'unit tests that need root' scripts/run-tests.sh --root --status-level slow -E "$UNIT_TESTS & ($ROOT_TESTS)"
  step 'end-to-end tests' scripts/run-tests.sh --root -E "$QUICK_E2E_TESTS"
}

lint() {
  set_up site
  scripts/checkout.sh
  step 'format' cargo fmt --all --check
  step 'tidy' cargo run --locked --quiet --package xtask -- tidy
  step 'licences' cargo run --locked --quiet --package xtask -- licences
  step 'workflows' scripts/workflows.sh
  step 'shell scripts' scripts/shellcheck.sh
  step 'Python' scripts/python.sh lint
  step 'site' scripts/build_site.py "$CARGO_TARGET_DIR/site"
  step 'build budget' scripts/build-budget.sh
  step 'clippy' cargo clippy --locked --workspace --all-targets -- -D warnings
  scripts/checkout.sh built
}

remaining_e2e_tests() {
  prepare
  require 'Python package' scripts/python.sh install
  step 'exhaustive unit tests' scripts/run-tests.sh --root --status-level slow -E "$EXHAUSTIVE_TESTS"
  step 'Envoy parity' scripts/run-tests.sh -E 'binary(envoy_parity)'
  step 'end-to-end tests' scripts/run-tests.sh --root -E "package(e2e) & not $QUICK_E2E_TESTS"
}

case "${1:-}" in
  quick) quick ;;
  lint) lint ;;
  e2e) remaining_e2e_tests ;;
  targets) performance_targets ;;
  long) run_suite "${2:-}" ;;
  *) echo 'usage: scripts/test.sh quick | lint | e2e | targets | long [SUITE]' >&2; exit 2 ;;
esac
