#!/usr/bin/env bash
# Runs properties, simulations and fuzz targets with new seeds, one process at a time: docs/development/explore.md.
#
# usage: explore.sh SECONDS [PART_OF_A_NAME]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

duration=${1:-}
only=${2:-}

# A test that runs longer has failed. The slowest ones need some seconds.
readonly TEST_TIMEOUT_SECONDS=600
# Each run of a fuzz target goes on with the inputs that the earlier runs have kept, so short runs lose little.
readonly FUZZ_SECONDS=10
# A search ends after this many failures, because they probably have one cause.
readonly MAX_FAILURES=5

# A search is one test or fuzz target. These arrays have an element for each.
kinds=() names=() programs=() folders=() commands=() runs=() failures=() milliseconds=()
declare -A milliseconds_of_kind=([property]=0 [simulation]=0 [fuzz]=0)

fail() {
    echo "explore: $*" >&2
    exit 2
}

# usage: add_search KIND NAME PROGRAM WORKING_FOLDER COMMAND_THAT_REPEATS_IT
add_search() {
    [[ "$1 $2" == *"$only"* ]] || return 0
    # The search runs a copy, so that the developer can go on building.
    local copy=$results/programs/${3##*/}
    [ -e "$copy" ] || cp "$3" "$copy"
    kinds+=("$1") names+=("$2") programs+=("$copy") folders+=("$4") commands+=("$5")
    runs+=(0) failures+=(0) milliseconds+=(0)
}

# Prints kind, function and file of each test that is in a `proptest!` block or has a loop over `seeds(…)`.
find_random_tests() {
    # shellcheck disable=SC2016 # These are variables of awk.
    git grep --untracked -lE 'proptest! \{|in seeds\(' -- '*.rs' | xargs awk '
        /^ *proptest! \{/ { block_end = $0; sub(/proptest.*/, "}", block_end) }
        $0 == block_end { block_end = "" }
        $1 == "fn" { name = $2; sub(/\(.*/, "", name); if (block_end) print "property", name, FILENAME }
        /^ *for .* in seeds\(/ { print "simulation", name, FILENAME }'
}

# Builds the programs of the tests on standard input. Prints for each its path, its crate's folder, and cargo's option for it.
build_tests() {
    # `--package` would select other features than `make test`, and cargo would compile the dependencies again.
    sed -E 's|.* cni-shim/src/.*|--bin=weave-net|; s|.*/src/.*|--lib|; s|.*/tests/([^/.]+).*|--test=\1|' | sort -u |
        xargs cargo test --locked --workspace --no-run --message-format=json-render-diagnostics |
        jq -r 'select(.executable and .profile.test) | [
            .executable,
            (.manifest_path | rtrimstr("/Cargo.toml")),
            (if .target.kind == ["lib"] then "--lib" else "--\(.target.kind[0]) \(.target.name)" end)
        ] | @tsv'
}

add_tests() {
    local tests built kind function file program folder option name is_found
    tests=$(find_random_tests | awk -v only="$only" 'index($1 " " $2, only)')
    [ -n "$tests" ] || return 0
    built=$(build_tests <<< "$tests")
    while read -r kind function file; do
        is_found=false
        while IFS=$'\t' read -r program folder option; do
            [[ $(pwd -P)/$file =~ ^"$folder"/(src|tests)/ ]] || continue
            for name in $("$program" --list | sed -nE "s/^((.*::)?$function): test$/\1/p"); do
                add_search "$kind" "$name" "$program" "$folder" "cargo test --workspace $option $name -- --include-ignored"
                is_found=true
            done
        done <<< "$built"
        $is_found || fail "$function in $file takes a seed, but is not a test"
    done <<< "$tests"
}

add_fuzz_targets() {
    local source name program
    for source in tests/fuzz/src/bin/*.rs; do
        name=$(basename "$source" .rs)
        [[ "fuzz $name" == *"$only"* ]] || continue
        program=$(tests/fuzz/run.sh --build "$name")
        mkdir -p "target/explore/corpus/$name"
        [ ! -d "tests/fuzz/corpus/$name" ] || cp "tests/fuzz/corpus/$name"/* "target/explore/corpus/$name"
        add_search fuzz "$name" "$program" "$PWD" "tests/fuzz/run.sh $name"
    done
}

# Prints the search whose turn it is, or nothing if all have ended. Each search runs once. Then the kinds get equal time, and so
# do the searches of one kind.
next_search() {
    local search
    for search in "${!names[@]}"; do
        ((failures[search] < MAX_FAILURES)) || continue
        echo "$((runs[search] > 0)) ${milliseconds_of_kind[${kinds[search]}]} ${milliseconds[search]} $search"
    done | sort -k1,1n -k2,2n -k3,3n | awk 'NR == 1 { print $4 }'
}

# Runs a search with one new seed, and reports a failure.
run_search() {
    local search=$1 seed=$SRANDOM
    local kind=${kinds[search]} name=${names[search]}
    local files=$results/${name##*:}-$seed variables=() arguments=(--exact "$name" --include-ignored --nocapture)
    case $kind in
        property) variables=("PROPTEST_RNG_SEED=$seed") ;;
        simulation) variables=("FIRST_SEED=$seed" SEEDS=1) ;;
        fuzz) arguments=("-seed=$seed" "-max_total_time=$FUZZ_SECONDS" -timeout=60 -max_len=70000
            "-exact_artifact_path=$files.input" "target/explore/corpus/$name") ;;
    esac

    local start=${EPOCHREALTIME//[.,]/} status=0
    # Otherwise proptest would save a failed case among the sources, and fail with it for each later seed.
    env --chdir="${folders[search]}" PROPTEST_DISABLE_FAILURE_PERSISTENCE=1 "${variables[@]}" \
        timeout --foreground --verbose "$TEST_TIMEOUT_SECONDS" "${programs[search]}" "${arguments[@]}" \
        > "$results/running.log" 2>&1 || status=$?
    $is_interrupted && return
    local elapsed=$(((${EPOCHREALTIME//[.,]/} - start) / 1000))
    ((milliseconds[search] += elapsed, milliseconds_of_kind[$kind] += elapsed, runs[search] += 1))
    ((status != 0)) || return 0

    ((failures[search] += 1))
    mv "$results/running.log" "$files.log"
    local repeat="${variables[*]} ${commands[search]}"
    [ "$kind" != fuzz ] || repeat="${commands[search]} ${files#"$PWD"/}.input"
    printf 'FAILED: %s %s\n  output: %s\n  repeat: %s\n' "$kind" "$name" "${files#"$PWD"/}.log" "$repeat" |
        tee -a "$results/failures.txt"
}

print_summary() {
    local search row='%-10s %6s %7s %6s  %s\n' all_runs=0 all_failures=0 started=0
    # shellcheck disable=SC2059 # The format is the constant above.
    {
        printf "\n$row" kind seeds seconds failed name
        for search in "${!names[@]}"; do
            ((runs[search] > 0)) || continue
            printf "$row" "${kinds[search]}" "${runs[search]}" $((milliseconds[search] / 1000)) "${failures[search]}" "${names[search]}"
            ((all_runs += runs[search], all_failures += failures[search], started += 1))
        done
    }
    echo
    cat "$results/failures.txt"
    echo "$started of ${#names[@]} tests and fuzz targets ran in $SECONDS s. Seeds: $all_runs, failed: $all_failures."
}

[[ $duration =~ ^[1-9][0-9]*$ ]] || fail "DURATION must be a number of seconds, such as 3600, and not '$duration'"
mkdir -p target/explore
results=$(mktemp -d "$PWD/target/explore/run-$(date +%F)-XXXX")
trap 'rm -rf "$results/programs" "$results/running.log"' EXIT
mkdir "$results/programs"
touch "$results/failures.txt"

add_tests
add_fuzz_targets
((${#names[@]} > 0)) || fail "no property, simulation or fuzz target has '$only' in its name"

echo "Trying new seeds for $duration s. Ctrl-C ends the search early."
is_interrupted=false
trap 'is_interrupted=true' INT
SECONDS=0
while ((SECONDS < duration)) && ! $is_interrupted && search=$(next_search) && [ -n "$search" ]; do
    run_search "$search"
done
print_summary | tee "$results/summary.txt"
[ ! -s "$results/failures.txt" ]
