# Run `make` without a target to list the targets.

# The target directory is outside the checkout so that clones share build artifacts.
export CARGO_TARGET_DIR ?= $(HOME)/.cache/trireme/target
export PATH := $(HOME)/.cargo/bin:$(PATH)
DATA ?= /var/lib/trireme/up
SERVERS ?= 3
NODES ?= 2
# `make up` uses the dev profile, which builds quickly, and `make build` uses the release profile. PROFILE overrides both.
UP_PROFILE = $(or $(PROFILE),dev)
BUILD_PROFILE = $(or $(PROFILE),release)
TRIREME = $(CARGO_TARGET_DIR)/$(patsubst dev,debug,$(UP_PROFILE))/trireme
# `make down` and `make status` work with the binary of either profile.
BUILT_TRIREME = $(firstword $(wildcard $(TRIREME) $(CARGO_TARGET_DIR)/release/trireme) $(TRIREME))
# Nodes pull images through the user's HTTP proxy.
PROXY_VARIABLES = http_proxy,https_proxy,no_proxy,HTTP_PROXY,HTTPS_PROXY,NO_PROXY
SUDO = $(if $(filter 0,$(shell id -u)),,sudo --preserve-env=$(PROXY_VARIABLES))

.PHONY: help setup build simulator package release site up down status test lint test-e2e test-long bench fmt clean

help:
	@echo 'make up         build and start a local cluster with $(SERVERS) servers, $(NODES) nodes and a sample app'
	@echo 'make down       stop the local cluster and delete all of its data'
	@echo 'make status     show the status of the local cluster'
	@echo 'make build      build the optimized binaries; make up PROFILE=release starts the cluster with them'
	@echo 'make simulator  also build the binary behind trireme simulate and trireme chaos run'
	@echo 'make package    build a Debian package that uses the libraries of this distribution'
	@echo 'make release    build the tarballs, .deb and .rpm packages for x86-64 and arm64; ARCH=amd64 selects one'
	@echo 'make site       build the manual as a searchable site'
	@echo 'make test       run the unit tests, simulations and the main end-to-end tests'
	@echo 'make lint       run rustfmt, tidy, Clippy and the other static checks'
	@echo 'make test-e2e   run the remaining end-to-end tests; CI runs make test, make lint and this'
	@echo 'make test-long  list the long suites; SUITE=NAME runs one'
	@echo 'make bench      run all benchmarks, including comparisons with etcd, Envoy, crun and an earlier release'
	@echo 'make bench NAME run the named benchmarks: targets, scale, agents, api, node, store, proxy, mesh, scheduler, simulator or release'
	@echo 'make setup      install missing dependencies'
	@echo 'make clean      delete the build artifacts and the downloaded test programs'

setup:
	@scripts/setup.sh build run

build: setup
	@scripts/build.sh product $(BUILD_PROFILE)

simulator: setup
	@scripts/build.sh simulator $(BUILD_PROFILE)

package: setup
	@scripts/setup.sh package
	@scripts/build.sh simulator release
	@scripts/package.sh

site: setup
	@scripts/peers.sh site
	@bash -c 'source scripts/environment.sh && scripts/build_site.py "$$CARGO_TARGET_DIR/site"'

up:
	@scripts/check-disk-space.sh product
	@scripts/setup.sh build run
	@scripts/build.sh product $(UP_PROFILE)
	@$(SUDO) $(TRIREME) up --servers $(SERVERS) --nodes $(NODES) --data $(DATA)

down:
	@if [ -x $(BUILT_TRIREME) ]; then $(SUDO) $(BUILT_TRIREME) down --data $(DATA); \
	else echo 'make down: nothing to stop: no trireme binary in $(CARGO_TARGET_DIR)'; fi

status:
	@$(SUDO) $(BUILT_TRIREME) status --data $(DATA)

test:
	@scripts/test.sh quick

lint:
	@scripts/test.sh lint

test-e2e:
	@scripts/test.sh e2e

test-long:
	@scripts/test.sh long "$$SUITE"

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

ifeq ($(filter release,$(BENCHMARKS)),)
release:
	@scripts/test.sh long engine
	@scripts/setup.sh build run release
	@scripts/release.sh $(ARCH)
endif

fmt:
	cargo fmt --all

# `make down` needs the binary, so the cluster must be stopped first.
clean:
	@if [ -e '$(DATA)' ]; then echo 'make clean: a cluster exists in $(DATA); run make down first' >&2; exit 1; fi
	rm -rf '$(HOME)/.cache/trireme'
	@if [ -d '$(CARGO_TARGET_DIR)' ]; then cargo clean; fi
