//! Where results go: standard output or a file. At a terminal, control characters in values are shown as
//! text, so that no value can control the terminal.

use anyhow::{Context as _, anyhow, ensure};
use quire_node_local::paths::{AppPath, follow};
use quire_node_util::files::{may_exist, path_of};
use quire_node_util::user_files;
use quire_node_util::user_files::Privacy;
use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write, stdout};
use std::path::Path;

pub(super) use quire_node_util::escape::visible;

pub(super) struct ShellOutput {
    to: BufWriter<Box<dyn Write>>,
    /// The same, if that is a regular file.
    file: Option<File>,
    /// Whether the shell has created that file.
    is_new: bool,
    is_terminal: bool,
    /// Whether nothing has been written yet.
    is_empty: bool,
}

impl ShellOutput {
    fn to(to: impl Write + IsTerminal + 'static) -> ShellOutput {
        let is_terminal = to.is_terminal();
        ShellOutput {
            is_terminal,
            is_empty: true,
            is_new: false,
            file: None,
            to: BufWriter::new(Box::new(to)),
        }
    }

    pub(super) fn stdout() -> ShellOutput {
        ShellOutput::to(stdout())
    }

    /// Creates or truncates a file.
    pub(super) fn file(path: &Path) -> anyhow::Result<ShellOutput> {
        let is_new = !may_exist(path);
        let to = create(path).with_context(|| path.display().to_string())?;
        let file = to.metadata()?.is_file().then(|| to.try_clone()).transpose()?;
        Ok(ShellOutput { file, is_new, ..ShellOutput::to(to) })
    }

    /// Prepares for a dump. Only a file that the shell has created gets another mode.
    pub(super) fn restrict(&self, privacy: Privacy) {
        self.file.iter().filter(|_| self.is_new).for_each(|file| privacy.apply(file));
        privacy.warn_if_public(&self.file.as_ref().map_or_else(|| path_of(&stdout()), path_of));
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Begins a file with a byte-order mark, by which spreadsheets recognize UTF-8.
    pub(super) fn mark_encoding(&mut self) -> io::Result<()> {
        if self.is_empty && !self.is_terminal { self.write("\u{feff}") } else { Ok(()) }
    }

    pub(super) fn write(&mut self, text: &str) -> io::Result<()> {
        self.is_empty = false;
        let text = if self.is_terminal { visible(text) } else { Cow::Borrowed(text) };
        self.to.write_all(text.as_bytes())
    }

    /// Writes text that need not be UTF-8. Only a terminal gets it altered.
    pub(super) fn write_bytes(&mut self, text: &[u8]) -> io::Result<()> {
        if self.is_terminal {
            return self.write(&String::from_utf8_lossy(text));
        }
        self.is_empty = false;
        self.to.write_all(text)
    }

    pub(super) fn line(&mut self, text: &str) -> io::Result<()> {
        self.write(text)?;
        self.write("\n")
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }

    /// Makes a file durable, as the next statement may delete what it has saved.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        self.flush()?;
        self.file.as_ref().map_or(Ok(()), File::sync_all)
    }
}

/// Creates or truncates a text file. Refuses to overwrite a SQLite database or a file of a replicated database.
fn create(file: &Path) -> anyhow::Result<File> {
    let is_replicated = matches!(follow(file), Ok(AppPath::Replicated { .. } | AppPath::Interrupted { .. }));
    ensure!(!is_replicated, "this is a database; name another file");
    user_files::truncate(file).map_err(|error| match file.parent() {
        Some(directory) if error.kind() == io::ErrorKind::NotFound => {
            anyhow!("there is no directory {}", directory.display())
        }
        _ => error.into(),
    })
}
