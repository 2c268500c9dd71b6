//! Reads the body of a backup. A node that fails in the middle of a dump tells the cause in a last line, which becomes
//! an error here.

use quire_node_server::backup::dump::{FAILURE_PREFIX, MAX_CAUSE_CHARS};
use std::io::{self, Read};
use ureq::{Body, http::Response};

/// Requests a dump. Its body must be read through [`checked`], as it ends normally even if the dump fails.
pub const PARAMETERS: &str = "fmt=sql&errorline";
/// Enough for the last line, and the line breaks around it. A character has 4 bytes at most.
const TAIL_BYTES: usize = FAILURE_PREFIX.len() + 4 * MAX_CAUSE_CHARS + 2;

/// The body of the response to the `/db/backup` request in `path`.
pub fn checked(path: &str, response: Response<Body>) -> Box<dyn Read> {
    let body = response.into_body().into_reader();
    if path.contains(PARAMETERS) { Box::new(DumpBody { body, tail: Vec::new() }) } else { Box::new(body) }
}

struct DumpBody<R> {
    body: R,
    /// The last bytes that were read.
    tail: Vec<u8>,
}

impl<R> DumpBody<R> {
    fn failure(&self) -> Option<String> {
        let last_line = self.tail.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
        Some(String::from_utf8_lossy(last_line.strip_prefix(FAILURE_PREFIX.as_bytes())?).into_owned())
    }
}

impl<R: Read> Read for DumpBody<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let n = self.body.read(buffer)?;
        if n == 0 && !buffer.is_empty() {
            return self.failure().map_or(Ok(0), |why| Err(io::Error::other(why)));
        }
        self.tail.extend_from_slice(&buffer[n.saturating_sub(TAIL_BYTES)..n]);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
        Ok(n)
    }
}
