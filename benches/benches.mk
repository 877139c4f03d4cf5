# The benchmarks, which measure the binaries that `make dist` ships. The Makefile includes this file.
# They print their results, and change no tracked file without ARGS=--write.
BENCHES := $(OPTIMIZED)/towline-benches --bin-dir $(OPTIMIZED)

.PHONY: optimized-benches bench bench-attest bench-console bench-containers bench-control bench-events
.PHONY: bench-barrier bench-checkpoints bench-link bench-mcp bench-nested bench-policy bench-save bench-terraform

# A build of the benchmarks alone would select other features, and compile many crates again.
optimized-benches: setup guest
	cargo build --profile optimized $(BINARIES) -p towline-benches

bench: optimized-benches ## Benchmark against comparable tools; ARGS=--write updates the manual
	@tests/setup/packages.sh bench
	$(OPTIMIZED)/towline-node-agent prepare
	$(BENCHES) $(ARGS)

# Benchmark signing and provenance against cosign (needs root).
bench-attest: optimized
	@tests/setup/packages.sh test
	@tests/setup/supply-chain.sh >/dev/null
	/usr/bin/python3 benches/attest/sign.py $(OPTIMIZED) $(ARGS)

# Benchmark a barrier with the portable calls against git status.
bench-barrier: setup
	cargo build --profile optimized -p towline-bench-barrier
	TOWLINE_SYSTEM_CALLS=portable $(OPTIMIZED)/towline-bench-barrier

# Benchmark checkpoints, drains and recoveries (needs root; subset: ARGS='--only sent,stall').
bench-checkpoints: optimized
	@tests/setup/packages.sh test
	/usr/bin/python3 benches/checkpoints/durable.py $(OPTIMIZED) $(ARGS)

# Alternate `make bench` with the binaries of another build in OLD (subset: ARGS='--only exec,edit').
.PHONY: bench-compare
bench-compare:
	@$(MAKE) bench ARGS="--old $(or $(OLD),$(error set OLD to a folder of binaries)) $(ARGS)"

# Benchmark the console's first paint and search with 10,000 hollow nodes (needs root).
bench-console: optimized-benches
	@tests/setup/packages.sh test
	@tests/setup/console.sh >/dev/null
	/usr/bin/python3 benches/console/scale.py $(OPTIMIZED) $(ARGS)

# Benchmark the first container in a restarted sandbox (needs root).
bench-containers: optimized
	@tests/setup/packages.sh test
	@tests/setup/container-images.sh busybox docker >/dev/null
	$(OPTIMIZED)/towline-node-agent prepare
	/usr/bin/python3 benches/containers/start.py $(OPTIMIZED) $(ARGS)

# Benchmark the control plane against etcd, with up to 10,000 hollow nodes (subset: ARGS='--parts scale').
bench-control: optimized-benches
	@tests/setup/packages.sh bench
	$(BENCHES) --control $(ARGS)

# Benchmark commands and concurrent creations through E2B's Python SDK (needs root).
.PHONY: bench-e2b
bench-e2b: optimized
	@tests/setup/packages.sh test
	@tests/setup/e2b-sdks.sh python >/dev/null
	/usr/bin/python3 benches/e2b/sdk.py $(OPTIMIZED) $(ARGS)

# Benchmark E2B templates, and Harbor against its Podman backend (needs root).
.PHONY: bench-templates
bench-templates: optimized
	@tests/setup/packages.sh test
	@tests/setup/packages.sh podman
	@tests/setup/e2b-sdks.sh python >/dev/null
	@tests/setup/e2b-frameworks.sh >/dev/null
	@tests/setup/e2b-images.sh base code-interpreter-v1 >/dev/null
	@tests/setup/harnesses.sh >/dev/null
	/usr/bin/python3 benches/e2b/templates.py $(OPTIMIZED) $(ARGS)

# Benchmark the feed's share of a compile, and its delay (needs root).
bench-events: optimized
	@tests/setup/packages.sh test
	/usr/bin/python3 benches/events/feed.py $(OPTIMIZED) $(ARGS)

