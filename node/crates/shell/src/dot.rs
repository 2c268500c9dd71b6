//! Dot commands: the command table, the parser, and the commands that change a setting.

use super::error::{DotCommandError, ShellError};
use super::mode::Mode;
use super::session::LEVELS;
use super::{Flow, Shell, dot_cluster, dot_files, dot_import, dot_schema};
use quire_node_server::sql::params::Params;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Category {
    Inspect,
    Results,
    Files,
    Statements,
    Cluster,
    Shell,
}

/// The headings of `.help`, in order.
const CATEGORIES: [(Category, &str); 6] = [
    (Category::Inspect, "See what is there"),
    (Category::Results, "Format results"),
    (Category::Files, "Move data in and out"),
    (Category::Statements, "Choose how statements run"),
    (Category::Cluster, "See and change the cluster"),
    (Category::Shell, "Use the shell"),
];

/// Unsupported commands of `sqlite3`, with their alternatives.
const UNSUPPORTED: [(&str, &str); 4] = [
    ("open", "the shell opens only the cluster's databases: .db NAME switches to another one"),
    ("save", "use .backup FILE"),
    ("once", "use .output FILE, which applies until the next .output"),
    ("load", "start the nodes with --load-extension"),
];

/// Commands of `sqlite3` without which a script writes the same.
const COSMETIC: [&str; 8] = ["echo", "eqp", "explain", "log", "prompt", "stats", "timeout", "width"];

pub(super) struct DotCommand {
    category: Category,
    /// Names without the dot. The first is the primary one; the others are aliases from rqlite or SQLite.
    pub(super) names: &'static [&'static str],
    arguments: &'static str,
    help: &'static str,
    max_args: usize,
    run: fn(&mut Shell, &[String]) -> Result<Flow, ShellError>,
}

macro_rules! commands {
    ($($category:ident, $names:expr, $arguments:literal, $max_args:expr, $help:literal, $run:expr;)*) => {
        &[$(DotCommand {
            category: Category::$category, names: &$names, arguments: $arguments, max_args: $max_args, help: $help,
            run: |shell, args| {
                let run: fn(&mut Shell, &[String]) -> Result<_, ShellError> = $run;
                run(shell, args).map(Flow::from)
            },
        }),*]
    };
}

