#!/usr/bin/env bash
# Runs a tool for developers. If the tool is not on the PATH, installs it into a cache folder outside the clone: from
# conda-forge if the machine has micromamba, and otherwise with cargo.
#
# usage: with-tool.sh actionlint|cargo-deny|cargo-nextest ARGUMENT...
#        with-tool.sh --path TOOL     prints where the tool is
set -euo pipefail
# shellcheck source=tests/netns/debian.sh
. "$(dirname "${BASH_SOURCE[0]}")/netns/debian.sh"

declare -A versions=([actionlint]=1.7.12 [cargo-deny]=0.19.0 [cargo-nextest]=0.9.132)
tool=$1
if [ "$1" = --path ]; then
    tool=$2
fi
version=${versions[$tool]}
folder=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-$tool-$version

# Runs in a subshell, because `open_cache` exits if the program is there already.
install_tool() (
    open_cache "" "$folder"
    if command -v micromamba > /dev/null && MAMBA_ROOT_PREFIX="$folder/conda" \
        micromamba create --yes --quiet --no-rc --channel conda-forge --name tool "$tool=$version"; then
        install -D "$folder/conda/envs/tool/bin/$tool" "$folder/bin/$tool"
    elif [[ $tool != cargo-* ]] || ! cargo install --locked --debug --root "$folder" "$tool@$version"; then
        fail "cannot install $tool $version: put it on the PATH, or install micromamba"
    fi
    rm -rf "$folder/conda"
    touch "$folder/complete"
)

if ! command -v "$tool" > /dev/null; then
    install_tool >&2
    PATH=$folder/bin:$PATH
fi
if [ "$1" = --path ]; then
    command -v "$tool"
else
    exec "$@"
fi
