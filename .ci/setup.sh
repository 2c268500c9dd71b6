# What .ci/run and .ci/full share. For Debian and Ubuntu, as root or with nothing missing; they need no network but the
# package registries, and no input. Builds stay in ~/.cache/quire-ci, or $QUIRE_CI_CACHE, for other clones on this machine.

exec </dev/null
# These select single cases of a test.
unset SEED SIM_FROM CASES
# This one has the tests encrypt their archives.
unset QUIRE_ARCHIVE_KEY
# A node that inherits an s3:// URL without credentials must not ask the machine's metadata service.
export AWS_EC2_METADATA_DISABLED=true
# On a developer's machine, the checks share the incremental build.
if [[ -n ${CI-} ]]; then export CARGO_INCREMENTAL=0; else export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-1}; fi
export CI=true CARGO_TERM_COLOR=never RUST_BACKTRACE=1

# The end-to-end tests that need more than SQLite and Python, as nextest filters.
languages='test(/^(client_matrix|host_matrix|object_stores|run::hooks)::/) | test(unmodified_apps)'
languages+=' | test(programs_with_a_sqlite_of_their_own) | test(nothing_is_lost_when_supervisors)'
languages+=' | test(a_failed_upload_is_retried) | test(spatialite) | test(sqlite_vec) | test(sqlean)'
real_stores='test(::real_store_)'
reference_age='test(the_reference_age)'
browser='test(/^console::/)'
sqlite_suites='test(/^(conformance|testfixture|versions)::/)'
plain_tests="not ($languages | $real_stores | $reference_age | $browser | $sqlite_suites)"
newest_release=6d64f2b
slow_tests="($(sed -nE 's/^[^#].*/test(=&)/p' tests/slow.txt | paste --serial --delimiters '|'))"
merge_tests="(($plain_tests) - $slow_tests)"
# This test builds the previous release, which other ones then find.
builders='test(an_app_with_the_released_extension)'

build_newest_release() {
    step "the newest release's programs"
    run tests/all --filterset "$builders"
}

# Installs missing packages. Each line of the input has a package, and a command that shows that it is there.
install_packages() {
    local package proof missing=()
    while read -r package proof; do
        eval "$proof" >/dev/null 2>&1 </dev/null || missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    has apt-get || fail "install these first: ${missing[*]}"
    ((EUID == 0)) || fail "not root; install these first: apt-get install ${missing[*]}"
    export DEBIAN_FRONTEND=noninteractive
    run apt-get update -qq
    run apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

[[ $(git rev-parse --is-shallow-repository) == false ]] || fail "upgrade tests need the history: git fetch --unshallow"

step "system packages"
install_packages <<'EOF'
gcc has gcc
libc6-dev test -e /usr/include/stdlib.h
binutils has nm
iproute2 has ss
sqlite3 test -x /usr/bin/sqlite3
libsqlite3-dev test -e /usr/include/sqlite3.h
xz-utils has xz
python3 test -x /usr/bin/python3
python3-venv /usr/bin/python3 -c "import ensurepip, venv"
make has make
nodejs has node
npm has npm
procps has pgrep
curl has curl
EOF

step "toolchain"
has cargo || fail "there is no cargo; install Rust from https://rustup.rs"
cargo fmt --version || run rustup component add rustfmt
cargo clippy --version || run rustup component add clippy

cache=${QUIRE_CI_CACHE:-${XDG_CACHE_HOME:-${HOME:-/root}/.cache}/quire-ci}
mkdir -p "$cache"
exec {turn}>"$cache/lock"
# An earlier run's link: another clone may have built there since.
[[ $(readlink target) != "$cache/target" ]] || rm target
# Unless this clone has been built, or another run has the cache.
if [[ ! -e target ]] && flock --nonblock "$turn"; then
    # It grows with each new version of a dependency.
    (($(du --summarize --block-size=1G "$cache" | cut -f 1) < 16)) || rm -rf "$cache/target"
    mkdir -p "$cache/target"
    ln -s "$cache/target" target
    # What the last run has built of the project itself is of use, too, unless somebody has built there since.
    sources=$cache/sources
    builds=("$cache/target" -path '*/.fingerprint/quire*')
    if [[ ! -e $sources || -n $(find "${builds[@]}" -newer "$sources" -print -quit) ]]; then
        find "${builds[@]}" -delete
    fi
    .ci/sources.py "$sources"
    # Cargo names a crate outside the workspace by its whole path, so the fuzz targets reach each clone by the same one.
    ln -sfn "$PWD" "$cache/clone"
    export FUZZ_MANIFEST=$cache/clone/fuzz/Cargo.toml
    # Only this process holds the lock, until the run ends. A process that a test leaves behind would hold it for good.
    tail --pid=$$ --sleep-interval=0.1 --follow /dev/null >/dev/null 2>&1 &
fi
exec {turn}>&-


finish() {
    # A source that was written during the run may have been built with other content.
    if [[ -n ${sources-} && -z $(git ls-files -z | xargs -0 sh -c 'find "$@" -newer "$0"' "$sources") ]]; then
        .ci/sources.py "$sources"
    fi
    step
    printf '\nSeconds for each step, and those of processors:\n'
    printf '%s\n' "${times[@]}"
    printf '%5d s %5d s  in total\n' "$SECONDS" "$cpu"
}
trap finish EXIT
