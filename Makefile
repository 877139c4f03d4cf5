# Entry points for building and testing. On Debian 12, `make demo` and `make test` need only the Rust
# toolchain, and install their other dependencies.
SHELL := /bin/sh
.DEFAULT_GOAL := help

TARGET := $(or $(CARGO_TARGET_DIR),target)
# nextest keeps its reports in the checkout, wherever cargo builds.
REPORTS := target/nextest
PREFIX ?= /usr/local
GUEST_TRIPLE := x86_64-unknown-linux-gnu
BINARIES := -p towline-client -p towline-control-plane -p towline-node-agent -p towline-node-helper
BENCHES := $(TARGET)/release/towline-benches --bin-dir $(TARGET)/release
STATIC := RUSTFLAGS="-C target-feature=+crt-static" cargo build --quiet --target $(GUEST_TRIPLE)

# Runs the tests of nextest profile $(1), then checks their skips.
define run_tests
	cargo nextest run --workspace --locked --profile $(1)
	@tests/setup/check-skips.sh $(REPORTS)/$(1)/junit.xml
endef

.PHONY: help setup tools build release guest guest-dev kernel demo check test test-build test-guests test-run test-nested test-upgrade test-terraform bench-terraform lint docs deny unit cluster soak sim fuzz bench bench-control bench-link bench-nested bench-save clean
.PHONY: test-podman install dist dist-tools test-install lint-terraform

help: ## List the targets
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | expand -t 12

setup:
	@tests/setup/packages.sh

# Builds the static guest agent with profile $(1) and puts it beside the binaries of each profile in $(2).
define static_guest
	$(STATIC) -p towline-guest-agent --profile $(1)
	@for to in $(2); do mkdir -p $(TARGET)/$$to && \
	  cp -f $(TARGET)/$(GUEST_TRIPLE)/$(1)/towline-guest-agent $(TARGET)/$$to/.guest-agent.tmp && \
	  mv -f $(TARGET)/$$to/.guest-agent.tmp $(TARGET)/$$to/towline-guest-agent-static || exit; done
endef

guest: ## Build the static guest agent
	$(call static_guest,guest,debug release nested)

guest-dev:
	$(call static_guest,guest-dev,debug)

build: guest-dev ## Build tow, the control plane and the node agent (debug)
	cargo build --quiet $(BINARIES)

release: setup guest ## Build optimised binaries into target/release
	cargo build --release $(BINARIES)

# A build of the benchmarks alone would select other features, and compile many crates again.
.PHONY: release-benches
release-benches: setup guest
	cargo build --release $(BINARIES) -p towline-benches

# Under sudo there is usually no cargo, and the binaries of an earlier `make release` are installed.
install: $(if $(shell command -v cargo),release) ## Install under PREFIX (default /usr/local)
	packaging/install.sh $(TARGET)/release "$(PREFIX)"

dist-tools:
	@tests/setup/packages.sh dist
	@tests/setup/tools.sh dist

dist: dist-tools guest ## Build the tarball, Debian packages, kernel archive and Terraform provider into target/dist
	cargo build --release $(BINARIES) -p terraform-provider-towline
	@packaging/dist.sh $(TARGET)/release

kernel: build ## Download the guest kernel ahead of the first start
	$(TARGET)/debug/towline-node-agent prepare

demo: release ## Offload a real build and its tests into a real microVM
	@tests/demo/demo.sh $(TARGET)/release

lint:
	cargo fmt --all --check
	tests/setup/lint-scripts.sh
	tests/setup/console-build.sh lint
	cargo clippy --quiet --workspace --all-targets -- -D warnings

# With --examples, dependencies get the same features as under clippy, so they are not checked again.
docs: ## Build the API documentation
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --quiet --workspace --lib --examples --no-deps --document-private-items

deny: ## Check the licences, sources and advisories of dependencies (needs cargo-deny)
	cargo deny check

