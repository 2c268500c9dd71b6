//! Commands that read and write files.

use super::dot::usage_error;
use super::error::ShellError;
use super::nodes::Server;
use super::output::ShellOutput;
use super::{Flow, Shell};
use quire_node_client::download::BackupTarget;
use quire_node_client::{database, download, dump_body, query, upload};
use quire_node_terminal::confirm;
use quire_node_util::user_files::Privacy;
use serde_json::Value;
use std::fs::{File, Metadata};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Maximum nesting depth of `.read`.
pub(super) const MAX_DEPTH: usize = 16;

fn extract_flag(args: &[String], flag: &str) -> (bool, Vec<String>) {
    let operands: Vec<String> = args.iter().filter(|arg| *arg != flag).cloned().collect();
    (operands.len() < args.len(), operands)
}

/// Converts an error. After Ctrl-C, reports the interruption instead of the closed connection's error.
fn interrupted(shell: &Shell, error: anyhow::Error) -> ShellError {
    if shell.session.nodes.was_interrupted() { ShellError::Interrupted("") } else { error.into() }
}

pub(super) fn backup(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let (is_forced, operands) = extract_flag(args, "--force");
    let [file] = operands.as_slice() else { return usage_error() };
    if shell.session.has_uncommitted_changes()? {
        eprintln!("quire: a transaction is open, and the backup lacks its changes");
    }
    fetch(shell, "fmt=delete", file, is_forced)
}

/// Fails if the script may not write, or if `sqlite3` wouldn't take this for the name of a file, but for a pipe, a flag
/// or one of the command's `keywords`.
fn check_may_write(shell: &Shell, file: &str, keywords: &[&str]) -> Result<(), ShellError> {
    if file != "-" && file.starts_with(['|', '-']) || keywords.contains(&file) {
        return Err(ShellError::message(format!(
            "{file} is not supported; for a file of that name, write ./{file}"
        )));
    }
    shell.check_not_diverged()
}

fn fetch(shell: &mut Shell, parameters: &str, file: &str, is_forced: bool) -> Result<(), ShellError> {
    check_may_write(shell, file, &[])?;
    let target =
        BackupTarget::new(Path::new(file), is_forced).map_err(|why| ShellError::message(why.to_string()))?;
    // Flush first, as the backup may go to standard output too.
    shell.output.flush()?;
    let state = shell.session.database_parameters()?;
    let client = shell.session.nodes.reachable_client()?;
    let name = shell.session.database()?;
    let path = format!("/db/backup?{state}&{parameters}");
    let done =
        download::save(&client, &path, &name, true, &target, Privacy::of([&name]), !shell.session.is_named);
    let done = done.map_err(|error| interrupted(shell, error))?;
    if target.is_file() {
        shell.output.line(&format!("{name}: {} bytes in {file}", done.bytes))?;
    }
    Ok(())
}

/// Whether `sqlite3` would dump a table for this argument.
fn matches_table(shell: &mut Shell, name: &str) -> Result<bool, ShellError> {
    match shell.session.rows("SELECT 1 FROM sqlite_schema WHERE name LIKE ?", &[name.into()]) {
        // A user who may only take backups can't drop the table either.
        Err(ShellError::Message(why)) if why == shell.session.nodes.client().unauthorized_message() => {
            Ok(false)
        }
        found => Ok(!found?.0.is_empty()),
    }
}

