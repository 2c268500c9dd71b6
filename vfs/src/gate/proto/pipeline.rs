//! The content of the messages for pipelined commits.

use super::{MAX_SMALL, Outcome, Response};
use crate::format::transaction::TxnId;
use crate::format::wal_index::{self, IndexHeader, WalIndex};
use crate::format::{FrameNo, PageNo};
use crate::gate::Grant;

/// The most bytes of page images in a [`Turn`]. With more undecided pages than that, the next writer waits.
pub const MAX_UNDECIDED_BYTES: usize = 1 << 20;
/// The longest message with a [`Turn`]. The worst case is 512-byte pages, each with a 4-byte page number.
pub const MAX_TURN: usize = MAX_SMALL + MAX_UNDECIDED_BYTES / 512 * (512 + 4);

/// A node's support for pipelined commits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pipelining {
    /// The app didn't announce support for pipelining.
    #[default]
    Unsupported,
    /// Connections pipeline their commits only if they opt in.
    Off,
    /// Connections pipeline their commits unless they opt out.
    On,
}

/// Whether a transaction may begin on undecided transactions. If not, its turn is granted once all of them are
/// published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Overlap {
    /// Allowed while the cluster's setting `pipeline` is on.
    BySetting,
    /// The app has opted in.
    Always,
    /// The app has opted out.
    Never,
}

/// The right to write one pipelined transaction, and the state to write it on: the *tip*, which includes the
/// transactions that still wait for their quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Turn {
    /// Identifies the turn.
    pub token: u64,
    /// The last committed entry of the database.
    pub base: u64,
    /// The size of the tip, in pages.
    pub pages: u32,
    /// The id of the last transaction in the tip, if that transaction went through this node's pipeline.
    pub tip: Option<TxnId>,
    /// Whether every transaction in the tip is published, and so included in `header`.
    pub is_published: bool,
    /// The wal-index header when the turn was granted.
    pub header: IndexHeader,
    /// The pages in which the tip may differ from `header`. Omitted if the app already received them with its
    /// reservation.
    pub undecided: UndecidedPages,
}

impl Turn {
    /// Converts the turn to a [`Grant`].
    pub fn grant(&self) -> Grant {
        Grant { token: self.token, base: self.base, pages: self.pages }
    }

    /// Whether overlaying the undecided pages on a later `snapshot`, which the caller has locked, yields exactly the
    /// tip. That is the case if the undecided pages replace every page that any transaction has published between the
    /// turn's header and `snapshot`.
    pub fn covers<I: WalIndex>(&self, index: &I, snapshot: &IndexHeader) -> bool {
        let is_replaced = |frame| {
            wal_index::page_of(index, FrameNo(frame)).is_ok_and(|page| self.undecided.get(page).is_some())
        };
        // A restart of the WAL may overwrite the index during the check, but changes the salts first.
        let salts = || index.region(0).ok().and_then(wal_index::read_header).map(|header| header.salts);
        let IndexHeader { salts: granted_salts, max_frame: granted, pages, .. } = self.header;
        *snapshot == self.header
            || (snapshot.salts == granted_salts && snapshot.max_frame > granted && snapshot.pages >= pages)
                && (granted.0 + 1..=snapshot.max_frame.0).all(is_replaced)
                && salts() == Some(granted_salts)
    }
}

/// Page images, ascending by number.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct UndecidedPages {
    pub(super) numbers: Vec<PageNo>,
    pub(super) images: Vec<u8>,
}

impl UndecidedPages {
    /// Adds a page. Pages must be added in ascending order, and have the same size.
    pub fn push(&mut self, page: PageNo, image: &[u8]) {
        self.numbers.push(page);
        self.images.extend_from_slice(image);
    }

    /// The image of `page`, if it is undecided.
    pub fn get(&self, page: PageNo) -> Option<&[u8]> {
        let at = self.numbers.binary_search(&page).ok()?;
        let size = self.images.len() / self.numbers.len();
        self.images.get(at * size..(at + 1) * size)
    }

    /// Whether there are no undecided pages.
    pub fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }
}

impl std::fmt::Debug for UndecidedPages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.numbers.iter().map(|page| page.0)).finish()
    }
}

/// The outcome of a pipelined transaction. "Committed" means that it is also visible on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decided {
    /// The outcome.
    pub outcome: Outcome,
    /// The wal-index header, if this transaction is the last one that it includes.
    pub header: Option<IndexHeader>,
    /// Whether an unknown outcome isn't final, as the node needs more time.
    pub is_publishing: bool,
}

impl Decided {
    /// The transaction is committed, but not visible yet.
    pub fn publishing() -> Decided {
        Decided { is_publishing: true, ..Outcome::Unknown(super::PUBLISHING.into()).into() }
    }
}

impl From<Outcome> for Decided {
    fn from(outcome: Outcome) -> Decided {
        Decided { outcome, header: None, is_publishing: false }
    }
}

impl TryFrom<Response> for Decided {
    /// A response that is not an outcome.
    type Error = Response;

    fn try_from(response: Response) -> Result<Decided, Response> {
        match response {
            Response::Published { index, header } => {
                Ok(Decided { header, ..Outcome::Committed(index).into() })
            }
            Response::Outcome(outcome) => Ok(outcome.into()),
            Response::Publishing => Ok(Decided::publishing()),
            other => Err(other),
        }
    }
}

impl From<Decided> for Response {
    fn from(Decided { outcome, header, is_publishing }: Decided) -> Response {
        match outcome {
            _ if is_publishing => Response::Publishing,
            Outcome::Committed(index) => Response::Published { index, header },
            other => Response::Outcome(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::wal::Salts;
    use crate::format::wal_index::HeapIndex;

    /// A turn may be void by the time its app takes a snapshot, and the snapshot may then contain commits of other
    /// nodes.
    #[test]
    fn a_turn_covers_only_snapshots_whose_new_pages_it_replaces() {
        let index = HeapIndex::new(1);
        for (frame, page) in (1..).zip([9, 2, 3, 4]) {
            wal_index::append(&index, FrameNo(frame), PageNo(page)).unwrap();
        }
        let at = |frame| IndexHeader {
            max_frame: FrameNo(frame),
            pages: 9,
            salts: Salts([1; 8]),
            ..IndexHeader::empty()
        };
        let publish = |header| wal_index::publish(index.region(0).unwrap(), &header);
        let mut undecided = UndecidedPages::default();
        [2, 3].into_iter().for_each(|page| undecided.push(PageNo(page), &[0; 512]));
        let turn =
            Turn { token: 1, base: 1, pages: 9, tip: None, is_published: false, header: at(1), undecided };

        publish(at(4));
        assert_eq!(
            [0, 1, 2, 3, 4].map(|frame| turn.covers(&index, &at(frame))),
            [false, true, true, true, false]
        );
        assert!(!turn.covers(&index, &IndexHeader { pages: 8, ..at(2) }), "the database has shrunk");
        let restarted = IndexHeader { salts: Salts([2; 8]), ..at(2) };
        assert!(!turn.covers(&index, &restarted));
        publish(restarted);
        assert!(!turn.covers(&index, &at(2)), "the index is of the next generation");
    }
}
