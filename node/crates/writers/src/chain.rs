//! The pipelined transactions of this node, from their submission until they are published or have failed. Each builds
//! on its predecessor, so if a transaction fails, all later ones fail too.
//!
//! As in `pending`, outcomes come from the log, and a refusal requires proof. A transaction that a new leader's log lacks
//! isn't refused while the shared lease can be reacquired (`resume`). A lease of a later term on the chain's base proves
//! that no earlier proposal has taken effect or ever will, so all undecided transactions are then proposed again.

use super::deadlines::Undecided;
use super::{Route, Transition, WriteAction, WritePath};
use quire_node_core::command::TransactionHead;
use quire_node_core::head::Rejection;
use quire_node_core::lease::Lease;
use quire_vfs::format::PageNo;
use quire_vfs::format::checksum::{DbChecksum, HashDelta};
use quire_vfs::format::transaction::{Transaction, TxnId};
use quire_vfs::gate::proto::{Decided, MAX_UNDECIDED_BYTES, Outcome, UndecidedPages};
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;
use tokio::sync::oneshot;

/// The maximum number of transactions in a chain. Each uses a stream to the leader.
pub(crate) const MAX_DEPTH: usize = 64;

/// One attempt to commit a pipelined transaction.
#[derive(Debug)]
pub struct LinkProposal {
    /// The header of the log entry. The lessor sets the base.
    pub head: TransactionHead,
    /// The lessor that the proposal is sent to.
    pub route: Route,
    /// The transaction's predecessor.
    pub link: LinkTo,
    /// Whether the lease was granted after the transaction began.
    pub is_resumed: bool,
    /// The next attempt, if a leader change loses this one. Once this is closed, there is none.
    pub retry: oneshot::Receiver<LinkProposal>,
}

/// What a pipelined transaction was written on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkTo {
    /// The head of a lease that covers only this transaction.
    SingleLease,
    /// The previous transaction under the shared lease; `None` means the lease's head.
    Shared(Option<TxnId>),
}

/// The unpublished transactions, oldest first.
#[derive(Debug, Default)]
pub(crate) struct UnpublishedChain {
    links: VecDeque<Link>,
    /// The last image of each page that these transactions have written.
    pages: BTreeMap<PageNo, WrittenPage>,
    /// The entry on which the first uncommitted transaction was written.
    base: u64,
    /// The last published transaction, and its log index.
    published: Option<(TxnId, u64)>,
}

#[derive(Debug)]
struct Link {
    id: TxnId,
    /// The lease of the latest proposal.
    lease: Lease,
    undecided: Undecided,
    /// The database's checksum after the transaction.
    checksum: DbChecksum,
    /// Receives the next proposal.
    retry: Option<oneshot::Sender<LinkProposal>>,
    /// The last committed entry when the transaction was submitted.
    base: u64,
    /// The transaction's log index, once it has committed.
    index: Option<u64>,
    db_size: u32,
    /// The number of pages that the transaction has written.
    page_count: usize,
    /// Whether the next transaction has to wait until this one is published.
    drains: bool,
    delta: Option<HashDelta>,
    /// The apps that await the outcome: the writer, and those whose transactions depend on this one.
    watchers: Vec<oneshot::Sender<Decided>>,
}

#[derive(Debug)]
struct WrittenPage {
    writer: TxnId,
    hash: u64,
    image: Box<[u8]>,
}

