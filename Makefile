# `make help` lists the targets.
#
# The namespace and Kubernetes tests, the demonstration and the benchmarks run the programs that operators run: those of
# `make build` and `make image`. Unit tests and simulations use the development build, which checks overflows.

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

# A test whose name starts with `long_` belongs to the long stage. ONLY selects tests of both stages by a part of their names.
ONLY ?=
STAGE ?= $(if $(ONLY),both,short)
FILTER_long := test(/(^|::)long_/)
FILTER_short := not $(FILTER_long)
FILTER_both := all()
FILTER = $(or $(FILTER_$(STAGE)),$(error STAGE must be short, long or both))
# `--package` would select other features, and cargo would compile the dependencies again.
NEXTEST = tests/with-tool.sh cargo-nextest nextest run $(LOCKED) --workspace --tests --filterset '$(FILTER)' $(ONLY)

# Program and its Debian package. `make tools` installs only missing ones.
DEMO_TOOLS := cc:gcc ip:iproute2 nft:nftables ping:iputils-ping
TOOLS := $(DEMO_TOOLS) make:make iptables-restore:iptables tcpdump:tcpdump \
         conntrack:conntrack ethtool:ethtool strace:strace /usr/lib/cni/bridge:containernetworking-plugins \
         containerd:containerd runc:runc podman:podman busybox:busybox-static nsenter:util-linux tc:iproute2 \
         openssl:openssl curl:curl ipset:ipset skopeo:skopeo systemd-analyze:systemd \
         chromium:chromium valgrind:valgrind shellcheck:shellcheck git:git \
         dig:bind9-dnsutils dnsmasq:dnsmasq-base iperf:iperf tinyproxy:tinyproxy-bin rpmbuild:rpm

# The demonstration and the bench add their package to this command. So cargo selects the same features, and compiles no dependency again.
# CHECK_MIR=1 also searches the compiled crates for calls that rustc translates wrongly.
BUILD_RELEASE := $(if $(CHECK_MIR),RUSTC_WRAPPER="$(CURDIR)/tests/mir/rustc.sh") cargo build $(LOCKED) --release $(addprefix -p ,$(PROGRAMS))

.PHONY: help chaos check demo demo-clean test test-all test-vm test-unit test-netns test-long lint-docs test-install test-programs downloads k8s-downloads last-release k8s-test k8s-ci k8s manifest bpf bpf-tools push push-check image lint churn scale scale-agents bench bench-instructions bench-tools deb rpm release release-tools test-arm64 tools build clean

help: ## show this text
	@echo "weave: an overlay network for containers"
	@echo
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  make %-18s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)
	@echo
	@echo "  make demo KEEP=1            keep the nodes of the demonstration running, to explore them"
	@echo "  make test-netns ONLY=guard  run only namespace tests of both stages whose names contain 'guard'"
	@echo "  make k8s-test ONLY=reclaim  run only Kubernetes tests whose names contain 'reclaim'"
	@echo "  make test-netns STAGE=long  run the long stage of the namespace tests; also for test-unit and k8s-test"
	@echo "  make k8s KEEP=1             keep a cluster with weave running until you press Enter"
	@echo "  make chaos SEED=7           repeat a schedule of faults; DURATION=60 runs only its first minute"
	@echo "  make chaos OPERATORS=4      mix faults with an operator's commands, on four locked fleets side by side"
	@echo "  make bench PARTS=cni        run only one part: dataplane tunnels peers cni tables policies flows domains updates rest handmade"

demo: ## start three nodes with six pods, kill an agent, switch off a node, and clean up (root)
	@[ "$$(id -u)" = 0 ] || { echo "the demonstration creates network namespaces: run it as root" >&2; exit 1; }
	@[ -e target/release/weave ] || echo "The first build takes about fifteen minutes on two cores of 2 GHz. The demonstration then takes some seconds."
	@$(MAKE) --no-print-directory tools TOOLS="$(DEMO_TOOLS)"
	$(BUILD_RELEASE) -p weave-netns --bin weave --bin weave-net --bin demo
	@$(MAKE) --no-print-directory build
	@target/release/demo

demo-clean: ## remove the nodes that `make demo KEEP=1` kept
	@$(BUILD_RELEASE) --quiet -p weave-netns --bin demo
	@target/release/demo --clean

