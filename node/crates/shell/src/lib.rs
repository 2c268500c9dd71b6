//! `quire shell`: SQL at a prompt or in a pipe, over HTTP.
//!
//! `input` splits lines into statements and dot commands. `session` sends each statement to a reachable node
//! (`nodes`), and streams the rows of the response (`reply`) to a printer (`mode`, `table`), which writes to
//! `output`. At a terminal, `editor` reads the lines, with history and completion.
//!
//! An error skips the rest of its line, as in `sqlite3`. A script, whether from a pipe, `.read` or the arguments, then
//! continues to write only if the database is certain to be as `sqlite3` would have left it: every build of SQLite
//! refuses the statement, and no transaction is open. Otherwise the script has *diverged*. Its open transaction is rolled
//! back, and its next write ends it, as that may be a `DELETE` that relies on what has failed. A script also diverges
//! if it needs a temporary object that has ended with its connection (`temporary`).
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod aliases;
mod args;
mod cell;
mod complete;
mod dot;
mod dot_cluster;
mod dot_files;
mod dot_import;
mod dot_schema;
mod editor;
mod error;
pub mod import;
mod input;
mod interrupt;
mod mark;
mod mode;
mod nodes;
mod output;
mod pinned;
mod reply;
mod session;
mod statement;
mod table;
mod temporary;

pub use args::ShellArgs;

use anyhow::{Context as _, bail, ensure};
use editor::Editor;
use error::ShellError;
use input::{InputBuffer, InputItem, ShellInput, read_line};
use interrupt::Interrupt;
use mode::{DEFAULT_SEPARATOR, Mode, Printer, Style};
use nodes::{Nodes, Server};
use output::ShellOutput;
use output::visible;
use pinned::PinnedState;
use quire_node_client::ClientArgs;
use quire_node_client::failover::Failover;
use quire_node_server::sql::MAX_BODY;
use quire_node_terminal::pipe::EXIT_BROKEN_PIPE;
use quire_node_terminal::{password, time};
use quire_node_util::text::Utf8;
use rustyline::error::ReadlineError;
use session::{LEVELS, ShellSession};
use statement::{StatementKind, connection_scoped, fails_in_sqlite3, kind};
use std::cell::RefCell;
use std::io::{BufReader, Cursor, IsTerminal, stdin};
use std::net::ToSocketAddrs as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Instant;
use temporary::LostObjects;

/// What the shell does after a statement or a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    Continue,
    /// Skips the rest of the line, up to the first line that ends between two statements.
    SkipLine,
    /// Stops reading the current input.
    Stop,
    /// Ends the shell with this exit status.
    Quit(u8),
}

impl From<()> for Flow {
    fn from((): ()) -> Flow {
        Flow::Continue
    }
}

struct Shell {
    session: ShellSession,
    style: Style,
    output: ShellOutput,
    /// Whether the shell reads from a terminal.
    is_interactive: bool,
    /// Whether the statements are the command's arguments, where `sqlite3` stops at any error.
    has_sql_arguments: bool,
    /// Why the running script may not write any more.
    divergence: Option<String>,
    lost: LostObjects,
    /// Whether the shell exits at the first error.
    bails_on_error: bool,
    prints_changes: bool,
    has_failed: bool,
    /// Whether the input had a statement or a command.
    has_run: bool,
    /// The unread parts of the script, as a stack whose top is being read.
    inputs: Vec<ShellInput>,
    /// The files that nested `.read` commands are reading.
    scripts: Vec<PathBuf>,
}

