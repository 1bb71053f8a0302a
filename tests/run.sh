#!/usr/bin/env bash
# Runs the tests of one target of the Makefile with cargo-nextest, and says which tests it leaves to other targets.
#
# A test's `#[ignore = "needs WHAT: make TARGET"]` decides its target, as tests/README.md describes. This script reads the reasons from
# the compiled tests. It fails if one names no known command, so no test is ignored by all of them.
#
# usage: [STAGE=short|long|both] [ONLY=PARTS-OF-NAMES] [PROFILES=PROFILES-OF-NEXTEST] run.sh TARGET [OPTION-OF-NEXTEST...]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export PATH=$PATH:/usr/sbin:/sbin

target=$1
shift
stage=${STAGE:-short}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# Prints a line for each test of a binary: the binary, the test, and the reason if it is ignored.
list_tests() {
    local id=$1 binary=$2 ignored
    "$binary" --list | sed -n 's/: test$//p' | sort > "$work/names"
    "$binary" --list --ignored | sed -n 's/: test$//p' | sort > "$work/ignored"
    comm -23 "$work/names" "$work/ignored" | sed "s|.*|$id\t&\t|"
    mapfile -t ignored < "$work/ignored"
    ((${#ignored[@]} > 0)) || return 0
    # Only a run prints the reasons. It executes nothing, because all these tests are ignored.
    "$binary" --exact "${ignored[@]}" | sed -nE "s|^test ([^ ]+) .*\.\.\. (ignored.*)|$id\t\1\t\2|p" > "$work/reasons"
    [ "$(wc -l < "$work/reasons")" = "${#ignored[@]}" ] || { echo "cannot read why tests of $id are ignored" >&2; exit 1; }
    cat "$work/reasons"
}

# Fails if a test of the sources is in no binary, for example because its crate has `test = false`.
check_all_compiled() {
    local lost
    lost=$(grep -rhzoP --include='*.rs' --exclude-dir=target '#\[(tokio::)?test\b.*\n( *#\[.*\n)* *(async )?fn \K\w+' agent cni-shim files lint proto tests |
        tr '\0' '\n' | sort -u | comm -23 - <(cut -f2 "$work/tests" | sed 's/.*:://' | sort -u))
    [ -z "$lost" ] || { printf 'cargo does not compile these tests:\n%s\n' "$lost" >&2; exit 1; }
}

# Only the tests run as root. `--package` would select other features, and cargo would compile the dependencies again.
nextest=$(tests/as-user.sh tests/with-tool.sh --path cargo-nextest)
tests/as-user.sh "$nextest" nextest list --locked --workspace --tests --list-type binaries-only --message-format json > "$work/binaries"
tests/as-user.sh cargo metadata --locked --format-version 1 --filter-platform host-tuple > "$work/packages"

jq -r '."rust-binaries"[] | [."binary-id", ."binary-path"] | @tsv' "$work/binaries" |
    while IFS=$'\t' read -r id binary; do list_tests "$id" "$binary"; done > "$work/tests"
check_all_compiled
awk -f tests/select.awk -v target="$target" -v stage="$stage" "$work/tests" > "$work/selection"

if [ "$target" = test ]; then
    # A test of this tier that uses a download must fail on every machine, and not only on a fresh one.
    export XDG_CACHE_HOME=/only-for-make-test-system CNI_PLUGINS=/only-for-make-test-system
fi

has_run=false
status=0
for profile in ${PROFILES:-default netns k8s}; do
    mapfile -t filters < <(sed -n "s/^$profile /--filterset=/p" "$work/selection")
    ((${#filters[@]} > 0)) || continue
    has_run=true
    tests/as-user.sh mkdir -p "target/nextest/$profile"
    "$nextest" nextest run --binaries-metadata "$work/binaries" --cargo-metadata "$work/packages" \
        --config "target.'cfg(unix)'.runner = ['$PWD/tests/drop-privileges.sh']" \
        --profile "$profile" --run-ignored all "${filters[@]}" "$@" || status=$?
done

grep '^ignored' "$work/selection" | sort -t: -k2 | uniq -c || true
if ! $has_run; then
    echo "no test of this target has '${ONLY:-}' in its name" >&2
    exit 1
fi
exit "$status"
