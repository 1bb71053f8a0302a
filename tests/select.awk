# Selects the tests of one `target` and `stage` for tests/run.sh. Fails if a test belongs to no command.
#
# Each input line has a binary, a test, and "ignored, REASON" or nothing. For a selected test, it prints the profile of nextest and a
# filter. For another test, it prints the reason. It leaves out tests that have no word of the variable ONLY in their names.

BEGIN {
    FS = "\t"
    part_count = split(ENVIRON["ONLY"], parts, " ")
}

function refuse(problem) {
    print $1 " " $2 ": " problem "; see tests/README.md" > "/dev/stderr"
    has_failed = 1
}

function is_wanted(name,    i) {
    for (i = 1; i <= part_count; i++) {
        if (index(name, parts[i])) return 1
    }
    return part_count == 0
}

function profile(binary) {
    if (binary ~ /^weave-k8s::/) return "k8s"
    if (binary ~ /^weave-netns::/) return "netns"
    return "default"
}

$3 ~ /^ignored, not a test: / { next }

$3 != "" && $3 !~ /^ignored, needs [^:]+: make ((test|test-system|k8s-test)( STAGE=long)?|test-vm)$/ {
    refuse("its reason for `ignore` names no command that runs it")
    next
}

{
    own_target = "test"
    if (match($3, /: make [^ ]+/)) own_target = substr($3, RSTART + 7, RLENGTH - 7)
    own_stage = $3 ~ / STAGE=long$/ ? "long" : "short"
    if (($2 ~ /(^|::)long_/) != (own_stage == "long")) refuse("`long_` in the name and STAGE=long in the reason belong together")

    if (!is_wanted($2)) next
    if (own_target == target && (stage == own_stage || stage == "both")) {
        print profile($1) " binary_id(=" $1 ") & test(=" $2 ")"
    } else if ($3 != "") {
        print $3
    }
}

END { exit has_failed }
