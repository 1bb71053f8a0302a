#!/usr/bin/env bash
# Checks that GitHub's workflows run all parts of the long stage, and that each job fits on the disk of a runner.
#
# usage: check-workflows.sh PART-OF-THE-LONG-STAGE...
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

fail() { echo "check-workflows: $*" >&2; exit 1; }

# Prints the targets that the matrix of check.yml has if the stage is (==) or is not (!=) the long one.
stage_targets() { sed -n "s/.*inputs.stage $1 'long' && '\[\(.*\)\]'.*/\1/p" .github/workflows/check.yml | tr -d '",'; }

long=$(stage_targets '==')
short=$(stage_targets '!=')
[ "$long" = "$*" ] || fail "check.yml runs '$long' as the long stage, but \`make test-long\` runs '$*'"
[ -n "$short" ] || fail "cannot find the targets of the short stage in check.yml"

# Prints the target of each step `run: make`. Fails unless the step before it frees the space for that target.
others=$(awk '
    sub(/^ *(- )?run: make /, "") {
        sub(/ [A-Z_]+=.*/, "")
        if (previous != "- run: .github/free-disk.sh /runner/usr " $0) {
            print FILENAME ":" FNR ": the step before `make " $0 "` must run .github/free-disk.sh" > "/dev/stderr"
            exit 1
        }
        if (!/matrix/) print
    }
    { previous = $0; sub(/^ */, "", previous) }
' .github/workflows/*.yml)

for target in $short $long $others; do
    .github/free-disk.sh --check "$target"
done
