# shellcheck shell=bash
# The suites of `make test-long`, and the performance targets of `make bench`. scripts/test.sh sources this file.
#
# Every ignored test belongs to a suite or to the targets: `cluster` and `store` take those that no other suite selects.

SUITES='simulation|Raft, controllers and proxies under random faults: many seeds, the regression seeds and the planted bugs
scenarios|The predictions of `trireme simulate`, and their agreement with a live cluster
jepsen|Consistency of real servers under every fault
store|Full disks, damaged data directories and large backups
engine|Replication, corruption, salvage, full disks and Jepsen with the RocksDB of the packages
planted-bugs|The ability of the repair tests to find known bugs
upgrades|Mixed clusters with every earlier release
cluster|Partitions, clock jumps, failovers of full nodes and generated manifests
large-cluster|Heartbeats and leader changes with hundreds of nodes and thousands of pods
manual|The installation and operations pages, run on machines with systemd, and the API documentation
mesh|Generated Istio objects and traffic, judged by Envoy; h2spec and Autobahn
network|IPv6, host firewalls, network managers, reachability with CNI plugins, and the rotation of mesh certificates
kubernetes|Parity with kube-apiserver, the controllers and the kubelet; imports from Kubernetes
etcd|Parity of the etcd API with etcd; Patroni, CoreDNS and kube-apiserver as its clients
clients|The Go, Java and JavaScript clients, and Spark
kernel|AppArmor, SELinux, NFS, iSCSI, WireGuard, NUMA and cgroup v2, on a stock kernel in QEMU
add-ons|Cilium, Longhorn, Multus, Velero and other add-ons, from the folder TRIREME_ADD_ONS
arm64|The unit tests for arm64, in an emulator
fuzz|Parsers, with coverage-guided fuzzing
advisories|Known vulnerabilities in dependencies
install|The installation with `cargo install`
release|The release artifacts: portability, installation, package upgrades and a pod on arm64'

# Prints a nextest filter for the end-to-end tests whose names start with one of the given modules or patterns.
e2e() {
  local IFS='|'
  echo "(package(e2e) & test(/^($*)(::|\$)/))"
}

# Tests that only measure latency, memory or throughput.
E2E_TARGETS=$(e2e resource_budgets churn 'custom::many_crds_.*' 'etcd::isolation::concurrent_large_reads_.*')
UNIT_TARGETS='(binary(proxy_core) | (binary(optimized) & test(/^throughput::/))
  | (binary(replica) & test(/^snapshots::/)))'
# Functional tests that also call `e2e::performance`, or whose stack usage depends on the profile.
MEASURING_TESTS=$(e2e 'failures::nothing_is_lost_.*' images load_balancers nesting 'upgrade::rolling_.*')

SCENARIO_TESTS=$(e2e chaos)
JEPSEN_TESTS=$(e2e jepsen)
STORE_TESTS=$(e2e data_directory)
UPGRADE_TESTS=$(e2e upgrade 'etcd::import::release_.*' 'jepsen::late_servers_finds_.*')
NETWORK_TESTS=$(e2e admission ambient firewalls host ipv6 reachability workshop)
MESH_TESTS='(package(trireme-mesh) | package(envoy-parity))'
KUBERNETES_TESTS=$(e2e custom import)
ETCD_TESTS=$(e2e etcd)
CLIENT_TESTS=$(e2e client_libraries grpc)
KERNEL_TESTS=$(e2e kernel)
ADD_ON_TESTS=$(e2e third_party)
LARGE_CLUSTER_TESTS=$(e2e large_cluster)
MANUAL_TESTS=$(e2e maintenance manual racks)

# Usage: ignored_tests FILTER [NEXTEST_OPTION...]
# Runs the ignored tests that match, one at a time, because most of them load the whole machine.
ignored_tests() {
  scripts/run-tests.sh --root --run-ignored only --test-threads 1 -E "($1) & not $E2E_TARGETS" "${@:2}"
}

