use crate::args::{AppField, Cli, CliCommand, NodeArgs, RunArgs};
use std::ffi::OsString;
use std::path::Path;

fn parse(line: &str) -> Result<RunArgs, String> {
    let words = Vec::from_iter(line.split_whitespace().map(OsString::from));
    match Cli::from_words(&words).map_err(|error| error.to_string())?.command {
        CliCommand::Run(args) => Ok(*args),
        other => panic!("{other:?}"),
    }
}

fn with_file(text: &str, flags: &str) -> Result<RunArgs, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    parse(&format!("quire run --file {} {flags}", file.path().display()))
}

#[track_caller]
fn assert_means(text: &str, flags: &str, expected: &str) {
    let shown = |args: RunArgs| format!("{:?} {:?} {:?}", args.config, args.node, args.raw);
    assert_eq!(
        shown(with_file(text, flags).unwrap()),
        shown(parse(&format!("quire run {expected}")).unwrap())
    );
}

#[test]
fn a_file_means_its_flags_and_the_safe_defaults() {
    let text = "\u{feff}app = 'shop'\r\ncommand = './shop'\r\ndb = 'a.db'\r\nignore = ['-x', '--']\r\nrun_as = 'shop'\r\n\
                stop_timeout = 1_0_0\r\nchanges = ['a', 'b']\r\nlog = 'debug'";
    let flags = "--app shop --db a.db --ignore=-x --ignore=-- --stop-timeout 100 --changes a,b --log debug";
    assert_means(text, "", &format!("{flags} --single --restart --local-auth -- ./shop"));
    assert_means("single = false\nrestart = false\nlocal_auth = false", "-- a", "-- a");
}

#[test]
fn a_flag_replaces_its_key() {
    let text = "command = 'a'\ndb = ['a', 'b']\nstop_timeout = 1\nrestart = false\nlog = 'debug'";
    let flags = "--db c --db d --stop-timeout 2 --restart --single=x --log info";
    assert_means(text, flags, &format!("{flags} --local-auth -- a"));
    assert!(with_file(text, "-- migrate").unwrap_err().contains("--with APP"));
}

#[test]
fn paths_are_relative_to_where_they_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let top = dir.path().canonicalize().unwrap();
    std::fs::create_dir(top.join("1")).unwrap();
    std::os::unix::fs::symlink("1", top.join("current")).unwrap();
    std::fs::write(top.join("1/quire.toml"), "command = 'a'\ndb = 'a.db'\nauth = 'users'").unwrap();
    let args = parse(&format!("quire run --data-dir data --file={}/1/../current/quire.toml", top.display()))
        .unwrap();
    assert_eq!(args.app_file.unwrap().directory, top.join("current"));
    assert_eq!(args.config.db, [Path::new("a.db")]);
    assert_eq!(args.node.auth.unwrap(), top.join("current/users"));
    assert_eq!(args.node.data_dir.unwrap(), quire_node_run::working_directory().unwrap().join("data"));
}

#[test]
fn mistakes_are_refused_with_their_lines() {
    for (text, expected) in [
        ("helth = '/'", "line 3: helth: there is no such key; the nearest is health"),
        ("app-addr = 'a:1'", "line 3: app-addr: there is no such key; the nearest is app_addr"),
        ("db = hunter2", "line 3: "),
        ("app = 'b'", "line 3: duplicate key"),
        ("restart = 'yes'", "line 3: restart: give true or false"),
        ("dir = ['a', 'b']", "line 3: dir: give one value"),
        ("db = [['a']]", "line 3: db: give a text"),
        ("db = '~/a'", "line 3: db: only a shell"),
        ("db = '$HOME/a'", "line 3: db: only a shell expands $"),
        ("archive = 'age+/mnt/${USER}'", "line 3: archive: only a shell expands $"),
        ("db = ''", "line 3: db: it is empty"),
        ("db = \"\\u0000\"", "line 3: db: a value can't have a NUL"),
        ("listen = 8080", "line 3: listen: give HOST:PORT"),
        ("client_address = 'x'", "line 3: client_address: give one of none, headers"),
        ("listen = '0.0.0.0:1'\nhealth = '/'", "line 3: listen needs app_addr"),
        ("app_addr = 'a:1'", "line 3: app_addr needs listen or health"),
        ("single = false\nfiles = 'a'", "line 4: files needs single"),
        ("join = 'hunter2'", "line 3: join: the file holds no secrets"),
        ("archive_takeover = true", "line 3: archive_takeover: this is for one command"),
        ("[[workers]]", "line 3: workers: begin each"),
        ("[workers.a]", "line 3: a: it has no command"),
        ("[workers.'../a']\ncommand = 'a'", "line 3: ../a: name it"),
        ("[workers.a]\ncommand = 'a b'", "line 4: command: give the program"),
        ("[workers.a]\ncommand = 'a'\ndb = 'a'", "line 5: db: this is a key of the app"),
        ("single = false\n[workers.a]\ncommand = 'a'", "line 4: a: workers and jobs follow"),
        ("[jobs.a]\ncommand = 'a'\nschedule = \"daily\\nUnit=x\"", "line 5: schedule: give a value"),
        ("[workers.a]\ncommand = 'a'\n[jobs.a]", "line 5: a: a worker and a job"),
        ("zz = 1\naa = 1", "2 things to fix first:\n  - line 3: zz"),
    ] {
        let error = with_file(&format!("app = 'shop'\ncommand = 'a'\n{text}"), "").unwrap_err();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
    }
}

