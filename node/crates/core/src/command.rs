//! What Quire puts into the Raft log: the byte layout of a command. Little-endian.
//!
//! ```text
//! transaction                                   create database
//!   0  u8   kind, 1                               0  u8      kind, 2
//!   1  u8   version, 1                            1  u8      version, 1
//!   2  u48  time                                  2  u16     length of the name
//!   8  u64  database id                           4  u32     page size
//!  16  u64  base                                  8  name, UTF-8
//!  24  u64  term of the lease
//!  32  u64  database checksum after it          barrier, 3, and verification, 4
//!  40  u64  id of the originating node            0  u8      kind
//!  48  the transaction, or the last part         1  u8      version, 1
//!      of one (its own layout)                    2  u8      flags: 1 = files, 2 = scrub (verification only)
//!                                                 3  5 × 0
//!                                                 8  u64     nonce
//! part of a large transaction                   void a large transaction
//!   0  u8   kind, 5                               0  u8      kind, 6
//!   …  as a transaction; 0 for the checksum       1  u8      version, 1
//!  48  a part                                     2  6 × 0
//!                                                 8  u64     database id
//!                                                16  [u8;16] transaction id
//! drop a database                               change a setting
//!   0  u8   kind, 7                               0  u8      kind, 8
//!   1  u8   version, 1                            1  u8      version, 1
//!   2  6 × 0                                      2  JSON without spaces (`settings.rs`)
//!   8  u64  database id
//! ```
//!
//! A database's id is the index of the entry that created it. The 48-byte header of a transaction or part overwrites
//! the equally long header of the gate's message, so that no page is copied between socket and log. [`crate::large_txn`]
//! decides which parts take effect.
//!
//! A **chained transaction** has kind 9, and otherwise the layout of a transaction. Its base was in the leader's log,
//! but undecided, when it was proposed ([`crate::rule`]).
//!
//! The **time** is when the leader proposed the transaction, in milliseconds since 1970. It is 0 in the entries
//! of early releases.

use super::settings::SettingChange;
use bytes::{Bytes, BytesMut};
use quire_vfs::format::checksum::DbChecksum;
use quire_vfs::format::transaction::{Piece, Transaction, TxnId};
use quire_vfs::format::{FormatError, PageSize};
use quire_vfs::gate::proto::COMMIT_PREFIX;

const VERSION: u8 = 1;
/// Bytes before the transaction.
pub(crate) const TRANSACTION_PREFIX: usize = COMMIT_PREFIX;
const _: () = assert!(TRANSACTION_PREFIX == 48);

/// The kind bytes of a transaction whose base is committed, and of a chained transaction.
const TRANSACTION: u8 = 1;
const CHAINED: u8 = 9;
/// Offset of a transaction's base.
const BASE: std::ops::Range<usize> = 16..24;
/// Offset of a transaction's time.
const TIME: std::ops::Range<usize> = 2..8;

/// Identifies a database for the lifetime of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DbId(pub u64);

impl std::fmt::Display for DbId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// The properties that a database gets at its creation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DbDescriptor {
    /// The index of the entry that created it.
    pub id: DbId,
    /// Its name.
    pub name: String,
    /// Its page size.
    pub page_size: PageSize,
}

