# Runs the groups of .ci/full, and records their results, so that the next run can resume. Needs steps.sh.
#
# The state of the sources is the hash of a tree with all files that git doesn't ignore. Each group has a file in
# .git/ci-full, with a line for each result: STATE, COMMIT, ITEM, RESULT and DETAIL, separated by tabs. An item is a test,
# or "group". Its last line counts. A group is recorded as interrupted before it starts.

records=$(git rev-parse --absolute-git-dir)/ci-full
mkdir -p "$records"
# With --failed, what has passed on earlier sources isn't repeated either.
only_failed=
[[ ${1-} != --failed ]] || { only_failed=1; shift; }

# Sets `state`, and `commit`, which names it for people.
read_state() {
    local index=$records/index.$BASHPID
    cp --preserve=timestamps "$(git rev-parse --git-path index)" "$index"
    GIT_INDEX_FILE=$index git add --all
    state=$(GIT_INDEX_FILE=$index git write-tree)
    rm "$index"
    commit=$(git rev-parse --short HEAD)
    [[ $state == "$(git rev-parse 'HEAD^{tree}')" ]] || commit+=" with changes (tree ${state:0:8})"
}

# record ITEM RESULT [DETAIL]. A pass after a failure on the same sources is a flake, also for the test's group.
record() {
    local result=$2
    if [[ $result == passed || $result == partial ]] && ITEM=$1 awk -F '\t' -v state="$state" '
        $1 == state && $4 == "failed" && (ENVIRON["ITEM"] == "group" || ENVIRON["ITEM"] == $3) { found = 1 }
        END { exit !found }' "$records/$group"; then
        result=flaky
    fi
    printf '%s\t%s\t%s\t%s\t%s\n' "$state" "$commit" "$1" "$result" "${3-}" >>"$records/$group"
}

# The last line of each of the group's items that needn't run again.
finished_items() {
    awk -F '\t' -v state="$state" -v any_state="$only_failed" '
        { last[$3] = $0; is_done[$3] = $1 == state ? $4 ~ /^(passed|flaky)$/ : $4 == "passed" && any_state }
        $4 == "partial" { is_done[$3] = any_state }
        END { for (item in last) if (is_done[item]) print last[item] }' "$records/$group"
}

# Sets the variables `last_*` to the fields of the group's own last line.
read_result() {
    touch "$records/$group"
    IFS=$'\t' read -r last_state last_commit _ last_result last_detail \
        <<<"$(awk -F '\t' '$3 == "group"' "$records/$group" | tail -1)"
}

# Ends the group as skipped. The workflows' containers are privileged, so nothing may be left out there.
skip() {
    [[ -z ${GITHUB_ACTIONS-} ]] || fail "$@"
    echo "$@"
    record group skipped "$*"
    exit 0
}

# Runs a command of nextest, without the tests that this step has finished. They can be too many for an argument.
run_tests() {
    local finished config=$records/$group.toml
    finished=$(finished_items | cut -f 3 | STEP=" ($name)" awk '
        substr($0, length($1 " " $2) + 1) == ENVIRON["STEP"] { tests[$1] = tests[$1] "|" $2 }
        END { for (id in tests) printf " - (binary_id(=%s) & test(/^(%s)$/))", id, substr(tests[id], 2) }')
    printf '[profile.default]\ndefault-filter = "all()%s"\n' "$finished" >"$config"
    run "$@" ${finished:+--no-tests pass} --tool-config-file "ci:$config" 2>&1 | record_tests
}

# Copies nextest's output. A test that Ctrl-C has stopped has neither passed nor failed.
record_tests() {
    local line status='^ +([A-Z][-A-Z +]*) \[ *[0-9.]+s\] \([^)]*\) ([^ ]+ [^ ]+)$'
    trap '' INT
    while IFS= read -r line || [[ -n $line ]]; do
        printf '%s\n' "$line"
        [[ $line =~ $status ]] || continue
        case ${BASH_REMATCH[1]} in
        PASS | LEAK) record "${BASH_REMATCH[2]} ($name)" passed ;;
        *FAIL* | TIMEOUT | SIGABRT | SIGBUS | SIGKILL | SIGSEGV) record "${BASH_REMATCH[2]} ($name)" failed ;;
        esac
    done
}

# What a group has recorded proves nothing if its sources have changed meanwhile.
discard_if_changed() {
    local before=$state
    read_state
    [[ $state != "$before" ]] || return 0
    read_result
    : >"$records/$group"
    record group interrupted "the sources have changed during its run, which ended as $last_result"
}

run_group() {
    read_state
    read_result
    [[ -z $(finished_items | awk -F '\t' '$3 == "group"') ]] || return 0
    [[ $last_state == "$state" || -n $only_failed ]] || : >"$records/$group"
    record group interrupted
    step "$group"
    is_running=1
    # Not in a condition, which would turn `set -e` off for the whole group.
    set +e
    (set -e; name=; "check_$group"; step)
    local status=$? earlier
    set -e
    read_result
    earlier=$(finished_items | awk -F '\t' -v state="$state" '$1 != state && !seen[$2]++ { printf "%s%s", (n++ ? ", " : ""), $2 }')
    if ((status)); then
        record group failed
    elif [[ $last_result == skipped ]]; then
        :
    elif [[ -n $earlier ]]; then
        record group partial "its other tests passed on $earlier"
    else
        record group passed
    fi
    discard_if_changed
    is_running=
}

# Exits with 0 only if every group has passed as a whole, at its first attempt, on the present sources.
summarize() {
    local status=$1 passed=0 note
    [[ -z ${is_running-} ]] || discard_if_changed
    read_state
    printf '\nThe sources are %s.\n' "$commit"
    for group in "${groups[@]}"; do
        read_result
        note=${last_commit:+on $last_commit}
        [[ -z $last_state || $last_state == "$state" ]] || note+=", not on these sources"
        printf '%-13s %-12s %s\n' "$group" "${last_result:-not run}" "$note${last_detail:+: $last_detail}"
        awk -F '\t' -v state="$last_state" '$1 == state && $3 != "group" { last[$3] = $4 }
            END { for (test in last) if (last[test] != "passed") print "    " last[test] ": " test }' "$records/$group" | sort
        [[ $last_result != flaky ]] || echo "    It passed only when repeated, which is a bug."
        [[ $last_result != passed || $last_state != "$state" ]] || ((++passed))
    done
    printf '%d of %d groups have passed on these sources.\n' "$passed" "${#groups[@]}"
    exit $((status ? status : passed < ${#groups[@]}))
}

resume_groups() {
    # Otherwise Ctrl-C would only fail the group whose command handles it.
    trap 'exit 130' INT
    trap 'status=$?; finish; summarize "$status"' EXIT
    for group in "${groups[@]}"; do
        run_group
    done
}
