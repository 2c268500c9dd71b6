//! The wire format of lease requests and their responses. Little-endian.
//!
//! ```text
//! request                                             response
//!   0 u8 kind, u8 version 1, u8 flags, 5 × 0            0 u8 kind, u8 code, 6 × 0
//!   8 u64 database                                      1 Leased   8 u64 token · 16 u64 term · 24 u64 head
//!   1 Acquire  16 u64 session · 24 u64 ticket           2 Refused  code of the refusal · 8 message, UTF-8
//!              32 u64 incarnation · 40 u32 wait in ms   3 Done     8 u64 index, or 0
//!              44 u32 earlier attempts
//!   2 Propose  16 u64 token · 24 an entry               4 Unknown  8 message
//!   3 Release  flags 1: linger · 16 u64 token           5 NotLeader
//!   4 Settle   16 u64 token · 24 u64 incarnation · 32 [u8;16] transaction
//!   5 Acquire under a claim: as 1, and 48 u64 claim     6 Probed   code 1: it is alive · 8 u64 process, or 0
//!   6 Propose, with the next lease: 16 u64 token · 24 u64 session · 32 u64 ticket · 40 an entry
//!   7 Probe, from the leader: 16 u64 token · 24 u64 session
//!   8 Propose under a shared lease: 16 u64 token        7 Linked   code 1: other writers wait
//!              24 [u8;16] the lease's previous transaction, or zeros · 40 an entry
//! ```
//!
//! Kinds 2 and 6 have the flag 1 if the node itself writes, to a database that was named in a request.
//!
//! A *session* is one app's connection; its number is unique on its node, across restarts. A *ticket* numbers the session's
//! attempts. An *incarnation* is the node's start time in microseconds, which all its session numbers exceed.
//!
//! | request | responses |
//! |---|---|
//! | Acquire | Leased, Refused, NotLeader |
//! | Propose | Done: the entry is in the log. Refused: it isn't and never will be. Unknown |
//! | Propose under a shared lease | the same, with Linked instead of Done |
//! | Release | Done |
//! | Settle | Done: the transaction is in the log before this index, or never will be. Refused: not now. NotLeader |
//! | Probe | Probed. Refused, as `NotFound`: the session has no lease with this token |
//!
//! The first byte distinguishes the requests between nodes: these kinds are below 0x10, forwarded SQL has 0x11 and 0x12
//! (`quire_node_server::sql::forward`), and everything else is JSON (`cluster/message.rs`).

use bytes::{BufMut, Bytes, BytesMut};
use quire_node_core::command::DbId;
use quire_node_core::lease::{Lease, ProbeReply, SessionId};
use quire_raft::Message;
use quire_vfs::format::transaction::TxnId;
use quire_vfs::gate::proto::{Refusal, RefusalCode};