/// Runs `quire shell`.
pub fn run(args: &ShellArgs) -> anyhow::Result<ExitCode> {
    let (address, database, sql) = targets(args);
    let is_interactive = sql.is_empty() && stdin().is_terminal();
    let interrupt = if is_interactive { Interrupt::catch()? } else { Default::default() };
    let mut shell = Shell::new(args, address, database, is_interactive, interrupt)?;
    let keyword = database.filter(|word| args.db.is_none() && is_keyword(word));
    let flow = if is_interactive {
        shell.greet()?;
        if let Some(Err(why)) = keyword.map(|word| shell.check_is_database(word)) {
            eprintln!("quire: {why}");
        }
        let shell = Rc::new(RefCell::new(shell));
        let flow = at_prompt(&shell)?;
        return Ok(ExitCode::from(shell.borrow_mut().close(flow)));
    } else if sql.is_empty() {
        shell.inputs.push(Box::new(BufReader::new(Utf8::new(stdin()))));
        let flow = shell.run_input(Some(""));
        // Without input, the shell would run nothing and succeed.
        if let Some(word) = keyword.filter(|_| !shell.has_run) {
            shell.check_is_database(word)?;
        }
        flow
    } else {
        shell.has_sql_arguments = true;
        shell.inputs =
            sql.into_iter().rev().map(|text| Box::new(Cursor::new(text.clone())) as ShellInput).collect();
        let mut flow = Flow::Continue;
        while !shell.inputs.is_empty() && matches!(flow, Flow::Continue | Flow::SkipLine) {
            flow = shell.run_input(None);
            shell.inputs.pop();
        }
        flow
    };
    Ok(ExitCode::from(shell.close(flow)))
}

/// Whether a word is a whole statement.
fn is_keyword(word: &str) -> bool {
    ["VACUUM", "ANALYZE", "REINDEX"].iter().any(|it| it.eq_ignore_ascii_case(word))
}

/// The address, the database if one is named, and the statements to run.
fn targets(args: &ShellArgs) -> (&str, Option<&str>, Vec<&String>) {
    let is_sql = |text: &str| {
        text.starts_with('.') || text.contains(|c: char| c.is_whitespace() || ";(*'\"".contains(c))
    };
    // A word that resolves as a host name is an address.
    let is_unknown_host = |word: &str| (word, 0).to_socket_addrs().is_err();
    let is_statement = |word: &str| is_keyword(word) && args.db.is_some() && is_unknown_host(word);
    let is_database = |word: &str| {
        let is_name =
            quire_node_util::name::check(word).is_ok() && !word.contains('.') && word.parse::<u64>().is_err();
        is_name && args.db.is_none() && is_unknown_host(word)
    };
    let (database, sql) = (args.db.as_deref(), args.sql.iter().collect());
    match &args.address {
        Some(first) if is_sql(first) || is_statement(first) => {
            (&args.http_addr, database, [vec![first], sql].concat())
        }
        Some(first) if is_database(first) => (&args.http_addr, Some(first), sql),
        Some(address) => (address, database, sql),
        None => (&args.http_addr, database, sql),
    }
}

/// A session for a command other than the shell. Ctrl-C interrupts it. Call this before other threads start.
pub fn session(args: &ClientArgs, database: &str) -> anyhow::Result<ShellSession> {
    let nodes = Nodes::new(Failover::new(args)?, Interrupt::catch()?);
    Ok(ShellSession::new(nodes, Some(database), "weak", None))
}

/// Expands `--user` to `NAME:PASSWORD`, taking a missing password from the environment or a prompt.
fn user(given: Option<&String>) -> anyhow::Result<Option<String>> {
    let Some(user) = given else { return Ok(None) };
    if user.contains(':') {
        return Ok(Some(user.clone()));
    }
    let password = match std::env::var("QUIRE_PASSWORD") {
        Ok(password) => password,
        Err(_) if stdin().is_terminal() => password::ask(&format!("Password of {user}: "))?,
        Err(_) => bail!("--user {user}: set QUIRE_PASSWORD, or give --user NAME:PASSWORD"),
    };
    Ok(Some(format!("{user}:{password}")))
}