/// The fixed-size header of a log entry that holds a transaction or a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransactionHead {
    /// The database that the transaction writes to.
    pub database: DbId,
    /// The index of the database's last entry when the transaction was written.
    pub base: u64,
    /// The term of the lease under which the transaction was written.
    pub lease_term: u64,
    /// The database's checksum after the transaction; 0 for a part, which changes nothing by itself.
    pub checksum: DbChecksum,
    /// The node whose app wrote the transaction.
    pub origin: u64,
    /// Whether the base was undecided when the transaction was proposed. Never set for a part.
    pub is_chained: bool,
}

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// A transaction, or the last part of a large one. [`Transaction::decode`] accepts its `body`.
    Transaction {
        /// The fixed part of the entry.
        head: TransactionHead,
        /// The encoded transaction, with its pages.
        body: Bytes,
    },
    /// A part of a large transaction. [`Transaction::decode`] accepts its `body`.
    Part {
        /// The fixed part of the entry.
        head: TransactionHead,
        /// The encoded part, with its pages.
        body: Bytes,
    },
    /// A large transaction has ended without a commit: its app is gone, or has abandoned it.
    Void {
        /// The database that the transaction was writing to.
        database: DbId,
        /// The transaction's id.
        transaction: TxnId,
    },
    /// Creates a database, unless the name is already in use.
    CreateDatabase {
        /// Its name, which must pass [`quire_node_util::name::check`].
        name: String,
        /// Its page size.
        page_size: PageSize,
    },
    /// Drops a database.
    DropDatabase {
        /// The database's id.
        database: DbId,
    },
    /// Changes a cluster setting, or begins an epoch.
    Configure(SettingChange),
    /// Has no effect on any database. Once a barrier is applied, all earlier entries are applied too.
    Barrier {
        /// Distinguishes barriers.
        nonce: u64,
    },
    /// Every node records the checksum of each database at this entry.
    Verify {
        /// Whether to checkpoint and hash the files, too.
        files: bool,
        /// Whether to read all pages, too, and compare them with their hashes.
        scrub: bool,
        /// Distinguishes verifications.
        nonce: u64,
    },
}

impl TransactionHead {
    /// Converts a gate's Commit or Part message into a log entry, in place.
    pub fn write_over(&self, message: &mut BytesMut) {
        // A flag in the transaction's own header marks a part.
        let kind = match message.get(TRANSACTION_PREFIX + 1) {
            Some(1) => 5,
            _ if self.is_chained => CHAINED,
            _ => TRANSACTION,
        };
        message[..8].copy_from_slice(&[kind, VERSION, 0, 0, 0, 0, 0, 0]);
        let words = [self.database.0, self.base, self.lease_term, self.checksum.0, self.origin];
        for (chunk, word) in message[8..TRANSACTION_PREFIX].chunks_exact_mut(8).zip(words) {
            chunk.copy_from_slice(&word.to_le_bytes());
        }
    }
}