const VERSION: u8 = 1;
/// Length of the header that all kinds of request share.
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
        /// The claim of an app that runs on one node at a time ([`quire_node_apps::claim`]).
        claim: Option<u64>,
    },
    Propose {
        database: DbId,
        token: u64,
        /// Prefetches the next lease with the response: the session that wants it, and the ticket of that attempt.
        ahead: Option<(SessionId, u64)>,
        /// Whether the writer has chosen the database by its name, and needs no path (`node/deletions.rs`).
        by_name: bool,
        command: Bytes,
    },
    /// Proposes a pipelined transaction. The lease stays valid afterwards, and the leader sets the transaction's base.
    ProposeLink {
        database: DbId,
        token: u64,
        /// The previous transaction under this lease.
        after: Option<TxnId>,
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
    /// Checks whether the holder of a lease is alive.
    Probe {
        database: DbId,
        token: u64,
        session: SessionId,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LeaseResponse {
    Leased(Lease),
    Refused(Refusal),
    Done(u64),
    Unknown(String),
    NotLeader,
    Probed(ProbeReply),
    Linked { is_contended: bool },
}

fn word(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.get(at..)?.first_chunk::<8>().map(|chunk| u64::from_le_bytes(*chunk))
}

impl LeaseRequest {
    /// The request as a message for Raft's transport.
    pub(super) fn message(&self) -> Message {
        self.encode().into()
    }

    /// Encodes the request. A Propose is encoded without its entry, which the caller appends.
    pub(crate) fn encode(&self) -> Bytes {
        let (kind, flags, database, words) = match self {
            LeaseRequest::Acquire { database, session, ticket, incarnation, wait_ms, attempts, claim } => {
                let both = u64::from(*wait_ms) | u64::from(*attempts) << 32;
                let mut words = vec![*session, *ticket, *incarnation, both];
                words.extend(claim);
                (if claim.is_some() { 5 } else { 1 }, 0, database, words)
            }
            LeaseRequest::Propose { database, token, ahead: None, by_name, .. } => {
                (2, u8::from(*by_name), database, vec![*token])
            }
            LeaseRequest::Propose { database, token, ahead: Some((session, ticket)), by_name, .. } => {
                (6, u8::from(*by_name), database, vec![*token, *session, *ticket])
            }
            LeaseRequest::ProposeLink { database, token, .. } => (8, 0, database, vec![*token]),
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
        match self {
            LeaseRequest::Settle { id, .. } => out.put_slice(&id.0),
            LeaseRequest::ProposeLink { after, .. } => out.put_slice(&after.unwrap_or_default().0),
            _ => {}
        }
        out.freeze()
    }

    /// Decodes a request. The entry of a Propose shares the buffer of `bytes`.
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
                (LeaseRequest::Propose { database, token, ahead, by_name: flags == 1, command }, bytes.len())
            }
            3 => (LeaseRequest::Release { database, token: word(0)?, linger: flags == 1 }, 24),
            4 => {
                let id = TxnId(*bytes.get(32..)?.first_chunk()?);
                (LeaseRequest::Settle { database, token: word(0)?, incarnation: word(1)?, id }, 48)
            }
            7 => (LeaseRequest::Probe { database, token: word(0)?, session: word(1)? }, 32),
            8 => {
                let after =
                    Some(TxnId(*bytes.get(24..)?.first_chunk()?)).filter(|id| *id != TxnId::default());
                let (token, command) = (word(0)?, bytes.slice(40..));
                (LeaseRequest::ProposeLink { database, token, after, command }, bytes.len())
            }
            _ => return None,
        };
        (bytes.len() == len && (flags == 0 || matches!(kind, 2 | 3 | 6))).then_some(request)
    }

    pub(crate) fn database(&self) -> DbId {
        match self {
            LeaseRequest::Acquire { database, .. }
            | LeaseRequest::Propose { database, .. }
            | LeaseRequest::ProposeLink { database, .. }
            | LeaseRequest::Release { database, .. }
            | LeaseRequest::Settle { database, .. }
            | LeaseRequest::Probe { database, .. } => *database,
        }
    }
}

