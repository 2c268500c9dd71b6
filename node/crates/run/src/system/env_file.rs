//! A service's environment files. systemd reads them only when it starts `quire run`, which may be weeks before the app
//! starts. So what has changed in them since then is applied to each start.

use anyhow::bail;
use quire_node_apps::release::AppVariables;
use quire_node_util::files::is_absent;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

/// The variable that lists the files, with colons between them. Later files take precedence.
pub const VARIABLE: &str = "QUIRE_ENV_FILES";

/// The new values of variables; `None` for one that was removed.
pub(crate) type VariableChanges = BTreeMap<String, Option<String>>;

/// The files at one moment.
#[derive(Default)]
pub(crate) struct EnvFiles {
    pub variables: AppVariables,
    /// The files that only systemd may read, with their inode and modification time.
    unreadable: BTreeMap<PathBuf, Option<(u64, i64, i64)>>,
}

pub(crate) fn paths() -> Vec<PathBuf> {
    std::env::var_os(VARIABLE).iter().flat_map(std::env::split_paths).collect()
}

impl EnvFiles {
    pub(crate) fn read() -> EnvFiles {
        let mut files = EnvFiles::default();
        for path in paths() {
            match std::fs::read(&path) {
                Ok(text) => files.variables.extend(parse(&String::from_utf8_lossy(&text))),
                Err(error) if is_absent(&error) => {}
                Err(_) => {
                    let version = path.metadata().ok().map(|it| (it.ino(), it.mtime(), it.mtime_nsec()));
                    files.unreadable.insert(path, version);
                }
            }
        }
        files
    }

    /// The variables as they are now. Fails if a file has changed that can't be read.
    pub(crate) fn read_again(&self) -> anyhow::Result<AppVariables> {
        let now = EnvFiles::read();
        let mut unreadable = self.unreadable.keys().chain(now.unreadable.keys());
        if let Some(path) = unreadable.find(|it| self.unreadable.get(*it) != now.unreadable.get(*it)) {
            bail!("{} has changed, but the app's user couldn't read it", path.display());
        }
        Ok(now.variables)
    }

    /// Whether there are such files, and all could be read.
    pub(crate) fn are_known(&self) -> bool {
        !paths().is_empty() && self.unreadable.is_empty()
    }

    /// The changes that lead from these files to other variables.
    pub(crate) fn changes_to(&self, variables: &AppVariables) -> VariableChanges {
        let names = self.variables.keys().chain(variables.keys());
        let changed = names.filter(|name| self.variables.get(*name) != variables.get(*name));
        changed.map(|name| (name.clone(), variables.get(name).cloned())).collect()
    }
}

/// Follows `EnvironmentFile=` in `systemd.exec(5)`, and so skips what isn't an assignment.
fn parse(mut text: &str) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    while !text.is_empty() {
        let (line, rest) = text.split_once(['\n', '\r']).unwrap_or((text, ""));
        let Some((name, _)) = line.split_once('=').filter(|_| !line.trim_start().starts_with(['#', ';']))
        else {
            text = rest;
            continue;
        };
        let mut chars = text[name.len() + 1..].chars();
        let (name, value) = (name.trim(), parse_value(&mut chars));
        text = chars.as_str();
        let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        variables.extend((is_name && !value.contains('\0')).then(|| (name.to_owned(), value)));
    }
    variables
}

fn parse_value(chars: &mut std::str::Chars<'_>) -> String {
    // Quotes count only before the first unquoted character. `end` excludes trailing blanks.
    let (mut value, mut end, mut quote, mut is_unquoted) = (String::new(), 0, None, false);
    while let Some(c) = chars.next() {
        match (quote, c) {
            (None, '\n' | '\r') => break,
            (None, ' ' | '\t') => {
                value.extend(is_unquoted.then_some(c));
                continue;
            }
            (None, '"' | '\'') if !is_unquoted => quote = Some(c),
            _ if quote == Some(c) => {
                quote = None;
                continue;
            }
            (None | Some('"'), '\\') => {
                let next = chars.next().filter(|next| *next != '\n');
                let is_literal = quote.is_some() && next.is_some_and(|next| !"\"\\`$".contains(next));
                value.extend(is_literal.then_some(c).into_iter().chain(next));
            }
            _ => value.push(c),
        }
        (end, is_unquoted) = (value.len(), quote.is_none());
    }
    value.truncate(end);
    value
}

#[cfg(test)]
mod tests {
    /// `packaging/deb/service` compares such a file with what systemd makes of it.
    #[test]
    fn a_file_is_read_as_by_systemd() {
        let text = "# A='\n;B=1\nexport C=1\nnothing\n D = a  \"b\" # $c \r\nE='a\n\\b' \"\\$\\c \"\nF=a\\\nb\\ \nG=1\nG=";
        let expected = [("D", "a  \"b\" # $c"), ("E", "a\n\\b$\\c "), ("F", "ab "), ("G", "")];
        assert_eq!(super::parse(text), expected.map(|(name, value)| (name.into(), value.into())).into());
    }
}
