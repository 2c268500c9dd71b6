//! A service's environment files. systemd reads them only when it starts `quire run`, which may be weeks before the app
//! starts. So what has changed in them since then is applied to each start.

pub mod syntax;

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
    /// The files of which systemd takes nothing.
    invalid: BTreeMap<PathBuf, syntax::InvalidText>,
}

/// Why a file's changes can't be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnusableFile {
    #[error("{} has changed, but the app's user couldn't read it", .0.display())]
    Unreadable(PathBuf),
    #[error("{}: {}", .0.display(), .1)]
    Invalid(PathBuf, syntax::InvalidText),
}

impl UnusableFile {
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            UnusableFile::Unreadable(_) => "Restart this service",
            UnusableFile::Invalid(..) => "Save it as UTF-8",
        }
    }
}

pub(crate) fn paths() -> Vec<PathBuf> {
    std::env::var_os(VARIABLE).iter().flat_map(std::env::split_paths).collect()
}

impl EnvFiles {
    pub(crate) fn read() -> EnvFiles {
        let mut files = EnvFiles::default();
        for path in paths() {
            match std::fs::read(&path) {
                Ok(text) => match syntax::variables(&text) {
                    Ok(variables) => files.variables.extend(variables),
                    Err(why) => _ = files.invalid.insert(path, why),
                },
                Err(error) if is_absent(&error) => {}
                Err(_) => {
                    let version = path.metadata().ok().map(|it| (it.ino(), it.mtime(), it.mtime_nsec()));
                    files.unreadable.insert(path, version);
                }
            }
        }
        files
    }

    /// The variables as they are now. Fails if a file has changed that can't be read, or has become invalid.
    pub(crate) fn read_again(&self) -> Result<AppVariables, UnusableFile> {
        let now = EnvFiles::read();
        let mut unreadable = self.unreadable.keys().chain(now.unreadable.keys());
        if let Some(path) = unreadable.find(|it| self.unreadable.get(*it) != now.unreadable.get(*it)) {
            return Err(UnusableFile::Unreadable(path.clone()));
        }
        if let Some((path, why)) = now.invalid.iter().find(|(path, _)| !self.invalid.contains_key(*path)) {
            return Err(UnusableFile::Invalid(path.clone(), *why));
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
