//! Each start of an app uses the working directory, the environment and the mounts as they are then.

use super::Machine;
use super::namespaces::{assert_prints, in_container};

/// `start FLAGS` runs an app that executes `./start`, and `crash` returns once it has started again.
const PRELUDE: &str = r#"
    export top=$PWD; quire=$0
    await() { until "$@"; do sleep 0.1; done; }
    start() {
        rm -f "$top/pid"
        "$quire" run --restart --single=shop "$@" -- sh -c '. ./start; echo $$ >"$top/pid"; exec sleep 600' &
        await test -s "$top/pid"
    }
    crash() { pid=$(cat "$top/pid"); rm "$top/pid"; kill -KILL "$pid"; await test -s "$top/pid"; }
    status_has() { "$quire" status | grep -q "$1"; }
"#;

/// Runs a script in a container, and compares its output.
fn check(script: &str, expected: &str) {
    let machine = Machine::new();
    let Some(command) = in_container(&machine, &[PRELUDE, script].concat()) else { return };
    assert_prints(&machine, command, expected);
}

/// Each restart of the app resolves the link again, whichever release the command started in.
#[test]
fn a_start_follows_the_link_to_the_current_release() {
    let script = r#"
        mkdir uploads 1 2 3; sqlite3 1/app.db 'CREATE TABLE t(x)'
        for n in 1 2 3; do
            ln -s ../uploads $n/
            echo "sqlite3 -cmd '.timeout 60000' app.db 'INSERT INTO t VALUES ($n); SELECT group_concat(x) FROM t'" >$n/start
        done
        ln -s 1 current; cd current; start --db app.db --files uploads; cd "$top"
        ln -sfn 2 current; crash; rm -r 1
        echo private >3/app.db; ln -sfn 3 current; crash
        test "$(sqlite3 2/app.db 'SELECT max(x) FROM t')" = 2
        await status_has "app.db there isn't the replicated database"
        rm 3/app.db; crash"#;
    check(script, "1\n1,2\n1,2,2\n1,2,2,3\n");
}

#[test]
fn only_the_node_gets_the_archives_key() {
    let script = r#"
        export "$("$quire" archive-key)"
        echo 'echo "app: $QUIRE_ARCHIVE_KEY"' >start
        start --db app.db --archive age+./archive --on-active 'echo "hook: $QUIRE_ARCHIVE_KEY"'
        await grep -qs '"key"' archive/quire.json"#;
    check(script, "hook: \napp: \n");
}

/// A job such as `quire verify --archive` needs the key. It gets it only from its own `QUIRE_ENV_FILES`, and the app doesn't
/// get it.
#[test]
fn a_job_gets_the_archives_key_from_its_own_variables() {
    let script = r#"
        export "$("$quire" archive-key)"; echo "QUIRE_ARCHIVE_KEY=$QUIRE_ARCHIVE_KEY" >env
        show='echo "${QUIRE_ARCHIVE_KEY%%-*}."'; echo "$show" >start
        export QUIRE_ENV_FILES=$top/env; start --db app.db
        "$quire" run --with shop -- sh -c "$show"
        unset QUIRE_ENV_FILES; "$quire" run --with shop -- sh -c "$show""#;
    check(script, ".\nAGE.\n.\n");
}

#[test]
fn jobs_and_restarts_find_the_database_in_a_new_release() {
    let script = r#"
        mkdir 1 2 3 4; sqlite3 1/app.db 'CREATE TABLE t(x)'; : >1/start
        job() { (cd $1; "$quire" run --with shop -- sqlite3 -cmd '.timeout 60000' app.db "INSERT INTO t VALUES ('$1')"); }
        ln -s 1 current; cd current; start --db app.db; cd "$top"
        job 2; ln -sfn 3 current; job current
        kill $!; wait $! || true
        ln -sfn 4 current; cd current
        "$quire" run --single=shop --db app.db -- sqlite3 app.db 'SELECT * FROM t'"#;
    check(script, "2\ncurrent\n");
}

/// The link to the release changes without a restart, as when PHP is reloaded. If the release has its own file at the
/// database's path, the status reports it.
#[test]
fn a_running_app_finds_its_database_in_a_new_release() {
    let script = r#"
        mkdir 1 2 3; sqlite3 1/app.db 'CREATE TABLE t(x)'; : >1/start
        ln -s 1 current; cd current; start --db app.db; cd "$top"
        ln -sfn 2 current; await test -L 2/app.db; sqlite3 -readonly 2/app.db .tables
        echo private >3/app.db; ln -sfn 3 current
        await status_has "app.db there isn't the replicated database""#;
    check(script, "t\n");
}

