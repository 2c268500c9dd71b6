//! The syntax of systemd's units (`systemd.syntax(7)`) and environment files (`systemd.exec(5)`).

use anyhow::ensure;
use quire_node_util::text;
use std::fmt::Write as _;

/// The first line of each unit that `quire service install` writes.
pub(super) const MARK: &str =
    "# Written by `quire service install`, which overwrites it. Change it with `systemctl edit`.\n";
/// Precedes the flags for `quire invite --service`: the app's in its unit, and the node's in its settings.
pub(super) const NEXT_MACHINE: &str = "# On another machine: ";
/// In an app's unit, precedes the workers and jobs of its file, as JSON.
pub(super) const SIDECARS: &str = "# Workers and jobs: ";
/// In a worker's unit, precedes the name of its app.
pub(super) const AFTER_APP: &str = "After=quire.service quire-";
const BLOCK_BEGIN: &str = "# BEGIN quire service install, which replaces this block";
const BLOCK_END: &str = "# END quire service install";

/// An environment variable of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Variable {
    pub name: String,
    pub value: String,
}

/// Quotes a word of `ExecStart`, so that systemd passes it on unchanged.
pub(super) fn exec_word(word: &str) -> String {
    if !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:=".contains(&byte))
    {
        return word.to_owned();
    }
    path_word(&word.replace('$', "$$"))
}

/// Quotes a word in which systemd expands no variables, such as the program of `ExecStart`.
pub(super) fn path_word(word: &str) -> String {
    let escape = |c: char| match c {
        '%' => "%%".into(),
        '"' | '\\' => format!("\\{c}"),
        _ if c.is_ascii_control() => format!("\\x{:02x}", u32::from(c)),
        _ => c.to_string(),
    };
    format!("\"{}\"", word.chars().map(escape).collect::<String>())
}

pub(super) fn next_flags(file: &str) -> Option<&str> {
    file.lines().find_map(|line| line.strip_prefix(NEXT_MACHINE))
}

/// The program and the arguments that a unit's `quire run` starts, as they are written there.
pub(super) fn app_command(unit: &str) -> Option<&str> {
    Some(unit.lines().find(|line| line.starts_with("ExecStart="))?.split_once(" -- ")?.1)
}

/// The path of `--env-file`, which is the first of a node's flags.
pub(super) fn env_file(node_flags: &str) -> Option<String> {
    shlex::Shlex::new(node_flags.strip_prefix(" --env-file ")?).next()
}

/// A variable's value in an environment file.
pub(super) fn value(file: &str, name: &str) -> Option<String> {
    let raw = file.lines().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix('='))?;
    let mut chars = text::unquote(raw).chars();
    Some(
        std::iter::from_fn(|| chars.next().and_then(|c| if c == '\\' { chars.next() } else { Some(c) }))
            .collect(),
    )
}

/// Parses lines of `NAME=VALUE`. A value is literal, apart from quotes around it. Errors don't quote the text.
pub(super) fn parse_variables(text: &str) -> anyhow::Result<Vec<Variable>> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let parse = |(number, line): (u32, &str)| {
        let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=').unwrap_or_default();
        let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        let value = text::unquote(value);
        ensure!(is_name && !value.starts_with(['"', '\'']), "line {number} is not NAME=VALUE");
        Ok(Variable { name: name.into(), value: value.into() })
    };
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')).map(parse).collect()
}

/// Replaces the marked block of an environment file. It comes last, so that its values take precedence.
/// `next_flags` are those for the next machine's node.
pub(super) fn with_block(file: &str, variables: &[Variable], next_flags: &str) -> String {
    let (mut new, mut is_in_block) = (String::new(), false);
    for line in file.lines() {
        is_in_block |= line == BLOCK_BEGIN;
        new.extend([line, "\n"].into_iter().filter(|_| !is_in_block));
        is_in_block &= line != BLOCK_END;
    }
    new.extend([BLOCK_BEGIN, "\n", NEXT_MACHINE, next_flags, "\n"]);
    for Variable { name, value } in variables {
        let escape = |c: char| "\"\\$`".contains(c).then_some('\\').into_iter().chain([c]);
        let _ = writeln!(new, "{name}=\"{}\"", value.chars().flat_map(escape).collect::<String>());
    }
    new + BLOCK_END + "\n"
}
