//! The syntax of systemd's units (`systemd.syntax(7)`) and environment files (`systemd.exec(5)`).

use anyhow::bail;
use quire_node_run::system::env_file::syntax::{EntryKind, entries, variables};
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

/// The value that systemd gives a variable of an environment file.
pub(super) fn value(file: impl AsRef<[u8]>, name: &str) -> Option<String> {
    variables(file.as_ref()).ok()?.remove(name)
}

/// The variables of `--env-file`. A shell may load that file too, so a line may begin with `export`. A value is literal, apart
/// from quotes around it. Errors don't quote the text.
pub(super) fn literal_variables(text: &str) -> anyhow::Result<Vec<Variable>> {
    let mut found = Vec::new();
    for (number, line) in (1_u32..).zip(text.lines().map(str::trim)) {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let value = text::unquote(line.split_once('=').unwrap_or_default().1);
        match entries(line.as_bytes()).next().map(|entry| entry.kind) {
            None | Some(EntryKind::Comment) => {}
            Some(EntryKind::Assignment { name, .. }) if !value.starts_with(['"', '\'']) => {
                found.push(Variable { name, value: value.into() });
            }
            Some(_) => bail!("line {number} is not NAME=VALUE"),
        }
    }
    Ok(found)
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