tools:
	@tests/setup/packages.sh test
	@tests/setup/tools.sh
	@tests/setup/otlp-receiver.sh >/dev/null
	@tests/setup/terraform.sh >/dev/null || ! command -v micromamba >/dev/null
	@tests/setup/supply-chain.sh >/dev/null || ! command -v micromamba >/dev/null
	@[ "$$(id -u)" != 0 ] || tests/setup/container-images.sh busybox docker >/dev/null
	@[ "$$(id -u)" != 0 ] || tests/setup/console.sh >/dev/null

# Building the tests also builds the binaries. Running `make build` first would compile a fifth of
# all crates twice, because tests enable more of their features.
test-build:
	cargo nextest run --workspace --locked --no-run

# The guests and the kernel that tests boot. Tests have no network, so the kernel is downloaded here.
test-guests: guest-dev test-build
	$(STATIC) -p towline-streams --example echo_guest --profile guest-dev
	$(TARGET)/debug/towline-node-agent prepare

test-run:
	$(call run_tests,default)

unit: tools test-guests
	$(call run_tests,default)

check: tools lint ## The inner loop: fmt, clippy and the tests that need no VM
	$(call run_tests,check)

test: ## Install test dependencies, lint, build and run the tests (long ones in their short form)
	@tests/setup/steps.sh tools lint test-build lint-terraform test-guests test-run

.PHONY: test-slow
test-slow: tools test-guests ## Run the slow microVM tests that `make test` omits
	cargo nextest run --workspace --locked --ignore-default-filter -E 'not default()'
	@tests/setup/check-skips.sh $(REPORTS)/default/junit.xml

.PHONY: test-kernels
test-kernels: tools test-guests ## Boot guests from Debian's kernels, repacked ones and a kernel archive
	@tests/setup/kernels.sh $(TARGET)/kernels
	TOWLINE_KERNEL_PACKAGES=$(abspath $(TARGET)/kernels) cargo nextest run --workspace --locked --profile soak -E 'test(/^kernels::/)'

.PHONY: test-policies bench-policy
test-policies: tools test-guests ## Test policies and secrets with every client, and search VMs for secrets (needs root)
	@tests/setup/packages.sh policies
	cargo nextest run --workspace --locked --run-ignored only -E 'test(=trust::tests::keytool_reads_the_store)'
	TOWLINE_LONG=1 /usr/bin/python3 tests/scenarios/run.py $(TARGET)/debug \
	  test_bypasses test_changes test_clients test_files test_fleet test_gpus test_secrets test_leavers

.PHONY: test-containers test-agents
test-containers: tools test-guests ## Test Docker, Compose, podman, builds and dev containers in microVMs (needs root)
	@tests/setup/container-images.sh curl podman postgres >/dev/null
	TOWLINE_LONG=1 /usr/bin/python3 tests/scenarios/run.py $(TARGET)/debug \
	  test_containers test_review test_removal test_disks test_ssh test_builds test_devcontainers test_remote_docker

test-agents: tools test-guests ## Test real coding agents, MCP clients and servers, services and run sets (needs root)
	@tests/setup/packages.sh services
	@tests/setup/agent-clis.sh >/dev/null
	@tests/setup/mcp-clients.sh >/dev/null
	@tests/setup/mcp-servers.sh >/dev/null
	TOWLINE_LONG=1 /usr/bin/python3 tests/scenarios/run.py $(TARGET)/debug \
	  test_agents test_mcp test_mcp_clients test_gateway test_gateway_servers test_services test_run_sets test_tokens

.PHONY: test-supply-chain test-observability
test-supply-chain: tools test-guests ## Test attestations, scans, hardening and admission with Syft, Grype and cosign (needs root)
	@tests/setup/supply-chain.sh image >/dev/null
	@for recipe in static python node; do images/build.sh --download-once $$recipe || exit; done
	TOWLINE_LONG=1 /usr/bin/python3 tests/scenarios/run.py $(TARGET)/debug \
	  test_attestations test_scans test_hardening test_admission

