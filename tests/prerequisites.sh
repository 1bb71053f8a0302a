#!/usr/bin/env bash
# Checks what a target of the Makefile needs, before anything is compiled, and names all that is missing. As root on a system with
# apt, it installs missing packages, unless another prerequisite is missing too.
#
# usage: [GOALS=TARGETS-OF-MAKE] prerequisites.sh NEED...
#
#   PROGRAM:PACKAGE   a program or file, and the Debian package that has it
#   rust              the version of Cargo.toml or a newer one, and a writable `target`
#   cargo=COMMAND     a component of Rust: clippy or fmt
#   rust-target=CPU   Rust's standard library for another architecture
#   disk=GIB          space for `target`, including what it already uses
#   root              root, and with `namespaces` its right to create them
#   namespaces        the right to create network namespaces, if need be inside a user namespace
#   kernel=FEATURE    an entry of KERNEL_TESTS
#   git               a clone, and not just its files
#   release=VERSION   the commit of a release, unless its binaries are built already
#   debian            a Debian mirror in apt's configuration, and its keys
#   conda=PROGRAM     micromamba, unless the program is there already
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export PATH=$PATH:/usr/sbin:/sbin LC_ALL=C
# shellcheck source=tests/netns/debian.sh
. tests/netns/debian.sh

# For each kernel module, a command that needs it. It runs in a temporary network namespace.
declare -rA KERNEL_TESTS=(
    [bridge]='ip link add test type bridge'
    [veth]='ip link add test type veth'
    [vxlan]='ip link add test type vxlan id 1 dstport 4789'
    [tun]='ip tuntap add test mode tun'
    [ipv6]='ip address add fd00::1/64 dev lo'
    [nf_tables]='nft "table bridge t { chain c { type filter hook prerouting priority 0; }; }"'
    [nft_masq]='nft "table inet t { chain c { type nat hook postrouting priority 0; ct state new masquerade; }; }"'
    [xt_NFQUEUE]='iptables-nft --append INPUT --jump NFQUEUE'
    [iptable_filter]='iptables-legacy --wait --list-rules'
    [iptable_nat]='iptables-legacy --wait --table nat --list-rules'
    [ip_set]='ipset create test hash:ip'
    [br_netfilter]='ls /proc/sys/net/bridge'
    [sch_ingress]='tc qdisc add dev lo clsact'
    [sch_tbf]='tc qdisc add dev lo root tbf rate 1mbit burst 9k latency 1ms'
)
readonly CACHE=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}
readonly WITH_SUDO="sudo make ${GOALS:-tools}"

problems=()
missing_programs=()
missing_packages=()
kernel_features=()
disk_gib=0
needs_root=false
needs_namespaces=false
has_namespaces=false