# Builds the optimized binaries, and makes the end-to-end tests run them.
use_release_binaries() {
  require 'build (release)' scripts/build.sh programs release
  export TRIREME_BINARY="$CARGO_TARGET_DIR/release/trireme"
}

jepsen_rounds() {
  local results="$CARGO_TARGET_DIR/jepsen-results"
  cargo build --locked --quiet --workspace --bin jepsen --tests || return
  as_root scripts/with-test-directory.sh "$CARGO_TARGET_DIR/debug/jepsen" all --output "$results"
  local status=$?
  as_root chown -R "$(id -u):$(id -g)" "$results"
  return "$status"
}

suite_simulation() {
  set_up
  require 'build (release)' scripts/build.sh simulator release
  step 'regression seeds and planted bugs' scripts/run-tests.sh --cargo '--release --test regression_seeds' --test-threads 4
  step 'leader changes' scripts/run-tests.sh --cargo '--release --test optimized' --run-ignored all leader_change::

  local mode
  for mode in $(scripts/simulate.sh --list); do
    step "random seeds: $mode" scripts/simulate.sh "$mode"
  done
}

suite_scenarios() {
  prepare
  use_release_binaries
  step 'simulated scenarios' scripts/run-tests.sh --cargo '--release --test simulator' -E 'not test(/^corpus::/)'
  step 'live scenarios' ignored_tests "$SCENARIO_TESTS"
  step 'failure stories' env TRIREME_CORPUS_SEEDS=10 scripts/run-tests.sh --cargo '--release --test simulator' corpus::
}

suite_jepsen() {
  prepare
  step 'storage faults' ignored_tests "$JEPSEN_TESTS & not $UPGRADE_TESTS"
  # The rounds share one cluster. Unoptimized servers cannot replay its growing log within the limits on recovery.
  use_release_binaries
  step 'every fault' jepsen_rounds
}

suite_store() {
  prepare
  step 'store' ignored_tests "$STORE_TESTS | not (package(e2e) | binary(optimized) | $UNIT_TARGETS | $MESH_TESTS)"
}

# Fails unless the binaries under test contain their own RocksDB.
check_static_engine() {
  if ldd "$CARGO_TARGET_DIR/debug/trireme" | grep librocksdb; then
    echo "error: $CARGO_TARGET_DIR/debug/trireme links the system's RocksDB"
    return 1
  fi
}

# Links the dev profile with the static libraries of a release. The next ordinary build links the system's again.
suite_engine() {
  set_up engine
  require 'RocksDB' scripts/release/libraries.sh amd64
  export ROCKSDB_LIB_DIR="$CARGO_TARGET_DIR/static-libraries/amd64"
  require 'build' scripts/build.sh tests dev
  require 'static linking' check_static_engine

  step 'replicas, corruption and salvage' scripts/run-tests.sh --root --status-level slow --run-ignored all \
    -E "package(trireme-raft) & not test(/^snapshots::a_large_store_/)"
  step 'repair, recovery and full disks' scripts/run-tests.sh --root \
    -E "$(e2e disk jepsen machine_events recovery repair 'upgrade::recorded_.*')"
  step 'storage faults' scripts/run-tests.sh --root --run-ignored only \
    -E "($JEPSEN_TESTS & not $UPGRADE_TESTS) | $(e2e 'upgrade::store_files_.*')"
}

suite_planted_bugs() {
  set_up
  step 'planted bugs' scripts/planted-bugs.sh
}

suite_upgrades() {
  prepare old-releases
  local version
  for version in $(scripts/old-release.sh --list); do
    step "binaries of $version" scripts/old-release.sh "$version"
  done
  step 'mixed clusters' ignored_tests "$UPGRADE_TESTS"
}

suite_cluster() {
  local others="$SCENARIO_TESTS | $JEPSEN_TESTS | $STORE_TESTS | $UPGRADE_TESTS | $NETWORK_TESTS | $KUBERNETES_TESTS
    | $ETCD_TESTS | $CLIENT_TESTS | $KERNEL_TESTS | $ADD_ON_TESTS | $LARGE_CLUSTER_TESTS | $MANUAL_TESTS"
  prepare
  step 'cluster' ignored_tests "package(e2e) & not ($others)"
}

