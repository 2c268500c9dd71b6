//! `packaging/deb/service` tests the same under systemd.

use super::attachment::ServiceAttachment;
use super::plan::ServicePlan;
use super::syntax::{Variable, exec_word, literal_variables, next_flags, with_block};
use crate::args::{Cli, CliCommand, ServiceAction};
use quire_node_engine::config::invitation::Invitation;

fn plan(flags: &str, app: &[&str]) -> Result<ServicePlan, String> {
    let words =
        "quire service install --run-as shop --chdir /srv/shop".split(' ').chain(flags.split_whitespace());
    let words = Vec::from_iter(words.chain(["--"]).chain(app.iter().copied()).map(Into::into));
    match Cli::from_words(&words).map_err(|error| error.to_string())?.command {
        CliCommand::Service(ServiceAction::Install(args)) => {
            ServicePlan::new(&args).map_err(|error| format!("{error:#}"))
        }
        other => panic!("{other:?}"),
    }
}

fn variable(name: &str, value: &str) -> Variable {
    Variable { name: name.into(), value: value.into() }
}

#[test]
fn flags_are_divided_between_the_node_and_the_app() {
    let flags = "--app shop --raft-addr 10.0.0.1:4002 --changes a,b --foreign-keys --single --dir data --files a --files b \
                 --restart --ignore=-x --log debug";
    let plan = plan(flags, &["./shop", "--raft-addr"]).unwrap();
    let expected = [
        ("QUIRE_RAFT_ADDR", "10.0.0.1:4002"),
        ("QUIRE_FOREIGN_KEYS", "true"),
        ("QUIRE_CHANGES", "a,b"),
        ("QUIRE_LOG", "debug"),
    ];
    assert_eq!(plan.settings, expected.map(|(name, value)| variable(name, value)));
    let run = " run --data-dir /var/lib/quire --restart --app shop --dir data --ignore=-x --single --files a --files b -- \
               ./shop --raft-addr\n";
    assert!(plan.app_unit.contains(run), "{}", plan.app_unit);
}

#[test]
fn a_command_without_flags_of_the_node_has_no_settings() {
    let plan = plan("--single=shop --db app.db", &["./shop"]).unwrap();
    assert!(
        !plan.has_settings && plan.app_unit.contains(" --app shop --db app.db --single=shop -- "),
        "{plan:?}"
    );
}

#[test]
fn secrets_are_neither_in_a_unit_nor_printed() {
    let dir = tempfile::tempdir().unwrap();
    let env = dir.path().join("archive.env");
    std::fs::write(&env, "AWS_SECRET_ACCESS_KEY=hunter2\n").unwrap();
    let (key, addresses) = (quire_raft::ClusterKey::from_bytes([7; 32]), vec!["127.0.0.1:1".into()]);
    let token = Invitation { key, addresses, local_auth: false }.encode();
    let flags =
        format!("--app shop --env-file {} --join {token} --archive s3://me:hunter2@bucket/a", env.display());
    let plan = plan(&flags, &["./shop"]).unwrap();
    assert_eq!(plan.settings[0], variable("AWS_SECRET_ACCESS_KEY", "hunter2"));
    assert_eq!(plan.join.as_ref(), Some(&token));
    let public = format!("{}{}{:?}", plan.app_unit, plan.node_unit(), plan.public_settings());
    assert!(!public.contains("hunter2") && !public.contains(&token), "{public}");
}

#[test]
fn what_cannot_become_a_service_is_refused() {
    for (flags, why) in [
        ("--db app.db", "name the app with --app"),
        ("--single=../x", "name the app with --app"),
        ("--app a --single=b", "different names"),
        ("--with a --app a", "a name of its own"),
        ("--with ../a --app b", "--with"),
        ("--app a --data-dir /data", "mount its disk there"),
        ("--app a --join-file /dev/null", "has no invitation"),
        ("--app a --join quire-AQAB", "corrupt or truncated"),
        ("--app a --heartbeat-ms 0", "three heartbeats"),
    ] {
        let error = plan(flags, &["./shop"]).unwrap_err();
        assert!(error.contains(why), "{flags}: {error}");
    }
}