check_program() {
    if ! command -v "$1" > /dev/null && [[ $1 != /* || ! -e $1 ]]; then
        missing_programs+=("$1")
        [[ " ${missing_packages[*]} " == *" $2 "* ]] || missing_packages+=("$2")
    fi
}

check_rust() {
    local needed found foreign
    needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    if ! found=$(tests/as-user.sh cargo --version 2> /dev/null | cut -d' ' -f2); then
        problems+=("Rust $needed or newer: install it from https://rustup.rs")
    elif ! printf '%s\n' "$needed" "$found" | sort --version-sort --check=quiet; then
        problems+=("Rust $needed or newer, and not $found: run \`rustup update\`, or install it from https://rustup.rs")
    fi
    foreign=$(tests/as-user.sh find target/ -maxdepth 2 ! -writable -print -quit 2> /dev/null || true)
    if [ -n "$foreign" ]; then
        problems+=("the right to write $foreign: run \`sudo chown -R $(tests/as-user.sh id -un) target\`")
    fi
    if [ -n "${CARGO_TARGET_DIR:-}" ] && [ "$(realpath -m "$CARGO_TARGET_DIR")" != "$(realpath -m target)" ]; then
        problems+=("cargo's results in \`target\`: unset CARGO_TARGET_DIR, or make \`target\` a link to that directory")
    fi
}

check_rust_target() {
    if [ ! -d "$(tests/as-user.sh rustc --print target-libdir --target "$1" 2> /dev/null)" ]; then
        problems+=("Rust for $1: run \`rustup target add $1\`")
    fi
}

check_disk() {
    local place=. free_mib needed_mib=$((disk_gib * 1024))
    [ ! -d target ] || place=target/
    free_mib=$(df -Pm "$place" | awk 'NR == 2 { print $4 }')
    if ((free_mib < needed_mib)) && [ -d target ]; then
        needed_mib=$((needed_mib - $(du -sm target/ | cut -f1)))
        # Even a complete `target` grows with the next build.
        needed_mib=$((needed_mib > 500 ? needed_mib : 500))
    fi
    if ((free_mib < needed_mib)); then
        problems+=("$needed_mib MiB of disk space for $PWD/target: only $free_mib MiB are free")
    fi
}

check_rights() {
    local error
    if $needs_root && [ "$EUID" != 0 ]; then
        problems+=("root: run \`$WITH_SUDO\`")
    elif ! $needs_namespaces; then
        return 0
    elif error=$(tests/as-root.sh unshare --net --mount mount -t tmpfs tmpfs /run 2>&1); then
        has_namespaces=true
    elif [ "$EUID" != 0 ]; then
        problems+=("root, because this system allows no user namespaces (${error%%$'\n'*}): run \`$WITH_SUDO\`")
    else
        problems+=("the right to create namespaces (${error%%$'\n'*}): start a container with --privileged")
    fi
}

check_release() {
    local commit
    commit=$(< "tests/releases/$1/commit.txt")
    if [ -x "$CACHE/weave-releases/$1/weave" ]; then
        return 0
    elif [ ! -e .git ]; then
        problems+=("the git history, to build the release $1: use a clone instead of a tarball")
    elif command -v git > /dev/null && ! git -c safe.directory="$PWD" cat-file -e "$commit^{commit}" 2> /dev/null; then
        problems+=("the commit $commit, to build the release $1: run \`git fetch --unshallow\`")
    fi
}

check_debian() {
    if ! command -v apt-get > /dev/null || [ -z "$(mirror)" ]; then
        problems+=("apt with a Debian mirror, to download container runtimes: use Debian, for example in a privileged container")
    else
        check_program /usr/share/keyrings/debian-archive-keyring.gpg debian-archive-keyring
    fi
}

check_conda() {
    if command -v micromamba > /dev/null || compgen -G "$CACHE/weave-*/bin/$1" > /dev/null; then
        return 0
    elif [[ $1 == kube* ]]; then
        [ -x "${WEAVE_K8S_BIN:-}/$1" ] || problems+=("micromamba, to download $1: see docs/development/kubernetes-tests.md")
    else
        command -v "$1" > /dev/null || problems+=("$1, or micromamba to download it")
    fi
}

install_packages() {
    local names="these programs: ${missing_programs[*]}"
    if ! command -v apt-get > /dev/null; then
        problems+=("$names. Debian has them in: ${missing_packages[*]}")
    elif [ "$EUID" != 0 ] || ((${#problems[@]} > 0)); then
        problems+=("$names. \`$WITH_SUDO\` installs them, and so does \`sudo apt install ${missing_packages[*]}\`")
    else
        echo "installing: ${missing_packages[*]}"
        export DEBIAN_FRONTEND=noninteractive
        # One broken source fails the update, although the others may have the packages.
        apt-get -qq update < /dev/null || true
        apt-get -qq -o DPkg::Lock::Timeout=120 install -y --no-install-recommends "${missing_packages[@]}" < /dev/null > /dev/null ||
            problems+=("$names. apt cannot install ${missing_packages[*]}")
    fi
}

check_kernel() {
    local test=${KERNEL_TESTS[$1]} error
    # A missing program is reported already.
    command -v "${test%% *}" > /dev/null || return 0
    modprobe --quiet "$1" 2> /dev/null || true
    if ! error=$(tests/as-root.sh unshare --net sh -c "$test" 2>&1); then
        if [ "$EUID" = 0 ]; then
            problems+=("the kernel's $1 (${error%%$'\n'*}): run \`modprobe $1\` on the host")
        else
            problems+=("the kernel's $1 (${error%%$'\n'*}): run \`$WITH_SUDO\`")
        fi
    fi
}

for need in "$@"; do
    value=${need#*=}
    case $need in
        *:*) check_program "${need%%:*}" "${need##*:}" ;;
        rust) check_rust ;;
        cargo=*) tests/as-user.sh cargo "$value" --version &> /dev/null ||
            problems+=("cargo $value: run \`rustup component add clippy rustfmt\`") ;;
        rust-target=*) check_rust_target "$value-unknown-linux-gnu" ;;
        disk=*) disk_gib=$((value > disk_gib ? value : disk_gib)) ;;
        root) needs_root=true ;;
        namespaces) needs_namespaces=true ;;
        kernel=*) kernel_features+=("$value") ;;
        git) [ -e .git ] || problems+=("a git clone instead of a tarball") ;;
        release=*) check_release "$value" ;;
        debian) check_debian ;;
        conda=*) check_conda "$value" ;;
        *) fail "unknown prerequisite: $need" ;;
    esac
done
check_disk
check_rights
if ((${#missing_packages[@]} > 0)); then
    install_packages
fi
if $has_namespaces; then
    for feature in "${kernel_features[@]}"; do check_kernel "$feature"; done
fi

if ((${#problems[@]} > 0)); then
    echo "\`make ${GOALS:-tools}\` needs:" >&2
    printf '  - %s\n' "${problems[@]}" >&2
    exit 1
fi