/// Reads lines at the prompt and runs them.
fn at_prompt(shell: &Rc<RefCell<Shell>>) -> anyhow::Result<Flow> {
    let mut editor = Editor::new(shell)?;
    let mut buffer = InputBuffer::default();
    // The history entry: all lines of a statement.
    let mut entry = String::new();
    loop {
        let prompt = shell.borrow().prompt(buffer.is_open().then(|| buffer.pending_delimiter()));
        match editor.line(&prompt, &buffer.text) {
            // Ctrl-D.
            Err(ReadlineError::Eof) => return Ok(Flow::Continue),
            Err(ReadlineError::Interrupted) => {
                buffer.clear();
                entry.clear();
            }
            Err(error) => return Err(error).context("reading from the terminal"),
            Ok(line) => {
                let command = shell.borrow().translate_alias(&line);
                if buffer.is_open() && matches!(command.as_deref(), Some(".quit" | ".help")) {
                    eprintln!(
                        "quire: a statement is open: {}; ends it, Ctrl-C discards it",
                        buffer.pending_delimiter()
                    );
                }
                let line = command.filter(|_| !buffer.is_open()).unwrap_or(line);
                shell.borrow_mut().style.max_width = editor.width();
                entry += &line;
                let items = buffer.take(&line);
                if buffer.is_open() {
                    entry.push('\n');
                } else {
                    editor.add_history(&std::mem::take(&mut entry));
                }
                let mut shell = shell.borrow_mut();
                shell.session.nodes.reset_after_interrupt();
                (shell.divergence, shell.lost) = Default::default();
                if let quit @ Flow::Quit(_) = shell.run_line(&items, &mut buffer, None) {
                    return Ok(quit);
                }
                shell.session.nodes.reset_after_interrupt();
            }
        }
    }
}

impl Shell {
    fn new(
        args: &ShellArgs,
        address: &str,
        database: Option<&str>,
        is_interactive: bool,
        interrupt: std::sync::Arc<Interrupt>,
    ) -> anyhow::Result<Shell> {
        database.map(quire_node_util::name::check).transpose()?;
        let client_args = ClientArgs {
            http_addr: address.to_owned(),
            user: user(args.user.as_ref())?,
            cacert: args.cacert.clone(),
            json: false,
        };
        let nodes = Nodes::new(Failover::new(&client_args)?, interrupt);
        let output = ShellOutput::stdout();
        let mode = match &args.mode {
            Some(name) => Mode::find(name).map_err(|why| anyhow::anyhow!("--mode {name}: {why}"))?,
            None if args.csv => Mode::Csv,
            None if args.json => Mode::Json,
            None if is_interactive && output.is_terminal() => Mode::Table,
            None => Mode::List,
        };
        let level = args.level.as_deref().unwrap_or("weak");
        ensure!(LEVELS.contains(&level), "--level {level}: give one of {}", LEVELS.join(", "));
        let pinned = time::resolve_optional("--at", args.at.as_deref())?
            .as_deref()
            .map(PinnedState::new)
            .transpose()?;
        Ok(Shell {
            session: ShellSession::new(nodes, database, level, pinned),
            style: Style {
                mode,
                headers: args.headers.then_some(true),
                null: args.nullvalue.clone().unwrap_or_default(),
                separator: DEFAULT_SEPARATOR.into(),
                table: "tab".into(),
                max_width: None,
            },
            output,
            is_interactive,
            has_sql_arguments: false,
            divergence: None,
            lost: LostObjects::default(),
            bails_on_error: args.bail,
            prints_changes: is_interactive,
            has_failed: false,
            has_run: false,
            inputs: Vec::new(),
            scripts: Vec::new(),
        })
    }

    /// Fails unless a word that is also a statement names a database.
    fn check_is_database(&mut self, word: &str) -> anyhow::Result<()> {
        let listing = self.session.listing().map_err(|why| anyhow::anyhow!("{why}"))?;
        // The list may be stale, and is empty for a user who may not see it.
        ensure!(
            listing.find(word).is_some(),
            "the node lists no database {word}. For the statement, write '{word};', and for a database, --db {word}"
        );
        Ok(())
    }