impl UnpublishedChain {
    pub(crate) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.links.len()
    }

    pub(crate) fn ids(&self) -> Vec<TxnId> {
        self.links.iter().map(|link| link.id).collect()
    }

    /// Whether a new transaction may begin on top of the chain.
    pub(crate) fn is_extensible(&self) -> bool {
        self.links.len() < MAX_DEPTH && self.links.back().is_none_or(|link| !link.drains)
    }

    /// The newest transaction that the tip includes, if it came from this chain. `last` is the replica's last applied
    /// entry.
    pub(crate) fn tip(&self, last: u64) -> Option<TxnId> {
        let published = self.published.filter(|(_, index)| *index == last);
        self.links.back().map(|link| link.id).or(published.map(|(id, _)| id))
    }

    /// The database's size in pages at the tip; `None` if the chain is empty.
    pub(crate) fn db_size(&self) -> Option<u32> {
        self.links.back().map(|link| link.db_size)
    }

    pub(crate) fn undecided_pages(&self) -> UndecidedPages {
        let mut undecided = UndecidedPages::default();
        self.pages.iter().for_each(|(number, page)| undecided.push(*number, &page.image));
        undecided
    }

    /// Appends a transaction that is about to be proposed under this lease.
    pub(crate) fn push(
        &mut self,
        txn: &Transaction<'_>,
        (delta, checksum): (HashDelta, DbChecksum),
        lease: Lease,
        drains: bool,
        now: Instant,
    ) -> oneshot::Receiver<Decided> {
        let base = lease.head;
        if self.links.is_empty() {
            self.base = base;
        }
        let id = txn.id();
        let bytes = (self.pages.len() + txn.page_count()) * txn.page_size().bytes();
        let drains = drains || bytes > MAX_UNDECIDED_BYTES;
        if !drains {
            for ((number, image), (_, hash)) in txn.pages().zip(delta.hashes()) {
                self.pages.insert(number, WrittenPage { writer: id, hash: *hash, image: image.into() });
            }
        }
        let (watcher, decided) = oneshot::channel();
        let (db_size, page_count) = (txn.db_size(), delta.hashes().len());
        let (delta, watchers) = (Some(delta), vec![watcher]);
        self.links.push_back(Link {
            id,
            lease,
            undecided: Undecided::since(now),
            checksum,
            retry: None,
            base,
            index: None,
            db_size,
            page_count,
            drains,
            delta,
            watchers,
        });
        decided
    }

    /// Whether all undecided transactions can be proposed again.
    pub(crate) fn can_retry(&self) -> bool {
        let is_awaited = |link: &Link| link.retry.as_ref().is_some_and(|retry| !retry.is_closed());
        self.links.iter().all(|link| link.index.is_some() || is_awaited(link))
    }

    /// The term of an undecided transaction's latest proposal.
    pub(crate) fn term_of(&self, id: TxnId) -> Option<u64> {
        self.undecided(id).map(|at| self.links[at].lease.term)
    }

    /// An undecided transaction, with the lease of its latest proposal.
    pub(crate) fn undecided_mut(&mut self, id: TxnId) -> Option<(&mut Undecided, Lease)> {
        let at = self.undecided(id)?;
        let link = &mut self.links[at];
        Some((&mut link.undecided, link.lease))
    }

    /// Whether `id` is an undecided transaction that must not commit on `base`: it isn't the next, or has another base.
    pub(crate) fn is_out_of_order(&self, id: TxnId, base: u64) -> bool {
        self.undecided(id).is_some_and(|at| Some(at) != self.first_undecided() || base != self.base)
    }

    /// The first transaction that hasn't committed.
    pub(crate) fn oldest_undecided(&self) -> Option<(TxnId, Undecided)> {
        self.first_undecided().map(|at| (self.links[at].id, self.links[at].undecided))
    }

    /// Resolves with a transaction's outcome. `None` if it isn't in the chain.
    pub(crate) fn watch(&mut self, id: TxnId) -> Option<oneshot::Receiver<Decided>> {
        let link = self.links.iter_mut().find(|link| link.id == id)?;
        let (watcher, decided) = oneshot::channel();
        link.watchers.retain(|watcher| !watcher.is_closed());
        link.watchers.push(watcher);
        Some(decided)
    }

    pub(crate) fn contains(&self, id: TxnId) -> bool {
        self.links.iter().any(|link| link.id == id)
    }

    /// The position of a transaction that hasn't committed.
    pub(crate) fn undecided(&self, id: TxnId) -> Option<usize> {
        self.links.iter().position(|link| link.id == id && link.index.is_none())
    }

    /// The position of the first transaction that hasn't committed.
    pub(crate) fn first_undecided(&self) -> Option<usize> {
        self.links.iter().position(|link| link.index.is_none())
    }

    pub(crate) fn take_delta(&mut self, id: TxnId) -> Option<HashDelta> {
        self.links.iter_mut().find(|link| link.id == id)?.delta.take()
    }
}

impl WritePath {
    /// Whether pipelined transactions wait to be published.
    pub fn has_chain(&self) -> bool {
        !self.pipeline.chain.is_empty()
    }

    /// Whether this transaction is in the chain.
    pub fn is_pipelined(&self, id: TxnId) -> bool {
        self.pipeline.chain.contains(id)
    }

    /// Whether this transaction is the only one in the chain.
    pub fn is_sole_link(&self, id: TxnId) -> bool {
        self.pipeline.chain.links.len() == 1 && self.is_pipelined(id)
    }

    /// How many frames publishing the chain appends to the WAL, at most.
    pub fn unpublished_frames(&self) -> usize {
        self.pipeline.chain.links.iter().map(|link| link.page_count).sum()
    }

    /// The size of the database after the chain's last transaction, in pages.
    pub fn tip_size(&self) -> Option<u32> {
        self.pipeline.chain.db_size()
    }

