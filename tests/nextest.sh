# Installs nextest and builds the programs, for tests/all and .ci/full.

# Python packages: hosts of SQLite, clients of rqlite, and the test runner.
venv=$(realpath -m target/venv)
[[ -x $venv/bin/python ]] || /usr/bin/python3 -m venv --clear "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input -r tests/requirements.txt
PATH=$venv/bin:$PATH

cargo build --workspace
export QUIRE_TEST_BUILT=1 AWS_EC2_METADATA_DISABLED=true
# Most tests wait for processes, so more run at once than there are processors. Too many slow each other down: nodes
# send heartbeats for as long as their test lasts.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((2 * $(nproc) + 1))}

# One ignored test is only a child process of others.
ignored_tests='not test(bundled_reader)'

nextest() {
    cargo nextest run --config "target.'cfg(unix)'.runner = ['$PWD/tests/reaper.py']" "$@"
}