    fn greet(&mut self) -> anyhow::Result<()> {
        let server = match self.session.nodes.detect_server().map_err(|why| anyhow::anyhow!("{why}"))? {
            Server::Other(server) => server.clone(),
            _ => "a node of Quire".into(),
        };
        self.session.nodes.discover_once();
        let address = self.session.nodes.client().address().to_owned();
        let version = env!("CARGO_PKG_VERSION");
        self.output.line(&format!("Quire shell {version} at {address}, {server}. Type .help for help."))?;
        self.output.flush()?;
        if let Err(why) = self.session.choose(true) {
            eprintln!("quire: {}", visible(&why.to_string()));
        }
        Ok(())
    }

    /// The dot command for a line in the syntax of another shell, such as `psql`.
    fn translate_alias(&self, line: &str) -> Option<String> {
        aliases::command(line, self.style.mode, self.session.has_timings)
    }

    /// The prompt. Within a statement, it shows the delimiter that must be closed before a semicolon ends the
    /// statement.
    fn prompt(&self, awaits: Option<&str>) -> String {
        let pinned = self.session.point_in_time().map(|pinned| format!("@{pinned}")).unwrap_or_default();
        let database = self.session.chosen_database().map(|name| format!(":{name}")).unwrap_or_default();
        let prompt = format!("quire{database}{pinned}{}> ", self.session.prompt_marker());
        match awaits {
            Some(awaits) => format!("{:>width$}", format!("{awaits}...> "), width = prompt.len()),
            None => prompt,
        }
    }

    /// Runs all statements and commands of the top input. `name` is for error messages.
    fn run_input(&mut self, name: Option<&str>) -> Flow {
        let mut buffer = InputBuffer::default();
        loop {
            if buffer.text.len() > MAX_BODY {
                let hint = match buffer.pending_delimiter() {
                    "" => String::new(),
                    delimiter => format!("; is a closing {delimiter} missing?"),
                };
                let why = format!("the statement has more than {} MiB{hint}", MAX_BODY >> 20);
                return self.report_error(&ShellError::message(why), buffer.start_line, name);
            }
            let items = match self.inputs.last_mut().map_or(Ok(None), |input| read_line(input)) {
                Ok(Some(line)) => buffer.take(&line),
                Ok(None) => break,
                Err(error) => {
                    let line = buffer.lines + 1;
                    return self.report_error(
                        &ShellError::message(format!("reading the input: {error}")),
                        line,
                        name,
                    );
                }
            };
            let flow = self.run_line(&items, &mut buffer, name);
            if flow != Flow::Continue {
                return flow;
            }
            // Discover the other nodes while the current node is reachable. SQL given as arguments skips this step.
            if name.is_some() {
                self.session.nodes.discover_once();
            }
        }
        self.run_line(buffer.rest().as_slice(), &mut buffer, name)
    }

    /// Runs the items that a line of `buffer` has completed.
    fn run_line(&mut self, items: &[InputItem], buffer: &mut InputBuffer, input: Option<&str>) -> Flow {
        for (at, item) in items.iter().enumerate() {
            self.has_run = true;
            let is_done = self.lost.is_dropped_by(&item.text);
            let done =
                self.check_lost_objects(item, &items[at + 1..], buffer).and_then(|lost| match is_done {
                    true => Ok(Flow::Continue),
                    false => self.run_item(item).inspect(|_| self.lost.add(lost)),
                });
            match done.unwrap_or_else(|error| self.report_error(&error, item.line, input)) {
                Flow::Continue => {}
                Flow::SkipLine => {
                    if buffer.skip_open_statement() || at + 1 < items.len() {
                        eprintln!("quire: the rest of the line is skipped");
                    }
                    break;
                }
                flow => return flow,
            }
        }
        Flow::Continue
    }

    fn run_item(&mut self, item: &InputItem) -> Result<Flow, ShellError> {
        let text = &item.text;
        let done = if item.is_dot { dot::run(self, text) } else { self.run_statement(text).map(Flow::from) };
        done.and_then(|flow| self.output.flush().map(|()| flow).map_err(ShellError::Output))
    }