#[test]
fn only_an_archive_in_a_directory_is_made_writable() {
    let drop_in = |url: &str| {
        let plan = plan(&format!("--app a --archive {url}"), &["a"]).unwrap();
        plan.archive_drop_in(&super::syntax::value(with_block("", &plan.settings, ""), "QUIRE_ARCHIVE")?)
    };
    assert!(drop_in("/mnt/archive").unwrap().ends_with("ReadWritePaths=\"-/mnt/archive\"\n"));
    assert!(drop_in("/.a-b/c.d/").unwrap().contains(r"After=\x2ea\x2db-c.d.mount \x2ea\x2db.mount"));
    assert_eq!(drop_in("s3://bucket/prefix"), None);
}

#[test]
fn words_are_quoted_for_systemd() {
    let words = ["--a=b/c", "", ";", "two words", "100%", "$HOME ${X}", "a\"b'c\\", "a\nb"].map(exec_word);
    let expected = r#"--a=b/c "" ";" "two words" "100%%" "$$HOME $${X}" "a\"b'c\\" "a\x0ab""#;
    assert_eq!(words.join(" "), expected);
}

#[test]
fn an_environment_file_is_literal_and_never_quoted_in_errors() {
    let variables = literal_variables("# a comment\r\n\nexport A='x y'\nB=a=\"$b\\\nC=\n").unwrap();
    assert_eq!(variables, [variable("A", "x y"), variable("B", "a=\"$b\\"), variable("C", "")]);
    assert!(with_block("", &variables, "").contains("\nB=\"a=\\\"\\$b\\\\\"\n"));
    for line in ["hunter2", "=hunter2", "A B=hunter2", "A=\"hunter2"] {
        let error = literal_variables(&format!("A=1\n{line}")).unwrap_err();
        assert_eq!(error.to_string(), "line 2 is not NAME=VALUE");
    }
}

#[test]
fn values_that_a_shell_reads_differently_are_reported() {
    let check =
        |value: &str, installed: &str| super::shell_syntax::check(&format!("# $a\nA={value}\n"), installed);
    for value in ["", "a/b+c=#~*$ ", r#"'$a `b` \ " #'"#, r#""it's \a; ~ #""#] {
        assert!(check(value, "").unwrap().is_empty(), "{value}");
    }
    for value in ["a $b", "a=1;b=2", "a&b", "it's", " a", "' a'", "a\r", "~a"] {
        assert_eq!(check(value, "").unwrap().len(), 1, "{value}");
    }
    for value in ["a # b", "$B", "\"${B}\"", "$(a b)", "`a b`", r"a\ b", r#""a\\""#, "~/a", "a'b'", "'a''b'"]
    {
        assert!(check(value, "A=other").unwrap_err().to_string().starts_with("line 2 "), "{value}");
        let installed = with_block("", &literal_variables(&format!("A={value}")).unwrap(), "");
        assert_eq!(check(value, &installed).unwrap().len(), 1, "{value}");
    }
}

#[test]
fn the_unit_is_where_released_manuals_copy_it_from() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/deb/quire.service");
    assert_eq!(std::fs::read_to_string(path).unwrap(), include_str!("quire.service"));
}

#[test]
fn handwritten_settings_outlast_the_block() {
    let first = with_block("A=1", &[variable("B", "2")], " --old") + "C=3\n";
    let second = with_block(&first, &[variable("D", "4")], " --new");
    let settings = Vec::from_iter(second.lines().filter(|line| !line.starts_with('#')));
    assert_eq!(settings, ["A=1", "C=3", "D=\"4\""]);
    assert_eq!(with_block(&second, &[variable("D", "4")], " --new"), second);
    assert_eq!(next_flags(&second), Some(" --new"));
}

#[test]
fn the_next_machine_forwards_from_its_own_address() {
    let plan = plan("--app shop --single --forward 10.0.0.1:2222=127.0.0.1:3022", &["./shop"]).unwrap();
    let expected = " --forward \"${ip:?set it to the address of this machine}:2222\"=127.0.0.1:3022 ";
    assert!(next_flags(&plan.app_unit).unwrap().contains(expected), "{}", plan.app_unit);
}