check: ## check format and clippy, and run the unit tests of the crates that differ from BASE (default: the last commit)
	cargo fmt --all --check
	cargo clippy $(LOCKED) --workspace --all-targets -- -D warnings
	FILTER='$(FILTER)' tests/test-changed.sh $(BASE)

test: test-unit test-netns ## run the short stage of the unit and namespace tests (root)

test-long: ## run the long stage: most clusters, large meshes, chaos, valgrind and `cargo install` (root)
	$(MAKE) --keep-going STAGE=long test-unit test-netns k8s-test test-install lint-docs

test-all: lint test k8s-test test-long test-vm ## run all checks and tests, as a release requires (root)

test-programs: tools
	cargo build $(LOCKED) --workspace --tests

# The programs of others that the namespace tests need. They are kept outside the clone.
downloads: tools
	tests/netns/fetch-nft.sh
	tests/netns/fetch-firewalls.sh
	tests/netns/fetch-runtimes.sh
	tests/netns/fetch-images.sh
	tests/netns/fetch-prometheus.sh
	tests/netns/fetch-system.sh

k8s-downloads: tools
	tests/k8s/fetch-kubernetes.sh
	tests/k8s/fetch-node.sh
	$(if $(filter short,$(STAGE)),,tests/k8s/fetch-kubeadm.sh && tests/netns/fetch-prometheus.sh)
	tests/netns/fetch-runtimes.sh

# Only long tests run the oldest release whose agents a mesh accepts.
last-release: tools
	tests/netns/fetch-release.sh 0.3.0
	$(if $(filter short,$(STAGE)),,tests/netns/fetch-release.sh 0.2.0)

test-unit: tools ## run the unit tests, properties and simulations (root)
	$(NEXTEST)

test-netns: build downloads last-release ## run the tests in network namespaces (root)
	$(NEXTEST) --profile netns

test-vm: tools build ## run the tests in virtual machines, on amd64 and arm64; needs `make release-tools` (root)
	tests/netns/fetch-kernel.sh
	tests/netns/fetch-vm.sh amd64
	tests/netns/fetch-vm.sh arm64
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc $(BUILD_RELEASE) --target $(ARM64)
	cargo test $(LOCKED) --workspace --tests -- --test-threads=1 ::vm_

# In seconds. Without SEED, each run has another schedule.
DURATION ?= 600
# The number of locked fleets that `make chaos` runs side by side in place of its cluster.
OPERATORS ?= 0

chaos: tools build $(if $(filter 0,$(OPERATORS)),,last-release) ## run five nodes through ten minutes of random faults, and check them after each (root)
	@cargo run $(LOCKED) --quiet -p weave-netns --bin chaos -- $(DURATION) $(OPERATORS) $(SEED)

.PHONY: explore
explore: ## run properties, simulations and fuzz targets with new seeds for DURATION=600 seconds
	@$(MAKE) -s tools TOOLS="cc:gcc c++:g++ git:git jq:jq"
	@tests/explore.sh "$(DURATION)" "$(ONLY)"

# Cargo takes the last commit, not the files of the clone. It reuses the dependencies that `make build` has compiled.
test-install: tools build ## install the last commit with `cargo install`, and follow the README with it (root)
	clone=$$PWD && outside=$$(mktemp -d) && trap 'rm -rf "$$outside"' EXIT && \
	tests/copy-dependencies.sh target/release "$$outside/target/release" && \
	cd "$$outside" && AWS_LC_SYS_NO_JITTER_ENTROPY=1 RUSTC_WRAPPER="$$clone/tests/mir/rustc.sh" \
	cargo install --locked --force --root "$$clone/target/installed" --target-dir target --git "file://$$clone" $(PROGRAMS)
	WEAVE_BIN_DIR="$$PWD/target/installed/bin" cargo test $(LOCKED) --workspace --test operator readme::

k8s-test: k8s-downloads image last-release ## run the tests on a real Kubernetes, which is downloaded once outside the clone (root)
	$(NEXTEST) --profile k8s

k8s-ci: k8s-test

k8s: tools image ## start a Kubernetes cluster of three nodes with weave (root)
	cargo build $(LOCKED) --workspace --tests
	@target/debug/k8s

