//! An app's definition is the same in each of its forms, and in those that releases have written.

use super::attachment::ServiceAttachment;
use super::plan::ServicePlan;
use super::syntax::{next_flags, with_block};
use crate::args::{AppField, Cli, CliCommand, FieldOwner, InstallArgs, ServiceAction, SidecarSpec};
use proptest::collection::vec;
use proptest::prelude::*;
use quire_node_run::system::env_file::syntax::variables;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

/// The values of each key. A switch has none.
type Keys = BTreeMap<String, Vec<String>>;

fn install(flags: &[String]) -> InstallArgs {
    let words = ["quire", "service", "install"].into_iter().chain(flags.iter().map(String::as_str));
    match Cli::from_words(&Vec::from_iter(words.map(OsString::from))).unwrap().command {
        CliCommand::Service(ServiceAction::Install(args)) => *args,
        other => panic!("{other:?}"),
    }
}

/// The keys for the app and its node, and its command.
fn keys_of(args: &InstallArgs) -> Keys {
    let texts = |values: &[OsString]| Vec::from_iter(values.iter().map(|it| it.display().to_string()));
    let settings = args.definition.settings().iter().filter(|it| it.field.owner != FieldOwner::Installer);
    let mut keys = Keys::from_iter(settings.map(|it| (it.field.key(), texts(&it.values))));
    keys.insert("command".into(), texts(&args.run.config.app));
    keys.retain(|key, _| !["file", "join_file", "sidecars", "data_dir", "restart"].contains(&key.as_str()));
    keys
}

/// Has a shell run an invitation on the machine 192.0.2.1. Its standard input goes to a file.
fn paste(invitation: &str, stdin: &Path) -> InstallArgs {
    let script =
        format!("ip=192.0.2.1; quire() {{ cat >\"$0\"; printf '%s\\0' \"${{@:3}}\"; }}\n{invitation}");
    let output = Command::new("bash").args(["-ec", &script]).arg(stdin).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut words =
        Vec::from_iter(String::from_utf8(output.stdout).unwrap().split_terminator('\0').map(String::from));
    let join_file = words.iter().position(|word| word == "--join-file").unwrap();
    words[join_file + 1] = stdin.display().to_string();
    install(&words)
}

/// The arguments of a unit's `quire run`, as `systemd.service(5)` splits them.
fn run_arguments(unit: &str) -> Vec<String> {
    let line = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
    let (mut words, mut is_quoted, mut chars) = (vec![String::new()], false, line.chars());
    while let Some(c) = chars.next() {
        let word = words.last_mut().unwrap();
        match c {
            '"' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(String::new()),
            '%' | '$' => word.push(chars.next().filter(|next| *next == c).unwrap()),
            '\\' => word.push(match chars.next().unwrap() {
                'x' => u8::from_str_radix(&String::from_iter(chars.by_ref().take(2)), 16).unwrap().into(),
                escaped => escaped,
            }),
            _ => word.push(c),
        }
    }
    words.split_off(2)
}

/// What systemd would start, read as the flags of an installation.
fn installed(plan: &ServicePlan) -> InstallArgs {
    let mut flags = vec![format!("--run-as={}", plan.user)];
    for (name, value) in variables(with_block("", &plan.settings, "").as_bytes()).unwrap() {
        let field = AppField::of_variable(&name).unwrap();
        assert!(!field.is_switch() || value == "true");
        flags.push(if field.is_switch() {
            format!("--{}", field.flag())
        } else {
            format!("--{}={value}", field.flag())
        });
    }
    install(&[flags, run_arguments(&plan.app_unit)].concat())
}

/// Stands for the file's directory in an expected value. The file itself has `.` there.
const HERE: &str = "\u{e000}";
const HOSTILE: &str = "[-a \"'\\\\$%#;=`ü\n]{1,6}";
/// The node's values have no control characters, and commas separate its lists.
const NAME: &str = "a[-a \"'\\\\%#;=`ü]{0,4}z";
const ADDRESS: &str = "(192\\.0\\.2\\.1|127\\.0\\.0\\.1|0\\.0\\.0\\.0|localhost):8[0-9]";

/// Groups of keys that need each other, with patterns for their values, and how many each may have.
const GROUPS: &[&[(&str, &str, usize)]] = &[
    &[("db", NAME, 3)],
    &[("dir", NAME, 1)],
    &[("files", NAME, 3)],
    &[("ignore", HOSTILE, 3)],
    &[("on_active", HOSTILE, 1)],
    &[("quiet", "", 0)],
    &[("stop_timeout", "[1-9]0?", 1)],
    &[("extension", "\u{e000}/a\\.so", 1)],
    &[("listen", ADDRESS, 1), ("app_addr", ADDRESS, 1), ("health", "/[a$%']{0,3}", 1)],
    &[("forward", "(192\\.0\\.2\\.1|0\\.0\\.0\\.0):2[0-9]=127\\.0\\.0\\.1:22", 2)],
    &[("node_name", "[a-z]{3}", 1)],
    &[("raft_addr", "127\\.0\\.0\\.1:400[2-9]", 1)],
    &[("http_addr", ADDRESS, 1)],
    &[("auth", "\u{e000}/a[ \"'\\\\%]z", 1)],
    &[("load_extension", "(\u{e000}/|/lib/|)vec[0-9]", 3)],
    &[("archive", "(\u{e000}/|/mnt/|s3://bucket/|age\\+s3://bucket/)[a-z]{2}", 1)],
    &[("changes", "[a-z]{2}", 3)],
    &[("foreign_keys", "", 0)],
    &[("log", NAME, 1)],
];

fn any_keys() -> impl Strategy<Value = Keys> {
    let key = |&(key, pattern, most): &(&str, &'static str, usize)| {
        (Just(key.to_owned()), vec(pattern, most.min(1)..=most))
    };
    let groups = Vec::from_iter(
        GROUPS.iter().map(|group| proptest::option::of(Vec::from_iter(group.iter().map(key)))),
    );
    (groups, vec(HOSTILE, 1..4)).prop_map(|(groups, command)| {
        let mut keys = Keys::from_iter(groups.into_iter().flatten().flatten());
        keys.extend([("app".into(), vec!["random".into()]), ("command".into(), command)]);
        keys.extend(["single", "local_auth"].map(|key| (key.into(), Vec::new())));
        keys
    })
}

fn any_sidecars() -> impl Strategy<Value = Vec<SidecarSpec>> {
    let parts = (vec(HOSTILE, 1..3), proptest::option::of(HOSTILE), proptest::option::of("hourly|03:15"));
    proptest::collection::btree_map("[a-c]", parts, 0..3).prop_map(|all| {
        let spec = |(name, (command, ignore, schedule)): (String, (Vec<String>, Option<String>, _))| {
            let flags = Vec::from_iter(ignore.map(|pattern| format!("--ignore={pattern}")));
            SidecarSpec { name, flags, command, schedule }
        };
        all.into_iter().map(spec).collect()
    })
}

/// JSON's strings and arrays are TOML too.
fn to_toml(keys: &Keys, sidecars: &[SidecarSpec]) -> String {
    let mut text = "run_as = 'shop'\n".to_owned();
    for (key, values) in keys {
        let value = match &values[..] {
            [] => true.into(),
            [only] if key != "command" => serde_json::json!(only),
            all => serde_json::json!(all),
        };
        text += &format!("{key} = {value}\n").replace(HERE, ".");
    }
    for SidecarSpec { name, flags, command, schedule } in sidecars {
        let table = if schedule.is_some() { "jobs" } else { "workers" };
        let ignore = Vec::from_iter(flags.iter().filter_map(|flag| flag.strip_prefix("--ignore=")));
        text += &format!(
            "[{table}.{name}]\ncommand = {}\nignore = {}\n",
            serde_json::json!(command),
            serde_json::json!(ignore)
        );
        text.extend(schedule.iter().map(|schedule| format!("schedule = '{schedule}'\n")));
    }
    text
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_definition_survives_file_units_and_invitation(keys in any_keys(), sidecars in any_sidecars()) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("quire.toml");
        std::fs::write(&file, to_toml(&keys, &sidecars)).unwrap();
        let mut expected = keys;
        for value in expected.values_mut().flatten() {
            *value = value.replace(HERE, dir.path().to_str().unwrap());
        }

        let from_file = install(&[format!("--file={}", file.display())]);
        prop_assert_eq!(&keys_of(&from_file), &expected);
        prop_assert_eq!(&from_file.run.app_file.as_ref().unwrap().sidecars, &sidecars);

        let plan = ServicePlan::new(&from_file).unwrap();
        prop_assert_eq!(&keys_of(&installed(&plan)), &expected);
        for (planned, spec) in plan.sidecars.iter().zip(&sidecars) {
            prop_assert_eq!(&run_arguments(&planned.service.text)[2..], spec.arguments("random"));
        }

        let attachment = ServiceAttachment { sidecars: Some(sidecars), files: Vec::new() }.encode().unwrap();
        let flags = format!("{} {}", plan.next_node_flags, next_flags(&plan.app_unit).unwrap());
        let invitation = format!("quire service install{flags} <<'END'\n127.0.0.1:1{attachment}\nEND\n");
        let invited = paste(&invitation, &dir.path().join("stdin"));
        expected.retain(|key, _| key != "node_name" && key != "raft_addr");
        prop_assert_eq!(&keys_of(&invited), &expected);
        prop_assert_eq!(units_of(&ServicePlan::new(&invited).unwrap()), units_of(&plan));
    }
}

fn units_of(plan: &ServicePlan) -> String {
    let sidecars = plan.sidecars.iter().flat_map(|it| it.units()).map(|unit| unit.text.as_str());
    (plan.app_unit.clone() + &String::from_iter(sidecars)).replace(&plan.quire, "/usr/local/bin/quire")
}

fn golden(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden").join(name)).unwrap()
}

#[test]
fn released_units_and_invitations_mean_the_same_today() {
    for version in ["0.5.0", "0.6.0"] {
        let [units, invitation] =
            ["units", "invitation"].map(|it| golden(&format!("service-{version}-{it}")));
        let stdin = tempfile::NamedTempFile::new().unwrap();
        let plan = ServicePlan::new(&paste(&invitation, stdin.path())).unwrap();
        assert_eq!(run_arguments(&plan.app_unit), run_arguments(&units), "{version}");
        assert_eq!(next_flags(&plan.app_unit), next_flags(&units), "{version}");
        assert!(invitation.starts_with(&format!("quire service install{} --app ", plan.next_node_flags)));
        let run = ["quire".into(), "run".into()].into_iter().chain(run_arguments(&units));
        Cli::from_words(&Vec::from_iter(run.map(OsString::from))).unwrap();
        if version == "0.6.0" {
            assert_eq!(units_of(&plan), units);
        }
    }
}
