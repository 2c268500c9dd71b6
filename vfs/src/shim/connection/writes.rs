//! Writes to the WAL and to the main file: which are captured, which commit, and which are refused.

use super::{Connection, Verdict};
use crate::capture::Action;
use crate::pace::Pace;
use crate::shim::caller::Caller;
use crate::shim::ffi::*;
use crate::shim::host::HostFile;
use std::ffi::c_int;

impl Connection {
    /// `xWrite` on the WAL. The second half of a commit frame blocks until the outcome is known.
    pub(in crate::shim) fn wal_write(
        &mut self,
        wal: HostFile,
        data: &[u8],
        offset: u64,
        caller: &Caller<'_>,
    ) -> c_int {
        if self.pipelined.is_some() {
            return self.write_private_wal(data, offset, caller).err().unwrap_or(SQLITE_OK);
        }
        match self.check_wal_length(wal, offset).and_then(|()| self.capture_write(offset, data)) {
            Ok(action) => self.perform_wal_write(wal, action, data, offset),
            Err(code) => code,
        }
    }

    /// Refuses a write beyond the end of a truncated WAL. It would restore the file's length, and the lost frames would
    /// read as zeros. [`Pages::encode`](crate::shim::pages::Pages::encode) detects a truncation between this check and the write.
    ///
    /// Reads a byte rather than call `xFileSize`. Since Linux 6.13, a write after `fstat` advances the timestamps of all
    /// files, so the next sync of a log on this machine may have to write its inode too.
    fn check_wal_length(&self, wal: HostFile, offset: u64) -> Result<(), c_int> {
        let needed = self.writer.as_ref().map_or(0, |writer| writer.capture.length_before(offset));
        match needed.checked_sub(1).map_or(SQLITE_OK, |last| wal.read(&mut [0], last)) {
            SQLITE_OK => return Ok(()),
            _ if wal.file_size()? >= needed => return Err(SQLITE_IOERR_WRITE),
            _ => {}
        }
        self.log_refusal(
            SQLITE_IOERR_WRITE,
            "a write to a WAL that another program has truncated; retry the transaction",
        );
        Err(SQLITE_IOERR_WRITE)
    }

    /// Passes a write to the WAL to [`Capture::write`](crate::capture::Capture::write).
    pub(super) fn capture_write(&mut self, offset: u64, data: &[u8]) -> Result<Action, c_int> {
        let captured = match &mut self.writer {
            Some(writer) => {
                writer.capture.write(offset, data).map_err(|error| format!("a write to the WAL: {error}"))
            }
            None => Err("a write to the WAL without the node's grant".to_owned()),
        };
        captured.map_err(|why| {
            self.log_refusal(SQLITE_IOERR_WRITE, &why);
            SQLITE_IOERR_WRITE
        })
    }

    /// Classifies a WAL write of a SQLite in another process. Returns `None` if that process may do the write itself;
    /// otherwise the caller passes the action to [`Connection::perform_wal_write`].
    pub fn classify_wal_write(
        &mut self,
        wal: HostFile,
        offset: u64,
        data: &[u8],
    ) -> Result<Option<Action>, c_int> {
        self.check_wal_length(wal, offset)?;
        let (action, len) = (self.capture_write(offset, data)?, data.len());
        let pace = self.writer.as_mut().map(|writer| &mut writer.pace);
        match pace.filter(|pace| action == Action::Forward && offset != 0 && !pace.is_due(len)) {
            Some(pace) => pace.record_write(len, || Ok(())).map(|()| None),
            None => Ok(Some(action)),
        }
    }

    /// Carries out the action for a write to the WAL.
    pub fn perform_wal_write(&mut self, wal: HostFile, action: Action, data: &[u8], offset: u64) -> c_int {
        match action {
            Action::Forward => {
                let pace = self.writer.as_mut().map_or(&mut self.pace, |writer| &mut writer.pace);
                match write_paced(pace, wal, data, offset) {
                    // The header of a restarted WAL is synced, so that a power cut can't leave new frames after the old
                    // header.
                    SQLITE_OK if offset == 0 => wal.sync(SQLITE_SYNC_NORMAL),
                    code => code,
                }
            }
            Action::Hold => SQLITE_OK,
            // The page is written first, so that a full disk is noticed before anything is proposed.
            Action::Commit(commit) => match wal.write(data, offset) {
                SQLITE_OK => self.commit(wal, &commit).err().unwrap_or(SQLITE_OK),
                code => code,
            },
            Action::HoldAndCommit(commit) => self.commit(wal, &commit).err().unwrap_or(SQLITE_OK),
        }
    }

    /// `xTruncate` on the WAL: SQLite truncates it after a commit or a checkpoint that has restarted it.
    pub fn wal_truncate(&self) -> Verdict {
        if self.pipelined.is_some() {
            return Verdict::Return(SQLITE_OK); // The call refers to the private WAL.
        }
        if self.writer.is_some() || self.is_checkpointer() {
            return Verdict::Forward;
        }
        self.log_refusal(SQLITE_IOERR_TRUNCATE, "to truncate the WAL without the node's grant");
        Verdict::Return(SQLITE_IOERR_TRUNCATE)
    }

    /// `xWrite` on the main file.
    pub fn main_write(&mut self, main: HostFile, data: &[u8], offset: u64) -> c_int {
        match self.check_main_write() {
            Verdict::Forward => write_paced(&mut self.pace, main, data, offset),
            Verdict::Return(code) => code,
        }
    }

    /// `xWrite` or `xTruncate` on the main file: only the node's checkpointer writes there.
    pub fn check_main_write(&self) -> Verdict {
        if self.is_checkpointer() {
            return Verdict::Forward;
        }
        self.log_refusal(SQLITE_IOERR_WRITE, "a write to the database file: only its node writes it");
        Verdict::Return(SQLITE_IOERR_WRITE)
    }
}

/// Writes to a file, with pacing ([`crate::pace`]).
fn write_paced(pace: &mut Pace, file: HostFile, data: &[u8], offset: u64) -> c_int {
    match file.write(data, offset) {
        SQLITE_OK => {
            let sync = || match file.sync(SQLITE_SYNC_NORMAL) {
                SQLITE_OK => Ok(()),
                code => Err(code),
            };
            pace.record_write(data.len(), sync).err().unwrap_or(SQLITE_OK)
        }
        code => code,
    }
}
