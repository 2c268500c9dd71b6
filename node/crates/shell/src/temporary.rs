//! Temporary objects that have ended with their connection, while `sqlite3` would still have them.
//!
//! That matters only to a script that uses them again. But to refuse the use itself would be too late, as the script may
//! have deleted the rows that it has copied into a temporary table. So the shell reads the rest of the script before its
//! next write, and the script diverges if any of that may use a lost object.
//!
//! The transaction that creates the table may delete those rows itself. So it is rolled back if the script may use the
//! table later. As that transaction blocks other writers, this check covers only the input that arrives soon.

use super::dot_files::MAX_DEPTH;
use super::error::ShellError;
use super::input::{InputBuffer, InputItem, ShellInput, read_line};
use super::statement::{StatementKind, TemporaryObject, begins_with, changes_rows, kind, may_refer_to};
use super::{Shell, dot};
use bytes::Bytes;
use quire_node_util::text::Utf8;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// The most of one input that is read ahead, as it is kept in memory.
const MAX_READ_AHEAD_BYTES: usize = 1 << 30;
/// How long a `COMMIT` waits for the rest of an input.
const COMMIT_READ_AHEAD_TIMEOUT: Duration = Duration::from_secs(1);
/// The commands that write, if they have arguments.
const WRITING_COMMANDS: [&str; 6] = ["backup", "dump", "import", "output", "remove", "restore"];

#[derive(Clone, Debug, Default)]
pub(super) struct LostObjects {
    objects: Vec<TemporaryObject>,
    /// Those that the script has dropped, and that a rollback would bring back.
    dropped: Vec<TemporaryObject>,
    /// Whether the rest of the script is yet to be checked.
    is_unchecked: bool,
    /// Whether their transaction is still open, so that SQLite can tell which statements use them.
    still_exist: bool,
}

impl LostObjects {
    pub(super) fn add(&mut self, objects: Vec<TemporaryObject>) {
        self.is_unchecked |= !objects.is_empty();
        self.objects.extend(objects);
    }

    /// Whether a statement only drops one of these objects, and so has nothing left to do.
    pub(super) fn is_dropped_by(&self, sql: &str) -> bool {
        self.objects.iter().any(|it| it.is_dropped_by(sql))
    }

    /// Follows the script by one item. Returns the name of an object that the item may use.
    fn advance(&mut self, InputItem { text, is_dot, .. }: &InputItem) -> Option<String> {
        if matches!(kind(text), StatementKind::Begin | StatementKind::Commit) {
            self.dropped.clear();
        } else if begins_with(text, &["rollback"]) {
            self.objects.append(&mut self.dropped);
        }
        if let Some(name) = self.objects.iter().find(|it| it.is_dropped_by(text)).map(|it| it.name.clone()) {
            let is_dropped =
                |it: &mut TemporaryObject| it.is_dropped_by(text) || it.table.as_ref() == Some(&name);
            self.dropped.extend(self.objects.extract_if(.., is_dropped));
        }
        if *is_dot && matches!(dot::parse(text), Some(("db" | "restore", _))) {
            self.objects.iter_mut().for_each(|it| it.hides_another = true);
        }
        let is_used = |it: &&TemporaryObject| match is_dot.then(|| dot::parse(text)) {
            Some(Some(("import", args))) => {
                it.kind == "trigger" || args.iter().any(|arg| arg.eq_ignore_ascii_case(&it.name))
            }
            Some(_) => false,
            // Other triggers and foreign keys can fire it without the name of its table.
            None => it.kind == "trigger" && changes_rows(text) || may_refer_to(text, &it.name),
        };
        self.objects.iter().find(is_used).map(|it| it.name.clone())
    }

    /// Like `advance`, for all of an input and of the files that it reads. `is_cleared` can rule out a suspected use.
    fn find_use(
        &mut self,
        input: &mut dyn BufRead,
        depth: usize,
        is_cleared: &mut dyn FnMut(&str) -> bool,
    ) -> Result<Option<String>, ReadAheadError> {
        let mut buffer = InputBuffer::default();
        while let Some(line) = read_line(input)? {
            for item in buffer.take(&line) {
                let used = match item.is_dot.then(|| dot::parse(&item.text)).flatten() {
                    Some(("read", args)) if !self.objects.is_empty() => {
                        let name = args.concat();
                        // A pipe can be read only once.
                        if depth >= MAX_DEPTH || !std::fs::metadata(&name)?.is_file() {
                            return Err(ReadAheadError::Nested(name));
                        }
                        self.find_use(
                            &mut BufReader::new(Utf8::new(File::open(name)?)),
                            depth + 1,
                            is_cleared,
                        )?
                    }
                    Some(("quit" | "exit", _)) => return Ok(None),
                    _ => self.advance(&item).filter(|_| !is_cleared(&item.text)),
                };
                if used.is_some() {
                    return Ok(used);
                }
            }
        }
        Ok(buffer.rest().and_then(|item| self.advance(&item).filter(|_| !is_cleared(&item.text))))
    }
}