    /// Whether a destructive command prompts for confirmation: only if it was typed at the prompt.
    fn may_ask(&self) -> bool {
        self.is_interactive && self.scripts.is_empty()
    }

    fn report_error(&mut self, error: &ShellError, line: u64, input: Option<&str>) -> Flow {
        if error.is_closed_output() {
            return Flow::Quit(EXIT_BROKEN_PIPE);
        }
        let _ = self.output.flush();
        let location = match input {
            Some("") => format!(" near line {line}"),
            Some(name) => format!(" near line {line} of {name}"),
            None => String::new(),
        };
        eprintln!("Error{location}: {}", visible(&error.to_string()));
        self.has_failed = true;
        let is_like_sqlite3 = matches!(error, ShellError::Harmless(_))
            && !self.session.is_in_transaction()
            && !self.has_sql_arguments;
        if !is_like_sqlite3 && !self.may_ask() {
            self.session.abort(&error.to_string());
            self.diverge(format!("the error{location}"));
        }
        match error {
            _ if self.bails_on_error => Flow::Quit(1),
            ShellError::Interrupted(_) | ShellError::Diverged(_) => Flow::Stop,
            _ => Flow::SkipLine,
        }
    }

    /// Refuses the later writes of the running script, if there is one.
    fn diverge(&mut self, after: String) {
        if !self.may_ask() {
            self.divergence.get_or_insert(after);
        }
    }

    fn check_not_diverged(&self) -> Result<(), ShellError> {
        self.divergence.clone().map_or(Ok(()), |after| Err(ShellError::Diverged(after)))
    }

    fn run_statement(&mut self, sql: &str) -> Result<(), ShellError> {
        let kind = kind(sql);
        if kind.may_write() {
            self.check_not_diverged()?;
        }
        self.session.check_history(sql)?;
        let began = Instant::now();
        let mut printer = Printer::new(&self.style, &mut self.output);
        let ran = self.session.run(sql, &[], &mut printer);
        let ended = printer.end(ran.is_ok());
        let summary = ran.map_err(|error| match error {
            ShellError::Message(why) if sql.contains("writable_schema") => {
                ShellError::Message(why + "; load a dump with .restore FILE")
            }
            ShellError::Message(why) if self.is_interactive => ShellError::Message(mark::append(sql, why)),
            ShellError::Harmless(why) if self.may_ask() => ShellError::Harmless(mark::append(sql, why)),
            ShellError::Harmless(why) if !fails_in_sqlite3(sql, &why) => ShellError::Message(why),
            error => error,
        })?;
        ended?;
        if let Some(what) = connection_scoped(sql)
            && self.session.uses_connection_per_statement()
        {
            eprintln!(
                "quire: {what} lasts as long as its statement, because each statement uses a new connection"
            );
        }
        if self.prints_changes && kind == StatementKind::Write && summary.rows == 0 {
            let (changes, id) = (summary.rows_affected, summary.last_insert_id);
            self.output.line(&format!("changes: {changes}   last_insert_rowid: {id}"))?;
        }
        if self.session.has_timings {
            let took = began.elapsed().as_secs_f64();
            let server = summary.time.map(|seconds| format!(" server {seconds:.6}")).unwrap_or_default();
            self.output.line(&format!("Run Time: real {took:.6}{server}"))?;
        }
        Ok(())
    }

    /// Ends the session, and returns the exit status.
    fn close(&mut self, flow: Flow) -> u8 {
        if self.session.close() && !matches!(flow, Flow::Quit(EXIT_BROKEN_PIPE)) {
            eprintln!("quire: the open transaction is rolled back");
            self.has_failed = true;
        }
        match (flow, self.output.finish()) {
            (Flow::Quit(status @ 1..), _) => status,
            (_, Err(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => EXIT_BROKEN_PIPE,
            (_, Err(error)) => {
                eprintln!("quire: {}", ShellError::Output(error));
                1
            }
            _ if self.is_interactive => 0,
            _ => u8::from(self.has_failed),
        }
    }
}