pub(super) const COMMANDS: &[DotCommand] = commands! {
    Files, ["backup"], "[--force] FILE", 2, "Save the database as a SQLite file", dot_files::backup;
    Statements, ["bail"], "on|off", 1, "End the shell at the first error", |shell, args| {
        shell.bails_on_error = is_on(args)?;
        Ok(())
    };
    Results, ["changes"], "on|off", 1, "Print how many rows each statement changed", |shell, args| {
        shell.prints_changes = is_on(args)?;
        Ok(())
    };
    Inspect, ["db"], "[NAME]", 1, "Switch to another database; without NAME, show this one", dot_schema::db;
    Inspect, ["dbs", "databases"], "", 0, "List the databases of the cluster", dot_schema::dbs;
    Files, ["dump"], "[--force] [FILE|-] [TABLE …]", 100, "Save the database, or some tables, as an SQL script", dot_files::dump;
    Cluster, ["expvar"], "[KEY]", 1, "Show the node's counters, as JSON", |shell, args| {
        dot_cluster::describe(shell, "/debug/vars", args)
    };
    Results, ["headers"], "on|off", 1, "Print headings", |shell, args| {
        shell.style.headers = Some(is_on(args)?);
        Ok(())
    };
    Shell, ["help"], "[COMMAND]", 1, "List the commands, or explain one", help;
    Files, ["import"], "[--csv|--tabs] [--skip N] [--header|--no-header] [--encoding NAME] FILE TABLE", 10, "Load the rows of a text file, such as CSV, into a table", dot_import::import;
    Inspect, ["indexes", "indices"], "[TABLE]", 1, "List the indexes", dot_schema::indexes;
    Cluster, ["leader"], "[transfer [NODE_ID]]", 2, "Show the leader, or transfer leadership", dot_cluster::leader;
    Statements, ["level", "consistency"], "[LEVEL]", 1, "Set read consistency: none, weak, linearizable, strong, auto", level;
    Results, ["mode"], "[MODE [TABLE]]", 2,
        "Choose the output format, such as box, csv, spreadsheet or json", mode;
    Cluster, ["nodes"], "", 0, "List the nodes of the cluster", dot_cluster::nodes;
    Results, ["nullvalue"], "TEXT", 1, "Print this for NULL", |shell, args| {
        shell.style.null = args.first().cloned().unwrap_or_default();
        Ok(())
    };
    Results, ["output"], "[FILE]", 1, "Write results to a file; without FILE, to standard output", dot_files::output;
    Results, ["print"], "[TEXT …]", 100, "Print a text", |shell, args| {
        Ok(shell.output.line(&args.join(" "))?)
    };
    Shell, ["quit", "exit"], "[STATUS]", 1, "Leave the shell", quit;
    Files, ["read"], "FILE", 1, "Run the statements and commands of a file", dot_files::read;
    Cluster, ["ready"], "", 0, "Show whether the node is ready", dot_cluster::ready;
    Cluster, ["remove"], "NODE_ID", 1, "Remove a member from the cluster permanently", dot_cluster::remove;
    Files, ["restore"], "[--force] FILE", 2, "Replace the database with a SQLite file or an SQL script", dot_files::restore;
    Inspect, ["schema"], "[PATTERN]", 1, "Show the CREATE statements of tables, indexes, views and triggers", dot_schema::schema;
    Results, ["separator"], "TEXT", 1, "Print this between the columns of a list", |shell, args| {
        shell.style.separator = args.first().cloned().unwrap_or_default();
        Ok(())
    };
    Shell, ["show"], "", 0, "Show the settings", show;
    Cluster, ["status"], "[KEY]", 1, "Show everything about the node, as JSON", |shell, args| {
        dot_cluster::describe(shell, "/status", args)
    };
    Inspect, ["tables"], "[PATTERN]", 1, "List the tables and views", dot_schema::tables;
    Statements, ["timeout"], "[TIME]", 1, "Limit how long a statement may take, such as 30s or 5m", timeout;
    Results, ["timer"], "on|off", 1, "Print how long each statement took", |shell, args| {
        shell.session.has_timings = is_on(args)?;
        Ok(())
    };
};

/// The primary name of a valid command, and its arguments.
pub(super) fn parse(line: &str) -> Option<(&'static str, Vec<String>)> {
    let words = split(line).ok()?;
    let (name, args) = words.split_first()?;
    Some((find(&name.trim_start_matches('.').to_lowercase()).ok()?.names[0], args.to_vec()))
}

pub(super) fn run(shell: &mut Shell, line: &str) -> Result<Flow, ShellError> {
    let mut words = split(line)?;
    let name = words.remove(0).trim_start_matches('.').to_lowercase();
    let done = find(&name).map_err(ShellError::from).and_then(|command| {
        let done = if words.len() > command.max_args { usage_error() } else { (command.run)(shell, &words) };
        done.map_err(|error| match error {
            ShellError::Message(text) if text.is_empty() => usage(command),
            error => error,
        })
    });
    done.map_err(|error| match error {
        ShellError::Message(why) if COSMETIC.contains(&&*name) => ShellError::Harmless(why),
        error => error,
    })
}

fn usage(command: &DotCommand) -> ShellError {
    ShellError::message(format!("usage: {}", command.usage()))
}

pub(super) fn usage_error<T>() -> Result<T, ShellError> {
    Err(ShellError::message(""))
}

/// Finds a command by name or unique prefix; the error has suggestions.
fn find(name: &str) -> Result<&'static DotCommand, DotCommandError> {
    if let Some(exact) = COMMANDS.iter().find(|command| command.names.contains(&name)) {
        return Ok(exact);
    }
    match by_prefix(name)[..] {
        [(_, only)] => Ok(only),
        [] => {
            let unsupported = UNSUPPORTED.iter().find(|(other, _)| *other == name);
            let hint = unsupported.map_or(".help lists them", |(_, hint)| hint);
            Err(DotCommandError::UnknownCommand { name: name.to_owned(), hint })
        }
        [ref others @ .., (last, _)] => {
            let others: Vec<String> = others.iter().map(|(name, _)| format!(".{name}")).collect();
            Err(DotCommandError::AmbiguousCommand { name: name.to_owned(), others, last })
        }
    }
}

