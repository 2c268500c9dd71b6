# Steps of .ci/run and .ci/full, with the seconds that each takes, also of processors.

times=$(mktemp)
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
    [[ -z $name ]] || printf '%5d s %5d s  %s\n' $((SECONDS - began)) $((cpu - used)) "$name" >>"$times"
    name=$* began=$SECONDS used=$cpu
    [[ -z $name ]] || printf '\n=== %s  (%d s)\n' "$name" "$SECONDS"
}
run() { printf '$ %s\n' "$*"; "$@"; }
fail() { printf '%s: %s\n' "$0" "$*" >&2; exit 1; }
has() { command -v "$1" >/dev/null 2>&1; }
