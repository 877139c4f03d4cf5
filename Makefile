# Entry points for building and testing. On Debian 12, `make demo` and `make test` need only the Rust
# toolchain, and install their other dependencies.
SHELL := /bin/sh
.DEFAULT_GOAL := help

TARGET := $(or $(CARGO_TARGET_DIR),target)
OPTIMIZED := $(TARGET)/optimized
PREFIX ?= /usr/local
SUITE ?= gate
PLATFORMS ?= aarch64-macos x86_64-macos aarch64-linux x86_64-linux
GUEST_TRIPLE := x86_64-unknown-linux-gnu
BINARIES := -p towline-client -p towline-control-plane -p towline-node-agent -p towline-node-helper
STATIC := RUSTFLAGS="-C target-feature=+crt-static" cargo build --quiet --target $(GUEST_TRIPLE)
RUNNER := /usr/bin/python3 tests/runner

.PHONY: help demo build release install dist check test test-all suites cluster console clean

help: ## List the main targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

demo: ## Offload a real build and its tests into a real microVM
	@tests/setup/packages.sh demo
	cargo build --profile demo --locked -p towline
	@tests/demo/demo.sh $(TARGET)/demo

build: guest-dev ## Build debug binaries into target/debug
	cargo build --quiet $(BINARIES)

release: setup ## Build the binaries of `cargo install` into target/release
	cargo build --release --locked -p towline

# Under sudo there is usually no cargo, and the binaries of an earlier `make release` are installed.
install: $(if $(shell command -v cargo),release) ## Install under PREFIX (default /usr/local)
	packaging/install.sh $(or $(FROM),$(TARGET)/release) "$(PREFIX)"

dist: dist-tools guest ## Build the release files, with clients for PLATFORMS (default: all)
	cargo build --profile optimized --locked $(BINARIES) -p terraform-provider-towline
	@packaging/dist.sh $(OPTIMIZED) $(PLATFORMS)

check: test-setup ## Lint, and run the tests of changed crates that need no VM
	@$(RUNNER) run check

test: test-setup ## Run the gate that every change must pass, or SUITE=NAME
	@$(RUNNER) run $(SUITE)

test-all: test-setup ## Run every suite, which takes hours
	@$(RUNNER) all

suites: ## List the test suites, with their last pass on this machine
	@$(RUNNER) list

cluster: build kernel ## Start a playground cluster of three members and two nodes
	@tests/setup/packages.sh test
	@cargo run --quiet -p towline-end-to-end --bin cluster

console: ## Format the web console's sources and rebuild its committed bundle
	@tests/setup/console-build.sh format
	@tests/setup/console-build.sh build

clean: ## Remove build output
	cargo clean

include benches/benches.mk

# Parts of the targets above, and of the suites in tests/suites.toml.
.PHONY: setup test-setup dist-tools peers gate-setup guest guest-dev optimized kernel test-build test-guests
.PHONY: check-client suite-names lint lint-terraform manual docs sim fuzz

setup:
	@tests/setup/packages.sh

test-setup:
	@tests/setup/packages.sh test

dist-tools:
	@tests/setup/packages.sh dist
	@tests/setup/tools.sh dist

# The programs of other projects that the gate tests against.
peers:
	@tests/setup/otlp-receiver.sh >/dev/null
	@tests/setup/optional.sh tests/setup/terraform.sh >/dev/null
	@tests/setup/optional.sh tests/setup/supply-chain.sh >/dev/null
	@[ "$$(id -u)" != 0 ] || tests/setup/container-images.sh busybox docker >/dev/null
	@[ "$$(id -u)" != 0 ] || tests/setup/console.sh >/dev/null

# Installing the gate's tools and linting scripts often wait or use one core, so they run during the build.
# `make lint` then finds their results cached, and reports a lint that has failed.
gate-setup: test-setup
	@(make --no-print-directory tools && tests/setup/package-managers.sh uv husky >/dev/null && \
	  { tests/setup/console-build.sh lint || true; tests/setup/lint-scripts.sh || true; } >/dev/null 2>&1) & \
	make --no-print-directory test-guests; built=$$?; wait $$! && exit $$built

# Builds the static guest agent with profile $(1) and puts it beside the binaries of each profile in $(2).
# $(3) selects further targets.
define static_guest
	$(STATIC) -p towline-guest-agent --profile $(1) $(3)
	@for to in $(2); do mkdir -p $(TARGET)/$$to && \
	  cp -f $(TARGET)/$(GUEST_TRIPLE)/$(1)/towline-guest-agent $(TARGET)/$$to/.guest-agent.tmp && \
	  mv -f $(TARGET)/$$to/.guest-agent.tmp $(TARGET)/$$to/towline-guest-agent-static || exit; done
endef

guest:
	$(call static_guest,guest,debug release optimized)

# The tests' echo guest is built with it, so that their dependencies are compiled once.
guest-dev:
	$(call static_guest,guest-dev,debug,--bins -p towline-streams --example echo_guest)

optimized: setup guest
	cargo build --profile optimized $(BINARIES)

kernel: build
	$(TARGET)/debug/towline-node-agent prepare

# Building the tests also builds the binaries. Running `make build` first would compile a fifth of
# all crates twice, because tests enable more of their features.
test-build:
	cargo test --workspace --locked --no-run

# The guests and the kernel that tests boot. Tests have no network, so the kernel is downloaded here.
test-guests: guest-dev test-build
	$(TARGET)/debug/towline-node-agent prepare

# What a machine that cannot run the servers can test, such as a Mac.
CLIENTS := -p towline-client -p terraform-provider-towline
check-client:
	cargo clippy --locked $(CLIENTS) -- -D warnings
	cargo build --locked $(CLIENTS)
	$(TARGET)/debug/tow doctor --self-test
	cargo test --locked -p towline-system -p towline-filesync

suite-names:
	@$(RUNNER) names

lint:
	cargo fmt --all --check
	tests/setup/lint-scripts.sh
	tests/setup/console-build.sh lint
	/usr/bin/python3 tests/runner/lint.py
	clippy-driver --edition 2024 --emit metadata --out-dir $(TARGET)/tmp -D warnings packaging/build.rs

lint-terraform: test-build
	@tests/system/terraform/lint.sh $(TARGET)/debug

manual:
	/usr/bin/python3 tests/tidy/manual.py $(TARGET)/manual

docs: manual
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --quiet --workspace --lib --examples --no-deps --document-private-items

sim:
	cargo sim --for $${SIM_SECONDS:-3600}

fuzz:
	@tests/fuzz/run.sh $${FUZZ_SECONDS:-600} $(TARGETS)

# Released names. `make test-NAME` is `make test SUITE=NAME`.
.PHONY: tools unit test-run soak deny test-vfio test-gpu release-benches

test-%: test-setup
	@$(RUNNER) run $*

unit test-run: test

soak: test-soak

# Unlike the suite, this always fetches the advisories.
deny:
	cargo deny check

# TOWLINE_UPGRADE_FROM names a tag or commit to upgrade from, instead of each release.
ifdef TOWLINE_UPGRADE_FROM
test-upgrade: tools test-guests
	@tests/system/upgrade/build.sh "$$TOWLINE_UPGRADE_FROM"
	TOWLINE_OLD_BIN_DIR="$(abspath $(TARGET))/releases/$$TOWLINE_UPGRADE_FROM" \
	  cargo nextest run --workspace --locked --profile long -E 'test(/^upgrade::/)'
endif

test-vfio: test-setup $(if $(PARTS),build)
	@$(if $(PARTS),tests/setup/packages.sh vfio && tests/system/vfio/run.sh $(TARGET)/debug $(PARTS),$(RUNNER) run vfio)

test-gpu: build
	@tests/system/gpu/run.sh $(TARGET)/debug

tools: test-setup peers
	@tests/setup/tools.sh

release-benches: optimized-benches
