//! Line editing at a terminal, with history and completion. Of rustyline's optional features, it uses only the
//! history file, and a buffer that keeps typed-ahead or pasted input for the next line.

use super::Shell;
use super::complete::{Completions, Names, offer};
use anyhow::Context as _;
use quire_node_util::files::directory_from_env;
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::config::Behavior;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Context, Helper};
use std::cell::RefCell;
use std::fs::{DirBuilder, File};
use std::io::{IsTerminal, stdout};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Maximum number of history entries.
const MAX_HISTORY: usize = 5000;

pub(super) struct Editor {
    editor: rustyline::Editor<ShellHelper, FileHistory>,
    history: Option<PathBuf>,
}

impl Editor {
    pub(super) fn new(shell: &Rc<RefCell<Shell>>) -> anyhow::Result<Editor> {
        let config = Config::builder()
            .completion_type(CompletionType::List)
            .history_ignore_space(true)
            .max_history_size(MAX_HISTORY)
            .context("can't set the history size")?
            // If standard output is redirected, the prompt must still go to the terminal.
            .behavior(if stdout().is_terminal() { Behavior::Stdio } else { Behavior::PreferTerm })
            .build();
        let mut editor = rustyline::Editor::with_config(config)?;
        let help =
            ShellHelper { shell: shell.clone(), before: String::new(), files: FilenameCompleter::new() };
        editor.set_helper(Some(help));
        let mut history = history_file();
        if let Some(path) = &history
            && let Err(why) = prepare(path).and_then(|()| Ok(editor.load_history(path)?))
        {
            eprintln!("quire: {}: {why:#}; the history is not saved", path.display());
            history = None;
        }
        Ok(Editor { editor, history })
    }

    /// Reads the next line. `before` is the statement so far, for completion.
    pub(super) fn line(&mut self, prompt: &str, before: &str) -> rustyline::Result<String> {
        if let Some(help) = self.editor.helper_mut() {
            before.clone_into(&mut help.before);
        }
        self.editor.readline(prompt)
    }

    /// The terminal's width in characters.
    pub(super) fn width(&mut self) -> Option<usize> {
        self.editor.dimensions().map(|(columns, _)| columns.into())
    }

    /// Adds an entry to the history and appends it to the file, so that shells that run at the same time keep
    /// each other's entries.
    pub(super) fn add_history(&mut self, entry: &str) {
        let added = self.editor.add_history_entry(entry.trim_end());
        if let (Ok(true), Some(path)) = (added, &self.history)
            && let Err(why) = self.editor.append_history(path)
        {
            eprintln!("quire: {}: {why}; the history is no longer saved", path.display());
            self.history = None;
        }
    }
}

/// The history file: `QUIRE_HISTORY` (empty for none), or else one in the user's state directory.
fn history_file() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("QUIRE_HISTORY") {
        return Some(PathBuf::from(path)).filter(|path| !path.as_os_str().is_empty());
    }
    let state = directory_from_env("XDG_STATE_HOME");
    let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state"));
    Some(state.or_else(home)?.join("quire/history"))
}

/// Creates the file if needed, and makes it private to the user.
fn prepare(path: &Path) -> anyhow::Result<()> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    }
    let file = File::options().append(true).create(true).mode(0o600).open(path)?;
    if file.metadata()?.permissions().mode() & 0o077 != 0 {
        file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// Completion and hints for the editor.
struct ShellHelper {
    shell: Rc<RefCell<Shell>>,
    /// The statement so far.
    before: String,
    files: FilenameCompleter,
}

impl Completer for ShellHelper {
    type Candidate = Pair;

    fn complete(&self, line: &str, pos: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        match offer(&self.before, &line[..pos], || self.names()) {
            Completions::Files => self.files.complete_path(line, pos),
            Completions::Words(start, words) => {
                let pair = |word: String| Pair { display: word.clone(), replacement: word };
                Ok((start, words.into_iter().map(pair).collect()))
            }
        }
    }
}

impl ShellHelper {
    fn names(&self) -> Names {
        // Nothing else borrows the shell while it waits for this line.
        self.shell.try_borrow_mut().ok().and_then(|mut shell| shell.names()).unwrap_or_default()
    }
}

impl Hinter for ShellHelper {
    type Hint = String;
}

impl Highlighter for ShellHelper {}

impl Validator for ShellHelper {}

impl Helper for ShellHelper {}
