//! The bytes of what a node asks of the leader for its writers, and of the answers. Little-endian.
//!
//! ```text
//! request                                             answer
//!   0 u8 kind, u8 version 1, u8 flags, 5 × 0            0 u8 kind, u8 code, 6 × 0
//!   8 u64 database                                      1 Leased   8 u64 token · 16 u64 term · 24 u64 head
//!   1 Acquire  16 u64 session · 24 u64 ticket           2 Refused  code of the refusal · 8 message, UTF-8
//!              32 u64 incarnation · 40 u32 wait in ms   3 Done     8 u64 index, or 0
//!              44 u32 attempts before
//!   2 Propose  16 u64 token · 24 an entry               4 Unknown  8 message
//!   3 Release  flags 1: linger · 16 u64 token           5 NotLeader
//!   4 Settle   16 u64 token · 24 u64 incarnation · 32 [u8;16] transaction
//!   5 Acquire under a claim: as 1, and 48 u64 claim     6 Probed   code 1: it is alive · 8 u64 process, or 0
//!   6 Propose, with the next lease: 16 u64 token · 24 u64 session · 32 u64 ticket · 40 an entry
//!   7 Probe, from the leader: 16 u64 token · 24 u64 session
//! ```
//!
//! A *session* is one app's connection; its number is unique on its node, across restarts. A *ticket* numbers the session's
//! attempts. An *incarnation* is the node's start time in microseconds, which all its session numbers exceed.
//!
//! | request | answers |
//! |---|---|
//! | Acquire | Leased, Refused, NotLeader |
//! | Propose | Done: the entry is in the log. Refused: it isn't and never will be. Unknown |
//! | Release | Done |
//! | Settle | Done: the transaction is in the log before this index, or never will be. Refused: not now. NotLeader |
//! | Probe | Probed. Refused: the session has no lease with this token |
//!
//! [`LeaseRequest::since`] says since which version of the protocol nodes know a kind.
//!
//! The first byte tells the requests between nodes apart: these kinds are below 0x10, forwarded SQL has 0x10 to 0x12
//! (`quire_node_server::sql::forward`), and everything else is JSON (`cluster/message.rs`).

use bytes::{BufMut, Bytes, BytesMut};
use quire_node_core::command::DbId;
use quire_node_core::lease::{Lease, ProbeReply, SessionId};
use quire_raft::Message;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Refusal, RefusalCode};