/// The commands with this prefix, each with its first matching name.
fn by_prefix(name: &str) -> Vec<(&'static str, &'static DotCommand)> {
    let begins = |command: &'static DotCommand| {
        let alias = command.names.iter().find(|alias| !name.is_empty() && alias.starts_with(name));
        alias.map(|alias| (*alias, command))
    };
    COMMANDS.iter().filter_map(begins).collect()
}

/// Splits a line into words. A quoted word may contain spaces; double quotes also allow the escapes `\t`, `\n`,
/// `\"` and `\\`.
fn split(line: &str) -> Result<Vec<String>, DotCommandError> {
    let mut words = Vec::new();
    let mut chars = line.chars().peekable();
    loop {
        while chars.next_if(|c| c.is_whitespace()).is_some() {}
        let Some(&first) = chars.peek() else { break };
        let mut word = String::new();
        if first == '"' || first == '\'' {
            chars.next();
            loop {
                match chars.next() {
                    Some(c) if c == first => break,
                    Some('\\') if first == '"' => match chars.next() {
                        Some('t') => word.push('\t'),
                        Some('n') => word.push('\n'),
                        Some(c) => word.push(c),
                        None => {}
                    },
                    Some(c) => word.push(c),
                    None => return Err(DotCommandError::UnclosedQuote(first)),
                }
            }
        } else {
            while let Some(c) = chars.next_if(|c| !c.is_whitespace()) {
                word.push(c);
            }
        }
        words.push(word);
    }
    if words.is_empty() { Err(DotCommandError::MissingCommand) } else { Ok(words) }
}

fn is_on(args: &[String]) -> Result<bool, ShellError> {
    match args.first().map(|word| word.to_lowercase()).as_deref() {
        Some("on" | "yes" | "1" | "true") => Ok(true),
        Some("off" | "no" | "0" | "false") => Ok(false),
        _ => usage_error(),
    }
}

fn mode(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let Some(name) = args.first() else {
        return Ok(shell.output.line(shell.style.mode.name())?);
    };
    shell.style.mode = Mode::find(name)?;
    if let Some(table) = args.get(1) {
        shell.style.table.clone_from(table);
    }
    Ok(())
}

fn level(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let Some(level) = args.first().map(|level| level.to_lowercase()) else {
        return Ok(shell.output.line(&shell.session.level)?);
    };
    if !LEVELS.contains(&&*level) {
        return Err(ShellError::message(format!(
            "there is no level {level}; there are {}",
            LEVELS.join(", ")
        )));
    }
    shell.session.level = level;
    Ok(())
}

fn timeout(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let Some(text) = args.first() else {
        return Ok(shell.output.line(&format!("{:?}", shell.session.timeout))?);
    };
    // A duration has the same syntax as in the HTTP API.
    let parsed = Params::parse(&format!("timeout={text}")).duration("timeout");
    match parsed.map_err(|why| ShellError::Message(why.to_string()))? {
        Some(timeout) if timeout.as_millis() > 0 && timeout.as_secs() <= 3600 => {
            shell.session.timeout = timeout
        }
        _ => return Err(ShellError::message("the timeout must be between 1ms and 1h")),
    }
    Ok(())
}

fn quit(_: &mut Shell, args: &[String]) -> Result<Flow, ShellError> {
    match args.first().map(|status| status.parse()) {
        None => Ok(Flow::Quit(0)),
        Some(Ok(status)) => Ok(Flow::Quit(status)),
        Some(Err(_)) => usage_error(),
    }
}