manifest: ## write deploy/weave-daemonset.yaml from the Helm chart
	@mkdir -p target
	@helm=$$(command -v helm) || helm=$$(tests/k8s/fetch-kubernetes.sh)/helm; deploy/chart/manifest.sh "$$helm" > target/manifest.yaml
	@cp target/manifest.yaml deploy/weave-daemonset.yaml

bpf: bpf-tools ## compile the BPF programs that the agent embeds
	agent/io/flow-cache/bpf/compile.sh

# Only these targets need clang. Another version would make other objects.
bpf-tools: tools
	@$(MAKE) -s tools TOOLS=clang-14:clang-14

PUSHED_MANIFEST := target/weave-daemonset.yaml

push: push-check image ## push the image to REGISTRY=host/path, and write a manifest for it: target/weave-daemonset.yaml
	@deploy/push.sh "$$REGISTRY" $(IMAGE) $(PUSHED_MANIFEST)

# Reports a wrong REGISTRY before the build, which takes minutes.
push-check:
	@deploy/push.sh "$${REGISTRY:-}"

# The CNI plugin runs on the host, which may have another C library. So it is linked statically.
IMAGE_TARGET := $(shell uname -m)-unknown-linux-gnu
IMAGE := target/weave-image.tar

image: build ## build the container image offline: target/weave-image.tar
	RUSTFLAGS="-C target-feature=+crt-static" cargo build $(LOCKED) --release -p weave-cni --target $(IMAGE_TARGET)
	@rm -rf target/image && mkdir -p target/image
	@cp target/release/weave target/$(IMAGE_TARGET)/release/weave-net target/image/
	@deploy/image/build.sh target/image $(IMAGE)

SCRIPTS = .ci/run .ci/checkout deploy/kubectl-weave $(filter-out deploy/release/sbom.sh tests/netns/debian.sh,$(shell git ls-files '*.sh'))

