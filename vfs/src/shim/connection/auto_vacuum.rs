//! `PRAGMA auto_vacuum` in a new database. SQLite accepts it only until page 1 exists, and a replicated database has that
//! page from its creation. So while nothing has changed the database, the VFS commits the page 1 that SQLite would have
//! written. It does so as a pipelined commit, which needs no WAL. SQLite finds the mode when it next reads the page.

use super::Connection;
use super::pipelined::pipeline;
use crate::capture::Commit;
use crate::format::checksum::PageHashes;
use crate::format::database::{self, AutoVacuum};
use crate::format::wal::{FRAME_HEADER_SIZE, Salts};
use crate::format::{FrameNo, PageNo};
use crate::gate::Grant;
use crate::gate::proto::{Outcome, Overlap, Refusal, RefusalCode};
use crate::shim::ffi::{SQLITE_IOERR_WRITE, SQLITE_OK};
use crate::shim::host::HostFile;
use xxhash_rust::xxh3::xxh3_64;

impl Connection {
    /// Sets the mode if the database is as it was created. As in SQLite, that has no effect inside a transaction.
    pub(in crate::shim) fn init_auto_vacuum(
        &mut self,
        main: HostFile,
        mode: AutoVacuum,
    ) -> Result<(), Refusal> {
        // Drivers repeat the pragma on each connection, also while the node is down.
        let page_size = self.gate.info().page_size;
        let has_grown = main.file_size().is_ok_and(|size| size > u64::from(page_size.get()));
        let can_write = self.read_locks == 0 && !self.is_read_only && self.gate.pipeline().is_some();
        if has_grown || !can_write || !self.is_as_created()? {
            return Ok(());
        }
        let wait = self.gate.info().commit_deadline;
        let grant = pipeline(&mut *self.gate)?.begin(wait, false, Overlap::Never)?.grant();
        // Another writer may have come first.
        match self.is_as_created() {
            Ok(true) => self.commit_auto_vacuum(grant, mode),
            other => {
                self.gate.release(grant, false);
                other.map(drop)
            }
        }
    }

    fn is_as_created(&mut self) -> Result<bool, Refusal> {
        let page_size = self.gate.info().page_size;
        let mut hashes = PageHashes::new(page_size);
        hashes.apply(&PageHashes::delta(1, [(PageNo(1), &*database::empty_database(page_size))]));
        Ok(self.gate.status()?.checksum == hashes.checksum().to_string())
    }

    fn commit_auto_vacuum(&mut self, grant: Grant, mode: AutoVacuum) -> Result<(), Refusal> {
        let mut page = database::empty_database(self.gate.info().page_size);
        mode.write_to(&mut page);
        let frame = FrameNo(1);
        let commit = Commit {
            pages: vec![(PageNo(1), frame)],
            db_size: 1,
            frame,
            salts: Salts::default(),
            hashes: [(frame, xxh3_64(&page))].into(),
        };
        let read = |_: &Connection, out: &mut [u8], _| {
            out[FRAME_HEADER_SIZE..].copy_from_slice(&page);
            SQLITE_OK
        };
        let sent = self.send_transaction(grant, &commit, read, |connection, id, message| {
            let gate = pipeline(&mut *connection.gate).map_err(|_| SQLITE_IOERR_WRITE)?;
            Ok(gate
                .submit(&grant, id, true, message)
                .unwrap_or_else(|it| Outcome::Refused(it.message).into()))
        });
        if sent.is_err() {
            self.gate.release(grant, false);
            return Err(Refusal::new(RefusalCode::Unavailable, self.error()));
        }
        Ok(())
    }
}
