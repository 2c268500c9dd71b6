//! Point-in-time reads (`at=` in the URI). The node fetches the pages from its archive.

use super::client::{ClientError, RESPONSE_GRACE_PERIOD, Wire, exchange};
use super::proto::{HistoricalState, MAX_PAGE, Request, Response};
use crate::format::PageNo;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long the node may take to find the state or to read a page. The archive may be remote.
const ARCHIVE_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection that reads a database as of a point in time.
#[derive(Debug)]
pub struct HistoricalGate {
    socket: PathBuf,
    name: String,
    state: HistoricalState,
    wire: Option<Wire>,
    pid: u32,
    /// The most recently read page, cached because SQLite reads page 1 in several calls.
    last: Option<(PageNo, Vec<u8>)>,
}

fn unexpected_response(socket: &Path, response: &Response) -> ClientError {
    let reason = format!("{response:?} in response to a point-in-time request");
    ClientError::Protocol { path: socket.to_owned(), reason }
}

fn connect(socket: &Path, name: &str, at: &str) -> Result<(Wire, HistoricalState), ClientError> {
    let deadline = Instant::now() + ARCHIVE_READ_TIMEOUT + RESPONSE_GRACE_PERIOD;
    let mut wire = Wire::connect(socket, MAX_PAGE, deadline)
        .map_err(|error| ClientError::Connect { path: socket.to_owned(), error })?;
    let wait_ms = ARCHIVE_READ_TIMEOUT.as_millis() as u32;
    let request = Request::Historical { wait_ms, name: name.to_owned(), at: at.to_owned() };
    match exchange(&mut wire, socket, &request.encode(), deadline)? {
        Response::Historical(state) => Ok((wire, state)),
        Response::Refused(refusal) => Err(refusal.into()),
        other => Err(unexpected_response(socket, &other)),
    }
}

impl HistoricalGate {
    /// Opens a database as of the point in time `at`.
    pub fn open(socket: PathBuf, name: String, at: &str) -> Result<HistoricalGate, ClientError> {
        let (wire, state) = connect(&socket, &name, at)?;
        Ok(HistoricalGate { socket, name, state, wire: Some(wire), pid: std::process::id(), last: None })
    }

    /// The database's state at the requested point in time.
    pub fn state(&self) -> &HistoricalState {
        &self.state
    }

    /// The size of the database, in bytes.
    pub fn size(&self) -> u64 {
        u64::from(self.state.pages) * u64::from(self.state.page_size.get())
    }

    /// Reads a range of the database, which must lie within its size.
    pub fn read(&mut self, out: &mut [u8], offset: u64) -> Result<(), ClientError> {
        self.state.page_size.read(out, offset, |page, within, part| {
            let image = match self.last.take() {
                Some((last, image)) if last == page => image,
                _ => self.page(page)?,
            };
            part.copy_from_slice(&image[within..within + part.len()]);
            self.last = Some((page, image));
            Ok(())
        })
    }

    /// Fetches a page. Retries once on a new connection if the node has restarted.
    fn page(&mut self, page: PageNo) -> Result<Vec<u8>, ClientError> {
        let pid = std::process::id();
        if pid != self.pid {
            // This is a forked child: the connection belongs to the parent (`super::fork`).
            (self.wire, self.pid) = (None, pid);
        }
        let was_connected = self.wire.is_some();
        match self.request_page(page) {
            Err(error) if was_connected && error.is_node_down() => self.request_page(page),
            response => response,
        }
    }

    fn request_page(&mut self, page: PageNo) -> Result<Vec<u8>, ClientError> {
        let mut wire = match self.wire.take() {
            Some(wire) => wire,
            None => {
                let (wire, reopened) = connect(&self.socket, &self.name, &self.state.index.to_string())?;
                if (reopened.index, reopened.pages) != (self.state.index, self.state.pages) {
                    return Err(unexpected_response(&self.socket, &Response::Historical(reopened)));
                }
                wire
            }
        };
        let deadline = Instant::now() + ARCHIVE_READ_TIMEOUT + RESPONSE_GRACE_PERIOD;
        let response = exchange(&mut wire, &self.socket, &Request::Page { page }.encode(), deadline)?;
        let response = match response {
            Response::Page(image) if image.len() == self.state.page_size.bytes() => Ok(image),
            Response::Refused(refusal) => Err(refusal.into()),
            other => return Err(unexpected_response(&self.socket, &other)),
        };
        self.wire = Some(wire);
        response
    }
}
