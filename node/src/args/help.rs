//! The overview of `quire --help`, and help text that commands share.

use clap::Command;

/// The commands by task.
pub(super) const TASKS: [(&str, &[&str]); 7] = [
    ("Run apps", &["run", "node", "extension", "demo"]),
    ("Work with data", &["shell", "db list", "db create", "db import", "db drop", "changes"]),
    ("Fix a mistake", &["history", "undo", "db diff", "db revert", "db fork", "db extract"]),
    ("Back up and restore", &["backup", "restore"]),
    ("Manage the cluster", &["status", "invite", "remove", "leader", "config", "rotate-key", "passwd"]),
    ("Diagnose and repair", &["verify", "tx", "inspect", "recover", "bench"]),
    ("Set up your shell", &["completions", "man"]),
];

const EXAMPLES: &str = "Examples:
  quire run --db app.db -- python3 app.py       Run an app on a replicated database
  quire shell 'SELECT count(*) FROM orders'     Query it
  quire backup night.db                         Back it up
  quire history --kind delete --min-rows 100    Find a large deletion
  quire undo 4711                               Undo that commit

Commands select with --db NAME, --table TABLE, and --at, --from or --to TIME. --force overwrites, and
--yes skips a confirmation. `quire COMMAND --help` shows all options.";

const TIMES: &str = "TIME is one of:
  -10m, -1h30m, -7d                      that long ago
  11:04, yesterday, 'yesterday 17:00'    local time
  '2026-05-01 10:20 +02'                 with a zone; a date without one is UTC
  4711                                   the index of a commit";

/// A command's examples, followed by the accepted time formats.
pub(super) fn with_times(examples: &str) -> String {
    format!("{examples}\n\n{TIMES}")
}

/// Replaces clap's flat list of commands with a list grouped by task.
pub(super) fn with_overview(root: Command) -> Command {
    let mut overview = String::new();
    for (task, paths) in TASKS {
        overview += &format!("{task}:\n");
        for path in paths {
            let command = path.split(' ').try_fold(&root, |parent, name| parent.find_subcommand(name));
            let about = command.and_then(Command::get_about).map(ToString::to_string).unwrap_or_default();
            overview += &format!("  {path:<12} {about}\n");
        }
        overview.push('\n');
    }
    let template =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{overview}Options:\n{{options}}{{after-help}}");
    root.help_template(template).after_help(EXAMPLES)
}
