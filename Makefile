# Run `make` without a target to list the targets.

# The target directory is outside the checkout so that clones share build artifacts.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/trireme/target
export PATH := $(HOME)/.cargo/bin:$(PATH)
DATA ?= /var/lib/trireme/up
SERVERS ?= 3
NODES ?= 2
TRIREME = $(CARGO_TARGET_DIR)/release/trireme
SUDO = $(if $(filter 0,$(shell id -u)),,sudo)

.PHONY: help setup build simulator package up down status test test-long bench fmt

help:
	@echo 'make up         build and start a local cluster with $(SERVERS) servers, $(NODES) nodes and a sample app'
	@echo 'make down       stop the local cluster and delete all of its data'
	@echo 'make status     show the status of the local cluster'
	@echo 'make simulator  also build the binary behind trireme simulate and trireme chaos run'
	@echo 'make package    build a Debian package with the binaries, systemd units, completions and man pages'
	@echo 'make test       run all CI checks'
	@echo 'make test-long  also run the slow tests: fuzzing, more simulation seeds and benchmarks'
	@echo 'make bench      run all benchmarks, including comparisons with etcd, Envoy, crun and an earlier release'
	@echo 'make bench NAME run the named benchmarks: scale, agents, api, node, store, proxy, mesh, scheduler, simulator or release'
	@echo 'make setup      install missing dependencies (Debian, Ubuntu)'

setup:
	@scripts/setup.sh build run

build: setup
	@scripts/build.sh

simulator: setup
	@scripts/build.sh simulator

package: simulator
	@scripts/setup.sh package
	@scripts/package.sh

up: build
	@$(SUDO) $(TRIREME) up --servers $(SERVERS) --nodes $(NODES) --data $(DATA)

down:
	@if [ -x $(TRIREME) ]; then $(SUDO) $(TRIREME) down --data $(DATA); \
	else echo 'make down: nothing to stop: no trireme binary in $(CARGO_TARGET_DIR)'; fi

status:
	@$(SUDO) $(TRIREME) status --data $(DATA)

test:
	@scripts/test.sh

test-long:
	@scripts/test.sh long

# Arguments after `bench` select benchmarks and are not real targets.
ifeq ($(firstword $(MAKECMDGOALS)),bench)
BENCHMARKS := $(filter-out bench,$(MAKECMDGOALS))
endif
bench: setup
	@set -e; for name in $(or $(BENCHMARKS),all); do scripts/bench.sh $$name; done
ifneq ($(BENCHMARKS),)
.PHONY: $(BENCHMARKS)
$(BENCHMARKS): bench
	@:
endif

fmt:
	cargo fmt --all