pub(super) fn dump(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let (is_forced, operands) = extract_flag(args, "--force");
    if shell.session.has_uncommitted_changes()? {
        shell.session.check_no_transaction(".dump")?;
    }
    let tables = operands.get(1..).unwrap_or_default();
    let parameters = format!("{}{}", dump_body::PARAMETERS, query::tables(tables));
    if let Some(file) = operands.first().filter(|file| *file != "-") {
        // In `sqlite3`, the first argument is a pattern of tables too. It has no `--force`.
        let is_ambiguous =
            !is_forced && !file.contains(['.', '/']) && !tables.contains(file) && matches_table(shell, file)?;
        let advice = format!("{file} is a table: dump it with .dump - {file}, or name the file ./{file}");
        if is_ambiguous && tables.is_empty() {
            return Err(ShellError::Message(advice));
        }
        fetch(shell, &parameters, file, is_forced)?;
        if is_ambiguous {
            eprintln!("quire: {advice}");
            shell.diverge(format!("a dump that lacks the table {file}"));
        }
        return Ok(());
    }
    let state = shell.session.database_parameters()?;
    let client = shell.session.nodes.reachable_client()?;
    let privacy = Privacy::of([shell.session.database()?]);
    let path = format!("/db/backup?{state}&{parameters}");
    let response = download::fetch(&client, &path).map_err(|error| interrupted(shell, error))?;
    shell.output.restrict(privacy);
    let mut script = BufReader::new(dump_body::checked(&path, response));
    let mut line = Vec::new();
    loop {
        line.clear();
        let read = script.read_until(b'\n', &mut line);
        if read.map_err(|error| interrupted(shell, anyhow::anyhow!("the dump was interrupted: {error}")))?
            == 0
        {
            return Ok(());
        }
        shell.output.write_bytes(&line)?;
    }
}

pub(super) fn restore(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let (should_replace, operands) = extract_flag(args, "--force");
    let [file] = operands.as_slice() else { return usage_error() };
    shell.check_not_diverged()?;
    shell.session.check_not_historical(".restore")?;
    shell.session.check_no_transaction(".restore")?;
    if let Server::Other(server) = shell.session.nodes.detect_server()?
        && !should_replace
    {
        return Err(ShellError::message(format!(
            "{server} replaces the database's content; confirm with --force"
        )));
    }
    let name = shell.session.database()?;
    let client = shell.session.nodes.reachable_client()?;
    if should_replace
        && shell.may_ask()
        && let Some(content) = database::describe_content(&client, &name)
    {
        confirm::ask(&format!("This replaces {content} with {file}."), Some(&name))?;
    }
    let source = upload::StableFile::open(Path::new(file))?;
    let loaded = upload::load(&client, source, &name, should_replace);
    let loaded = loaded.map_err(|error| interrupted(shell, error))?;
    // rqlite reports an error of the script in the results.
    let errors =
        loaded["results"].as_array().into_iter().flatten().filter_map(|result| result["error"].as_str());
    if let Some(error) = errors.chain(loaded["error"].as_str()).next() {
        return Err(ShellError::message(error));
    }
    let index = match &loaded["index"] {
        Value::Null => String::new(),
        index => format!(", as entry {index}"),
    };
    Ok(shell.output.line(&format!("{name}: {file} is loaded{index}"))?)
}

pub(super) fn read(shell: &mut Shell, args: &[String]) -> Result<Flow, ShellError> {
    let [name] = args else { return usage_error() };
    if shell.scripts.len() >= MAX_DEPTH {
        return Err(ShellError::message(format!("{name}: .read can be nested at most {MAX_DEPTH} deep")));
    }
    let file = File::open(name).map_err(|error| ShellError::message(format!("{name}: {error}")))?;
    shell.scripts.push(name.into());
    shell.inputs.push(Box::new(BufReader::new(quire_node_util::text::Utf8::new(file))));
    let flow = shell.run_input(Some(name));
    shell.inputs.pop();
    shell.scripts.pop();
    // As in `sqlite3`, `.quit` ends only this file.
    Ok(if matches!(flow, Flow::Quit(0)) { Flow::Continue } else { flow })
}

pub(super) fn output(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    shell.output.finish()?;
    shell.output = match args.first().map(String::as_str) {
        None | Some("stdout" | "-") => ShellOutput::stdout(),
        Some(file) if is_input(shell, Path::new(file)) => {
            return Err(ShellError::message(format!("{file} is being read; name another file")));
        }
        Some(file) => {
            check_may_write(shell, file, &["off", "stderr"])?;
            ShellOutput::file(Path::new(file))?
        }
    };
    Ok(())
}

/// Whether the shell reads its statements from this file.
fn is_input(shell: &Shell, file: &Path) -> bool {
    let id =
        |path: &Path| path.metadata().ok().filter(Metadata::is_file).map(|file| (file.dev(), file.ino()));
    let mut inputs = shell.scripts.iter().map(PathBuf::as_path).chain([Path::new("/dev/stdin")]);
    id(file).is_some_and(|file| inputs.any(|input| id(input) == Some(file)))
}