impl Command {
    /// Encodes the command. A transaction's time is left 0, for [`set_timestamp`] to set.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Command::Transaction { head, body } | Command::Part { head, body } => {
                out.resize(TRANSACTION_PREFIX, 0);
                out.extend_from_slice(body);
                head.write_over(&mut out);
            }
            Command::Void { database, transaction } => {
                out.extend_from_slice(&[6, VERSION, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&database.0.to_le_bytes());
                out.extend_from_slice(&transaction.0);
            }
            Command::CreateDatabase { name, page_size } => {
                out.extend_from_slice(&[2, VERSION]);
                out.extend_from_slice(&(name.len() as u16).to_le_bytes());
                out.extend_from_slice(&page_size.get().to_le_bytes());
                out.extend_from_slice(name.as_bytes());
            }
            Command::DropDatabase { database } => {
                out.extend_from_slice(&[7, VERSION, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&database.0.to_le_bytes());
            }
            Command::Configure(change) => {
                out.extend_from_slice(&[8, VERSION]);
                out.extend_from_slice(&serde_json::to_vec(change).unwrap_or_default());
            }
            Command::Barrier { nonce } => {
                out.extend_from_slice(&[3, VERSION, 0, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&nonce.to_le_bytes());
            }
            Command::Verify { files, scrub, nonce } => {
                let flags = u8::from(*files) | u8::from(*scrub) << 1;
                out.extend_from_slice(&[4, VERSION, flags, 0, 0, 0, 0, 0]);
                out.extend_from_slice(&nonce.to_le_bytes());
            }
        }
        out.freeze()
    }

    /// Decodes a command, without copying its pages.
    pub fn decode(bytes: &Bytes) -> Result<Command, FormatError> {
        let err =
            |offset: usize, reason: String| FormatError { what: "command", offset: offset as u64, reason };
        let short = |expected: usize| err(bytes.len(), format!("{} bytes, expected {expected}", bytes.len()));
        let exactly = |len: usize| if bytes.len() == len { Ok(()) } else { Err(short(len)) };
        let [kind, version, ..] = bytes[..] else { return Err(short(2)) };
        if version != VERSION {
            return Err(err(1, format!("version {version}, this build reads {VERSION}")));
        }
        let word = |at: usize| -> Result<u64, FormatError> {
            let chunk = bytes.get(at..at + 8).and_then(|b| b.first_chunk::<8>());
            chunk.map(|b| u64::from_le_bytes(*b)).ok_or_else(|| short(at + 8))
        };
        match kind {
            TRANSACTION | CHAINED | 5 => {
                if bytes.len() < TRANSACTION_PREFIX {
                    return Err(short(TRANSACTION_PREFIX));
                }
                let body = bytes.slice(TRANSACTION_PREFIX..);
                let piece = Transaction::decode(&body)?.piece();
                if matches!(piece, Piece::Part { .. }) != (kind == 5) {
                    return Err(err(TRANSACTION_PREFIX + 1, format!("kind {kind} can't carry {piece:?}")));
                }
                let head = TransactionHead {
                    database: DbId(word(8)?),
                    base: word(16)?,
                    lease_term: word(24)?,
                    checksum: DbChecksum(word(32)?),
                    origin: word(40)?,
                    is_chained: kind == CHAINED,
                };
                match kind {
                    TRANSACTION | CHAINED => Ok(Command::Transaction { head, body }),
                    _ if head.checksum.0 != 0 => Err(err(32, "reserved bytes are not zero".into())),
                    _ => Ok(Command::Part { head, body }),
                }
            }
            2 => {
                let head = word(0)?.to_le_bytes();
                let name_len = usize::from(u16::from_le_bytes([head[2], head[3]]));
                let size = u32::from_le_bytes([head[4], head[5], head[6], head[7]]);
                let page_size =
                    PageSize::new(size).ok_or_else(|| err(4, format!("{size} is not a valid page size")))?;
                exactly(8 + name_len)?;
                let name =
                    std::str::from_utf8(&bytes[8..]).map_err(|_| err(8, "name is not UTF-8".into()))?;
                quire_node_util::name::check(name).map_err(|why| err(8, why.to_string()))?;
                Ok(Command::CreateDatabase { name: name.to_owned(), page_size })
            }
            3 | 4 => {
                exactly(16)?;
                let nonce = word(8)?;
                let (files, scrub) = (bytes[2] & 1 != 0, bytes[2] & 2 != 0);
                Ok(if kind == 3 {
                    Command::Barrier { nonce }
                } else {
                    Command::Verify { files, scrub, nonce }
                })
            }
            6 => {
                exactly(32)?;
                let mut transaction = TxnId::default();
                transaction.0.copy_from_slice(&bytes[16..]);
                Ok(Command::Void { database: DbId(word(8)?), transaction })
            }
            7 => {
                exactly(16)?;
                Ok(Command::DropDatabase { database: DbId(word(8)?) })
            }
            8 => {
                let change = serde_json::from_slice(&bytes[2..]).map_err(|why| err(2, why.to_string()))?;
                let command = Command::Configure(change);
                if command.encode() == bytes {
                    Ok(command)
                } else {
                    Err(err(2, "the JSON is not canonical".into()))
                }
            }
            _ => Err(err(0, format!("unknown kind {kind}"))),
        }
    }
}

/// Adds the time to a transaction's entry before it is proposed. This copies the pages only if there is
/// another reference to the bytes.
pub fn set_timestamp(command: Bytes, millis: u64) -> Bytes {
    edit_transaction(command, |head| head[TIME].copy_from_slice(&millis.to_le_bytes()[..TIME.len()]))
}

/// Sets the base of a pipelined transaction, which only the leader knows. May copy the pages, as [`set_timestamp`]
/// does.
pub fn set_base(command: Bytes, base: u64, is_chained: bool) -> Bytes {
    edit_transaction(command, |head| {
        head[0] = if is_chained { CHAINED } else { TRANSACTION };
        head[BASE].copy_from_slice(&base.to_le_bytes());
    })
}