    /// The chain's page changes, combined with `delta`, which was written on the tip. Some may be applied already.
    pub fn delta_to_tip(&self, delta: &HashDelta) -> HashDelta {
        let undecided = self.pipeline.chain.pages.range(..=PageNo(delta.new_len()));
        let undecided = undecided.map(|(number, page)| (*number, page.hash));
        let mut hashes: BTreeMap<_, _> = undecided.collect();
        hashes.extend(delta.hashes().iter().copied());
        HashDelta::from_hashes(delta.new_len(), hashes.into_iter().collect())
    }
}

impl Transition<'_> {
    /// Builds the next proposal of the transaction at `at`.
    pub(crate) fn link_proposal(
        &mut self,
        at: usize,
        route: Route,
        link: LinkTo,
        is_resumed: bool,
    ) -> LinkProposal {
        let Lease { term, head: base, .. } = route.lease;
        let ((sender, retry), proposed) = (oneshot::channel(), &mut self.pipeline.chain.links[at]);
        (proposed.lease, proposed.retry) = (route.lease, Some(sender));
        let (database, origin, checksum) = (self.database.id, self.node, proposed.checksum);
        let head = TransactionHead { database, base, lease_term: term, checksum, origin, is_chained: false };
        LinkProposal { head, route, link, is_resumed, retry }
    }

    /// Proposes the undecided transactions again, under a reacquired lease. Returns the last one.
    pub(crate) fn retry_links(&mut self, route: Route) -> Option<TxnId> {
        let mut after = None;
        for at in self.pipeline.chain.first_undecided()?..self.pipeline.chain.len() {
            let Link { id, retry, .. } = &mut self.pipeline.chain.links[at];
            let (link, retry) = (LinkTo::Shared(after.replace(*id)), retry.take());
            let proposal = self.link_proposal(at, route, link, true);
            self.actions.extend(retry.map(|retry| WriteAction::RetryProposal(retry, proposal)));
        }
        after
    }

    /// Handles the entry at `index`, which commits a transaction on `base`.
    pub(crate) fn commit_link(&mut self, index: u64, id: TxnId, base: u64) {
        let chain = &mut self.pipeline.chain;
        if let Some(at) = chain.undecided(id) {
            (chain.links[at].index, chain.base) = (Some(index), index);
            self.advance_shared_lease(index);
        } else if let Some(at) = chain.first_undecided().filter(|_| chain.base == base) {
            self.fail_links(at, &Outcome::Refused(Rejection::Conflict.to_string()));
        }
    }

    /// Ends the transactions of earlier terms that aren't in the log.
    pub(crate) fn conclude_links_before(&mut self, term: u64) {
        let is_lost = |link: &Link| {
            link.lease.term < term && link.index.is_none() && self.commit_index(link.id).is_none()
        };
        if let Some(at) = self.pipeline.chain.links.iter().position(is_lost) {
            self.conclude_links(at, "the leader changed before it committed");
        }
    }

    /// Ends the transactions from `at` on, as no later entry can commit the transaction at `at`.
    pub(crate) fn conclude_links(&mut self, at: usize, why: &str) {
        let Link { id, base, .. } = self.pipeline.chain.links[at];
        self.fail_links(at, &self.final_outcome(id, base, why));
    }

    /// Ends the transactions from `at` on, and sends `outcome` to their apps. This invalidates the tip, so the shared
    /// lease ends too.
    pub(crate) fn fail_links(&mut self, at: usize, outcome: &Outcome) {
        self.end_shared_lease();
        self.remove_links(at, outcome);
    }

    pub(crate) fn remove_links(&mut self, at: usize, outcome: &Outcome) {
        let chain = &mut self.pipeline.chain;
        for watcher in chain.links.drain(at..).flat_map(|link| link.watchers) {
            self.actions.push(WriteAction::SendDecided(watcher, outcome.clone()));
        }
        if chain.links.is_empty() {
            chain.pages.clear();
        }
    }

    /// Sends the outcomes of committed transactions that are published, or never will be as the replica is fenced.
    pub(crate) fn complete_links(&mut self) {
        while let Some(&Link { id, index: Some(index), .. }) = self.pipeline.chain.links.front() {
            let outcome = match self.replica.fenced {
                _ if index <= self.replica.published => Outcome::Committed(index),
                Some(_) => self.unpublishable_outcome(index),
                None => return,
            };
            let chain = &mut self.pipeline.chain;
            chain.published = Some((id, index));
            for watcher in chain.links.pop_front().into_iter().flat_map(|link| link.watchers) {
                self.actions.push(WriteAction::SendDecided(watcher, outcome.clone()));
            }
            let has_links = !chain.links.is_empty();
            chain.pages.retain(|_, page| has_links && page.writer != id);
        }
    }
}