const VERSION: u8 = 1;
/// Bytes of a request before what is of its kind.
const HEADER_LEN: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseRequest {
    Acquire {
        database: DbId,
        session: SessionId,
        ticket: u64,
        incarnation: u64,
        wait_ms: u32,
        attempts: u32,
        /// That of an app that runs on one node at a time ([`quire_node_core::claim`]).
        claim: Option<u64>,
    },
    Propose {
        database: DbId,
        token: u64,
        /// The session that wants the next lease with the answer, and the ticket of that attempt.
        ahead: Option<(SessionId, u64)>,
        command: Bytes,
    },
    Release {
        database: DbId,
        token: u64,
        linger: bool,
    },
    Settle {
        database: DbId,
        token: u64,
        incarnation: u64,
        id: TxnId,
    },
    /// Does this writer of yours live?
    Probe {
        database: DbId,
        token: u64,
        session: SessionId,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseAnswer {
    Leased(Lease),
    Refused(Refusal),
    Done(u64),
    Unknown(String),
    NotLeader,
    Probed(ProbeReply),
}

fn word(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk::<8>().map(|chunk| u64::from_le_bytes(*chunk))
}

impl LeaseRequest {
    /// Since which version of the protocol between nodes it is known.
    pub(super) fn since(&self) -> u8 {
        match self {
            LeaseRequest::Probe { .. } => 3,
            LeaseRequest::Acquire { claim: Some(_), .. } | LeaseRequest::Propose { ahead: Some(_), .. } => 2,
            _ => 1,
        }
    }

    /// As other nodes get it.
    pub(super) fn message(&self) -> Message {
        Message { since: self.since(), body: vec![self.encode()] }
    }

    /// The bytes; of a Propose, those before its entry.
    pub(crate) fn encode(&self) -> Bytes {
        let (kind, flags, database, words) = match self {
            LeaseRequest::Acquire { database, session, ticket, incarnation, wait_ms, attempts, claim } => {
                let both = u64::from(*wait_ms) | u64::from(*attempts) << 32;
                let mut words = vec![*session, *ticket, *incarnation, both];
                words.extend(claim);
                (if claim.is_some() { 5 } else { 1 }, 0, database, words)
            }
            LeaseRequest::Propose { database, token, ahead: None, .. } => (2, 0, database, vec![*token]),
            LeaseRequest::Propose { database, token, ahead: Some((session, ticket)), .. } => {
                (6, 0, database, vec![*token, *session, *ticket])
            }
            LeaseRequest::Release { database, token, linger } => {
                (3, u8::from(*linger), database, vec![*token])
            }
            LeaseRequest::Settle { database, token, incarnation, .. } => {
                (4, 0, database, vec![*token, *incarnation])
            }
            LeaseRequest::Probe { database, token, session } => (7, 0, database, vec![*token, *session]),
        };
        let mut out = BytesMut::with_capacity(64);
        out.put_slice(&[kind, VERSION, flags, 0, 0, 0, 0, 0]);
        out.put_u64_le(database.0);
        words.into_iter().for_each(|word| out.put_u64_le(word));
        if let LeaseRequest::Settle { id, .. } = self {
            out.put_slice(&id.0);
        }
        out.freeze()
    }

    /// Reads one; the entry of a Propose stays where it is.
    pub(crate) fn decode(bytes: &Bytes) -> Option<LeaseRequest> {
        let [kind, VERSION, flags @ (0 | 1), 0, 0, 0, 0, 0] = *bytes.first_chunk::<8>()? else { return None };
        let database = DbId(word(bytes, 8)?);
        let word = |n: usize| word(bytes, HEADER_LEN + 8 * n);
        let (request, len) = match kind {
            1 | 5 => {
                let (session, ticket, incarnation, both) = (word(0)?, word(1)?, word(2)?, word(3)?);
                let (wait_ms, attempts) = (both as u32, (both >> 32) as u32);
                let claim = if kind == 5 { Some(word(4)?) } else { None };
                let len = if kind == 5 { 56 } else { 48 };
                (
                    LeaseRequest::Acquire {
                        database,
                        session,
                        ticket,
                        incarnation,
                        wait_ms,
                        attempts,
                        claim,
                    },
                    len,
                )
            }
            2 | 6 => {
                let ahead = if kind == 6 { Some((word(1)?, word(2)?)) } else { None };
                let begin = HEADER_LEN + if kind == 6 { 24 } else { 8 };
                let (token, command) = (word(0)?, bytes.slice(begin..));
                (LeaseRequest::Propose { database, token, ahead, command }, bytes.len())
            }
            3 => (LeaseRequest::Release { database, token: word(0)?, linger: flags == 1 }, 24),
            4 => {
                let id = TxnId(*bytes.get(32..)?.first_chunk()?);
                (LeaseRequest::Settle { database, token: word(0)?, incarnation: word(1)?, id }, 48)
            }
            7 => (LeaseRequest::Probe { database, token: word(0)?, session: word(1)? }, 32),
            _ => return None,
        };
        (bytes.len() == len && (flags == 0 || kind == 3)).then_some(request)
    }

    pub(crate) fn database(&self) -> DbId {
        match self {
            LeaseRequest::Acquire { database, .. }
            | LeaseRequest::Propose { database, .. }
            | LeaseRequest::Release { database, .. }
            | LeaseRequest::Settle { database, .. }
            | LeaseRequest::Probe { database, .. } => *database,
        }
    }
}

impl LeaseAnswer {
    pub(crate) fn refused(why: impl Into<String>) -> LeaseAnswer {
        LeaseAnswer::Refused(Refusal::new(RefusalCode::Unavailable, why))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        let mut head = |kind: u8, code: u8| out.put_slice(&[kind, code, 0, 0, 0, 0, 0, 0]);
        match self {
            LeaseAnswer::Leased(lease) => {
                head(1, 0);
                [lease.token, lease.term, lease.head].into_iter().for_each(|word| out.put_u64_le(word));
            }
            LeaseAnswer::Refused(refusal) => {
                head(2, refusal.code as u8);
                out.put_slice(refusal.message.as_bytes());
            }
            LeaseAnswer::Done(index) => {
                head(3, 0);
                out.put_u64_le(*index);
            }
            LeaseAnswer::Unknown(why) => {
                head(4, 0);
                out.put_slice(why.as_bytes());
            }
            LeaseAnswer::NotLeader => head(5, 0),
            LeaseAnswer::Probed(ProbeReply { pid, is_alive }) => {
                head(6, u8::from(*is_alive));
                out.put_u64_le((*pid).into());
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<LeaseAnswer> {
        let [kind, code, 0, 0, 0, 0, 0, 0] = *bytes.first_chunk::<8>()? else { return None };
        let text = || String::from_utf8_lossy(bytes.get(8..).unwrap_or_default()).into_owned();
        Some(match kind {
            1 => LeaseAnswer::Leased(Lease {
                token: word(bytes, 8)?,
                term: word(bytes, 16)?,
                head: word(bytes, 24)?,
            }),
            2 => LeaseAnswer::Refused(Refusal::new(RefusalCode::from_byte(code)?, text())),
            3 => LeaseAnswer::Done(word(bytes, 8)?),
            4 => LeaseAnswer::Unknown(text()),
            5 => LeaseAnswer::NotLeader,
            6 => {
                LeaseAnswer::Probed(ProbeReply { pid: word(bytes, 8)?.try_into().ok()?, is_alive: code == 1 })
            }
            _ => return None,
        })
    }
}

/// Whether a request of another node is one of these.
pub fn is_one(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|kind| *kind < 0x10)
}

/// Why bytes are no request: for the node that sent them.
pub(crate) fn why_not(bytes: &[u8]) -> String {
    match bytes.get(1) {
        Some(&found) if found != VERSION => format!(
            "version {found} of the writers' protocol is not spoken by this node, but version {VERSION}; run the same \
             version of Quire on all nodes"
        ),
        _ => "this node doesn't know such a request of a writer".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn request() -> impl Strategy<Value = LeaseRequest> {
        prop_oneof![
            any::<(u64, u64, u64, u64, u32, u32, Option<u64>)>().prop_map(
                |(db, session, ticket, incarnation, wait_ms, attempts, claim)| {
                    let database = DbId(db);
                    LeaseRequest::Acquire { database, session, ticket, incarnation, wait_ms, attempts, claim }
                }
            ),
            any::<(u64, u64, Option<(u64, u64)>, Vec<u8>)>().prop_map(|(db, token, ahead, command)| {
                LeaseRequest::Propose { database: DbId(db), token, ahead, command: command.into() }
            }),
            any::<(u64, u64, bool)>().prop_map(|(db, token, linger)| LeaseRequest::Release {
                database: DbId(db),
                token,
                linger
            }),
            any::<(u64, u64, u64, [u8; 16])>().prop_map(|(db, token, incarnation, id)| {
                LeaseRequest::Settle { database: DbId(db), token, incarnation, id: TxnId(id) }
            }),
            any::<(u64, u64, u64)>().prop_map(|(db, token, session)| LeaseRequest::Probe {
                database: DbId(db),
                token,
                session
            }),
        ]
    }

    fn answer() -> impl Strategy<Value = LeaseAnswer> {
        prop_oneof![
            any::<(u64, u64, u64)>().prop_map(|(token, term, head)| LeaseAnswer::Leased(Lease {
                token,
                term,
                head
            })),
            (0u8..7, "\\PC{0,40}").prop_map(|(code, why)| {
                LeaseAnswer::Refused(Refusal::new(RefusalCode::from_byte(code).unwrap(), why))
            }),
            any::<u64>().prop_map(LeaseAnswer::Done),
            "\\PC{0,40}".prop_map(LeaseAnswer::Unknown),
            Just(LeaseAnswer::NotLeader),
            any::<(u32, bool)>()
                .prop_map(|(pid, is_alive)| LeaseAnswer::Probed(ProbeReply { pid, is_alive })),
        ]
    }

    proptest! {
        #[test]
        fn requests_round_trip(request in request(), cut in any::<proptest::sample::Index>()) {
            let mut bytes = request.encode().to_vec();
            if let LeaseRequest::Propose { command, .. } = &request {
                bytes.extend_from_slice(command);
            }
            prop_assert!(is_one(&bytes));
            let bytes = Bytes::from(bytes);
            prop_assert_eq!(LeaseRequest::decode(&bytes), Some(request.clone()));
            if !matches!(request, LeaseRequest::Propose { .. }) {
                prop_assert_eq!(LeaseRequest::decode(&bytes.slice(..cut.index(bytes.len()))), None);
            }
        }

        #[test]
        fn answers_round_trip(answer in answer()) {
            prop_assert_eq!(LeaseAnswer::decode(&answer.encode()), Some(answer));
        }

        #[test]
        fn any_bytes_are_taken(bytes in proptest::collection::vec(any::<u8>(), 0..80), kind in 0u8..9) {
            let _ = LeaseAnswer::decode(&bytes);
            let mut bytes = bytes;
            bytes.splice(0..0, [kind, 1, 0, 0, 0, 0, 0, 0]);
            let _ = LeaseAnswer::decode(&bytes);
            let _ = LeaseRequest::decode(&bytes.into());
        }
    }

    #[test]
    fn another_version_is_refused_with_the_supported_one() {
        let mut bytes = LeaseRequest::Release { database: DbId(1), token: 2, linger: true }.encode().to_vec();
        bytes[1] = 2;
        assert_eq!(LeaseRequest::decode(&bytes.clone().into()), None);
        let why = why_not(&bytes);
        assert!(why.contains("version 2 ") && why.contains("but version 1;"), "{why}");
        assert!(!why_not(&[9, VERSION]).contains("version") && !why_not(&[1]).contains("version"));
    }

    #[test]
    fn requests_in_json_are_none_of_these() {
        for json in ["\"Hello\"", "{\"Remove\":{}}", " {}"] {
            assert!(!is_one(json.as_bytes()), "{json}");
        }
    }
}
