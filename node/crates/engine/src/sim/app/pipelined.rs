//! The transactions of an app whose commits are pipelined. It writes no file.

use super::{App, End, LEASE_WAIT_TIMEOUT, RESPONSE_GRACE_PERIOD, Via};
use crate::sim::Visit;
use crate::sim::files::Files;
use crate::sim::ledger::Content;
use crate::sim::world::note;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::gate::Grant;
use quire_vfs::gate::proto::{Outcome, Overlap, Request, Response, Turn};
use tokio::io::DuplexStream;

impl App {
    /// One transaction. True if it succeeded.
    pub(super) async fn transact_pipelined(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
    ) -> Result<bool, End> {
        let start = self.start();
        let reads_first = self.world.rng(|rng| rng.chance(200));
        let turn = self.begin(stream, reads_first).await?;
        self.step().await?;
        let snapshot = wal_index::read_header(files.holder.region(0).unwrap());
        let Some(snapshot) = snapshot.filter(|header| turn.covers(&files.holder, header)) else {
            return self.release(stream, files, turn.token, false).await.map(|()| false);
        };
        let read = |page| {
            turn.undecided.get(page).map_or_else(|| files.read(page, snapshot.max_frame), <[u8]>::to_vec)
        };
        let seen = Content::read(read, turn.pages);
        let written = self.write(read, turn.pages, &seen);
        let dependency = turn.tip.filter(|_| !turn.is_published);

        let rolls_back = self.world.rng(|rng| rng.chance(100));
        if rolls_back {
            self.release(stream, files, turn.token, false).await?;
        }
        let mut has_read_committed = dependency.is_none();
        if let Some(id) = dependency.filter(|_| rolls_back || reads_first) {
            has_read_committed = self.await_dependency(stream, files, turn.base, id).await?;
        }
        if has_read_committed {
            self.world.checker.saw(self.name, &seen.ids, &self.world);
        }
        if rolls_back {
            return Ok(false);
        }
        let mut grant = Grant { token: turn.token, base: turn.base, pages: turn.pages };
        if reads_first {
            let confirmed = self.begin(stream, false).await?;
            grant = Grant { token: confirmed.token, base: confirmed.base, pages: confirmed.pages };
            let is_current = turn.tip.is_some() && turn.tip == confirmed.tip
                || turn.is_published && confirmed.is_published && confirmed.header == snapshot;
            if !is_current {
                return self.release(stream, files, grant.token, false).await.map(|()| false);
            }
        }
        let token = grant.token;
        self.step().await?;
        let Some(written) = written else {
            let is_current = self.confirm(stream, files, token, start).await?;
            if let Some(id) = dependency.filter(|_| !reads_first) {
                has_read_committed = self.await_dependency(stream, files, turn.base, id).await?;
            }
            if is_current && has_read_committed {
                self.end_unchanged(start.least, &seen);
            }
            return Ok(is_current && has_read_committed);
        };
        note!(self.world, "app {}.{}: {} is on {dependency:?}", self.node, self.slot, written.id);
        let outcome = self.send(stream, files, (&written, &seen), (grant, start), Via::Submit).await?;
        match (&outcome, dependency) {
            (Outcome::Committed(_), Some(_)) => self.world.saw(Visit::CommittedOnTip),
            (Outcome::Refused(_), Some(_)) => self.world.saw(Visit::RefusedOnTip),
            _ => {}
        }
        if !matches!(outcome, Outcome::Committed(_)) {
            return self.release(stream, files, token, false).await.map(|()| false);
        }
        self.world.checker.saw(self.name, &seen.ids, &self.world);
        Ok(true)
    }

    /// Waits for the undecided transaction that a turn began on. True if it has committed.
    async fn await_dependency(
        &self,
        stream: &mut DuplexStream,
        files: &Files,
        base: u64,
        id: TxnId,
    ) -> Result<bool, End> {
        let query = Request::Await { base, id }.encode();
        let outcome = self.exchange(stream, files, &query, &query).await?;
        match outcome {
            Outcome::Committed(index) => self.world.checker.record_query(id, self.node, Some(index)),
            Outcome::Refused(_) => self.world.checker.record_query(id, self.node, None),
            Outcome::Unknown(_) => {}
        }
        Ok(matches!(outcome, Outcome::Committed(_)))
    }

    async fn begin(&self, stream: &mut DuplexStream, reserves: bool) -> Result<Turn, End> {
        let overlap = if self.world.rng(|rng| rng.chance(950)) { Overlap::Always } else { Overlap::Never };
        let begin =
            Request::Begin { wait_ms: LEASE_WAIT_TIMEOUT.as_millis() as u32, reserves, overlap }.encode();
        match self.request(stream, &begin, LEASE_WAIT_TIMEOUT + RESPONSE_GRACE_PERIOD, "Begin").await? {
            Response::Turn(turn) => Ok(turn),
            Response::Refused(refusal) => Err(End::Refused(refusal.code)),
            other => self.unexpected("Begin", &other),
        }
    }
}
