//! A command that fails a local check has started and changed nothing.

use super::*;
use quire_tests::crash::have_app;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;

fn run(machine: &Machine, dir: &Path, line: &str) -> Output {
    machine.quire(dir, &["run"]).args(line.split(' ')).output().unwrap()
}

#[test]
fn all_mistakes_are_reported_before_a_node_starts() {
    let machine = Machine::new();
    let (dir, site) = (machine.app_dir("app"), machine.site());
    rusqlite::Connection::open(dir.join("good.db")).unwrap().execute_batch("CREATE TABLE t(a)").unwrap();
    let open = rusqlite::Connection::open(dir.join("open.db")).unwrap();
    open.execute_batch("CREATE TABLE t(a)").unwrap();
    std::fs::write(dir.join("script"), "#!/no/such/python\n").unwrap();
    std::fs::set_permissions(dir.join("script"), PermissionsExt::from_mode(0o755)).unwrap();
    symlink("/no/such/volume", dir.join("media")).unwrap();
    let _taken = [&site, &machine.http()].map(|address| TcpListener::bind(address).unwrap());

    let line = format!(
        "--single=shop --db good.db --db open.db --db script --db script/a.db --db new/good.db --files media --files new \
         --files new/inner --listen {site} --app-addr {site} --socket-group no-such-group -- ./script"
    );
    let errors = refused(&run(&machine, &dir, &line));
    for expected in [
        "11 things to fix first",
        "\"/no/such/python\" is missing",
        "has it open",
        "--db script: this is not a SQLite database",
        "script is not a directory",
        "name is already used",
        "links to /no/such/volume, which is missing",
        "overlap",
        &format!("--listen {site}: Address already in use"),
        "are the same address",
        "no such group",
        "--http-addr",
    ] {
        assert!(errors.contains(expected), "{expected}: {errors}");
    }
    assert!(!machine.data().exists() && !dir.join("new").exists() && !dir.join("good.db").is_symlink());
}

/// A new machine may lack the directory, and failing after it has joined can cost the cluster its quorum.
#[test]
fn the_directory_of_a_database_is_created() {
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    printed(&run(&machine, &dir, "--db state/of/app.db -- true"));
    assert!(dir.join("state/of/app.db").is_symlink());
}

/// Root must not import into a directory that the app's group can't enter.
#[test]
fn the_socket_group_must_reach_a_new_data_directory() {
    if !nix::unistd::geteuid().is_root() {
        return println!("only root can switch users");
    }
    let machine = Machine::new();
    let (dir, home) = (machine.app_dir("app"), machine.app_dir("home"));
    let line = format!("--socket-group daemon --data-dir {}/share/quire --db app.db -- true", home.display());
    let set_mode = |mode| std::fs::set_permissions(&home, PermissionsExt::from_mode(mode)).unwrap();
    set_mode(0o700);
    assert!(refused(&run(&machine, &dir, &line)).contains("--data-dir /var/lib/quire"));
    assert!(!dir.join("app.db").is_symlink());
    set_mode(0o711);
    printed(&run(&machine, &dir, &line));
    assert_eq!(home.join("share").metadata().unwrap().mode() & 0o777, 0o755);
    // A member keeps running.
    set_mode(0o700);
    printed(&run(&machine, &dir, &line));
}

/// A machine with a copy of the app's directory has already joined when it finds the conflict, so the quorum may depend on
/// its node.
#[test]
fn a_new_member_keeps_its_node_while_its_database_conflicts() {
    let [one, two] = [1, 2].map(Machine::numbered);
    for (machine, sql) in [(&one, "CREATE TABLE new(a)"), (&two, "CREATE TABLE old(a)")] {
        rusqlite::Connection::open(machine.app_dir("app").join("app.db"))
            .unwrap()
            .execute_batch(sql)
            .unwrap();
    }
    let flags = ["--single=shop", "--db", "app.db"];
    let _first = one.start(&flags, "echo up; exec sleep 600");
    let invitation = printed(&one.quire(&one.app_dir("app"), &["invite", "--token"]).output().unwrap());
    let dir = two.app_dir("app");
    let mut command = two.quire(&dir, &["run", "--join", &invitation]);
    command.args(flags).args(["--", "sleep", "600"]).stderr(File::create(two.log()).unwrap());
    let mut second = KillOnDrop(command.spawn().unwrap());
    let mut wait_for = |text: &str| {
        let has_text = || {
            let log = std::fs::read_to_string(two.log()).unwrap();
            assert_eq!(second.0.try_wait().unwrap(), None, "{log}");
            log.contains(text)
        };
        wait(text, has_text).unwrap();
    };
    wait_for("both have content");
    std::fs::rename(dir.join("app.db"), two.app_dir("aside").join("app.db")).unwrap();
    wait_for("standing by");
}