lint: bpf-tools ## check formatting, clippy, scripts, workflows, BPF objects and dependencies; warnings are errors
	agent/io/flow-cache/bpf/compile.sh --check
	cargo fmt --all --check
	shellcheck --external-sources --source-path=SCRIPTDIR $(SCRIPTS)
	cargo clippy $(LOCKED) --workspace --all-targets -- -D warnings
	tests/check-dependencies.sh
	tests/with-tool.sh actionlint .github/workflows/*.yml
	MAKEFLAGS= tests/mir/self-test.sh

lint-docs: ## check the links in the documentation of the code
	RUSTDOCFLAGS="-D warnings -A rustdoc::private-intra-doc-links" cargo doc $(LOCKED) --workspace --no-deps --document-private-items

churn: ## simulate a mesh whose nodes are replaced: NODES=50 REPLACEMENTS=10000 AT_ONCE=10, for about an hour
	NODES=$${NODES:-50} REPLACEMENTS=$${REPLACEMENTS:-10000} AT_ONCE=$${AT_ONCE:-10} DELAY_MS=$${DELAY_MS:-1} \
		cargo test $(LOCKED) --release -p weave-sim --test routers churn:: -- --nocapture

# A measurement that fails prints no figures, and the report counts that as a missed goal. The later ones still run.
scale: build test-programs ## measure large meshes and clusters against their goals; writes scale.json and plots to target (root)
	$(BUILD_RELEASE) -p weave-sim --bin scale -p weave-node --example many_peers
	cargo build $(LOCKED) --workspace --example whole_agent
	{ set +e; failed=0; trap 'failed=1' ERR; \
	  target/release/scale largest; target/release/scale routers $${PEERS:-1000}; target/release/examples/many_peers; \
	  target/release/scale sites $${PEERS:-1000}; \
	  target/debug/examples/whole_agent target/release; $(MAKE) -s scale-agents; \
	  PODS=150000 cargo test $(LOCKED) --workspace --lib policies::tests::scale -- --nocapture; exit $$failed; \
	} | target/release/scale report target/scale.json target

scale-agents: tools build ## start NODES=100 real agents together, and show when their pods communicate (root)
	NODES=$${NODES:-100} cargo test $(LOCKED) --workspace --test network timed_large_mesh_has -- --nocapture

PARTS ?=
ROUNDS ?= 7

bench: tools build $(if $(filter peers,$(PARTS)),bench-tools) ## compare the speed with hand-made networks; writes target/bench.json (root)
	$(BUILD_RELEASE) -p weave-bench --bin bench
	target/release/bench --rounds $(ROUNDS) $(PARTS)

bench-instructions: ## count the instructions per packet of encrypted tunnels, and compare them with budgets
	@command -v valgrind >/dev/null || { echo "please install: valgrind" >&2; exit 1; }
	cargo bench $(LOCKED) -p weave-sleeve --bench instructions

bench-tools: tools ## download the networks with which `make bench PARTS=peers` compares weave (root)
	tests/bench/fetch-peers.sh
	tests/netns/fetch-runtimes.sh

VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -1)

# Installs the tool $(1), builds the programs, and packs them into the file $(2).
define build-package
@$(MAKE) --no-print-directory tools TOOLS="cc:gcc readelf:binutils $(1)"
@$(MAKE) --no-print-directory build
deploy/package/build.sh target/release $(2) $(VERSION)
@echo "$(2) needs glibc $$(deploy/package/glibc.sh target/release) or newer"
endef

deb: ## build the Debian package for this machine in target
	$(call build-package,dpkg-deb:dpkg,target/weave_$(VERSION)_$$(dpkg --print-architecture).deb)

rpm: ## build the rpm for this machine in target
	@command -v rpmbuild >/dev/null && command -v cc >/dev/null || ! command -v dnf >/dev/null || dnf install -y gcc rpm-build
	$(call build-package,rpmbuild:rpm,target/weave-$(VERSION)-1.$$(uname -m).rpm)

# The Debian packages for the image are kept outside the clone.
RELEASE_PACKAGES ?= $(HOME)/.cache/weave-release
ARM64 := aarch64-unknown-linux-gnu
PURE_CRATES := proto ipam members nftables overlay policy policy-advice router sessions sleeve topology

release: ## build the files of a release for amd64 and arm64 in target/dist: docs/development/releasing.md
	deploy/release/build.sh target/dist $(RELEASE_PACKAGES)

release-tools: ## install cross compilers and the Debian packages for the image, which `make release` needs (root)
	apt-get install -y --no-install-recommends binutils-x86-64-linux-gnu gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user jq rpm
	rustup target add $(ARM64)
	deploy/release/packages.sh $(RELEASE_PACKAGES)
	cargo fetch $(LOCKED)

# The emulator is slow, so the tests are optimised, and property tests have fewer cases.
test-arm64: ## run the unit tests of the pure crates for arm64, under qemu
	@command -v aarch64-linux-gnu-gcc >/dev/null && command -v qemu-aarch64 >/dev/null || \
	  { echo "please run: make release-tools" >&2; exit 1; }
	CARGO_PROFILE_DEV_OPT_LEVEL=1 PROPTEST_CASES=32 \
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
	CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER="qemu-aarch64 -L /usr/aarch64-linux-gnu" \
	cargo test $(LOCKED) --quiet --target $(ARM64) --lib $(addprefix -p weave-,$(PURE_CRATES))

build: ## build the programs `weave` and `weave-net` in target/release
	$(BUILD_RELEASE)
	@deploy/split-debug.sh target/release/weave target/release/weave-net

tools: ## install missing programs (Debian and Ubuntu, root)
	@missing=""; \
	for tool in $(TOOLS); do \
	  command -v "$${tool%%:*}" >/dev/null || PATH="$$PATH:/usr/sbin:/sbin" command -v "$${tool%%:*}" >/dev/null || missing+=" $${tool##*:}"; \
	done; \
	if [ -n "$$missing" ]; then \
	  command -v apt-get >/dev/null || { echo "please install:$$missing" >&2; exit 1; }; \
	  [ "$$(id -u)" = 0 ] || { echo "missing:$$missing; run as root once (sudo make tools) to install them" >&2; exit 1; }; \
	  echo "installing:$$missing"; \
	  export DEBIAN_FRONTEND=noninteractive; \
	  apt-get -qq update </dev/null; \
	  apt-get -qq install -y --no-install-recommends $$missing </dev/null >/dev/null; \
	fi
	@if [ "$$(id -u)" = 0 ]; then \
	  for module in br_netfilter vxlan veth nf_tables nf_conntrack; do modprobe -q "$$module" 2>/dev/null || true; done; \
	fi
	@command -v cargo >/dev/null || { echo "cargo is missing: install Rust from https://rustup.rs" >&2; exit 1; }

clean: ## remove all build results
	cargo clean
