//! Kills a process that may miss the error of a commit.
//!
//! Outside a transaction, a statement with `RETURNING` can commit in `sqlite3_reset`, whose result most drivers ignore. Its
//! system calls are the same as those of any other commit. But SQLite keeps the text of each prepared statement, as a C
//! string on the heap. So a process whose memory has no such text runs no such statement, and gets the error.
//!
//! The search errs only towards finding one: it accepts any text that begins like a write, and has the keyword.

use super::notification::Notification;
use super::process::{Mappings, read};
use memchr::{memchr, memmem, memrchr};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_node_util::words::{Word, Words};
use quire_vfs::shim::report;
use std::io;
use std::path::Path;

/// The first keyword of each kind of write, after any `WITH` clause.
const VERBS: [&str; 4] = ["insert", "replace", "update", "delete"];
const CHUNK_BYTES: usize = 1 << 20;
/// A string that goes on for longer after a verb isn't buffered, and counts as a statement.
const MAX_STRING_BYTES: usize = 16 << 20;
/// No architecture has smaller pages.
const PAGE_BYTES: usize = 4096;

/// Called before a write to the WAL fails. Memory that can't be read may have the statement.
pub(super) fn kill_if_error_may_be_missed(notification: &Notification<'_>, pid: u32, database: &Path) {
    notification.yield_listener();
    if matches!(search_memory(notification.thread()), Ok(false)) {
        return;
    }
    report::log(&format!(
        "a transaction on {} has failed. Process {pid} is killed, as it uses RETURNING: its driver may drop that error, and \
         confirm a row that doesn't exist",
        database.display()
    ));
    // This fails only if the process has exited.
    let _ = kill(Pid::from_raw(pid as i32), Signal::SIGKILL);
}

/// Whether a thread's process has the text of a write with `RETURNING`.
fn search_memory(thread: u32) -> io::Result<bool> {
    let (mut search, mut buffer) = (Search::default(), vec![0; CHUNK_BYTES]);
    for mut rest in Mappings::of(thread)?.private_writable() {
        while !rest.is_empty() {
            let chunk = &mut buffer[..CHUNK_BYTES.min((rest.end - rest.start) as usize)];
            let len = match read(thread, rest.start, chunk) {
                Ok(len) if search.feed(&chunk[..len]) => return Ok(true),
                Ok(len) => len,
                // Another thread has unmapped this page meanwhile, so it doesn't hold a running statement.
                Err(error) if error.raw_os_error() == Some(Errno::EFAULT as i32) => PAGE_BYTES,
                Err(error) => return Err(error),
            };
            rest.start += len as u64;
        }
    }
    Ok(false)
}

/// A search through the C strings in a sequence of chunks.
#[derive(Default)]
struct Search {
    /// What the next chunk may complete to a statement, in lower case.
    text: Vec<u8>,
}

impl Search {
    /// Returns whether a statement is found.
    fn feed(&mut self, chunk: &[u8]) -> bool {
        self.text.extend(chunk.to_ascii_lowercase());
        let text = &self.text;
        let mut searched = 0;
        for keyword in memmem::find_iter(text, "returning") {
            if keyword < searched {
                continue;
            }
            let start = string_start(&text[..keyword]);
            searched = memchr(0, &text[keyword..]).map_or(text.len(), |nul| keyword + nul);
            // Whatever precedes a string may be a letter, so a verb needn't begin a word.
            let string = &text[start..searched];
            if find_verbs(string).any(|verb| is_write_with_returning(&string[verb..])) {
                return true;
            }
        }
        let last = string_start(text);
        let partial_verb = text.len().saturating_sub("replace".len());
        let kept = find_verbs(&text[last..]).min().map_or(last.max(partial_verb), |verb| last + verb);
        self.text.drain(..kept);
        self.text.len() > MAX_STRING_BYTES
    }
}

/// Where the last string of a text begins.
fn string_start(text: &[u8]) -> usize {
    memrchr(0, text).map_or(0, |nul| nul + 1)
}

fn find_verbs(text: &[u8]) -> impl Iterator<Item = usize> {
    VERBS.iter().flat_map(move |verb| memmem::find_iter(text, verb.as_bytes()))
}

fn is_write_with_returning(sql: &[u8]) -> bool {
    use Word::{Plain, Quoted, Symbol};
    let head: Vec<_> = Words(sql).take(3).collect();
    let is_write = matches!(
        head[..],
        [Plain(b"insert" | b"replace"), Plain(b"into"), _]
            | [Plain(b"insert" | b"update"), Plain(b"or"), Plain(b"abort" | b"fail" | b"ignore" | b"replace" | b"rollback")]
            | [Plain(b"delete"), Plain(b"from"), _]
            | [Plain(b"update"), _, Plain(b"set" | b"as" | b"indexed" | b"not") | Symbol(b'.')]
            // A name with a doubled quote.
            | [Plain(b"update"), Quoted(_), Quoted(_)]
    );
    is_write && Words(sql).take_while(|word| *word != Symbol(b';')).any(|word| word.is("returning"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finds(memory: &str, chunk_bytes: usize) -> bool {
        let mut search = Search::default();
        memory.as_bytes().chunks(chunk_bytes).any(|chunk| search.feed(chunk))
    }

    #[test]
    fn each_kind_of_write_is_found_across_chunks() {
        for sql in [
            "INSERT INTO t VALUES (?) RETURNING id",
            "insert /* or not */ or ignore\ninto t default values returning *",
            "Replace Into\"t\"Values(1)Returning(a)",
            "WITH old AS (SELECT 1) DELETE FROM t WHERE id IN old RETURNING id",
            "UPDATE t SET n = n + 1 RETURNING n",
            "UPDATE OR FAIL main.t SET (a, b) = ('it''s', 2) RETURNING a",
            "UPDATE \"a\"\"b\" AS t SET n = 1 RETURNING n",
        ] {
            let memory = format!("returning\0x{sql}\0insert into\0");
            assert!((1..=memory.len()).all(|chunk_bytes| finds(&memory, chunk_bytes)), "{sql}");
        }
    }

    #[test]
    fn other_strings_are_no_statement() {
        for memory in [
            "INSERT INTO t VALUES (1)\0RETURNING\0",
            "SELECT 'returning' FROM t; DELETE FROM t\0",
            "INSERT INTO t VALUES ('returning')\0",
            "Insert the card into the slot before returning it.\0",
            // SQLite's table of keywords, which a program in pure Go has in writable memory.
            "DELETEMPORARYINSERTINTOFFSETUPDATEFROMRETURNINGRIGHT\0",
        ] {
            assert!(!finds(memory, 1) && !finds(memory, memory.len()), "{memory}");
        }
    }

    #[test]
    fn a_string_that_is_too_long_to_buffer_counts_only_after_a_verb() {
        for (start, counts) in [("insert", true), ("select", false)] {
            let mut text = start.as_bytes().to_vec();
            text.resize(MAX_STRING_BYTES, b' ');
            assert_eq!(Search { text }.feed(b"x"), counts);
        }
    }
}
