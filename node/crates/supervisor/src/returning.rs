//! Kills a process that may miss the error of a commit.
//!
//! Outside a transaction, a statement with `RETURNING` can commit in `sqlite3_reset`, whose result most drivers ignore. Its
//! system calls are the same as those of any other commit. But SQLite keeps the text of each prepared statement, as a C
//! string on the heap. So a process whose memory has no such text runs no such statement, and gets the error.
//!
//! The search errs only towards finding one: it accepts any text with the keywords in the right order.

use super::notification::Notification;
use super::process::{Mappings, read};
use memchr::{memmem, memrchr};
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use quire_vfs::shim::report;
use std::io;
use std::path::Path;

/// The keywords that precede `RETURNING` in each kind of statement.
const WRITES: [&[&str]; 4] =
    [&["insert", "into"], &["replace", "into"], &["delete", "from"], &["update", "set", "="]];
const CHUNK_BYTES: usize = 1 << 20;
/// A longer string isn't buffered, and counts as a statement.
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
    /// The last string so far, in lower case. The next chunk may continue it.
    text: Vec<u8>,
}

impl Search {
    /// Returns whether a statement is found.
    fn feed(&mut self, chunk: &[u8]) -> bool {
        self.text.extend(chunk.to_ascii_lowercase());
        let text = &self.text;
        let string_start = |end: usize| memrchr(0, &text[..end]).map_or(0, |nul| nul + 1);
        if memmem::find_iter(text, "returning").any(|at| is_write(&text[string_start(at)..at])) {
            return true;
        }
        let last = string_start(text.len());
        self.text.drain(..last);
        self.text.len() > MAX_STRING_BYTES
    }
}

fn is_write(text: &[u8]) -> bool {
    let after = |rest: usize, keyword: &&str| {
        Some(rest + memmem::find(&text[rest..], keyword.as_bytes())? + keyword.len())
    };
    WRITES.iter().any(|keywords| keywords.iter().try_fold(0, after).is_some())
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
            "Updates the set, returning its size.\0",
        ] {
            assert!(!finds(memory, 1) && !finds(memory, memory.len()), "{memory}");
        }
    }

    #[test]
    fn a_string_that_is_too_long_to_buffer_counts() {
        let mut search = Search { text: vec![b'x'; MAX_STRING_BYTES] };
        assert!(search.feed(b"x"));
    }
}