# Benchmark file sync and ports over an emulated link against rsync and ssh (subset: ARGS='--only files').
bench-link: optimized-benches
	@tests/setup/packages.sh bench
	$(OPTIMIZED)/towline-node-agent prepare
	$(BENCHES) --link $(ARGS)

# Benchmark sandbox_exec, a call through the MCP gateway, and find (needs root).
bench-mcp: optimized
	@tests/setup/packages.sh test
	/usr/bin/python3 benches/mcp/serve.py $(OPTIMIZED) $(ARGS)
	/usr/bin/python3 benches/mcp/gateway.py $(OPTIMIZED) $(ARGS)

# Benchmark cold boots, pulls, egress and idle sandboxes (needs root; subset: ARGS='--only pull').
.PHONY: bench-node
bench-node: optimized-benches
	@tests/setup/packages.sh bench
	$(OPTIMIZED)/towline-node-agent prepare
	$(BENCHES) --node $(ARGS)

# Benchmark with a real Cloud Hypervisor, nested.
bench-nested: $(if $(TOWLINE_CLOUD_HYPERVISOR),optimized-benches)
	@$(if $(TOWLINE_CLOUD_HYPERVISOR),tests/setup/packages.sh bench)
	@tests/system/nested/run.sh $(OPTIMIZED) bench

# Benchmark policy decisions, splicing and TLS termination against mitmproxy (needs root).
bench-policy: setup guest
	@tests/setup/packages.sh bench-policy
	cargo build --profile optimized $(BINARIES) -p towline-bench-policy
	$(OPTIMIZED)/towline-node-agent prepare
	/usr/bin/python3 benches/policy/egress.py $(OPTIMIZED) $(ARGS)

# Benchmark a preview against a published port (needs root; in a microVM: ARGS=vm).
.PHONY: bench-previews
bench-previews: optimized
	@tests/setup/packages.sh test
	$(OPTIMIZED)/towline-node-agent prepare
	/usr/bin/python3 benches/previews/ingress.py $(OPTIMIZED) $(ARGS)

# Benchmark real cargo, npm and pytest projects against local runs (needs root; subset: ARGS='--only npm').
.PHONY: bench-projects
bench-projects: optimized
	@tests/setup/packages.sh test
	@tests/setup/packages.sh node
	$(OPTIMIZED)/towline-node-agent prepare
	/usr/bin/python3 benches/projects/everyday.py $(OPTIMIZED) $(ARGS)

# Replay the openb trace through the queue, and time the Raft loop with 100,000 jobs (subset: ARGS=replay).
.PHONY: bench-queue
bench-queue: setup
	cargo build --profile optimized -p towline-bench-queue
	$(OPTIMIZED)/towline-bench-queue $(ARGS)

# Benchmark the disk and memory that a microVM returns to its host.
.PHONY: bench-reclaim
bench-reclaim:
	@$(MAKE) bench ARGS="--only disk,memory $(ARGS)"

# Benchmark tow save against tar, zstd, umoci and buildah.
bench-save: optimized-benches
	@tests/setup/packages.sh bench
	$(OPTIMIZED)/towline-node-agent prepare
	$(BENCHES) --save

# Benchmark a wake, 1,000 sleeping sandboxes and 50 starts at once (needs root; subset: ARGS='--only wake').
.PHONY: bench-sleep
bench-sleep: optimized
	@tests/setup/packages.sh test
	$(OPTIMIZED)/towline-node-agent prepare
	/usr/bin/python3 benches/sleep/wake.py $(OPTIMIZED) $(ARGS)

# Benchmark the Terraform provider (needs root).
bench-terraform: optimized
	@tests/setup/packages.sh bench
	@tests/setup/terraform.sh >/dev/null
	cargo build --profile optimized -p terraform-provider-towline -p towline-benches
	$(OPTIMIZED)/towline-node-agent prepare
	tests/setup/offline.sh $(OPTIMIZED)/towline-benches --bin-dir $(OPTIMIZED) --terraform
