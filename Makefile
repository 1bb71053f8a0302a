# `make help` lists the targets.
#
# `make demo` and `make test` share the development build, which compiles fastest and checks overflows. All other tests with
# real agents, and the benchmarks, run the programs that operators run: those of `make build` and `make image`.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help

export KEEP
# Error messages already say what failed and where. Backtraces would hide them.
export RUST_LIB_BACKTRACE ?= 0
# Properties try the same cases in each run, so that a commit's result is repeatable. `make explore` searches for new cases.
export PROPTEST_RNG_SEED ?= 1

LOCKED := --locked
PROGRAMS := weave-agent weave-cni

# Under sudo, all that writes to `target` runs as the user who called sudo.
AS_USER := tests/as-user.sh
CARGO_AS_USER := $(AS_USER) cargo

# ONLY selects tests of both stages by a part of their names. tests/README.md describes the tiers and the stages.
export ONLY ?=
export STAGE ?= $(if $(ONLY),both,short)

# The build whose agents `make test` runs: debug or release. Only the latter shows faults of the optimiser, so CI uses it.
# It ignores the environment, where conda's compilers set this variable.
BUILD := $(if $(filter long,$(STAGE)),release,debug)

# The release from which the tests upgrade.
LAST_RELEASE := 0.7.0

include tests/prerequisites.mk

# The bench adds its package to this command. So cargo selects the same features, and compiles no dependency again.
# CHECK_MIR=1 also searches the compiled crates for calls that rustc translates wrongly.
BUILD_RELEASE := $(if $(filter 1,$(CHECK_MIR)),RUSTC_WRAPPER="$(CURDIR)/lint/mir/rustc.sh") $(CARGO_AS_USER) build $(LOCKED) --release $(addprefix -p ,$(PROGRAMS))

# With any test among its targets, cargo selects the features of the tests' dependencies, so `make test` compiles nothing again.
# `scripts` is the smallest test.
BUILD_DEBUG := $(CARGO_AS_USER) build $(LOCKED) --workspace --bin weave --bin weave-net --bin demo --test scripts

.PHONY: help demo test check build build-debug build-release image test-system demo-clean test-unit test-netns k8s-test k8s-ci test-long test-all test-vm \
        test-debug test-cargo test-install test-image test-programs downloads k8s-downloads last-release chaos explore k8s manifest bpf push push-check \
        lint lint-docs churn scale scale-agents scale-policies bench bench-instructions bench-tools deb rpm release release-tools test-arm64 tools clean

help:
	@echo "The usual targets:"
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2; if (++shown == 6) print "\nFurther targets:" }' Makefile
	@echo
	@echo "  make demo KEEP=1            keep the nodes of the demonstration running, to explore them (root)"
	@echo "  make test ONLY=guard        run only the tests whose names contain 'guard'; also for test-system and k8s-test"
	@echo "  make test STAGE=long        run the long stage of these tests; also for test-system and k8s-test"
	@echo "  make test BUILD=release     run these tests with the agents of \`make build\`, as CI does"
	@echo "  make k8s KEEP=1             keep a cluster with weave running until you press Enter"
	@echo "  make chaos SEED=7           repeat a schedule of faults; DURATION=60 runs only its first minute"
	@echo "  make chaos OPERATORS=4      mix faults with an operator's commands, on four locked fleets side by side"
	@echo "  make bench PARTS=cni        run only one part: dataplane, tunnels, cni, or another that target/release/bench --help lists"

demo: build-debug ## start a locked mesh of three nodes, switch one off, trace a denied connection, and clean up
	@WEAVE_BIN_DIR="$${WEAVE_BIN_DIR:-$$PWD/target/debug}" tests/as-root.sh target/debug/demo

TESTED_BUILD := $(if $(WEAVE_BIN_DIR),prerequisites,build-$(BUILD))
RUN_TESTS := WEAVE_BIN_DIR="$${WEAVE_BIN_DIR:-$$PWD/target/$(BUILD)}" tests/run.sh test

test: $(TESTED_BUILD) ## run the unit tests, and the tests in network namespaces (root)
	@$(RUN_TESTS)

build-debug: prerequisites
	@[ -e target/debug/weave ] || echo "The first build takes about seven minutes on two cores of 2 GHz."
	$(BUILD_DEBUG)

