//! The nodes' logs: the product's log store, over a disk in memory. The simulated Raft ([`super::raft`]) is the
//! reference: after a crash, the store must have at least everything that it reported as synced.

use super::raft::{Entry, Output};
use super::violation::Violation;
use super::world::{Member, World, note};
use quire_raft::simulation::{Disk, Log};
use quire_raft::{Committed, Payload};

/// A disk with a log of one entry.
pub(super) fn with(id: u64, first: &Entry) -> Disk {
    let mut log = Log::open(&Disk::default(), id).expect("a new log");
    log.append(vec![committed(first)]).expect("a first entry");
    log.write().expect("a first entry on disk");
    log.crash(false, &mut |_| 0)
}

fn committed(entry: &Entry) -> Committed {
    Committed { position: entry.position, payload: entry.payload.clone() }
}

fn is_same(a: &Payload, b: &Payload) -> bool {
    match (a, b) {
        (Payload::Blank, Payload::Blank) => true,
        (Payload::Command(a), Payload::Command(b)) | (Payload::Membership(a), Payload::Membership(b)) => {
            a == b
        }
        _ => false,
    }
}

impl World {
    /// Passes a replica's changes to its log store: truncations, the vote, the commit position and new entries.
    pub(super) fn store(&self, id: u64, outputs: &[Output]) -> Result<(), Violation> {
        let mut inner = self.inner();
        let Some(member) = inner.members.get_mut(&id) else { return Ok(()) };
        let (Some(log), replica) = (&mut member.log, &member.replica) else { return Ok(()) };
        let failed = |error: std::io::Error| Violation::new(format!("its log failed: {error}"));
        for output in outputs {
            if let Output::Cut(next) = output {
                log.truncate(*next).map_err(failed)?;
            }
        }
        let vote = (replica.term, replica.voted.unwrap_or(0));
        if log.vote().unwrap_or_default() != vote {
            log.save_vote(vote.0, vote.1).map_err(failed)?;
        }
        let at = |index: u64| replica.log.get(index as usize).map(|entry| entry.position);
        log.commit(replica.commit.checked_sub(1).and_then(at)).map_err(failed)?;
        let new = &replica.log[log.range().1.min(replica.len()) as usize..];
        if !new.is_empty() {
            log.append(new.iter().map(committed).collect()).map_err(failed)?;
        }
        Ok(())
    }

    /// Crashes a node's log store; with `power`, as in a power cut.
    pub(super) fn leave(&self, member: &mut Member, power: bool) {
        let Some(log) = member.log.take() else { return };
        for violation in log.violations() {
            self.fail(violation);
        }
        member.disk = log.crash(power, &mut |n| self.rng(|rng| rng.below(n)));
    }

    /// Opens a node's log, and checks its content against the simulated Raft.
    pub(super) fn recover(&self, id: u64, member: &mut Member, all: &[Entry]) -> Result<(), Violation> {
        // Sometimes the node crashes again while it opens the log.
        while self.rng(|rng| rng.chance(150)) {
            let power = self.rng(|rng| rng.chance(500));
            member.disk = Log::open_and_crash(&member.disk, id, power, &mut |n| self.rng(|rng| rng.below(n)))
                .map_err(Violation::new)?;
        }
        let mut log = Log::open(&member.disk, id).map_err(Violation::new)?;
        let mut range = log.range();
        if range.1 < member.ahead {
            // A snapshot was installed, and the log had yet to learn of it.
            let all = all
                .get(..member.ahead as usize)
                .ok_or_else(|| Violation::new("a snapshot covers uncommitted entries"))?
                .to_vec();
            let last = all.last().ok_or_else(|| Violation::new("an empty snapshot"))?.position;
            log.skip(last).map_err(|error| Violation::new(format!("its log failed: {error}")))?;
            member.replica.install(all);
            range = log.range();
        }
        let replica = &member.replica;
        let (first, next) = range;
        if next < replica.synced || next > replica.len() {
            let (synced, all) = (replica.synced, replica.len());
            return Err(Violation::new(format!(
                "its log has {next} entries; {all} were written, {synced} synced: LOST"
            )));
        }
        if first > member.durable {
            return Err(Violation::new(format!(
                "its log begins with {first}, its databases have {} entries",
                member.durable
            )));
        }
        let vote = (replica.term, replica.voted.unwrap_or(0));
        if log.vote().unwrap_or_default() != vote {
            return Err(Violation::new(format!("its log lost the vote {vote:?}: {:?}", log.vote())));
        }
        let found = log
            .read(first, next)
            .map_err(|error| Violation::new(format!("its log can't be read: {error}")))?;
        if found.len() as u64 != next - first {
            return Err(Violation::new(format!(
                "its log has {} of the entries {first}..{next}",
                found.len()
            )));
        }
        for (found, entry) in found.iter().zip(&replica.log[first as usize..]) {
            if found.position != entry.position || !is_same(&found.payload, &entry.payload) {
                return Err(Violation::new(format!(
                    "its log has {} where {} was written",
                    found.position, entry.position
                )));
            }
        }
        let commit = log.committed().map_or(0, |at| at.index + 1);
        if commit > replica.commit.max(first) {
            return Err(Violation::new(format!(
                "its log records that {commit} entries are committed; {} were",
                replica.commit
            )));
        }
        note!(self, "node {id}: its log has the entries {first}..{next}, of which {commit} are committed");
        member.replica.recover(next, commit);
        member.replica.first = first;
        member.log = Some(log);
        Ok(())
    }

    /// Reopens and checks the logs of all nodes, which must be down.
    pub(super) fn check_logs(&self) {
        let (mut found, all) = (Vec::new(), self.first(u64::MAX));
        for (id, member) in &mut self.inner().members {
            found.extend(self.recover(*id, member, &all).err().map(|why| format!("node {id}: {why}")));
        }
        found.into_iter().for_each(|why| self.fail(why));
    }

    /// Runs a log's idle work.
    pub(super) fn run_idle(&self, id: u64) {
        if let Some(log) = self.inner().members.get_mut(&id).and_then(|member| member.log.as_mut()) {
            log.run_idle();
        }
    }

    /// Purges a node's log. Its databases must have these entries in their files.
    pub(super) fn purge(&self, id: u64, upto: u64) {
        let Some(live) = self.live(id) else { return };
        let durable = live.machine.durable_position().map_or(0, |at| at.index + 1);
        if upto >= durable {
            return self.fail(format!("node {id} purges entry {upto}; its databases have {durable} entries"));
        }
        let mut inner = self.inner();
        let Some(member) = inner.members.get_mut(&id) else { return };
        member.durable = member.durable.max(durable);
        let Some(log) = &mut member.log else { return };
        let purged = log.purge(upto);
        member.replica.first = log.range().0;
        let first = member.replica.first;
        drop(inner);
        match purged {
            Ok(()) => note!(self, "node {id}: its log begins with {first}"),
            Err(error) => self.fail(format!("node {id}: its log failed: {error}")),
        }
    }
}