#[test]
fn the_next_machine_gets_nothing_that_identifies_this_one() {
    let flags = "--app shop --node-name one --raft-addr 10.0.0.1:4002 --archive-takeover --http-addr 10.0.0.1:4001 --single \
                 --listen 0.0.0.0:80 --app-addr 127.0.0.1:8000 --join 10.0.0.2:4002";
    let plan = plan(flags, &["./shop", "it's $5", "a\nb"]).unwrap();
    let expected = "--app shop --run-as shop --chdir /srv/shop --single --listen 0.0.0.0:80 --app-addr 127.0.0.1:8000 \
                    --join-file - -- ./shop 'it'\\''s $5' $'a\\x0ab'";
    assert_eq!(next_flags(&plan.app_unit), Some(expected));
    assert_eq!(plan.next_node_flags, " --http-addr \"${ip:?set it to the address of this machine}:4001\"");
}

#[test]
fn a_restore_expects_no_database_on_the_machine() {
    let missing = |flags| plan(flags, &["./shop"]).unwrap().missing_databases().count();
    assert_eq!(missing("--app shop --db none.db --archive /archive"), 1);
    assert_eq!(missing("--app shop --db none.db --archive /archive --archive-takeover"), 0);
    assert_eq!(missing("--app shop --db none.db --restore-from /archive"), 0);
}

#[test]
fn the_text_of_a_file_stays_text_in_its_units() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = r#"app = "shop"
        command = "./shop"
        workers.mail = { command = ["./mail", "%h $A\nUser=root\\"], stop_timeout = 60 }
        jobs.report = { command = "./report", schedule = "03:15" }"#;
    std::fs::write(&file, text).unwrap();
    let plan = plan(&format!("--file {}", file.path().display()), &[]).unwrap();
    let [worker, job, timer] = Vec::from_iter(plan.sidecars.iter().flat_map(|it| it.units()))[..] else {
        panic!()
    };
    let command =
        r#" --with=shop --app=shop.mail --restart --stop-timeout=60 -- ./mail "%%h $$A\x0aUser=root\\""#;
    assert!(worker.text.contains(command) && worker.text.contains("TimeoutStopSec=270"), "{worker:?}");
    assert!(job.text.contains("=-/etc/default/quire-shop\n") && !job.text.contains("Wants=quire"), "{job:?}");
    assert!(
        timer.name == "quire-shop.report.timer" && timer.text.contains("\nOnCalendar=03:15\n"),
        "{timer:?}"
    );
    assert!(!plan.app_unit.contains("\nUser=root") && !plan.app_unit.contains("--file"), "{plan:?}");
}

const ATTACHMENT_1: &str = "127.0.0.1:1\nattachment-1
        H4sIAAAAAAACAy2NSw7DIAxE7+I1KaUtWeQqVRYInI8EmPJRF1HuXqNm6ZnxeweU3aE1ucD0PiCa
        gDBBxkS5goDFm7U3MAyftmOFWYClEEx0Pb3Ja8lxsRu65vv7/TkpDSeHy+7xT06mblxJrFY6XEzz
        VTIy41A2Sqyib8Tc3UTdvGZqic+rDeSY/FJj98eKsTJ11GJU4qG1UPf5nM8f5LFP5c0AAAA=";

#[test]
fn an_attachment_of_version_1_is_read_and_written() {
    let (invitation, attachment) = ServiceAttachment::split(ATTACHMENT_1).unwrap();
    assert_eq!(invitation, "127.0.0.1:1");
    assert_eq!((attachment.files[0].mode, &attachment.files[0].content[..]), (0o640, &b"A=\xff\n"[..]));
    assert_eq!(attachment.sidecars.as_ref().unwrap()[0].schedule.as_deref(), Some("03:15"));
    assert_eq!(ServiceAttachment::split(&attachment.encode().unwrap()).unwrap().1, attachment);
    assert_eq!(ServiceAttachment::default().encode().unwrap(), "");
}

#[test]
fn a_damaged_or_later_attachment_is_refused() {
    let error = |text: &str| ServiceAttachment::split(text).unwrap_err().to_string();
    assert!(error(&ATTACHMENT_1.replace("attachment-1", "attachment-2")).contains("version 2"));
    for end in ATTACHMENT_1.find("H4sI").unwrap()..ATTACHMENT_1.len() {
        assert!(error(&ATTACHMENT_1[..end]).contains("truncated"), "{end}");
    }
}