impl Shell {
    /// Diverges if `item` may use a lost object, or if it writes and the rest of the script may use one. Its line continues
    /// with the statements `next`, and the incomplete one in `buffer`. Returns the objects that will end with `item`.
    pub(super) fn check_lost_objects(
        &mut self,
        item: &InputItem,
        next: &[InputItem],
        buffer: &InputBuffer,
    ) -> Result<Vec<TemporaryObject>, ShellError> {
        let line = || next.iter().map(|item| &*item.text).chain([&*buffer.text]).collect();
        let mut used = self.lost.advance(item);
        let may_write = || match item.is_dot {
            true => dot::parse(&item.text)
                .is_some_and(|(name, args)| WRITING_COMMANDS.contains(&name) && !args.is_empty()),
            false => kind(&item.text).may_write(),
        };
        if self.lost.is_unchecked && used.is_none() && self.divergence.is_none() && may_write() {
            self.lost.is_unchecked = false;
            used =
                self.find_later_use(self.lost.clone(), line(), self.session.timeout).map_err(unreadable)?;
        }
        let reason = |name| {
            format!("it has lost a temporary object, {name}; put that into a transaction with its uses")
        };
        if let Some(name) = used {
            self.diverge(reason(name));
        }
        if item.is_dot || self.may_ask() {
            return Ok(Vec::new());
        }
        let objects = self.session.objects_lost_by(&item.text)?;
        let tables = Vec::from_iter(objects.iter().filter(|it| it.kind != "trigger").cloned());
        if !tables.is_empty() && self.session.is_in_transaction() {
            let lost = LostObjects { objects: tables, still_exist: true, ..LostObjects::default() };
            match self.find_later_use(lost, line(), COMMIT_READ_AHEAD_TIMEOUT) {
                Ok(Some(name)) => return Err(ShellError::Diverged(reason(name))),
                // The writer of the pipe may be waiting for this commit.
                Ok(None) | Err(ReadAheadError::TimedOut | ReadAheadError::Nested(_)) => {}
                Err(why) => return Err(unreadable(why)),
            }
        }
        Ok(objects)
    }

    /// Searches the rest of the current line, and of all inputs.
    fn find_later_use(
        &mut self,
        mut lost: LostObjects,
        mut line: String,
        timeout: Duration,
    ) -> Result<Option<String>, ReadAheadError> {
        let can_ask = lost.still_exist;
        let mut is_cleared = |sql: &str| can_ask && self.session.is_query_without_temporary_tables(sql);
        for input in self.inputs.iter_mut().rev() {
            let (text, end) = read_ahead(input, timeout);
            let used =
                lost.find_use(&mut std::mem::take(&mut line).as_bytes().chain(&*text), 0, &mut is_cleared)?;
            if used.is_some() {
                return Ok(used);
            }
            end?;
        }
        Ok(None)
    }
}

/// The rest of a script can't be searched.
#[derive(Debug, thiserror::Error)]
enum ReadAheadError {
    #[error("the input didn't end within .timeout")]
    TimedOut,
    /// The script reads this pipe, or nests files too deeply.
    #[error("{0} can't be read in advance")]
    Nested(String),
    #[error("it has more than {} GiB", MAX_READ_AHEAD_BYTES >> 30)]
    TooLong,
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn unreadable(why: ReadAheadError) -> ShellError {
    ShellError::Diverged(format!(
        "it has lost a temporary object that the rest may use ({why}); drop that before the COMMIT"
    ))
}

/// Returns the unread part of an input without consuming it, and an error if that is incomplete. This has a timeout, as the
/// writer of a pipe may be waiting for the shell's output.
fn read_ahead(input: &mut ShellInput, timeout: Duration) -> (Bytes, Result<(), ReadAheadError>) {
    let mut rest = BackgroundReader::new(std::mem::replace(input, Box::new(io::empty())));
    let (began, mut text) = (Instant::now(), Vec::new());
    let end = loop {
        if text.len() > MAX_READ_AHEAD_BYTES {
            break Err(ReadAheadError::TooLong);
        }
        match rest.chunks.recv_timeout(timeout.saturating_sub(began.elapsed())) {
            Ok(Ok(chunk)) => text.extend(chunk),
            Ok(Err(error)) => break Err(io::Error::other(rest.error.insert(error).to_string()).into()),
            Err(RecvTimeoutError::Disconnected) => break Ok(()),
            Err(RecvTimeoutError::Timeout) => break Err(ReadAheadError::TimedOut),
        }
    };
    let text = Bytes::from(text);
    *input = Box::new(Cursor::new(text.clone()).chain(BufReader::new(rest)));
    (text, end)
}

/// An input that a thread reads, so that a wait for it can time out.
struct BackgroundReader {
    chunks: Receiver<io::Result<Vec<u8>>>,
    chunk: VecDeque<u8>,
    /// An error that was taken from `chunks`, and that the next read returns.
    error: Option<io::Error>,
}

impl BackgroundReader {
    fn new(mut input: ShellInput) -> BackgroundReader {
        let (sender, chunks) = sync_channel(1);
        std::thread::spawn(move || {
            loop {
                let chunk = input.fill_buf().map(<[u8]>::to_vec).inspect(|chunk| input.consume(chunk.len()));
                if chunk.as_ref().is_ok_and(Vec::is_empty) || sender.send(chunk).is_err() {
                    return;
                }
            }
        });
        BackgroundReader { chunks, chunk: VecDeque::new(), error: None }
    }
}

impl Read for BackgroundReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.error.take().map_or(Ok(()), Err)?;
        if self.chunk.is_empty()
            && let Ok(chunk) = self.chunks.recv()
        {
            self.chunk = chunk?.into();
        }
        self.chunk.read(buffer)
    }
}
