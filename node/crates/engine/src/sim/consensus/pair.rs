//! The calls that change the voters of a pair. They mirror `membership.rs` and `witness.rs` of `quire-raft`, with a
//! delay wherever those wait for openraft's core.

use super::RaftHandle;
use crate::runtime::clock;
use crate::runtime::consensus::{RaftLeadership as _, RaftWitness};
use crate::sim::raft::{Output, Replica, Role};
use crate::sim::witness::Milestone;
use crate::sim::{Rule, Visit, is_broken};
use futures_util::future::BoxFuture;
use quire_raft::{LogEnd, LogPosition, NodeId, RaftError};
use std::time::Duration;
use tokio::time::sleep;

/// As in `quire-raft`.
const MAX_CAUGHT_UP_LAG: u64 = 128;

impl RaftHandle {
    /// Promotes or demotes a member. A membership with two voters is closed first.
    pub(super) async fn set_voter(&self, id: NodeId, is_voter: bool) -> Result<(), RaftError> {
        if !self.world.profile.is_pair {
            return self.refuse_change(&format!("change the vote of node {id}")).await;
        }
        self.read_barrier(2 * self.liveness_timeout()).await?;
        let status = self.status();
        if status.voters.contains(&id) == is_voter {
            return Ok(());
        }
        let mut membership = status.membership.expect("a membership");
        if is_voter {
            let (matched, last) = (status.replication.get(&id).copied(), status.last_log_index.unwrap_or(0));
            if matched.is_none_or(|matched| matched == 0 || matched + MAX_CAUGHT_UP_LAG < last) {
                return Err(RaftError::NotCaughtUp { node: id, matched, last });
            }
            return self.commit_voters(self.world.nodes(), membership, Milestone::Promotion).await.map(drop);
        }
        assert_ne!(id, self.id, "only a follower lends its vote");
        if !is_broken(Rule::Close) {
            membership = self.commit_voters(self.world.nodes(), membership, Milestone::Repeat).await?;
        }
        self.commit_voters(vec![self.id], membership, Milestone::Demotion).await?;
        self.world.saw(Visit::LentVote);
        Ok(())
    }

    async fn commit_voters(
        &self,
        voters: Vec<NodeId>,
        last: LogPosition,
        milestone: Milestone,
    ) -> Result<LogPosition, RaftError> {
        let world = self.world.clone();
        let propose = move |replica: &mut Replica| {
            replica
                .propose_voters(&voters, last, clock::now())
                .inspect(|_| world.reach(replica.id, milestone))
        };
        self.submit(propose, None, None).await.map_err(RaftError::from)
    }

    /// A long delay here is what a frozen process looks like to the rules.
    async fn wait_for_core(&self) {
        let slow = 2 * self.world.rates().slow;
        sleep(self.world.rng(|rng| if rng.chance(slow) { rng.millis(2, 1500) } else { rng.micros(1, 1500) }))
            .await;
    }

    /// Lets the core make a change that needs the disk. The change returns `None` if it is refused.
    async fn call_core(
        &self,
        change: impl FnOnce(&mut Replica) -> Option<Vec<Output>>,
    ) -> Result<(), RaftError> {
        self.wait_for_core().await;
        self.world.wait_for_disk(self.id).await;
        let outputs = self.member(|member| change(&mut member.replica));
        self.world.perform(self.id, outputs.ok_or_else(|| RaftError::Refused("a higher vote".into()))?);
        Ok(())
    }
}

impl RaftWitness for RaftHandle {
    fn time_since_contact(&self) -> Option<Duration> {
        let contact = self.member(|member| match member.replica.role {
            Role::Leader => member.replica.quorum_acked(),
            _ => Some(member.replica.contact),
        });
        contact.map(clock::since)
    }

    fn repeat_membership(&self, last: LogPosition) -> BoxFuture<'_, Result<LogPosition, RaftError>> {
        Box::pin(async move {
            self.read_barrier(2 * self.liveness_timeout()).await?;
            match Vec::from_iter(self.status().voters) {
                voters if voters.len() == 2 => self.commit_voters(voters, last, Milestone::Repeat).await,
                _ => Err(RaftError::MembershipChanging("the membership is changing".into())),
            }
        })
    }

    fn sync_log(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async {
            self.world.wait_for_disk(self.id).await;
            Ok(())
        })
    }

    fn fence(&self) -> BoxFuture<'_, Result<u64, RaftError>> {
        Box::pin(async {
            self.wait_for_core().await;
            let term = self.status().term + 1;
            if !is_broken(Rule::Fence) {
                self.call_core(|replica| replica.fence(term)).await?;
            }
            self.world.reach(self.id, Milestone::Fence);
            Ok(term)
        })
    }

    fn log_end(&self) -> BoxFuture<'_, Result<LogEnd, RaftError>> {
        Box::pin(async {
            let last = self.member(|member| member.replica.log_end().last);
            self.wait_for_core().await;
            Ok(LogEnd { last, ..self.member(|member| member.replica.log_end()) })
        })
    }

    fn append_sole_voter(&self, term: u64, last: LogPosition) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(async move {
            let appended =
                self.call_core(|replica| replica.append_sole_voter(term, last, clock::now())).await;
            appended.inspect_err(|_| self.world.saw(Visit::RefusedTakeover))?;
            self.world.reach(self.id, Milestone::Append);
            while self.member(|member| member.replica.synced <= last.index + 1) {
                sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        })
    }

    fn elect(&self) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(self.call_core(|replica| Some(self.world.rng(|rng| replica.elect(clock::now(), rng)))))
    }

    /// Fails the run, as no simulated cluster is ever restored or recovered.
    fn stop_diverged(&self, reason: String) -> BoxFuture<'_, ()> {
        Box::pin(async move { self.world.fail(format!("node {} stops: {reason}", self.id)) })
    }
}
