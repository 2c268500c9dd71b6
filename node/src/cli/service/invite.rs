//! The output of `quire invite --service`.

use super::attachment::{AttachedFile, ServiceAttachment};
use super::plan::{SETTINGS_FILE, is_local_variable};
use super::unit::variables_file;
use super::{UNIT_DIR, app_units, read, sidecars, syntax};
use anyhow::ensure;
use quire_node_archive::key::KEY_VARIABLE;
use quire_node_util::files::exists;
use quire_node_util::text;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The commands that install this machine's apps on another one. Each runs only if those before it have succeeded, so that
/// a worker's command doesn't join a machine that its app's has refused.
pub(crate) fn commands_for_next_machine(invitation: &str) -> anyhow::Result<String> {
    let settings = read(Path::new(SETTINGS_FILE))?.unwrap_or_default();
    let node = syntax::next_flags(&settings).unwrap_or_default();
    let node_file = env_file(node);
    let (mut commands, mut attached) = (Vec::new(), BTreeSet::new());
    for unit in app_units()? {
        let drop_ins = format!("{UNIT_DIR}/{}.d", unit.name);
        if exists(Path::new(&drop_ins))? {
            eprintln!("quire: warning: the invitation lacks your changes in {drop_ins}; copy those first");
        }
        let Some(flags) = syntax::next_flags(&unit.text) else { continue };
        let mut attachment = attachment(unit.app())?;
        attachment.files.extend(node_file.clone());
        attached.extend(attachment.files.iter().map(|file| file.path.display().to_string()));
        commands.push((format!("quire service install{node} {flags}"), attachment.encode()?));
    }
    ensure!(!commands.is_empty(), "--service: `quire service install` has installed no app on this machine");
    if !attached.is_empty() {
        eprintln!("quire: the invitation holds the secrets of {}", Vec::from_iter(attached).join(", "));
    }
    let mut script = String::new();
    for (number, (command, attachment)) in (1..).zip(&commands) {
        let and = if number < commands.len() { " &&" } else { "" };
        script += &format!("{command} <<'END'{and}\n{invitation}{attachment}\nEND\n");
    }
    Ok(script)
}

fn attachment(app: &str) -> anyhow::Result<ServiceAttachment> {
    let (sidecars, mut files) = (sidecars::installed(app)?, Vec::new());
    for name in sidecars.iter().flatten().map(|spec| spec.full_name(app)).chain([app.into()]) {
        files.extend(AttachedFile::read(Path::new(&variables_file(&name)))?);
    }
    Ok(ServiceAttachment { sidecars, files })
}

/// The node's `--env-file`, without the lines that identify this machine.
fn env_file(node_flags: &str) -> Option<AttachedFile> {
    let path = PathBuf::from(syntax::env_file(node_flags)?);
    match portable_lines(&path) {
        Ok(lines) => Some(AttachedFile {
            path,
            owner: "root".into(),
            group: "root".into(),
            mode: 0o600,
            content: lines.into(),
        }),
        Err(why) => {
            eprintln!(
                "quire: warning: the invitation lacks {}, so create that file first: {why:#}",
                path.display()
            );
            None
        }
    }
}

fn portable_lines(path: &Path) -> anyhow::Result<String> {
    // It may have been standard input.
    ensure!(path.metadata()?.is_file(), "it is not a regular file");
    let (text, mut portable) = (text::read(path)?, String::new());
    // Unlike the other secrets, this one can't be revoked if an invitation leaks.
    let has_key = syntax::literal_variables(&text)?.iter().any(|variable| variable.name == KEY_VARIABLE);
    ensure!(!has_key, "no invitation carries its {KEY_VARIABLE}");
    for line in text.split_inclusive('\n') {
        if !syntax::literal_variables(line)?.iter().any(|variable| is_local_variable(&variable.name)) {
            portable += line;
        }
    }
    Ok(portable)
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test's own file")]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_the_archives_key_is_not_attached() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flags = format!(" --env-file {}", file.path().display());
        std::fs::write(&file, "AWS_REGION=here\n").unwrap();
        assert!(env_file(&flags).is_some());
        std::fs::write(&file, "AWS_REGION=here\nQUIRE_ARCHIVE_KEY=secret\n").unwrap();
        assert!(env_file(&flags).is_none());
    }
}