build-release: build

check: prerequisites ## check format and clippy, and run the unit tests of the crates that differ from BASE (default: the last commit)
	$(CARGO_AS_USER) fmt --all --check
	$(CARGO_AS_USER) clippy $(LOCKED) --workspace --all-targets -- -D warnings
	$(AS_USER) tests/test-changed.sh $(BASE)

build: prerequisites ## build the binaries `weave` and `weave-net` in target/release
	$(BUILD_RELEASE)

# The CNI plugin runs on the host, which may have another C library. So it is linked statically.
IMAGE_TARGET := $(shell uname -m)-unknown-linux-gnu
IMAGE := target/weave-image.tar

image: build ## build the container image offline: target/weave-image.tar
	RUSTFLAGS="-C target-feature=+crt-static" $(CARGO_AS_USER) build $(LOCKED) --release -p weave-cni --target $(IMAGE_TARGET)
	@rm -rf target/image && $(AS_USER) mkdir -p target/image
	@$(AS_USER) cp target/release/weave target/$(IMAGE_TARGET)/release/weave-net target/image/
	@$(AS_USER) deploy/image/build.sh target/image $(IMAGE)

VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)

# Packs the binaries into the file $(1).
define build-package
$(AS_USER) deploy/package/build.sh target/release $(1) $(VERSION)
@echo "$(1) needs glibc $$(deploy/package/glibc.sh target/release) or newer"
endef

deb: build ## build the Debian package for this machine in target
	$(call build-package,target/weave_$(VERSION)_$$(dpkg --print-architecture).deb)

test-system: build downloads last-release ## run the tests with container runtimes, systemd, a browser and the last release (root)
	@tests/run.sh test-system

demo-clean: build-debug ## remove the nodes that `make demo KEEP=1` kept (root)
	@target/debug/demo --clean

LONG_TARGETS := test test-system k8s-test test-debug test-cargo test-install test-image lint-docs

test-long: prerequisites ## run the long stage: most clusters, large meshes, chaos, valgrind, `cargo install` and the Dockerfile (root)
	$(MAKE) --keep-going STAGE=long $(LONG_TARGETS)

test-all: prerequisites ## run all checks and tests, as a release requires (root)
	$(MAKE) BUILD=release lint test test-system k8s-test
	$(MAKE) BUILD=release test-long test-vm

test-programs: prerequisites
	$(CARGO_AS_USER) build $(LOCKED) --workspace --tests

# The programs of others that `make test-system` needs. They are kept outside the clone.
downloads: prerequisites
	tests/netns/fetch-nft.sh
	tests/netns/fetch-firewalls.sh
	tests/netns/fetch-runtimes.sh
	tests/netns/fetch-docker.sh
	tests/netns/fetch-images.sh
	tests/netns/fetch-prometheus.sh
	tests/netns/fetch-system.sh
	$(if $(filter short,$(STAGE)),,tests/netns/fetch-host.sh && tests/netns/fetch-ansible.sh)

k8s-downloads: prerequisites
	tests/k8s/fetch-kubernetes.sh
	tests/k8s/fetch-node.sh
	$(if $(filter short,$(STAGE)),,tests/k8s/fetch-kubeadm.sh && tests/netns/fetch-prometheus.sh)
	tests/netns/fetch-runtimes.sh

last-release: test-programs
	tests/netns/fetch-release.sh $(LAST_RELEASE)

test-unit: prerequisites ## run the first half of `make test`, which starts no agent (root)
	@PROFILES=default tests/run.sh test

test-netns: $(TESTED_BUILD) ## run the second half of `make test`: real agents in network namespaces (root)
	@PROFILES=netns $(RUN_TESTS)

test-vm: build ## run the tests in virtual machines, on amd64 and arm64; needs `make release-tools` (root)
	tests/netns/fetch-kernel.sh
	tests/netns/fetch-vm.sh amd64
	tests/netns/fetch-vm.sh arm64
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc $(BUILD_RELEASE) --target $(ARM64)
	@STAGE=both tests/run.sh test-vm --test-threads=1

# In seconds. Without SEED, each run has another schedule.
DURATION ?= 600
# The number of locked fleets that `make chaos` runs side by side in place of its cluster.
OPERATORS ?= 0

