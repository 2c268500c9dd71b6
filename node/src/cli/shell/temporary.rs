//! Temporary objects that have ended with their connection, while `sqlite3` would still have them.
//!
//! That matters only to a script that uses them again. But to refuse the use itself would be too late, as the script may
//! have deleted the rows that it has copied into a temporary table. So the shell reads the rest of the script before its
//! next write, and the script diverges if any of that may use a lost object.

use super::dot_files::MAX_DEPTH;
use super::error::ShellError;
use super::input::{InputBuffer, InputItem, ShellInput, read_line};
use super::statement::{StatementKind, TemporaryObject, begins_with, changes_rows, kind, may_refer_to};
use super::{Shell, dot};
use quire_node_util::text::Utf8;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read as _};
use std::path::Path;
use std::time::Duration;

/// The most of one input that is read ahead, as it is kept in memory.
const MAX_READ_AHEAD_BYTES: u64 = 1 << 30;
/// The commands that write, if they have arguments.
const WRITING_COMMANDS: [&str; 6] = ["backup", "dump", "import", "output", "remove", "restore"];

#[derive(Clone, Debug, Default)]
pub(super) struct LostObjects {
    objects: Vec<TemporaryObject>,
    /// Those that the script has dropped, and that a rollback would bring back.
    dropped: Vec<TemporaryObject>,
    /// Whether the rest of the script is yet to be checked.
    is_unchecked: bool,
}

impl LostObjects {
    pub(super) fn add(&mut self, objects: Vec<TemporaryObject>) {
        self.is_unchecked |= !objects.is_empty();
        self.objects.extend(objects);
    }

    /// Follows the script by one item. Returns the name of an object that the item may use.
    fn advance(&mut self, InputItem { text, is_dot, .. }: &InputItem) -> Option<String> {
        if matches!(kind(text), StatementKind::Begin | StatementKind::Commit) {
            self.dropped.clear();
        } else if begins_with(text, &["rollback"]) {
            self.objects.append(&mut self.dropped);
        }
        self.dropped.extend(self.objects.extract_if(.., |it| it.is_dropped_by(text)));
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

    /// Like `advance`, for all of an input and of the files that it reads.
    fn find_use(&mut self, input: &mut dyn BufRead, depth: usize) -> io::Result<Option<String>> {
        let mut buffer = InputBuffer::default();
        while let Some(line) = read_line(input)? {
            for item in buffer.take(&line) {
                let used = match item.is_dot.then(|| dot::parse(&item.text)).flatten() {
                    Some(("read", args)) => {
                        let name = args.concat();
                        // A pipe can be read only once.
                        if depth >= MAX_DEPTH || !Path::new(&name).is_file() {
                            return Err(io::Error::other(format!("{name} can't be read in advance")));
                        }
                        self.find_use(&mut BufReader::new(Utf8::new(File::open(name)?)), depth + 1)?
                    }
                    _ => self.advance(&item),
                };
                if used.is_some() {
                    return Ok(used);
                }
            }
        }
        Ok(buffer.rest().and_then(|item| self.advance(&item)))
    }
}

impl Shell {
    /// Diverges if `item` may use a lost object, or if it writes and the rest of the script may use one. Its line continues
    /// with the statements `next`, and the incomplete one in `buffer`.
    pub(super) fn check_lost_objects(
        &mut self,
        item: &InputItem,
        next: &[InputItem],
        buffer: &InputBuffer,
    ) -> Result<(), ShellError> {
        let mut used = self.lost.advance(item);
        let may_write = || match item.is_dot {
            true => dot::parse(&item.text)
                .is_some_and(|(name, args)| WRITING_COMMANDS.contains(&name) && !args.is_empty()),
            false => kind(&item.text).may_write(),
        };
        if self.lost.is_unchecked && used.is_none() && self.divergence.is_none() && may_write() {
            self.lost.is_unchecked = false;
            let line = next.iter().map(|item| &*item.text).chain([&*buffer.text]).collect();
            used = self.find_later_use(line).map_err(|why| {
                ShellError::Diverged(format!(
                    "it has lost a temporary object that the rest may use ({why}); drop that before the COMMIT"
                ))
            })?;
        }
        if let Some(name) = used {
            self.diverge(format!(
                "it has lost a temporary object, {name}; put that into a transaction with its uses"
            ));
        }
        Ok(())
    }

    /// Searches the rest of the current line, and of all inputs. After an error, the script can't continue.
    fn find_later_use(&mut self, mut line: String) -> io::Result<Option<String>> {
        let mut lost = self.lost.clone();
        for input in self.inputs.iter_mut().rev() {
            let text = read_to_end(std::mem::replace(input, Box::new(io::empty())), self.session.timeout)?;
            let used = lost.find_use(&mut std::mem::take(&mut line).as_bytes().chain(&*text), 0)?;
            *input = Box::new(Cursor::new(text));
            if used.is_some() {
                return Ok(used);
            }
        }
        Ok(None)
    }
}

/// This has a timeout, as the writer of a pipe may be waiting for the shell's output.
fn read_to_end(input: ShellInput, timeout: Duration) -> io::Result<Vec<u8>> {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::Builder::new().spawn(move || {
        let mut text = Vec::new();
        let _ = sender.send(input.take(MAX_READ_AHEAD_BYTES + 1).read_to_end(&mut text).map(|_| text));
    })?;
    let text = receiver
        .recv_timeout(timeout)
        .map_err(|_| io::Error::other("the input didn't end within .timeout"))??;
    if text.len() as u64 > MAX_READ_AHEAD_BYTES {
        return Err(io::Error::other(format!("it has more than {} GiB", MAX_READ_AHEAD_BYTES >> 30)));
    }
    Ok(text)
}