suite_large_cluster() {
  prepare
  use_release_binaries
  step 'large cluster' ignored_tests "$LARGE_CLUSTER_TESTS"
}

suite_manual() {
  prepare
  step 'procedures' ignored_tests "$MANUAL_TESTS"
  step 'rustdoc' env RUSTDOCFLAGS=-Dwarnings cargo doc --locked --workspace --no-deps --keep-going
}

suite_mesh() {
  prepare
  step 'generated objects and protocol suites' ignored_tests "$MESH_TESTS"
  step 'generated traffic' env TRIREME_ORACLE_CASES=generated/ TRIREME_ORACLE_SEEDS=1000 \
    scripts/run-tests.sh -E 'binary(envoy_parity)'
}

suite_network() {
  prepare
  step 'network' ignored_tests "$NETWORK_TESTS"
}

suite_kubernetes() {
  local controller_target="$CARGO_TARGET_DIR/kube-rs"
  prepare kubernetes
  require 'kube-rs controller' cargo build --locked --manifest-path tests/apiserver-parity/controller/Cargo.toml \
    --target-dir "$controller_target"
  export TRIREME_KUBE_RS_CONTROLLER="$controller_target/debug/kube-controller"
  step 'Kubernetes' ignored_tests "$KUBERNETES_TESTS"
}

suite_etcd() {
  prepare etcd kubernetes
  step 'etcd' ignored_tests "$ETCD_TESTS & not $UPGRADE_TESTS"
}

suite_clients() {
  prepare clients
  step 'clients' ignored_tests "$CLIENT_TESTS"
}

suite_kernel() {
  prepare kernel
  # Unoptimized binaries are too slow in an emulator.
  use_release_binaries
  step 'kernel' ignored_tests "$KERNEL_TESTS"
}

suite_add_ons() {
  prepare kernel
  use_release_binaries
  step 'add-ons' ignored_tests "$ADD_ON_TESTS"
}

suite_arm64() {
  set_up arm64
  step 'arm64' scripts/arm64.sh
}

suite_fuzz() {
  set_up
  step 'fuzzing' scripts/fuzz.sh 45
}

suite_advisories() {
  set_up advisories
  step 'advisories' scripts/advisories.sh
}

suite_install() {
  set_up
  step 'cargo install' scripts/installed.sh
}

suite_release() {
  prepare release arm64 old-releases
  step 'artifacts' scripts/release.sh
  export TRIREME_BINARY="$CARGO_TARGET_DIR/shipped/amd64/trireme"
  step 'upgrades to the release' scripts/run-tests.sh --root --run-ignored all --test-threads 1 -E "$(e2e upgrade)"
  step 'arm64 pod' scripts/release/arm64-pod.sh
  # These two create Debian roots, which belong in root's cache.
  step 'installation' as_root env -u TRIREME_PEERS scripts/release/test-install.sh
  step 'package upgrades' as_root env -u TRIREME_PEERS scripts/package-upgrades.sh
}

list_suites() {
  echo 'Run one of these suites with: make test-long SUITE=NAME'
  awk -F '|' '{ printf "  %-13s %s\n", $1, $2 }' <<< "$SUITES"
}

# Usage: run_suite [NAME]
run_suite() {
  if [ -z "$1" ]; then
    list_suites
  elif cut -d '|' -f 1 <<< "$SUITES" | grep -qxF -- "$1"; then
    track_progress "$1"
    "suite_${1//-/_}"
  else
    echo "test: unknown suite $1" >&2
    list_suites >&2
    exit 2
  fi
}

performance_targets() {
  prepare
  use_release_binaries
  export TRIREME_ENFORCE_TARGETS=1
  step 'targets of components' scripts/run-tests.sh --cargo '--release --test proxy_core --test optimized --test replica' \
    --run-ignored only --no-capture -E "$UNIT_TARGETS"
  step 'targets of clusters' scripts/run-tests.sh --root --run-ignored all --no-capture -E "$E2E_TARGETS | $MEASURING_TESTS"
}