chaos: build test-programs $(if $(filter 0,$(OPERATORS)),,last-release) ## run five nodes through ten minutes of random faults, and check them after each (root)
	@target/debug/chaos $(DURATION) $(OPERATORS) $(SEED)

explore: prerequisites ## run properties, simulations and fuzz targets with new seeds for DURATION=600 seconds
	@$(AS_USER) tests/explore.sh "$(DURATION)" "$(ONLY)"

test-debug: prerequisites ## run `make test` as a newcomer does, with the agents of the development build (root)
	$(MAKE) test STAGE=short BUILD=debug

test-cargo: prerequisites ## run `cargo test` as an ordinary user, who exists only in a user namespace
	$(AS_USER) unshare --map-user=65534 --map-group=65534 cargo test $(LOCKED) --quiet

# Cargo takes the last commit, not the files of the clone. It reuses the dependencies that `make build` has compiled.
test-install: build ## install the last commit with `cargo install`, and follow the README with it (root)
	clone=$$PWD && outside=$$($(AS_USER) mktemp -d) && trap 'rm -rf "$$outside"' EXIT && \
	$(AS_USER) tests/copy-dependencies.sh target/release "$$outside/target/release" && \
	cd "$$outside" && AWS_LC_SYS_NO_JITTER_ENTROPY=1 RUSTC_WRAPPER="$$clone/lint/mir/rustc.sh" \
	"$$clone"/$(CARGO_AS_USER) install --locked --force --root "$$clone/target/installed" --target-dir target --git "file://$$clone" $(PROGRAMS)
	WEAVE_BIN_DIR="$$PWD/target/installed/bin" STAGE=short ONLY=readme:: tests/run.sh test-system

test-image: prerequisites ## build the Dockerfile with a real builder, and run the images (root)
	tests/image/run.sh

k8s-test: k8s-downloads image last-release ## run the tests on a real Kubernetes, which is downloaded once outside the clone (root)
	@tests/run.sh k8s-test

k8s-ci: k8s-test

k8s: image test-programs ## start a Kubernetes cluster of three nodes with weave (root)
	@target/debug/k8s

manifest: ## write the manifest, the alerts and the dashboard in deploy from the Helm chart
	@mkdir -p target
	@helm=$$(command -v helm) || helm=$$(tests/k8s/fetch-kubernetes.sh)/helm; deploy/chart/manifest.sh "$$helm" > target/manifest.yaml
	@cp target/manifest.yaml deploy/weave-daemonset.yaml
	@cp deploy/chart/files/prometheus-alerts.yaml deploy/chart/files/grafana-dashboard.json deploy/

bpf: prerequisites ## compile the BPF programs that the agent embeds
	agent/core/bridge/compile-bpf.sh

PUSHED_MANIFEST := target/weave-daemonset.yaml

push: push-check image ## push the image to REGISTRY=host/path, and write a manifest for it: target/weave-daemonset.yaml
	@deploy/push.sh "$$REGISTRY" $(IMAGE) $(PUSHED_MANIFEST)

# Reports a wrong REGISTRY before the build, which takes minutes.
push-check: prerequisites
	@deploy/push.sh "$${REGISTRY:-}"

SCRIPTS = .ci/run .ci/checkout deploy/kubectl-weave $(filter-out deploy/release/sbom.sh tests/netns/debian.sh,$(shell git ls-files '*.sh'))