impl LeaseResponse {
    pub(crate) fn refused(why: impl Into<String>) -> LeaseResponse {
        LeaseResponse::Refused(Refusal::new(RefusalCode::Unavailable, why))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        let mut head = |kind: u8, code: u8| out.put_slice(&[kind, code, 0, 0, 0, 0, 0, 0]);
        match self {
            LeaseResponse::Leased(lease) => {
                head(1, 0);
                [lease.token, lease.term, lease.head].into_iter().for_each(|word| out.put_u64_le(word));
            }
            LeaseResponse::Refused(refusal) => {
                head(2, refusal.code as u8);
                out.put_slice(refusal.message.as_bytes());
            }
            LeaseResponse::Done(index) => {
                head(3, 0);
                out.put_u64_le(*index);
            }
            LeaseResponse::Unknown(why) => {
                head(4, 0);
                out.put_slice(why.as_bytes());
            }
            LeaseResponse::NotLeader => head(5, 0),
            LeaseResponse::Linked { is_contended } => head(7, u8::from(*is_contended)),
            LeaseResponse::Probed(ProbeReply { pid, is_alive }) => {
                head(6, u8::from(*is_alive));
                out.put_u64_le((*pid).into());
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<LeaseResponse> {
        let [kind, code, 0, 0, 0, 0, 0, 0] = *bytes.first_chunk::<8>()? else { return None };
        let text = || String::from_utf8_lossy(bytes.get(8..).unwrap_or_default()).into_owned();
        Some(match kind {
            1 => LeaseResponse::Leased(Lease {
                token: word(bytes, 8)?,
                term: word(bytes, 16)?,
                head: word(bytes, 24)?,
            }),
            2 => LeaseResponse::Refused(
                Refusal::new(RefusalCode::from_byte(code)?, text()).with_inferred_cause(),
            ),
            3 => LeaseResponse::Done(word(bytes, 8)?),
            4 => LeaseResponse::Unknown(text()),
            5 => LeaseResponse::NotLeader,
            7 => LeaseResponse::Linked { is_contended: code == 1 },
            6 => LeaseResponse::Probed(ProbeReply {
                pid: word(bytes, 8)?.try_into().ok()?,
                is_alive: code == 1,
            }),
            _ => return None,
        })
    }
}

/// Whether a request of another node is a lease request.
pub fn is_lease_request(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|kind| *kind < 0x10)
}

/// The error message for the sender of a request that can't be decoded.
pub(crate) fn decode_error(bytes: &[u8]) -> String {
    match bytes.get(1) {
        Some(&found) if found != VERSION => format!(
            "this node supports version {VERSION} of the lease protocol, not version {found}; run the same \
             version of Quire on all nodes"
        ),
        _ => "unknown or malformed lease request".into(),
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
            any::<(u64, u64, Option<(u64, u64)>, bool, Vec<u8>)>().prop_map(
                |(db, token, ahead, by_name, command)| {
                    LeaseRequest::Propose {
                        database: DbId(db),
                        token,
                        ahead,
                        by_name,
                        command: command.into(),
                    }
                }
            ),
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

    fn response() -> impl Strategy<Value = LeaseResponse> {
        prop_oneof![
            any::<(u64, u64, u64)>().prop_map(|(token, term, head)| LeaseResponse::Leased(Lease {
                token,
                term,
                head
            })),
            (0u8..7, "\\PC{0,40}").prop_map(|(code, why)| {
                LeaseResponse::Refused(Refusal::new(RefusalCode::from_byte(code).unwrap(), why))
            }),
            any::<u64>().prop_map(LeaseResponse::Done),
            "\\PC{0,40}".prop_map(LeaseResponse::Unknown),
            Just(LeaseResponse::NotLeader),
            any::<(u32, bool)>()
                .prop_map(|(pid, is_alive)| LeaseResponse::Probed(ProbeReply { pid, is_alive })),
        ]
    }

    proptest! {
        #[test]
        fn requests_round_trip(request in request(), cut in any::<proptest::sample::Index>()) {
            let mut bytes = request.encode().to_vec();
            if let LeaseRequest::Propose { command, .. } = &request {
                bytes.extend_from_slice(command);
            }
            prop_assert!(is_lease_request(&bytes));
            let bytes = Bytes::from(bytes);
            prop_assert_eq!(LeaseRequest::decode(&bytes), Some(request.clone()));
            if !matches!(request, LeaseRequest::Propose { .. }) {
                prop_assert_eq!(LeaseRequest::decode(&bytes.slice(..cut.index(bytes.len()))), None);
            }
        }

        #[test]
        fn responses_round_trip(response in response()) {
            prop_assert_eq!(LeaseResponse::decode(&response.encode()), Some(response));
        }

        #[test]
        fn decoding_any_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..80), kind in 0u8..9) {
            let _ = LeaseResponse::decode(&bytes);
            let mut bytes = bytes;
            bytes.splice(0..0, [kind, 1, 0, 0, 0, 0, 0, 0]);
            let _ = LeaseResponse::decode(&bytes);
            let _ = LeaseRequest::decode(&bytes.into());
        }
    }

    #[test]
    fn another_version_is_refused_with_the_supported_one() {
        let mut bytes = LeaseRequest::Release { database: DbId(1), token: 2, linger: true }.encode().to_vec();
        bytes[1] = 2;
        assert_eq!(LeaseRequest::decode(&bytes.clone().into()), None);
        let why = decode_error(&bytes);
        assert!(why.contains("supports version 1 ") && why.contains("not version 2;"), "{why}");
        assert!(!decode_error(&[9, VERSION]).contains("version") && !decode_error(&[1]).contains("version"));
    }

    #[test]
    fn json_requests_are_not_lease_requests() {
        for json in ["\"Hello\"", "{\"Remove\":{}}", " {}"] {
            assert!(!is_lease_request(json.as_bytes()), "{json}");
        }
    }
}
