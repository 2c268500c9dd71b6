//! Sends a captured transaction to the node, and reports its outcome.
//!
//! If the leader changes, the node refuses what is undecided, and the transaction is sent again from the WAL. Each attempt
//! has its own id, so a refused id never commits, whoever has asked about it. An attempt follows only a definite refusal,
//! and all have the same base, so at most one takes effect.

use super::Connection;
use crate::capture::Commit;
use crate::fault;
use crate::format::transaction::TxnId;
use crate::gate::Grant;
use crate::gate::proto::{Decided, Outcome, WalTarget};
use crate::shim::ffi::{SQLITE_IOERR, SQLITE_IOERR_WRITE, SQLITE_OK};
use crate::shim::host::HostFile;
use crate::shim::pages::{Failure, Pages};
use std::ffi::c_int;
use std::time::Instant;

/// The most attempts for one transaction. Each needs another leader, so this ends a commit that causes elections.
const MAX_ATTEMPTS: u32 = 8;

impl Connection {
    /// Proposes the captured transaction. Once it has committed, writes the held commit frame header to the WAL.
    pub(super) fn commit(&mut self, wal: HostFile, commit: &Commit) -> Result<(), c_int> {
        let grant = self.writer.as_ref().ok_or(SQLITE_IOERR_WRITE)?.grant;
        let target = WalTarget { salts: commit.salts, frame: commit.frame };
        self.send_transaction(
            grant,
            commit,
            |_, out, offset| wal.read(out, offset),
            |connection, id, message| Ok(connection.gate.commit(&grant, id, target, message).into()),
        )?;
        let held = self.writer.as_mut().and_then(|writer| writer.capture.take_held());
        let code = held.map_or(SQLITE_IOERR_WRITE, |(offset, header)| wal.write(&header, offset));
        fault::point("commit.framed");
        if code == SQLITE_OK { Ok(()) } else { Err(code) }
    }

    /// Sends a transaction until it has committed, or can't be resumed. `read` loads its pages from WAL offsets, and
    /// `finish` sends its last message. Returns the id and the outcome of the attempt that has committed.
    pub(super) fn send_transaction(
        &mut self,
        grant: Grant,
        commit: &Commit,
        read: impl Fn(&Connection, &mut [u8], u64) -> c_int,
        finish: impl Fn(&mut Connection, TxnId, Vec<u8>) -> Result<Decided, c_int>,
    ) -> Result<(TxnId, Decided), c_int> {
        let mut attempts = 1;
        loop {
            let (id, sent_at, mut decided) = self.send_attempt(grant, commit, &read, &finish)?;
            if let Outcome::Refused(why) = &mut decided.outcome {
                let wait = self.gate.info().commit_deadline.saturating_sub(sent_at.elapsed());
                let may_resume = attempts < MAX_ATTEMPTS && !wait.is_zero() && self.is_current();
                match may_resume.then(|| self.gate.resume(&grant, wait)).flatten() {
                    Some(Ok(())) => {
                        attempts += 1;
                        continue;
                    }
                    Some(Err(refusal)) => why.push_str(&format!("; {refusal}")),
                    None => {}
                }
            }
            self.check_outcome(grant, id, decided.outcome.clone())?;
            // SQLite never writes the lock page, which only large databases have.
            self.has_rewritten |= commit.pages.len() as u32 >= commit.db_size - commit.db_size / 1024;
            return Ok((id, decided));
        }
    }

    /// Sends a transaction under a new id, in parts if it doesn't fit into one message. Returns that id, when the last
    /// message was sent, and the response to it.
    fn send_attempt(
        &mut self,
        grant: Grant,
        commit: &Commit,
        read: &impl Fn(&Connection, &mut [u8], u64) -> c_int,
        finish: &impl Fn(&mut Connection, TxnId, Vec<u8>) -> Result<Decided, c_int>,
    ) -> Result<(TxnId, Instant, Decided), c_int> {
        fault::point("commit.begin");
        let mut id = TxnId::default();
        getrandom::fill(&mut id.0).map_err(|error| {
            self.log_not_proposed(&(SQLITE_IOERR, format!("can't generate a transaction id: {error}")))
        })?;
        let id = id.with_requests(self.gate.requests());
        let pages = Pages::gather(id, self.gate.info(), grant.pages, commit)
            .map_err(|failure| self.log_not_proposed(&failure))?;
        let encode = |connection: &Connection, n: usize| {
            let message = pages.encode(n, |out, offset| read(connection, out, offset));
            message.map_err(|failure| connection.log_not_proposed(&failure))
        };
        let parts = pages.parts();
        for n in 0..parts {
            let (message, sent_at) = (encode(self, n)?, Instant::now());
            if let Err(why) = self.gate.part(&grant, message) {
                return Ok((id, sent_at, Outcome::Refused(format!("part {n} of {parts}: {why}")).into()));
            }
            fault::point("part.taken");
        }
        let message = encode(self, parts)?;
        Ok((id, Instant::now(), finish(self, id, message)?))
    }

    pub(super) fn log_not_proposed(&self, (code, why): &Failure) -> c_int {
        self.log(*code, &format!("commit to {} not proposed: {why}", self.gate.info().name));
        *code
    }

    /// Records a commit, or logs why the transaction was refused or its outcome is unknown.
    pub(super) fn check_outcome(
        &mut self,
        Grant { base, .. }: Grant,
        id: TxnId,
        outcome: Outcome,
    ) -> Result<(), c_int> {
        let name = &self.gate.info().name;
        let text = match outcome {
            Outcome::Committed(index) => {
                fault::point("commit.decided");
                self.reads.record_commit(index);
                self.checkpoint_requests.record_commit();
                return Ok(());
            }
            Outcome::Refused(why) => format!("transaction {id} on {name} refused: {why}"),
            Outcome::Unknown(why) => format!(
                "outcome of transaction {id} on {name} unknown: {why}; `quire tx {id} --db {name} --base {base}` \
                 shows whether it committed"
            ),
        };
        self.log(SQLITE_IOERR_WRITE, &text);
        Err(SQLITE_IOERR_WRITE)
    }
}