test-observability: tools test-guests ## Test events, the audit log, monitoring, the HTTP API and single sign-on (needs root)
	@tests/setup/packages.sh monitoring
	@tests/setup/console.sh >/dev/null
	TOWLINE_LONG=1 /usr/bin/python3 tests/scenarios/run.py $(TARGET)/debug \
	  test_events test_audit test_monitoring test_http test_sso

.PHONY: bench-containers
bench-containers: release ## Benchmark the first container in a restarted sandbox (needs root)
	@tests/setup/packages.sh test
	@tests/setup/container-images.sh busybox docker >/dev/null
	$(TARGET)/release/towline-node-agent prepare
	/usr/bin/python3 benches/containers/start.py $(TARGET)/release $(ARGS)

.PHONY: console test-console bench-console
console: ## Format the web console's sources and rebuild its committed bundle
	@tests/setup/console-build.sh format
	@tests/setup/console-build.sh build

test-console: tools test-guests ## Test the web console in Chromium (needs root; screenshots: TOWLINE_SCREENSHOTS=DIR)
	@tests/setup/supply-chain.sh >/dev/null
	TOWLINE_LONG=1 /usr/bin/python3 tests/scenarios/run.py $(TARGET)/debug test_console test_console_pages

bench-console: release-benches ## Benchmark the console's first paint and search with 10,000 hollow nodes (needs root)
	@tests/setup/packages.sh test
	@tests/setup/console.sh >/dev/null
	/usr/bin/python3 benches/console/scale.py $(TARGET)/release $(ARGS)

.PHONY: bench-attest
bench-attest: release ## Benchmark signing and provenance against cosign (needs root)
	@tests/setup/packages.sh test
	@tests/setup/supply-chain.sh >/dev/null
	/usr/bin/python3 benches/attest/sign.py $(TARGET)/release $(ARGS)

.PHONY: bench-events
bench-events: release ## Benchmark the feed's share of a compile, and its delay (needs root)
	@tests/setup/packages.sh test
	/usr/bin/python3 benches/events/feed.py $(TARGET)/release $(ARGS)

.PHONY: bench-mcp
bench-mcp: release ## Benchmark sandbox_exec, a call through the MCP gateway, and find (needs root)
	@tests/setup/packages.sh test
	/usr/bin/python3 benches/mcp/serve.py $(TARGET)/release $(ARGS)
	/usr/bin/python3 benches/mcp/gateway.py $(TARGET)/release $(ARGS)

bench-policy: setup guest ## Benchmark policy decisions, splicing and TLS termination against mitmproxy (needs root)
	@tests/setup/packages.sh bench-policy
	cargo build --release $(BINARIES) -p towline-bench-policy
	$(TARGET)/release/towline-node-agent prepare
	/usr/bin/python3 benches/policy/egress.py $(TARGET)/release $(ARGS)

test-nested: $(if $(TOWLINE_CLOUD_HYPERVISOR),setup guest) ## Test with a real Cloud Hypervisor (TOWLINE_CLOUD_HYPERVISOR), nested
	@tests/nested/run.sh $(TARGET)/nested

.PHONY: test-vfio test-gpu
test-vfio: setup build ## Test GPU passthrough in a machine with an emulated IOMMU (subset: PARTS='checksum nvidia')
	@tests/setup/packages.sh vfio
	@tests/vfio/run.sh $(TARGET)/debug $(PARTS)

test-gpu: build ## Check a node with a real NVIDIA GPU, in the current context's cluster
	@tests/gpu/run.sh $(TARGET)/debug

bench-save: release-benches ## Benchmark tow save against tar, zstd, umoci and buildah
	@tests/setup/packages.sh bench
	$(TARGET)/release/towline-node-agent prepare
	$(BENCHES) --save

bench-control: release-benches ## Benchmark the control plane against etcd, with up to 10,000 hollow nodes (subset: ARGS='--parts scale')
	@tests/setup/packages.sh bench
	$(BENCHES) --control $(ARGS)

bench-link: release-benches ## Benchmark file sync and ports over an emulated link against rsync and ssh (subset: ARGS='--only files')
	@tests/setup/packages.sh bench
	$(TARGET)/release/towline-node-agent prepare
	$(BENCHES) --link $(ARGS)