#[test]
fn an_encrypted_archive_and_extensions_are_relative_to_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let text = "command = 'a'\narchive = 'age+./backups'\nload_extension = ['./a.so', 'b.so', 'system.so']";
    for (name, text) in [("quire.toml", text), ("b.so", "")] {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let node = parse(&format!("quire run --file {}/quire.toml", dir.path().display())).unwrap().node;
    assert_eq!(node.archive.unwrap(), format!("age+{}/backups", dir.path().display()));
    assert_eq!(node.load_extension, [dir.path().join("a.so"), dir.path().join("b.so"), "system.so".into()]);
}

/// clap decides what is required, and the fields must agree with it.
#[test]
fn each_missing_key_is_named() {
    for field in AppField::all() {
        let mut keys = vec![field.key()];
        loop {
            let lines = keys.iter().map(|key| format!("{key} = {}\n", valid_value(key)));
            let default = if keys.contains(&"single".into()) { "" } else { "single = false\n" };
            let text = format!("command = 'a'\n{default}{}", String::from_iter(lines));
            let Err(error) = with_file(&text, "") else { break };
            assert!(!error.contains("required"), "{keys:?}: {error}");
            let Some((_, needed)) = error.split_once(" needs ") else { break };
            keys.push(needed.split_whitespace().next().unwrap().into());
        }
        assert_eq!(keys.len() > 1, !field.traits.needs.is_empty(), "{keys:?}");
    }
}

fn valid_value(key: &str) -> String {
    let field = AppField::all().find(|field| field.key() == key).unwrap();
    if field.is_switch() {
        return "true".into();
    }
    let parser =
        clap::Command::new("").arg(clap::Arg::new("a").value_parser(field.arg.get_value_parser().clone()));
    let values = ["127.0.0.1:1", "127.0.0.1:1=127.0.0.1:2", "127.0.0.1", "1", "/", "headers"];
    format!(
        "'{}'",
        values.iter().find(|value| parser.clone().try_get_matches_from(["", value]).is_ok()).unwrap()
    )
}

#[test]
fn a_nodes_file_has_only_its_keys_and_may_depend_on_flags() {
    let read = |text: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        super::read_config(file.path()).map_err(|error| format!("{error:#}"))
    };
    let text = "http_addr = 'localhost:4001'\narchive_keep_days = 30\nhttp_cert = 'a'\narchive_takeover = true\n\
                witness = false\nload_extension = ['a,b']\nchanges = []\nnotify = ''";
    let expected = NodeArgs {
        http_addr: Some(([127, 0, 0, 1], 4001).into()),
        archive_keep_days: Some(30),
        http_cert: Some("a".into()),
        archive_takeover: true,
        load_extension: vec!["a,b".into()],
        notify: Some(String::new()),
        ..NodeArgs::default()
    };
    assert_eq!(format!("{:?}", read(text).unwrap()), format!("{expected:?}"));
    for key in ["config", "log", "db"] {
        assert!(
            read(&format!("{key} = 'a'"))
                .unwrap_err()
                .starts_with(&format!("line 1: {key}: there is no such key"))
        );
    }
}

/// The limits keep a file from taking minutes to check, or from using up the machine's processes.
#[test]
fn an_oversized_file_is_refused() {
    let lines = |count, line: fn(u32) -> String| String::from_iter((0..count).map(line));
    for (text, expected) in [
        (format!("db = [{}]", "'a',".repeat(300_000)), "larger than 1 MiB"),
        (lines(20_000, |n| format!("k{n} = 1\n")), "the limit is 10000"),
        (lines(9_000, |n| format!("k{n} = 1\n")), "100 things to fix first"),
        (lines(501, |n| format!("workers.w{n}.command = 'a'\n")), "501 workers and jobs; the limit is 500"),
    ] {
        let error = with_file(&format!("app = 'shop'\ncommand = 'a'\n{text}"), "").unwrap_err();
        assert!(error.contains(expected), "{error:.200}");
    }
}