/// The status lists the files that the app writes in the release, but not the release's code.
#[test]
fn a_new_release_is_not_taken_for_the_apps_files() {
    let script = r#"
        mkdir 1 2; sqlite3 1/app.db 'CREATE TABLE t(x)'; : >1/start
        ln -s 1 current; cd current; start --db app.db; cd "$top"
        echo code >2/code; ln -sfn 2 current; await test -L 2/app.db
        is_listed() { echo data >2/data; status_has 2/data; }
        await is_listed; status_has 2/code || echo only data"#;
    check(script, "only data\n");
}

/// The app keeps running in the deleted release, and later jobs write to the replicated database.
#[test]
fn a_deleted_release_is_reported_and_keeps_no_job_from_its_data() {
    let script = r#"
        mkdir uploads 1 2 3; sqlite3 1/app.db 'CREATE TABLE t(x)'; touch 1/start 2/start
        for n in 1 2 3; do ln -s ../uploads $n/; done
        ln -s 1 current; cd current; start --db app.db --files uploads; cd "$top"; app=$(cat pid)
        ln -sfn 2 current; await test -L 2/app.db; rm -r 1; cd 3
        await "$quire" run --with shop -- sqlite3 -cmd '.timeout 60000' app.db 'INSERT INTO t VALUES (7)'
        kill -0 "$app"; sqlite3 -readonly ../2/app.db 'SELECT * FROM t'
        await status_has "runs in the deleted release"; crash; await status_has "is healthy""#;
    check(script, "7\n");
}

/// A migration must never succeed on a private database.
#[test]
fn a_job_in_a_staged_release_gets_the_apps_database_or_fails() {
    let script = r#"
        mkdir -p 1/web 2/web 3/web; : >1/web/start
        sqlite3 1/web/app.db 'CREATE TABLE t(x)'; sqlite3 3/web/app.db 'CREATE TABLE own(x)'
        ln -s 1 current; cd current/web; start --db "$top/current/web/app.db"
        cd "$top/2/web"; "$quire" run --with shop -- sqlite3 app.db .tables
        cd "$top/3/web"; "$quire" run --with shop -- sqlite3 app.db .tables 2>"$top/error" ||
            grep -o "isn't the replicated database" "$top/error""#;
    check(script, "t\nisn't the replicated database\n");
}

#[test]
fn a_start_fills_a_working_directory_that_was_replaced() {
    let script = r#"
        mkdir -p shop/data shop/uploads new; : >shop/start
        sqlite3 shop/data/a.db 'CREATE TABLE t AS SELECT 7'; echo upload >shop/uploads/a
        cd shop; start --dir data --files uploads; cd "$top"
        echo "cat uploads/a; sqlite3 -readonly data/a.db 'SELECT * FROM t'" >new/start
        mv shop old; mv new shop; crash"#;
    check(script, "upload\n7\n");
}

#[test]
fn a_start_reads_the_environment_file_again() {
    let script = r#"
        printf 'CHANGED=old\nREMOVED=old\nOVERRIDDEN=old\n' >env
        export QUIRE_ENV_FILES=$top/env CHANGED=old REMOVED=old OVERRIDDEN=other PERL5OPT=
        echo 'echo "$CHANGED ${REMOVED-unset} $OVERRIDDEN $PERL5OPT"' >start; start
        printf 'CHANGED="a b"\nOVERRIDDEN=old\nPERL5OPT=-w\n' >env; crash"#;
    check(script, "old old other -MQuire\na b unset other -w -MQuire\n");
}

/// This holds for a bind mount with stale files, and for an empty file system on another device.
#[test]
fn a_late_mount_gets_the_replicated_files() {
    let script = r#"
        mkdir uploads volume; touch uploads/kept volume/stale
        echo 'ls uploads' >start; start --files uploads
        rm pid; mount --bind volume uploads; await test -s pid
        rm pid; mount -t tmpfs none uploads; await test -s pid"#;
    check(script, "kept\nkept\nkept\n");
}

/// The image's files reappear in each new container, and must not count as changes.
#[test]
fn a_recreated_container_gets_the_replicated_files() {
    let script = r#"
        mkdir layers; mount -t tmpfs none layers; cd layers
        mkdir -p image/uploads root upper1 upper2 work1 work2
        echo default | tee image/uploads/settings >image/uploads/sample
        for n in 1 2; do
            mount -t overlay -o lowerdir=image,upperdir=upper$n,workdir=work$n overlay root
            "$quire" run --single=shop --files root/uploads -- sh -c 'cd root/uploads; cat *; rm -f sample; echo own >settings'
            umount root
        done"#;
    check(script, "default\ndefault\nown\n");
}

#[test]
fn a_node_without_a_terminal_survives_sighup() {
    let script = r#"
        setsid "$quire" node >&2 &
        await status_has leader; kill -HUP $!; "$quire" shell 'SELECT 1'; kill $!; wait $!"#;
    check(script, "1\n");
}