/// Changes the fixed part of a transaction's entry. Other commands stay as they are.
fn edit_transaction(command: Bytes, edit: impl FnOnce(&mut [u8])) -> Bytes {
    if command.len() < TRANSACTION_PREFIX || !matches!(command[0], TRANSACTION | CHAINED) {
        return command;
    }
    let mut command = command.try_into_mut().unwrap_or_else(|shared| BytesMut::from(&shared[..]));
    edit(&mut command[..TRANSACTION_PREFIX]);
    command.freeze()
}

/// When the leader proposed a transaction, in milliseconds since 1970; `None` if the leader's version didn't record the
/// time.
pub fn timestamp_of(command: &[u8]) -> Option<u64> {
    let (&kind, time) = (command.first()?, command.get(TIME)?);
    let mut millis = [0; 8];
    millis[..TIME.len()].copy_from_slice(time);
    Some(u64::from_le_bytes(millis)).filter(|&millis| matches!(kind, TRANSACTION | CHAINED) && millis > 0)
}

/// Describes a command by its first bytes, for people who inspect a log.
pub fn describe(head: &[u8]) -> Option<String> {
    let word = |at: usize| head.get(at..).and_then(|b| b.first_chunk::<8>()).map(|b| u64::from_le_bytes(*b));
    let half = |at: usize| head.get(at..).and_then(|b| b.first_chunk::<4>()).map(|b| u32::from_le_bytes(*b));
    let id = |at: usize| {
        head.get(at..).and_then(|b| b.first_chunk::<16>()).map(|b| TxnId(*b)).map(|id| id.to_string())
    };
    // The transaction's own layout begins after the fixed part.
    const AT: usize = TRANSACTION_PREFIX;
    match *head.first()? {
        kind @ (TRANSACTION | CHAINED | 5) => {
            let (database, base, pages) = (word(8)?, word(16)?, half(AT + 12)?);
            let (flag, count, id) = (*head.get(AT + 1)?, half(AT + 20)?, id(AT + 24)?);
            let what = match (kind, flag) {
                (5, _) => format!("part {count} of transaction {id}"),
                (_, 2) => {
                    format!("last part of transaction {id}, after {count} parts of {} pages", half(AT + 40)?)
                }
                (CHAINED, _) => format!("chained transaction {id}"),
                _ => format!("transaction {id}"),
            };
            Some(format!("{what}: {pages} pages, database {database} on {base}"))
        }
        2 => Some("create database".into()),
        3 => Some("barrier".into()),
        4 => Some("verify".into()),
        8 => Some("change a setting".into()),
        7 => Some(format!("drop database {}", word(8)?)),
        6 => Some(format!("void transaction {}, database {}", id(16)?, word(8)?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use quire_vfs::format::PageNo;
    use quire_vfs::format::transaction::{PartTotals, encode_piece};

    fn body(piece: Piece) -> Bytes {
        let size = PageSize::new(512).unwrap();
        let mut out = vec![];
        encode_piece(&mut out, piece, TxnId([7; 16]), size, 5, &[PageNo(1), PageNo(2)], 0);
        out.extend_from_slice(&[9; 1024]);
        out.into()
    }

    fn command() -> impl Strategy<Value = Command> {
        prop_oneof![
            any::<(u64, u64, u64, u64, u64, bool)>().prop_map(|(db, base, lease_term, sum, origin, last)| {
                let checksum = DbChecksum(sum);
                let head = TransactionHead {
                    database: DbId(db),
                    base,
                    lease_term,
                    checksum,
                    origin,
                    is_chained: false,
                };
                let before = PartTotals { parts: 1, pages: 3, fills: 2 };
                let body = body(if last { Piece::Last(before) } else { Piece::Complete });
                Command::Transaction { head, body }
            }),
            any::<(u64, u64, u64, u64, u32)>().prop_map(|(db, base, lease_term, origin, sequence)| {
                let checksum = DbChecksum(0);
                let head = TransactionHead {
                    database: DbId(db),
                    base,
                    lease_term,
                    checksum,
                    origin,
                    is_chained: false,
                };
                Command::Part { head, body: body(Piece::Part { sequence }) }
            }),
            any::<(u64, [u8; 16])>()
                .prop_map(|(db, id)| Command::Void { database: DbId(db), transaction: TxnId(id) }),
            "[a-z][a-z0-9_]{0,20}"
                .prop_map(|name| Command::CreateDatabase { name, page_size: PageSize::DEFAULT }),
            any::<u64>().prop_map(|id| Command::DropDatabase { database: DbId(id) }),
            any::<(String, Option<String>)>()
                .prop_map(|(key, value)| Command::Configure(SettingChange::Set { key, value })),
            any::<u64>().prop_map(|nonce| Command::Barrier { nonce }),
            any::<(bool, bool, u64)>().prop_map(|(files, scrub, nonce)| Command::Verify {
                files,
                scrub,
                nonce
            }),
        ]
    }

    proptest! {
        #[test]
        fn commands_round_trip_and_truncated_ones_fail(command in command(), cut in any::<proptest::sample::Index>()) {
            let bytes = command.encode();
            prop_assert_eq!(Command::decode(&bytes).unwrap(), command);
            prop_assert!(Command::decode(&bytes.slice(..cut.index(bytes.len()))).is_err());
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0u8..9) {
            let mut bytes = bytes;
            bytes.splice(0..0, [kind, 1]);
            let _ = Command::decode(&Bytes::from(bytes));
        }
    }

    #[test]
    fn a_transaction_has_its_time_beside_what_earlier_versions_read() {
        let checksum = DbChecksum(5);
        let head = TransactionHead {
            database: DbId(4),
            base: 9,
            lease_term: 1,
            checksum,
            origin: 1,
            is_chained: false,
        };
        let command = Command::Transaction { head, body: body(Piece::Complete) };
        let (bytes, time) = (command.encode(), 1_777_630_830_123);
        assert_eq!(timestamp_of(&bytes), None);
        for others in [None, Some(bytes.clone())] {
            let dated = set_timestamp(bytes.clone(), time);
            assert_eq!(
                (timestamp_of(&dated), Command::decode(&dated).unwrap()),
                (Some(time), command.clone())
            );
            assert!(others.is_none_or(|others| timestamp_of(&others).is_none()));
        }
        let barrier = Command::Barrier { nonce: 7 }.encode();
        assert_eq!((set_timestamp(barrier.clone(), time), timestamp_of(&barrier)), (barrier, None));
    }

    #[test]
    fn commands_are_described_from_their_first_bytes() {
        let checksum = DbChecksum(0);
        let head = TransactionHead {
            database: DbId(4),
            base: 9,
            lease_term: 1,
            checksum,
            origin: 1,
            is_chained: false,
        };
        let part = Command::Part { head, body: body(Piece::Part { sequence: 3 }) }.encode();
        let id = TxnId([7; 16]);
        let description = describe(&part[..128]).unwrap();
        assert_eq!(description, format!("part 3 of transaction {id}: 2 pages, database 4 on 9"));
        let void = Command::Void { database: DbId(4), transaction: id }.encode();
        assert_eq!(describe(&void).unwrap(), format!("void transaction {id}, database 4"));
        assert_eq!(describe(&part[..60]), None);
    }

    #[test]
    fn parts_and_transactions_are_not_interchangeable() {
        for (piece, wrong) in [(Piece::Complete, 5), (Piece::Part { sequence: 0 }, 1)] {
            let mut bytes = BytesMut::zeroed(TRANSACTION_PREFIX);
            let checksum = DbChecksum(0);
            let head = TransactionHead {
                database: DbId(1),
                base: 2,
                lease_term: 3,
                checksum,
                origin: 5,
                is_chained: false,
            };
            head.write_over(&mut bytes);
            bytes[0] = wrong;
            bytes.extend_from_slice(&body(piece));
            assert!(Command::decode(&bytes.freeze()).is_err(), "{piece:?} as kind {wrong}");
        }
    }
}