/// A server that opens the database for each request may have no open file to detect, but it listens at the app's address.
#[test]
fn a_server_at_the_apps_address_prevents_the_import_for_a_file() {
    if !have_app() {
        return;
    }
    let machine = Machine::new();
    let (dir, other, site) = (machine.app_dir("app"), machine.app_dir("other"), machine.site());
    rusqlite::Connection::open(dir.join("app.db")).unwrap().execute_batch("CREATE TABLE t(a)").unwrap();
    let mut server = Command::new("/usr/bin/python3");
    server.arg(ProgramGroup("apps").source("python/web.py")).args(["1", &site]).current_dir(&other);
    let _server = KillOnDrop(server.spawn().unwrap());
    wait("the server", || std::net::TcpStream::connect(&site).is_ok()).unwrap();
    let file = format!(
        "command = 'true'\ndb = 'app.db'\nhealth = '/'\napp_addr = '{site}'\nsingle = false\nrestart = false"
    );
    std::fs::write(dir.join("quire.toml"), file).unwrap();

    assert!(refused(&run(&machine, &dir, "--file quire.toml")).contains("listens at the app's address"));
    assert!(!machine.data().exists() && !dir.join("app.db").is_symlink());
    let output = run(&machine, &dir, &format!("--db app.db --health / --app-addr {site} -- true"));
    assert!(String::from_utf8_lossy(&output.stderr).contains("warning: python3"));
    assert!(dir.join("app.db").is_symlink());

    // A web server that waits for the app is no rival.
    printed(&run(&machine, &dir, "--eject --db app.db"));
    std::fs::write(other.join("unavailable"), "").unwrap();
    let output = run(&machine, &dir, "--file quire.toml");
    assert!(dir.join("app.db").is_symlink(), "{output:?}");
}

/// A standby that can't write the files can't restore them, so it must be refused before it joins.
#[test]
fn a_file_is_refused_if_its_user_cannot_write_the_files() {
    if !nix::unistd::geteuid().is_root() {
        return println!("only root can switch users");
    }
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(&dir, PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::create_dir(dir.path().join("media")).unwrap();
    std::fs::write(dir.path().join("quire.toml"), "command = 'true'\nfiles = 'media'").unwrap();
    // Root's own directories may be closed to others.
    let quire = dir.path().join("quire");
    assert!(Command::new("cp").arg(&programs().quire).arg(&quire).status().unwrap().success());
    let mut command = Command::new(quire);
    command
        .args(["run", "--file", "quire.toml", "--data-dir", "data"])
        .current_dir(&dir)
        .uid(65534)
        .gid(65534);
    assert!(
        refused(&command.output().unwrap())
            .contains("may not create files there. Run as root: chown -R nobody: /")
    );
}

/// The checks must allow an interpreter that a hook creates, an eject without the extension, and the import of a read-only
/// file.
#[test]
fn what_works_is_not_refused() {
    let script = r#"
        printf '#!%s/sh\necho started\n' "$PWD" >script; chmod +x script
        "$0" run --single=shop --db app.db --on-active 'ln -s /bin/sh sh' -- ./script || true
        QUIRE_EXTENSION=/no/such/file "$0" run --eject --db app.db && test ! -L app.db && echo ejected

        mount -t tmpfs -o mode=777 none /run; cd /run; touch quire; mount --bind "$0" quire
        sqlite3 own.db 'CREATE TABLE t AS SELECT 7'; chmod 444 own.db; chown nobody own.db
        XDG_CACHE_HOME=/run/cache setpriv --reuid nobody --regid nogroup --clear-groups \
            ./quire run --data-dir data --db own.db -- sqlite3 own.db 'SELECT * FROM t'"#;
    let machine = Machine::new();
    let Some(command) = namespaces::in_container(&machine, script) else { return };
    namespaces::assert_prints(&machine, command, "started\nejected\n7\n");
}
