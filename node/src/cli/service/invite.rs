//! The output of `quire invite --service`. It is collected first, and then checked as a whole by [`remove_keys`].

use super::attachment::{AttachedFile, ServiceAttachment};
use super::key_filter::{KeyFilter, OMITTED_WORD};
use super::plan::SETTINGS_FILE;
use super::readers::FileAccess;
use super::unit::variables_file;
use super::{AppUnit, NODE_UNIT, UNIT_DIR, app_units, read, sidecars, syntax, systemd};
use crate::args::AppField;
use anyhow::{Context as _, ensure};
use nix::unistd::User;
use quire_node_archive::key::KEY_VARIABLE;
use quire_node_util::files::exists;
use quire_node_util::text;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// What installs one app on the next machine.
struct InvitedApp {
    name: String,
    command: String,
    attachment: ServiceAttachment,
}

/// The commands that install this machine's apps on another one. Each runs only if those before it have succeeded, so that
/// a worker's command doesn't join a machine that its app's has refused.
pub(crate) fn commands_for_next_machine(invitation: &str) -> anyhow::Result<String> {
    let settings = read(Path::new(SETTINGS_FILE))?.unwrap_or_default();
    let mut filter = KeyFilter::default();
    filter.learn(settings.as_bytes());
    match node_environment() {
        Ok(environment) => filter.learn(&environment),
        Err(why) => eprintln!(
            "quire: warning: can't see whether the node has an archive's key beside {SETTINGS_FILE}: {why:#}"
        ),
    }
    let node = syntax::next_flags(&settings).unwrap_or_default();
    let node_file = env_file(node, &mut filter);

    let mut apps = Vec::new();
    for unit in app_units()? {
        let drop_ins = format!("{UNIT_DIR}/{}.d", unit.name);
        if exists(Path::new(&drop_ins))? {
            eprintln!("quire: warning: the invitation lacks your changes in {drop_ins}; copy those first");
        }
        let Some(flags) = syntax::next_flags(&unit.text) else { continue };
        let mut attachment = attachment(&unit)?;
        attachment.files.extend(node_file.clone());
        filter.learn(unit.text.as_bytes());
        attachment.files.iter().for_each(|file| filter.learn(&file.content));
        let command = format!("quire service install{node} {flags}");
        apps.push(InvitedApp { name: unit.app().into(), command, attachment });
    }
    ensure!(!apps.is_empty(), "--service: `quire service install` has installed no app on this machine");

    for warning in remove_keys(&mut apps, &filter) {
        eprintln!("quire: warning: {warning}");
    }
    let files = apps.iter().flat_map(|app| &app.attachment.files);
    let attached = BTreeSet::from_iter(files.map(|file| file.path.display().to_string()));
    if !attached.is_empty() {
        eprintln!("quire: the invitation holds the secrets of {}", Vec::from_iter(attached).join(", "));
    }
    let mut script = String::new();
    for (number, InvitedApp { command, attachment, .. }) in (1..).zip(&apps) {
        let and = if number < apps.len() { " &&" } else { "" };
        script += &format!("{command} <<'END'{and}\n{invitation}{}\nEND\n", attachment.encode()?);
    }
    Ok(script)
}

/// Removes the archive's keys from all that an invitation carries. Returns what the new machine then needs.
fn remove_keys(apps: &mut [InvitedApp], filter: &KeyFilter) -> BTreeSet<String> {
    let mut warnings = BTreeSet::new();
    for InvitedApp { name, command, attachment: ServiceAttachment { sidecars, files } } in apps {
        for file in files {
            let content = filter.file(&file.content);
            if content != file.content {
                warnings.insert(format!(
                    "no invitation carries the archive's key, so copy its line of {} to that file on the new machine",
                    file.path.display()
                ));
                file.content = content;
            }
        }
        let words = sidecars.iter_mut().flatten().flat_map(|it| it.flags.iter_mut().chain(&mut it.command));
        for word in words.chain([command]) {
            let filtered = filter.command(word);
            if filtered != *word {
                warnings.insert(format!(
                    "no invitation carries the archive's key, so a command of {name} has {OMITTED_WORD} in its place. \
                     Install {name} again on the new machine, with the key. All users can read a command, so better \
                     move the key to {}",
                    variables_file(name)
                ));
                *word = filtered;
            }
        }
    }
    warnings
}

/// The variables of the running node, one to a line. A drop-in may give it more than its settings have.
fn node_environment() -> anyhow::Result<Vec<u8>> {
    let Some(pid) = systemd::main_process(NODE_UNIT)? else { return Ok(Vec::new()) };
    let path = format!("/proc/{pid}/environ");
    let environment = std::fs::read(&path).context(path)?;
    Ok(environment.into_iter().map(|byte| if byte == 0 { b'\n' } else { byte }).collect())
}

fn attachment(unit: &AppUnit) -> anyhow::Result<ServiceAttachment> {
    let (app, mut files) = (unit.app(), Vec::new());
    let user = unit.user().map(User::from_name).transpose()?.flatten();
    let sidecars = sidecars::installed(app)?;
    for name in sidecars.iter().flatten().map(|spec| spec.full_name(app)).chain([app.into()]) {
        let path = PathBuf::from(variables_file(&name));
        if exists(&path)? {
            let shown = || path.display().to_string();
            let access = FileAccess::in_effect(&path, user.as_ref()).with_context(shown)?;
            let content = std::fs::read(&path).with_context(shown)?;
            files.push(AttachedFile::new(path, access, content));
        }
    }
    Ok(ServiceAttachment { sidecars, files })
}

/// The node's `--env-file`, without the lines that identify this machine.
fn env_file(node_flags: &str, filter: &mut KeyFilter) -> Option<AttachedFile> {
    let path = PathBuf::from(syntax::env_file(node_flags)?);
    match portable_lines(&path, filter) {
        Ok(lines) => Some(AttachedFile::new(path, FileAccess::only_root(), lines.into())),
        Err(why) => {
            eprintln!(
                "quire: warning: the invitation lacks {}, so create that file first: {why:#}",
                path.display()
            );
            None
        }
    }
}

fn portable_lines(path: &Path, filter: &mut KeyFilter) -> anyhow::Result<String> {
    // It may have been standard input.
    ensure!(path.metadata()?.is_file(), "it is not a regular file");
    let (text, mut portable) = (text::read(path)?, String::new());
    filter.learn(text.as_bytes());
    // The rest of the file would let a node join that can't write the archive.
    let has_key = syntax::literal_variables(&text)?.iter().any(|variable| variable.name == KEY_VARIABLE);
    ensure!(!has_key, "no invitation carries its {KEY_VARIABLE}");
    for line in text.split_inclusive('\n') {
        let field = syntax::literal_variables(line)?.pop().and_then(|it| AppField::of_variable(&it.name));
        if !field.is_some_and(|field| field.traits.is_local) {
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
        assert!(env_file(&flags, &mut KeyFilter::default()).is_some());
        std::fs::write(&file, "AWS_REGION=here\nQUIRE_ARCHIVE_KEY=secret\n").unwrap();
        assert!(env_file(&flags, &mut KeyFilter::default()).is_none());
    }
}