bench-nested: $(if $(TOWLINE_CLOUD_HYPERVISOR),setup guest) ## Benchmark with a real Cloud Hypervisor, nested
	@tests/nested/run.sh $(TARGET)/release bench

test-install: dist ## Install by cargo, tarball, packages and `make install`, as a new user would (needs root)
	@tests/setup/packages.sh machines
	@tests/install/prefix.sh
	@tests/install/user.sh tarball target/dist
	@tests/install/packages.sh target/dist
	@tests/install/user.sh cargo

test-podman: tools test-guests ## Verify podman's recorded results, with which sandboxes are compared
	@tests/setup/packages.sh podman
	TOWLINE_LONG=1 cargo nextest run --profile soak --workspace -E 'test(=docker::the_recording_is_what_podman_does)'

test-upgrade: tools test-guests ## Upgrade a cluster from the last release's binaries, and back, under load
	@tests/upgrade/run.sh $(TARGET)/debug

.PHONY: test-projects
test-projects: setup build ## Run a pytest, an npm and a cargo project in microVMs, with no configuration
	@tests/projects/run.sh $(TARGET)/debug

test-terraform: tools test-guests lint-terraform ## Test the Terraform provider and modules (needs root)
	@tests/setup/terraform.sh all >/dev/null
	cargo nextest run --workspace --locked --run-ignored all -E 'package(terraform-provider-towline) or (package(towline-benches) and test(terraform::))'
	@tests/setup/packages.sh machines
	@tests/setup/packages.sh dist
	@tests/setup/tools.sh dist
	@tests/terraform/machines.sh $(TARGET)/debug
	@tests/terraform/aws.sh $(TARGET)/debug

lint-terraform: test-build
	@tests/terraform/lint.sh $(TARGET)/debug

bench-terraform: release ## Benchmark the Terraform provider (needs root)
	@tests/setup/packages.sh bench
	@tests/setup/terraform.sh >/dev/null
	cargo build --release -p terraform-provider-towline -p towline-benches
	$(TARGET)/release/towline-node-agent prepare
	tests/setup/offline.sh $(TARGET)/release/towline-benches --bin-dir $(TARGET)/release --terraform

cluster: build kernel ## Start a playground cluster of three members and two nodes in network namespaces
	@tests/setup/packages.sh test
	@cargo run --quiet -p towline-end-to-end --bin cluster

sim: ## Simulate clusters with faults for SIM_SECONDS (default 3600)
	cargo sim --for $${SIM_SECONDS:-3600}

soak: tools test-guests ## Run the long forms: 200 kills, 30 minutes of fault injection, an hour of a hostile guest, many seeds
	@tests/setup/packages.sh podman
	TOWLINE_LONG=1 TOWLINE_KILLS=200 TOWLINE_NEMESIS_S=1800 TOWLINE_SIM_SEEDS=500 TOWLINE_SYNC_SEEDS=1000 TOWLINE_SIEGE_S=3600 \
	  TOWLINE_REPOSITORY_STEPS=100 TOWLINE_LINK_TIMEOUT=30 TOWLINE_SAVE_FOLDERS=100 TOWLINE_GIT_SEEDS=100 TOWLINE_MASK_S=95 \
	  cargo nextest run --profile soak --workspace \
	  -E 'package(towline-simulator) or package(towline-end-to-end) or package(towline-intercept) or test(/kill|siege|random_work|repositories::generated|one_barrier_syncs_modes|many_files_round_trip|^(conformance|vm_boot|vmm_faults)::/)'

fuzz: ## Run each fuzz target for FUZZ_SECONDS (default 600)
	@tests/fuzz/run.sh $${FUZZ_SECONDS:-600}

bench: release-benches ## Benchmark against comparable tools and update docs/performance.md (subset: ARGS=--start)
	@tests/setup/packages.sh bench
	$(BENCHES) $(ARGS)

clean: ## Remove build output
	cargo clean
