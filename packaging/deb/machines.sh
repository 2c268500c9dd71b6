# The beginning of the package's tests, which source this. A machine is a systemd in namespaces of its own, on a root
# that is thrown away. Each sees $work/packages as /mnt.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)

fail() {
    printf '%s: %s\n' "$0" "$*" >&2
    exit 1
}
skip() {
    [ "${CI:-}" != true ] || fail "$*"
    printf 'skipped: %s\n' "$*"
    exit 0
}
((EUID == 0)) || skip "making a root for the test takes root"
for tool in dpkg-deb dpkg-shlibdeps objdump deb-systemd-helper adduser ip pgrep sqlite3 unshare nsenter; do
    command -v "$tool" >/dev/null || skip "$tool is missing"
done
[ -x /usr/lib/systemd/systemd ] || skip "systemd is missing"
[ -L /bin ] || skip "/bin is not a link to /usr/bin, as it is in Debian 12"
# Mounts of the test are its own, and end with it.
if [ -z "${QUIRE_TEST_MOUNTS:-}" ]; then
    unshare --mount true 2>/dev/null || skip "this machine forbids namespaces"
    QUIRE_TEST_MOUNTS=own exec unshare --mount "$0" "$@"
fi

work=$(mktemp -d)
mkdir "$work"/{packages,root,cgroup}
mount -t cgroup2 cgroup2 "$work/cgroup"
group=$work/cgroup/quire-test-$$
private=(setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child --net --ipc --uts)
# By a machine's name: the process that it ends with, and its systemd.
declare -A keeper init

cleanup() {
    local status=$? running
    set +e
    ((status == 0)) || tail --verbose --lines 40 "$work"/packages/*.log
    # The first process of a PID namespace ends with its keeper, and all others with the first.
    mapfile -t running < <(jobs -p)
    kill -KILL "${running[@]}"
    wait
    for _ in {1..50}; do
        find "$group" -depth -type d -exec rmdir {} \;
        [ -d "$group" ] || break
        sleep 0.1
    done
    umount "$work/cgroup"
    rm -rf --one-file-system "$work"
} 2>/dev/null
trap cleanup EXIT

step() { printf '=== %s  (%d s)\n' "$*" "$SECONDS"; }
# Tries a command until it succeeds, for $timeout_s seconds.
await() {
    local deadline=$((SECONDS + ${timeout_s:-60}))
    until "$@" >/dev/null 2>&1; do
        ((SECONDS < deadline)) || fail "not within ${timeout_s:-60} s: $*"
        sleep 0.1
    done
}
expect() { [ "$2" = "$3" ] || fail "$1: expected '$3', found '$2'"; }

# on MACHINE COMMAND...
on() {
    nsenter --target "${init[$1]}" --all --root --wd \
        env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin AWS_EC2_METADATA_DISABLED=true "${@:2}"
}

# boot MACHINE SERVICE...: there is no journal, so these services log to files, which a failed test prints.
boot() {
    local name=$1 service
    mkdir -p "$group/$name"
    (
        echo "$BASHPID" >"$group/$name/cgroup.procs"
        exec "${private[@]}" --cgroup "$here/../root" "$work/root" "$work/packages" \
            /usr/lib/systemd/systemd --system --unit=basic.target --show-status=0
    ) &
    keeper[$name]=$!
    await pgrep --parent "${keeper[$name]}"
    init[$name]=$(pgrep --parent "${keeper[$name]}")
    # Until then, the process still has this machine's root.
    await grep --quiet --line-regexp systemd "/proc/${init[$name]}/comm"
    await on "$name" systemctl is-active basic.target
    on "$name" hostname "$name"
    # A boot id of its own, as in a system container. A hardened service mounts /proc anew, and sees the host's.
    on "$name" sh -c 'cd /proc/sys/kernel/random && cat uuid >/run/boot_id && mount --bind /run/boot_id boot_id'
    for service in "${@:2}"; do
        printf '[Service]\nStandardError=append:/mnt/%s\n' "$name-$service.log" |
            on "$name" install -D -m 644 /dev/stdin "/run/systemd/system/$service.service.d/log.conf"
    done
}
