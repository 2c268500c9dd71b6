# Steps of .ci/run and .ci/full, with the seconds that each takes, also of processors.

times=()
name=
# Sets `cpu` to the processor time of all commands so far, in seconds. The kernel counts hundredths.
count_cpu() {
    local stat
    read -ra stat <"/proc/$BASHPID/stat"
    cpu=$(((stat[15] + stat[16]) / 100))
}
# Begins a step, and notes how long the last one took.
step() {
    count_cpu
    if [[ -n $name ]]; then
        times+=("$(printf '%5d s %5d s  %s' $((SECONDS - began)) $((cpu - used)) "$name")")
        printf -- '--- %s: %d s\n' "$name" $((SECONDS - began))
    fi
    name=$* began=$SECONDS used=$cpu
    [[ -z $name ]] || printf '\n=== %s  (%d s)\n' "$name" "$SECONDS"
}
# Narrows the array `groups` to the arguments, if there are any.
select_groups() {
    local group
    for group in "$@"; do
        [[ $group != *' '* && " ${groups[*]} " == *" $group "* ]] ||
            { echo "usage: $0 [NAME...], of: ${groups[*]}" >&2; exit 2; }
    done
    (($# == 0)) || groups=("$@")
}
run() { printf '$ %s\n' "$*"; "$@"; }
fail() { printf '%s: %s\n' "$0" "$*" >&2; exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }
