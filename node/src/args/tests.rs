use super::*;

/// Calls `check` with each visible command that has no subcommands, and its path.
fn walk(command: &Command, path: &str, check: &mut impl FnMut(&str, &Command)) {
    if !command.has_subcommands() || !command.is_subcommand_required_set() {
        check(path.trim(), command);
    }
    for child in command.get_subcommands().filter(|child| !child.is_hide_set()) {
        walk(child, &format!("{path} {}", child.get_name()), check);
    }
}

#[test]
fn all_commands_share_one_grammar() {
    Cli::definition().debug_assert();
    let mut with_database = Vec::new();
    walk(&Cli::command(), "", &mut |path, command| {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let value = arg.get_value_names().map_or("", |names| names[0].as_str());
            let context = format!("quire {path}: {}", arg.get_id());
            assert!(arg.get_visible_aliases().unwrap_or_default().is_empty(), "{context}");
            let Some(flag) = arg.get_long() else {
                assert!(value != "NAME" || ["db create", "db drop"].contains(&path), "{context}");
                continue;
            };
            // As in `journalctl` and `docker events`; `--from` is its alias.
            if (path, flag) == ("events", "since") {
                continue;
            }
            let former = ["database", "tables", "since", "until", "replace", "overwrite", "fmt", "preview"];
            assert!(!former.contains(&flag) && value != "MOMENT", "{context}");
            match (path, flag) {
                // Exceptions: `run --db` takes the app's file, and these `--to` take a node.
                ("run" | "service install", "db") | ("leader" | "app move", "to") => {}
                // It asks nothing, as the terminal is the app's.
                ("init", "force") => {}
                (_, "db") => {
                    assert_eq!((value, arg.get_default_values().len()), ("NAME", 0), "{context}");
                    with_database.push(path.to_owned());
                }
                (_, "table") => assert_eq!(value, "TABLE", "{context}"),
                (_, "at" | "from" | "to") => {
                    assert!(value.starts_with("TIME") && arg.is_allow_hyphen_values_set(), "{context}");
                    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                    assert!(help.contains("TIME is one of"), "{context}");
                }
                (_, "force") => {
                    assert!(command.get_arguments().any(|arg| arg.get_id() == "yes"), "{context}")
                }
                _ => assert!(value != "TIME" && value != "TABLE", "{context}"),
            }
            // The environment may name nodes and credentials, but never what to destroy.
            let is_decision = ["db", "table", "at", "force", "yes", "into"].contains(&flag);
            assert!(!is_decision || arg.get_env().is_none(), "{context}");
        }
    });
    let expected = "db create, db drop, db import, db diff, db fork, db revert, history, undo, changes, shell, backup, \
                    restore, tx";
    assert_eq!(with_database.join(", "), expected);
}

#[test]
fn the_examples_of_the_previous_manual_parse() {
    let Ok(Cli { command: CliCommand::Changes(args), .. }) =
        Cli::try_parse_from("quire changes shop --follow --tables product".split(' '))
    else {
        panic!("not accepted")
    };
    assert_eq!((args.positional_db.as_deref(), args.tables), (Some("shop"), vec!["product".to_owned()]));
    assert!(Cli::try_parse_from("quire changes shop --db other".split(' ')).is_err());
}

#[test]
fn a_database_to_create_or_drop_is_named_once() {
    let name = |line: &str| match Cli::try_parse_from(line.split(' ')).ok()?.command {
        CliCommand::Db(Db::Create { database, .. } | Db::Drop { database, .. }) => {
            Some(database.name().to_owned())
        }
        _ => None,
    };
    for command in ["create", "drop"] {
        for (words, expected) in [("app", Some("app")), ("--db app", Some("app")), ("app --db other", None)] {
            assert_eq!(
                name(&format!("quire db {command} {words}")).as_deref(),
                expected,
                "{command} {words}"
            );
        }
    }
    assert_eq!(name("quire db drop"), None);
}

#[test]
fn latest_is_no_id_of_a_release() {
    for (id, is_valid) in [("latest", false), ("shop:latest", false), ("latest-4711", true), ("", true)] {
        let parsed = Cli::try_parse_from(["quire", "run", "--single", "--release", id, "--", "app"]);
        assert_eq!(parsed.is_ok(), is_valid, "{id}");
    }
}

#[test]
fn the_help_of_install_wraps_and_offers_no_eject() {
    let help = Cli::definition().try_get_matches_from(["quire", "service", "install", "--help"]);
    let help = help.unwrap_err().to_string();
    assert!(help.contains("Examples:") && !help.contains("--eject"), "{help}");
    assert!(help.lines().all(|line| line.len() <= 100 || line.contains("[env: ")), "{help}");
}

#[test]
fn help_lists_each_command_once_by_task() {
    let listed: Vec<&str> = help::TASKS.iter().flat_map(|(_, paths)| paths.iter().copied()).collect();
    walk(&Cli::command(), "", &mut |path, _| {
        let covers = |entry: &&&str| path == **entry || path.starts_with(&format!("{entry} "));
        assert_eq!(listed.iter().filter(covers).count(), 1, "{path}");
    });
    let help = Cli::definition().render_help().to_string();
    assert!(
        help.contains("Fix a mistake:\n  history      List commits") && help.contains("Examples:"),
        "{help}"
    );
    assert!(!help.lines().any(|line| line.ends_with("  ")), "a command is missing: {help}");
}
