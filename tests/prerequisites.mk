# What each target of the Makefile needs, in the words of tests/prerequisites.sh. The target `prerequisites` checks the needs of all
# targets on the command line, before the first of them starts.

COMPILER := rust cc:gcc /usr/include/stdio.h:libc6-dev
NETWORK := namespaces ip:iproute2 nft:nftables ping:iputils-ping $(addprefix kernel=,bridge veth vxlan nf_tables nft_masq)
NETWORK_TOOLS := ip:iproute2 tc:iproute2 nft:nftables ping:iputils-ping iptables-nft:iptables iptables-legacy:iptables ipset:ipset \
                 tcpdump:tcpdump conntrack:conntrack ethtool:ethtool strace:strace nsenter:util-linux script:bsdutils sysctl:procps openssl:openssl \
                 curl:curl jq:jq dig:bind9-dnsutils dnsmasq:dnsmasq-base iperf:iperf tinyproxy:tinyproxy-bin /etc/protocols:netbase
CNI_PLUGINS_PACKAGE := /usr/lib/cni/bridge:containernetworking-plugins
SYSTEM_TOOLS := $(CNI_PLUGINS_PACKAGE) containerd:containerd runc:runc podman:podman busybox:busybox-static skopeo:skopeo \
                systemd-analyze:systemd chromium:chromium valgrind:valgrind git:git rpmbuild:rpm
ARM64_TOOLS := aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu /usr/aarch64-linux-gnu/lib/crt1.o:libc6-dev-arm64-cross rust-target=aarch64
TOOLS := cc:gcc $(NETWORK_TOOLS) $(SYSTEM_TOOLS) shellcheck:shellcheck

NEEDS_tools = $(TOOLS)
NEEDS_build = $(COMPILER) readelf:binutils disk=3
NEEDS_image = $(NEEDS_build) iptables-legacy:iptables
NEEDS_push = $(NEEDS_image) skopeo:skopeo
NEEDS_deb = $(NEEDS_build) dpkg-deb:dpkg
NEEDS_rpm = $(NEEDS_build) rpmbuild:rpm
NEEDS_release = $(NEEDS_deb) $(NEEDS_rpm) $(ARM64_TOOLS) git jq:jq disk=7
NEEDS_release-tools = root rust debian

NEEDS_demo = $(NEEDS_build) $(NETWORK) keep $(if $(filter 1,$(KEEP)),root)
NEEDS_demo-clean = $(COMPILER) root

NEEDS_test = $(NEEDS_build) $(NETWORK) $(NETWORK_TOOLS) root selection disk=10 \
             $(addprefix kernel=,tun ipv6 xt_NFQUEUE iptable_filter iptable_nat ip_set br_netfilter sch_ingress sch_tbf)
NEEDS_test-programs = $(COMPILER)
NEEDS_test-cargo = $(COMPILER) namespaces disk=7
NEEDS_downloads = root debian
NEEDS_k8s-downloads = root debian conda=kubelet
NEEDS_last-release = $(COMPILER) git:git release=$(LAST_RELEASE)
NEEDS_test-debug = $(NEEDS_test)
NEEDS_test-unit = $(NEEDS_test)
NEEDS_test-netns = $(NEEDS_test)
NEEDS_test-system = $(NEEDS_test) $(SYSTEM_TOOLS) debian disk=14 cache=$(if $(filter short,$(STAGE)),2,3) release=$(LAST_RELEASE)
NEEDS_k8s-test = $(NEEDS_test-system) conda=kubelet cache=3
NEEDS_k8s-ci = $(NEEDS_k8s-test)
NEEDS_k8s = $(NEEDS_test) $(SYSTEM_TOOLS) debian conda=kubelet cache=2 keep
NEEDS_test-install = $(NEEDS_test) $(CNI_PLUGINS_PACKAGE) git
NEEDS_test-image = rust root $(NETWORK) debian mmdebstrap:mmdebstrap dpkg-scanpackages:dpkg-dev disk=12 cache=3
# The Dockerfile is built next to the results of the other parts.
NEEDS_test-long = $(NEEDS_k8s-test) $(NEEDS_test-install) $(NEEDS_test-image) conda=kubeadm disk=22
NEEDS_test-vm = $(NEEDS_test) $(SYSTEM_TOOLS) $(ARM64_TOOLS) debian
NEEDS_test-arm64 = $(COMPILER) $(ARM64_TOOLS) qemu-aarch64:qemu-user
NEEDS_test-all = $(NEEDS_lint) $(NEEDS_test-long) $(NEEDS_test-vm)

NEEDS_check = $(COMPILER) cargo=fmt cargo=clippy git git:git base disk=7
# Another version of clang would make other objects.
NEEDS_bpf = clang-14:clang-14
NEEDS_lint = $(NEEDS_check) $(NEEDS_bpf) shellcheck:shellcheck conda=actionlint
NEEDS_lint-docs = $(COMPILER) disk=3

NEEDS_chaos = $(NEEDS_test) $(if $(filter 0,$(OPERATORS)),,release=$(LAST_RELEASE))
NEEDS_explore = $(COMPILER) c++:g++ git git:git jq:jq disk=10
NEEDS_churn = $(COMPILER)
NEEDS_scale = $(NEEDS_test)
NEEDS_scale-agents = $(NEEDS_test)
NEEDS_bench = $(NEEDS_test) $(CNI_PLUGINS_PACKAGE) $(if $(filter peers,$(PARTS)),$(NEEDS_bench-tools))
NEEDS_bench-tools = root debian busybox:busybox-static
NEEDS_bench-instructions = $(COMPILER) valgrind:valgrind

GOALS := $(MAKECMDGOALS)
# The advice to use sudo repeats the variables of the command line.
VARIABLES := $(if $(filter file,$(origin GOALS)),$(MAKEOVERRIDES))

NEEDS = $(sort $(foreach goal,$(GOALS),$(NEEDS_$(goal))))
# The largest value of the needs of the kind $(1), or 0.
largest = $(shell printf '%s\n' 0 $(patsubst $(1)=%,%,$(filter $(1)=%,$(NEEDS))) | sort -n | tail -1)

.PHONY: prerequisites disk-space
prerequisites:
ifneq ($(filter rpm,$(GOALS)),)
	@command -v rpmbuild >/dev/null && command -v cc >/dev/null || ! command -v dnf >/dev/null || dnf install -y gcc rpm-build
endif
	@GOALS='$(subst ','\'',$(strip $(GOALS) $(VARIABLES)))' tests/prerequisites.sh $(NEEDS)

# Prints the GiB that GOALS need for `target` and the downloads together.
disk-space:
	@echo $$(($(call largest,disk) + $(call largest,cache)))
