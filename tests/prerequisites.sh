#!/usr/bin/env bash
# Checks what a target of the Makefile needs, before anything is compiled, and names all that is missing. As root on a system with
# apt, it installs missing packages, unless another prerequisite is missing too.
#
# usage: [GOALS=ARGUMENTS-OF-MAKE] prerequisites.sh NEED...
#
#   PROGRAM:PACKAGE   a program or file, and the Debian package that has it
#   rust              the version of Cargo.toml or a newer one, and a writable `target`
#   cargo=COMMAND     a component of Rust: clippy or fmt
#   rust-target=CPU   Rust's standard library for another architecture
#   disk=GIB          space for `target`, including what it already uses
#   cache=GIB         space for downloads, likewise
#   root              root, and with `namespaces` its right to create them
#   namespaces        the right to create network namespaces, if need be inside a user namespace
#   kernel=FEATURE    an entry of KERNEL_TESTS
#   git               a clone that git accepts, and not just its files
#   base              a commit in BASE, if that is set
#   release=VERSION   the commit of a release, unless its binaries are built already
#   debian            a Debian mirror in apt's configuration, and its keys
#   conda=PROGRAM     micromamba, unless the program is there already
#   selection         usable values of STAGE, ONLY and WEAVE_BIN_DIR
#   keep              a usable value of KEEP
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
cache_gib=0
has_rust=false
rust_components=()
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
    local needed found tool
    needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    for tool in cargo "${RUSTC:-rustc}"; do
        if ! found=$(tests/as-user.sh "$tool" --version 2> /dev/null | cut -d' ' -f2); then
            problems+=("Rust $needed or newer: install it from https://rustup.rs")
            return 0
        elif ! printf '%s\n' "$needed" "$found" | sort --version-sort --check=quiet; then
            problems+=("$tool $needed or newer, and not $found: run \`rustup update\`, or install Rust from https://rustup.rs")
            return 0
        fi
    done
    has_rust=true
}

# The Makefile looks for the binaries in `target/release`. If cargo wrote them elsewhere, it would run old ones.
check_target_directory() {
    local error foreign actual
    if ! error=$(tests/as-user.sh mkdir -p target 2>&1); then
        problems+=("a writable directory $PWD/target ($error)")
    fi
    foreign=$(tests/as-user.sh find target/ -maxdepth 2 ! -writable -print -quit 2> /dev/null || true)
    if [ -n "$foreign" ]; then
        problems+=("the right to write $foreign: run \`sudo chown -R $(tests/as-user.sh id -un) target\`")
    fi
    # If this fails, the build fails at once, too, and says why.
    actual=$(tests/as-user.sh cargo metadata --no-deps --offline --format-version 1 2> /dev/null |
        sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p') || true
    if [ -n "$actual" ] && [ "$(realpath -m "$actual")" != "$(realpath -m target)" ]; then
        problems+=("\`target\` as cargo's output directory, and not $actual: run \`export CARGO_TARGET_DIR=target\`, or make \`target\` a link to it")
    fi
    if [ -n "${CARGO_BUILD_TARGET:-}" ]; then
        problems+=("cargo's default target platform: unset CARGO_BUILD_TARGET")
    fi
}

check_rust_component() {
    tests/as-user.sh cargo "$1" --version &> /dev/null || problems+=("cargo $1: run \`rustup component add ${1/fmt/rustfmt}\`")
}

check_rust_target() {
    if [ ! -d "$(tests/as-user.sh rustc --print target-libdir --target "$1" 2> /dev/null)" ]; then
        problems+=("Rust for $1: run \`rustup target add $1\`")
    fi
}

# Usage: check_disk DIRECTORY GIB [ENTRY...]. What the entries already use counts as a part of the needed space.
check_disk() {
    local directory=$1 needed_mib=$(($2 * 1024)) place=$1 free_mib used_mib
    while [ ! -d "$place" ]; do place=$(dirname "$place"); done
    free_mib=$(df -Pm "$place/" | awk 'NR == 2 { print $4 }')
    ((free_mib < needed_mib)) || return 0

    used_mib=$(du -scm "${@:3}" 2> /dev/null | awk 'END { print $1 }') || true
    needed_mib=$((needed_mib - used_mib))
    # Even a complete directory grows with the next run.
    needed_mib=$((needed_mib > 500 ? needed_mib : 500))
    if ((free_mib < needed_mib)); then
        problems+=("$needed_mib MiB of disk space for $directory: only $free_mib MiB are free")
    fi
}

check_git() {
    local error
    if [ ! -e .git ]; then
        problems+=("a git clone instead of a tarball")
    elif command -v git > /dev/null && ! error=$(tests/as-user.sh git rev-parse HEAD 2>&1); then
        problems+=("a clone that git accepts (${error%%$'\n'*}): \`git status\` says more")
    fi
}

check_base() {
    if [ -n "${BASE:-}" ] && ! tests/as-user.sh git cat-file -e "$BASE^{commit}" 2> /dev/null; then
        problems+=("a commit in BASE, and not '$BASE'")
    fi
}

check_selection() {
    local parts part
    if [[ ! ${STAGE:-short} =~ ^(short|long|both)$ ]]; then
        problems+=("short, long or both in STAGE, and not '$STAGE'")
    fi
    if [ -n "${WEAVE_BIN_DIR:-}" ] && [[ $WEAVE_BIN_DIR != /* || ! -x $WEAVE_BIN_DIR/weave || ! -x $WEAVE_BIN_DIR/weave-net ]]; then
        problems+=("the absolute path of a directory with weave and weave-net in WEAVE_BIN_DIR, and not '$WEAVE_BIN_DIR'")
    fi
    # Only the compiled tests know their names. But each part of a name is a word of the sources, so this finds typing errors.
    IFS=' :' read -ra parts <<< "${ONLY:-}"
    for part in "${parts[@]}"; do
        if ! grep -rqF --include='*.rs' --exclude-dir=target -e "$part" .; then
            problems+=("parts of the names of tests in ONLY, and not '$part'")
        fi
    done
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
    local names="${missing_programs[*]}"
    if ! command -v apt-get > /dev/null; then
        problems+=("$names. Debian's packages are: ${missing_packages[*]}")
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
        cargo=*) rust_components+=("$value") ;;
        rust-target=*) check_rust_target "$value-unknown-linux-gnu" ;;
        disk=*) disk_gib=$((value > disk_gib ? value : disk_gib)) ;;
        cache=*) cache_gib=$((value > cache_gib ? value : cache_gib)) ;;
        root) needs_root=true ;;
        namespaces) needs_namespaces=true ;;
        kernel=*) kernel_features+=("$value") ;;
        git) check_git ;;
        base) check_base ;;
        selection) check_selection ;;
        keep) [[ ${KEEP:-0} == [01] ]] || problems+=("1 or 0 in KEEP, and not '$KEEP'") ;;
        release=*) check_release "$value" ;;
        debian) check_debian ;;
        conda=*) check_conda "$value" ;;
        *) fail "unknown prerequisite: $need" ;;
    esac
done
if $has_rust; then
    check_target_directory
    for component in "${rust_components[@]}"; do check_rust_component "$component"; done
fi
check_disk "$PWD/target" "$disk_gib" target/
check_disk "$CACHE" "$cache_gib" "$CACHE"/weave-*
[ -w "${TMPDIR:-/tmp}" ] || problems+=("a writable directory for temporary files, and not ${TMPDIR:-/tmp}: set TMPDIR")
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
