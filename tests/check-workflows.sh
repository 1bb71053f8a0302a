#!/usr/bin/env bash
# Checks the workflows for GitHub with actionlint. If actionlint is not on the PATH, installs it into a cache folder outside the clone.
#
# usage: check-workflows.sh
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
# shellcheck source=tests/netns/debian.sh
. tests/netns/debian.sh

version=1.7.12
folder=${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/weave-actionlint-$version

# Runs in a subshell, because `open_cache` exits if the program is there already.
install_actionlint() (
    open_cache "" "$folder"
    command -v micromamba > /dev/null || fail "actionlint $version is missing: put it on the PATH, or install micromamba"
    MAMBA_ROOT_PREFIX="$folder/conda" \
        micromamba create --yes --quiet --no-rc --channel conda-forge --name lint "actionlint=$version" ||
        fail "cannot install actionlint $version from conda-forge: put it on the PATH"
    install -D "$folder/conda/envs/lint/bin/actionlint" "$folder/bin/actionlint"
    rm -rf "$folder/conda"
    touch "$folder/complete"
)

if ! command -v actionlint > /dev/null; then
    install_actionlint
    PATH=$folder/bin:$PATH
fi

actionlint .github/workflows/*.yml