fn show(shell: &mut Shell, _: &[String]) -> Result<(), ShellError> {
    let flag = |flag: bool| if flag { "on" } else { "off" }.to_owned();
    let all = [
        ("address", shell.session.nodes.client().address().to_owned()),
        ("at", shell.session.point_in_time().unwrap_or("now").to_owned()),
        ("bail", flag(shell.bails_on_error)),
        ("changes", flag(shell.prints_changes)),
        ("db", shell.session.chosen_database().unwrap_or("(the default)").to_owned()),
        ("headers", shell.style.headers.map_or_else(|| "(the mode's default)".into(), flag)),
        ("level", shell.session.level.clone()),
        ("mode", shell.style.mode.name().to_owned()),
        ("nullvalue", format!("{:?}", shell.style.null)),
        ("separator", format!("{:?}", shell.style.separator)),
        ("timeout", format!("{:?}", shell.session.timeout)),
        ("timer", flag(shell.session.has_timings)),
    ];
    for (name, value) in all {
        shell.output.line(&format!("{name:>10}: {value}"))?;
    }
    Ok(())
}

fn help(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let Some(name) = args.first().map(|name| name.trim_start_matches('.').to_lowercase()) else {
        return Ok(shell.output.write(&overview())?);
    };
    let commands = match find(&name) {
        Ok(command) => vec![command],
        Err(why) => {
            let found = by_prefix(&name);
            if found.is_empty() {
                return Err(why.into());
            }
            found.into_iter().map(|(_, command)| command).collect()
        }
    };
    for command in commands {
        shell.output.line(&command.full_help())?;
    }
    Ok(())
}

/// All commands by category, one per line.
fn overview() -> String {
    let mut text = String::new();
    for (category, heading) in CATEGORIES {
        text += &format!("{heading}\n");
        for command in COMMANDS.iter().filter(|command| command.category == category) {
            text += &format!("  {:<32} {}\n", command.short_usage(), command.help);
        }
        text.push('\n');
    }
    text + "Any unique prefix of a name works; .help NAME shows a command's full usage.\nA statement ends with a \
            semicolon. BEGIN opens a transaction, which COMMIT or ROLLBACK ends.\n"
}

impl DotCommand {
    fn usage(&self) -> String {
        format!(".{} {}", self.names[0], self.arguments).trim_end().to_owned()
    }

    /// The usage, abbreviated to fit the first column of the overview.
    fn short_usage(&self) -> String {
        let usage = self.usage();
        if usage.chars().count() <= 32 { usage } else { format!(".{} …", self.names[0]) }
    }

    fn full_help(&self) -> String {
        let others: Vec<String> = self.names[1..].iter().map(|name| format!(".{name}")).collect();
        let also = if others.is_empty() { String::new() } else { format!(" (also {})", others.join(", ")) };
        format!("{}\n  {}{also}", self.usage(), self.help)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_become_words() {
        let words = |line: &str| split(line).unwrap();
        assert_eq!(words(".mode  insert 'two words'"), [".mode", "insert", "two words"]);
        assert_eq!(words(".separator \"a\\t\\\"\\\\\""), [".separator", "a\t\"\\"]);
        assert_eq!(words(".nullvalue ''"), [".nullvalue", ""]);
        assert!(split(".read 'x").is_err() && split("  ").is_err());
    }

    #[test]
    fn commands_are_found() {
        for command in COMMANDS {
            for name in command.names {
                assert_eq!(find(name).unwrap().names, command.names);
            }
        }
        assert_eq!(find("tab").unwrap().names, ["tables"]);
        assert_eq!(find("consist").unwrap().names, ["level", "consistency"]);
        let why = |name| find(name).map(|command| command.names[0]).unwrap_err().to_string();
        assert_eq!(why("t"), ".t may be .tables, .timeout or .timer");
        assert_eq!(why("rea"), ".rea may be .read or .ready");
        assert_eq!(why("none"), "there is no command .none; .help lists them");
        assert!(why("open").contains(".db NAME") && why("").contains(".help"));
        assert!(COMMANDS.is_sorted_by_key(|command| command.names[0]));
    }

    #[test]
    fn help_lists_each_command_once_by_category() {
        let text = overview();
        for command in COMMANDS {
            let line = format!("\n  .{} ", command.names[0]);
            assert_eq!(text.matches(&line).count(), 1, "{line}{text}");
        }
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
        let cluster = text.split("See and change the cluster\n").nth(1).unwrap();
        assert!(cluster.starts_with("  .expvar"), "{text}");
    }
}