lint: prerequisites ## check formatting, clippy, scripts, workflows, BPF objects and dependencies; warnings are errors
	agent/core/bridge/compile-bpf.sh --check
	$(CARGO_AS_USER) fmt --all --check
	shellcheck --external-sources --source-path=SCRIPTDIR $(SCRIPTS)
	$(CARGO_AS_USER) clippy $(LOCKED) --workspace --all-targets -- -D warnings
	$(AS_USER) lint/check-dependencies.sh
	tests/with-tool.sh actionlint .github/workflows/*.yml
	lint/check-workflows.sh $(LONG_TARGETS)
	MAKEFLAGS= $(AS_USER) lint/mir/self-test.sh

lint-docs: prerequisites ## check the links in the documentation of the code
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" $(CARGO_AS_USER) doc $(LOCKED) --workspace --no-deps --document-private-items

churn: prerequisites ## simulate a mesh whose nodes are replaced: NODES=50 REPLACEMENTS=10000 AT_ONCE=10, for about an hour
	NODES=$${NODES:-50} REPLACEMENTS=$${REPLACEMENTS:-10000} AT_ONCE=$${AT_ONCE:-10} DELAY_MS=$${DELAY_MS:-1} \
		$(CARGO_AS_USER) test $(LOCKED) --release -p weave-sim --test meshes churn:: -- --include-ignored --nocapture

# A measurement that fails prints no figures, and the report counts that as a missed goal. The later ones still run.
scale: build test-programs ## measure large meshes and clusters against their goals; writes scale.json and plots to target (root)
	$(BUILD_RELEASE) -p weave-sim --bin scale -p weave-node --example many_peers
	$(CARGO_AS_USER) build $(LOCKED) --workspace --example whole_agent
	{ set +e; failed=0; trap 'failed=1' ERR; \
	  target/release/scale largest; target/release/scale routers $${PEERS:-1000}; target/release/examples/many_peers; \
	  target/release/scale sites $${PEERS:-1000}; \
	  target/debug/examples/whole_agent target/release; $(MAKE) -s scale-agents; $(MAKE) -s scale-policies; \
	  PODS=150000 ONLY=policies::tests::scale tests/run.sh test --no-capture; exit $$failed; \
	} | target/release/scale report target/scale.json target

scale-agents: build ## start NODES=100 real agents together, and show when their pods communicate (root)
	NODES=$${NODES:-100} STAGE=long ONLY=timed_large_mesh_has tests/run.sh test --no-capture

scale-policies: build k8s-downloads ## show what a pod costs NODES=100 real agents and their API server under a policy (root)
	NODES=$${NODES:-100} STAGE=long ONLY=pod_churn tests/run.sh k8s-test --no-capture

PARTS ?=
ROUNDS ?= 7

bench: build $(if $(filter peers docker,$(PARTS)),bench-tools) ## compare the speed with hand-made networks; writes target/bench.json (root)
	$(BUILD_RELEASE) -p weave-bench --bin bench
	target/release/bench --rounds $(ROUNDS) $(PARTS)

bench-instructions: prerequisites ## count the instructions per packet of encrypted tunnels, and compare them with budgets
	$(CARGO_AS_USER) bench $(LOCKED) -p weave-sleeve --bench instructions

bench-tools: prerequisites ## download the programs that `make bench PARTS="peers docker"` needs (root)
	tests/bench/fetch-peers.sh
	tests/netns/fetch-runtimes.sh

rpm: build ## build the rpm for this machine in target
	$(call build-package,target/weave-$(VERSION)-1.$$(uname -m).rpm)

# The Debian packages for the image are kept outside the clone.
RELEASE_PACKAGES ?= $(HOME)/.cache/weave-release
ARM64 := aarch64-unknown-linux-gnu
PURE_CRATES := proto container-records ipam members nftables paths policy policy-advice probes control-plane sessions sleeve topology

release: prerequisites ## build the files of a release for amd64 and arm64 in target/dist: docs/development/releasing.md
	deploy/release/build.sh target/dist $(RELEASE_PACKAGES)

release-tools: prerequisites ## install cross compilers and the Debian packages for the image, which `make release` needs (root)
	apt-get install -y --no-install-recommends binutils-x86-64-linux-gnu gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user jq rpm
	$(AS_USER) rustup target add $(ARM64)
	deploy/release/packages.sh $(RELEASE_PACKAGES)
	$(CARGO_AS_USER) fetch $(LOCKED)

# The emulator is slow, so the tests are optimised, and property tests have fewer cases.
test-arm64: prerequisites ## run the unit tests of the pure crates for arm64, under qemu
	CARGO_PROFILE_DEV_OPT_LEVEL=1 PROPTEST_CASES=32 \
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L /usr/aarch64-linux-gnu" \
	$(CARGO_AS_USER) test $(LOCKED) --quiet --target $(ARM64) --lib $(addprefix -p weave-,$(PURE_CRATES))

tools: prerequisites ## install the packages that all tests need, with apt (root)

clean: ## remove all build results
	$(CARGO_AS_USER) clean
