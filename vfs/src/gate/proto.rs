//! The gate's protocol, version 3: messages between an app's VFS and its node over a unix stream socket.
//! Little-endian. Each message is a `u32` length and that many bytes, the first of which is its kind.
//! A string is a `u16` length and UTF-8.
//!
//! ```text
//! app → node
//!   1 Hello    u8 kind, u8 flags (1 create, 2 read-only, 4 can pipeline, 8 can confirm, 16 reserve the file,
//!              32 checkpoint, 64 always set, 128 defers confirmation), u16 version, u32 pid, u32 page size or 0,
//!              u64 device and u64 inode of the database's directory, string name
//!   2 Acquire  u8 kind, 3 × 0, u32 wait in ms
//!   3 Commit   u8 kind, 7 × 0, u64 token, [u8;8] salts, u32 frame, 20 × 0, transaction
//!   4 Release  u8 kind, u8 flags (1 linger), 6 × 0, u64 token
//!   4 Version  u8 kind, u8 2, 6 × 0, version, 2 × 0
//!   5 Resolve  u8 kind, 7 × 0, u64 base, [u8;8] salts, u32 frame, [u8;16] transaction id
//!   6 Part     u8 kind, 7 × 0, u64 token, 32 × 0, a part of a transaction
//!   7 Read     u8 kind, u8 goal (0 index, 1 newest, 2 age), 2 × 0, u32 wait in ms, u64 index, 0 or age in ms
//!   8 Status   u8 kind
//!   9 Claim    u8 kind, string app, string address
//!  10 UseClaim u8 kind, 7 × 0, u64 claim
//!  11 Historical u8 kind, 3 × 0, u32 wait in ms, string name, string point in time
//!  12 Page     u8 kind, 3 × 0, u32 number
//!  13 Reserve  u8 kind, 3 × 0, u32 wait in ms
//!  14 Report   u8 kind, 3 × 0, u32 size, JSON
//!  15 Begin    u8 kind, u8 flags (1 reserve), u8 overlap (0 by the setting, 1 always, 2 never), 0, u32 wait in ms
//!  16 Submit   u8 kind, u8 flags (1 drains), 6 × 0, u64 token, 32 × 0, transaction
//!  17 Await    u8 kind, 7 × 0, u64 base, [u8;16] transaction id
//!  18 Confirm  u8 kind, 7 × 0, u64 token
//!  19 CatchUp  u8 kind, string names of databases, separated by spaces
//!  20 Resume   u8 kind, 3 × 0, u32 wait in ms, u64 token
//!  21 Files    u8 kind, 7 × 0, u64 claim, string name of their database
//!  22 Flushed  u8 kind, u8 (0 done, 1 running, 2 failed), string reason
//!  23 IsConfirmed u8 kind
//!  24 Heartbeats u8 kind
//!  25 Output   u8 kind
//! node → app
//!   1 Welcome  u8 kind, u8 pipelining (0 unsupported, 1 off, 2 on) + 4 if it can confirm, u16 version, u32 page size,
//!              u64 node id, u32 commit deadline in ms, u64 max transaction in bytes, u64 WAL limit in bytes,
//!              u32 bytes of pages in one message, version if the app has sent its own
//!   2 Refused  u8 kind, u8 code + 16 × cause, string message
//!   3 Granted  u8 kind, 3 × 0, u32 pages, u64 token, u64 base
//!   4 Outcome  u8 kind, u8 (0 committed, 1 refused, 2 unknown), 6 × 0, u64 index, string message
//!   5 PartAccepted u8 kind, 3 × 0, u32 sequence
//!   6 Reached  u8 kind, 3 × 0, u32 age in ms, u64 index
//!   7 Status   u8 kind, 7 × 0, u64 index, u64 leader or 0, string its address, string checksum, string JSON
//!   8 Claim    u8 kind, u8 (0 another has it, 1 yours, 2 lost), 6 × 0, u64 node or 0, or claim, string address or reason
//!   9 Historical u8 kind, 3 × 0, u32 page size, u32 pages, u64 index, u64 time in ms since 1970
//!  10 Page     u8 kind, 3 × 0, u32 size, the page
//!  11 Summary  u8 kind, 3 × 0, u32 size, JSON
//!  12 Turn     u8 kind, u8 flags (1 published), 2 × 0, u32 pages, u64 token, u64 base, [u8;16] tip or zeros, header,
//!              u32 count, u32 size of all images, count × u32 page number, the images
//!  13 Published u8 kind, 7 × 0, u64 index, header or zeros
//!  14 Confirmed u8 kind
//!  15 Flush    u8 kind
//!  16 Waiting  u8 kind
//!  17 Publishing u8 kind
//! ```
//!
//! In this table, "header" is the wal-index header, as 12 × `u32`, and "version" is a [`ProductVersion`], as 3 × `u16`.
//!
//! Refused has a [`RefusalCode`] and a [`Cause`], both numbered from 0.
//!
//! Hello comes first and gets Welcome or Refused. Acquire gets Granted or Refused; Commit and Resolve get Outcome. Part
//! gets PartAccepted, or a refusing Outcome. Read gets Reached or Refused, and Status gets Status. Release has no
//! response.
//!
//! An app sends Version in the same write as Hello, so the node knows at once whether there is one. It has no response. To
//! a node of 0.7.0 it is the Release of a lease that the connection doesn't hold, which does nothing.
//!
//! A write transaction that has changed nothing ends with Confirm instead of Release. The node responds with Confirmed
//! if a quorum shows that the transaction's snapshot was current, and otherwise with Refused. A node offers Confirm only
//! if Hello has flag 8 or 128. Otherwise it confirms the snapshot before each grant. With flag
//! 128, Confirm doesn't wait for the app's files, and the node may send Waiting before its response. Such an
//! app may also send IsConfirmed during its transaction. It gets Confirmed at once if Release will do, and otherwise Refused.
//!
//! A Hello with flag 16 or 32 requests a [`FileOperation`], and the connection ends after the response.
//!
//! `quire run --single` sends Claim instead of Hello, and nothing else. Claim requests the right to run an app that
//! must run on one node of the cluster at a time. The node responds with Claim, and again whenever the claim's state
//! changes. The first response waits until the same process has sent a Report, which states its version.
//! The claim ends with the connection. The app's own connections send `Request::UseClaim` after Welcome, and
//! get no response to it. These connections can write only as long as the claim lasts.
//!
//! With `--files`, it then opens a connection that begins with Files. The node sends Flush at once, and again before it
//! serves a Commit, Submit or Confirm under that claim, or on a database of its app.
//! `quire run` responds with Flushed once a quorum has the app's files, and
//! with "running" until then. Meanwhile the node sends Waiting to the app after each half of the commit deadline, which
//! restarts that deadline. A writer that waits behind such a commit gets Waiting too.
//!
//! Every `quire run` also opens a connection on which it sends Reports about its app instead of Hello; the first Report
//! is empty. The node responds to each with a Summary of its own state, and keeps the last Report until the connection
//! ends. `node/crates/apps/src/report.rs` defines the JSON of both.
//!
//! With `--single` or `--with`, it opens another such connection, which begins with Heartbeats.
//! `node/crates/apps/src/heartbeat.rs` defines the JSON of its Reports and Summaries.
//! The `quire run` of a service or a job also opens one that begins with Output. Its Reports are defined in `output.rs` there,
//! and may be longer than others. Its Summaries are empty.
//!
//! Before it starts its app, `quire run` sends CatchUp instead of Hello. The node responds with a Summary of its progress
//! twice a second, and closes the connection once it has caught up or its leader has refused it. That JSON is in
//! `apps.rs`, too.
//!
//! An app that reads before it writes may send Reserve before it reads. The node responds with Granted or Refused;
//! Granted blocks other writers until Acquire, Release or a short timeout. Only Acquire grants the right to write.
//!
//! A connection with pipelined commits sends Begin instead of Acquire and Reserve, and gets Turn or Refused. It sends
//! Submit instead of Commit. Await waits for any submitted transaction, even after a reconnect. Submit and Await get
//! Published, or an Outcome that is not "committed". After Publishing, the app sends Await again.
//! Submit gets Refused if the node's disk is full. Part and Release name the turn's token. A node offers pipelining only
//! if Hello has flag 4.
//!
//! To read at a point in time (`at=`), an app sends Historical instead of Hello; the node responds with Historical or
//! Refused. Then the app sends Page for each page that it needs; the node responds with Page or Refused.
//!
//! A transaction that doesn't fit into one message is sent as Parts, followed by a Commit with the last part. The node
//! acknowledges each Part once it is in the log. Without that Commit no part ever takes effect, so a failed Part is a
//! definite refusal.
//!
//! After the refusal of a Commit or Part, an app may keep its gate lock and send Resume. The node responds with the same
//! Granted as before if the leader has changed and the transaction's base is still the head. The app then sends the
//! whole transaction again, under a new id. Otherwise it gets Refused, with the code `Invalid` if that adds nothing to
//! the first refusal.
//!
//! An app whose connection broke while it waited for an Outcome reconnects, and sends Hello and then Resolve. The node
//! closes a connection that violates this protocol. The fixed part of Commit and Part has the same length as a log
//! entry's header, so that the node can replace it with that header in place.

mod cause;
mod codec;
mod pipeline;
mod version;

pub use cause::{Cause, IS_COMPARED, PUBLISHING, SINCE, STOPPING};
pub use pipeline::{Decided, MAX_TURN, MAX_UNDECIDED_BYTES, Overlap, Pipelining, Turn, UndecidedPages};
pub use version::{Counterpart, ProductVersion, UnsupportedVersion};

use crate::format::transaction::{LAST_HEADER_SIZE, Transaction, TxnId};
use crate::format::wal::Salts;
use crate::format::wal_index::IndexHeader;
use crate::format::{FormatError, FrameNo, PageNo, PageSize, le32};

/// The version that this build speaks.
pub const VERSION: u16 = 3;
/// Bytes before the transaction in a Commit or Part message.
pub const COMMIT_PREFIX: usize = 48;
/// Bytes of pages in one message, by default.
pub const PART_BYTES: u32 = 4 << 20;
/// The longest message that is neither a Commit nor a Part, in bytes.
pub const MAX_SMALL: usize = 4096;
/// The longest message that a node sends, except for a Summary or a page of a historical state.
pub const MAX_RESPONSE: usize = MAX_SMALL;
/// The longest Summary, and the longest Report after the first one.
pub const MAX_REPORT: usize = 32 << 10;
/// The longest Page response, in bytes.
pub const MAX_PAGE: usize = 8 + 65_536;

/// [`Response::Waiting`] with its length prefix.
pub(super) const WAITING: [u8; 5] = [1, 0, 0, 0, 16];

/// The position of a transaction's commit frame in the originating node's WAL. After a crash, this position shows
/// whether the transaction was published there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalTarget {
    /// The WAL generation.
    pub salts: Salts,
    /// The commit frame.
    pub frame: FrameNo,
}

/// Why a node refuses a request before it has proposed anything.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The category of the refusal.
    pub code: RefusalCode,
    /// What programs need to know beyond that.
    pub cause: Cause,
    /// The cause and the remedy, for the log.
    pub message: String,
}

impl Refusal {
    /// A refusal with its reason.
    pub fn new(code: RefusalCode, message: impl Into<String>) -> Refusal {
        Refusal { code, cause: Cause::Other, message: message.into() }
    }

    /// Whether this is ordinary contention: another writer holds the lease, but not for unusually long.
    pub fn is_ordinary(&self) -> bool {
        self.code == RefusalCode::Busy && self.cause != Cause::LongWriter
    }
}

impl From<UnsupportedVersion> for Refusal {
    fn from(error: UnsupportedVersion) -> Refusal {
        Refusal::new(RefusalCode::Invalid, error.to_string())
    }
}

/// Kinds of refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RefusalCode {
    /// Another writer holds the database's lease; try again.
    Busy,
    /// This node is not the leader. Sent only between nodes: apps can write on any node.
    NotLeader,
    /// There is no leader or no quorum now; try again.
    Unavailable,
    /// The node or its disk is full.
    Full,
    /// The request is invalid: a bad name, the wrong directory or the wrong version.
    Invalid,
    /// There is no such database, and the request doesn't create one.
    NotFound,
    /// The database is fenced on this node.
    Fenced,
}

impl RefusalCode {
    const ALL: [RefusalCode; 7] = [
        RefusalCode::Busy,
        RefusalCode::NotLeader,
        RefusalCode::Unavailable,
        RefusalCode::Full,
        RefusalCode::Invalid,
        RefusalCode::NotFound,
        RefusalCode::Fenced,
    ];

    /// The code with this number.
    pub fn from_byte(code: u8) -> Option<RefusalCode> {
        RefusalCode::ALL.into_iter().find(|c| *c as u8 == code)
    }
}

/// The outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The transaction is committed, at this Raft index.
    Committed(u64),
    /// The transaction isn't committed, and never will be.
    Refused(String),
    /// The deadline passed before the outcome was definite.
    Unknown(String),
}

/// The first message of a connection, which opens a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Create the database if it doesn't exist.
    pub create: bool,
    /// The connection will only read.
    pub read_only: bool,
    /// The connection can use pipelined commits.
    pub can_pipeline: bool,
    /// The connection can send [`Request::Confirm`], and fail a `COMMIT` that has written nothing.
    pub can_confirm: bool,
    /// The app's supervisor can send [`Request::Confirm`], and ends the app if that is refused.
    pub defers_confirmation: bool,
    /// The app's process id, for log lines.
    pub pid: u32,
    /// Page size for a database that has to be created.
    pub page_size: Option<PageSize>,
    /// Device and inode of the directory that the app sees the file in.
    pub directory: (u64, u64),
    /// The database's name.
    pub name: String,
}

/// What the node does with a database's file. The value is a flag of Hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOperation {
    /// If the database doesn't exist, put an empty file at its path, and refuse with [`RefusalCode::NotFound`].
    Reserve = 16,
    /// Copy all commits into the file before responding. Refuse if a reader prevents that.
    Checkpoint = 32,
}

/// How fresh the local replica must be for a reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadGoal {
    /// The replica has applied the log up to this index, whichever database that entry belongs to.
    Index(u64),
    /// The replica has everything that was committed before the request.
    Newest,
    /// The replica has everything that was committed more than this many milliseconds ago.
    Age(u32),
}

/// A message from an app, as the node reads it. The transaction of a Commit isn't copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Opens a database.
    Hello(Hello),
    /// Requests an operation on a database's file, instead of opening the database.
    File(FileOperation, Hello),
    /// States the version of the extension that has sent Hello.
    Version(ProductVersion),
    /// Requests the right to write.
    Acquire {
        /// How long the app waits, in milliseconds.
        wait_ms: u32,
    },
    /// Commits a transaction, which begins at [`COMMIT_PREFIX`].
    Commit {
        /// The fencing token of the grant.
        token: u64,
        /// The transaction's position in the app's WAL.
        target: WalTarget,
    },
    /// Sends a part of a large transaction, which begins at [`COMMIT_PREFIX`].
    Part {
        /// The fencing token of the grant.
        token: u64,
    },
    /// Releases a grant or a reservation.
    Release {
        /// The fencing token of the grant or reservation.
        token: u64,
        /// The writer is about to request another grant.
        linger: bool,
    },
    /// Queries the outcome of a commit after a reconnect.
    Resolve {
        /// The base that the transaction was written on.
        base: u64,
        /// The transaction's position in the app's WAL.
        target: WalTarget,
        /// The transaction's id.
        id: TxnId,
    },
    /// Waits until the local replica is fresh enough for a reader.
    Read {
        /// The state that the reader needs.
        goal: ReadGoal,
        /// How long the app waits, in milliseconds.
        wait_ms: u32,
    },
    /// Asks whether the open transaction's deferred confirmation has succeeded already.
    IsConfirmed,
    /// Begins a connection whose Reports are the heartbeats of a `quire run`.
    Heartbeats,
    /// Begins a connection whose Reports are the last output of the processes of a `quire run`.
    Output,
    /// Requests the status of the node and the database.
    Status,
    /// Requests the right to run an app that runs on one node at a time.
    Claim {
        /// The app's name in the cluster.
        app: String,
        /// The app's address on this machine, for other nodes; may be empty.
        address: String,
    },
    /// Names the claim under which this connection's app runs.
    UseClaim {
        /// The claim's number.
        claim: u64,
    },
    /// Opens a database as of a point in time.
    Historical {
        /// How long the app waits, in milliseconds.
        wait_ms: u32,
        /// The database.
        name: String,
        /// The point in time: a log entry's index, a time, or `-10m` for ten minutes ago.
        at: String,
    },
    /// Requests a page of the opened historical state.
    Page {
        /// The page's number.
        page: PageNo,
    },
    /// Briefly blocks other writers, for a transaction that reads first and is expected to write.
    Reserve {
        /// How long the app waits, in milliseconds.
        wait_ms: u32,
    },
    /// The state of a `quire run`, as JSON.
    Report(String),
    /// Requests a turn in the node's pipeline.
    Begin {
        /// How long the app waits, in milliseconds.
        wait_ms: u32,
        /// The transaction reads first. Its turn expires unless the app soon sends Begin without this flag.
        reserves: bool,
        /// Whether the transaction may begin on undecided transactions.
        overlap: Overlap,
    },
    /// Commits a pipelined transaction, which begins at [`COMMIT_PREFIX`], and ends the turn.
    Submit {
        /// The token of the turn.
        token: u64,
        /// No transaction may begin before this one is published.
        drains: bool,
    },
    /// Waits until a pipelined transaction is published or refused.
    Await {
        /// The base of the turn that wrote the transaction, or of a later turn whose tip was the transaction.
        base: u64,
        /// The transaction's id.
        id: TxnId,
    },
    /// Ends a write transaction that has changed nothing, and checks that its snapshot was current.
    Confirm {
        /// The token of the grant or turn.
        token: u64,
    },
    /// Waits until the node has everything that was committed before this request.
    CatchUp {
        /// The databases that must catch up even if a stalled app blocks them, separated by spaces.
        databases: String,
    },
    /// Waits until a refused transaction may be sent again, under a new leader.
    Resume {
        /// The token of the grant.
        token: u64,
        /// How long the app waits, in milliseconds.
        wait_ms: u32,
    },
    /// Makes the commits under a claim wait until the app's files are flushed.
    Files {
        /// The claim's number.
        claim: u64,
        /// The database that holds the files. Its commits don't wait.
        database: String,
    },
    /// Responds to [`Response::Flush`].
    Flushed(FlushState),
}

/// The state of a flush of an app's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlushState {
    /// A quorum has all changes from before the request.
    Done,
    /// The flush makes progress; another response follows.
    Running,
    /// The flush has failed, for this reason.
    Failed(String),
}

/// The state of a [`Request::Claim`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClaimState {
    /// Another node runs the app, or has the right to.
    StandsBy {
        /// That node, if known.
        node: Option<u64>,
        /// The app's address on that node.
        address: String,
    },
    /// The app may run on this node, and write under this claim.
    Holds(u64),
    /// The claim is refused or has ended, for this reason.
    Lost(String),
}

/// What an app learns when it opens a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Page size of the database.
    pub page_size: PageSize,
    /// The node's id.
    pub node_id: u64,
    /// How long a commit may wait.
    pub commit_deadline_ms: u32,
    /// The largest transaction that the node accepts, in bytes.
    pub max_transaction: u64,
    /// The WAL should restart once it has this many bytes of pages.
    pub wal_limit: u64,
    /// Maximum bytes of pages in one message.
    pub part_bytes: u32,
    /// Whether the node supports pipelined commits, and whether they are the default.
    pub pipelining: Pipelining,
    /// Whether the node accepts [`Request::Confirm`].
    pub can_confirm: bool,
    /// The node's version, in response to [`Request::Version`].
    pub version: Option<ProductVersion>,
}

/// A message from a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The database is open.
    Welcome(Welcome),
    /// The request was refused.
    Refused(Refusal),
    /// The app has the right to write, or a reservation.
    Granted {
        /// The lease's fencing token.
        token: u64,
        /// Index of the last entry applied.
        base: u64,
        /// The database's size in pages.
        pages: u32,
    },
    /// The outcome of a Commit or Resolve, or the refusal of a Part.
    Outcome(Outcome),
    /// A part is in the log.
    PartAccepted {
        /// The number of the part that is in the log.
        sequence: u32,
    },
    /// A read that begins now is as fresh as requested.
    Reached {
        /// The replica has applied the log up to this index.
        index: u64,
        /// For [`ReadGoal::Age`]: the replica has everything that was committed this long before the response.
        age_ms: u32,
    },
    /// The status of the node and the database.
    Status(NodeStatus),
    /// The current state of a claim.
    Claim(ClaimState),
    /// The state at the requested point in time.
    Historical(HistoricalState),
    /// The requested page.
    Page(Vec<u8>),
    /// The state of the node for `quire run`, as JSON.
    Summary(String),
    /// The app has a turn in the pipeline.
    Turn(Turn),
    /// A pipelined transaction is committed, and visible on this node.
    Published {
        /// The transaction's log index.
        index: u64,
        /// The wal-index header, if this transaction is the last one that it includes.
        header: Option<IndexHeader>,
    },
    /// The snapshot of a write transaction that has changed nothing was current.
    Confirmed,
    /// Asks `quire run` to commit the changes of its app's files.
    Flush,
    /// The response is delayed by work that makes progress.
    Waiting,
    /// The commit deadline has passed, but the transaction is committed, and the node is still publishing it.
    Publishing,
}

/// A database at a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoricalState {
    /// The page size.
    pub page_size: PageSize,
    /// The size in pages.
    pub pages: u32,
    /// The index of the last entry that had changed the database by then.
    pub index: u64,
    /// That entry's commit time, in milliseconds since 1970.
    pub time: u64,
}

/// The state of a node and of one database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The index of the database's last entry.
    pub index: u64,
    /// The leader and the address of its HTTP API.
    pub leader: Option<(u64, String)>,
    /// The database's checksum at that entry.
    pub checksum: String,
    /// The full status, as JSON.
    pub json: String,
}

/// Fills in the `u32` length of a message that was built after 4 reserved bytes.
fn frame(mut out: Vec<u8>) -> Vec<u8> {
    let len = (out.len() - 4) as u32;
    out[..4].copy_from_slice(&len.to_le_bytes());
    out
}

/// Starts the buffer of a Commit or Part. It reserves space for the length and the fixed part, which [`finish_commit`]
/// or [`finish_part`] fills in.
pub fn commit_buffer(capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(4 + COMMIT_PREFIX + capacity);
    out.resize(4 + COMMIT_PREFIX, 0);
    out
}

/// Completes a buffer from [`commit_buffer`] to which a transaction was appended.
pub fn finish_commit(mut buffer: Vec<u8>, token: u64, target: &WalTarget) -> Vec<u8> {
    buffer[4] = 3;
    buffer[12..20].copy_from_slice(&token.to_le_bytes());
    buffer[20..28].copy_from_slice(&target.salts.0);
    buffer[28..32].copy_from_slice(&target.frame.0.to_le_bytes());
    frame(buffer)
}

/// Completes a buffer from [`commit_buffer`] to which a part was appended.
pub fn finish_part(mut buffer: Vec<u8>, token: u64) -> Vec<u8> {
    buffer[4] = 6;
    buffer[12..20].copy_from_slice(&token.to_le_bytes());
    frame(buffer)
}

/// Completes a buffer from [`commit_buffer`] to which a pipelined transaction was appended.
pub fn finish_submit(mut buffer: Vec<u8>, token: u64, drains: bool) -> Vec<u8> {
    (buffer[4], buffer[5]) = (16, drains.into());
    buffer[12..20].copy_from_slice(&token.to_le_bytes());
    frame(buffer)
}

/// The maximum number of pages in one message; at least one.
pub fn part_pages(part_bytes: u32, page_size: PageSize) -> usize {
    (part_bytes as usize / page_size.bytes()).max(1)
}

/// Length of the longest Commit or Part.
pub fn max_message(part_bytes: u32, page_size: PageSize) -> usize {
    COMMIT_PREFIX + LAST_HEADER_SIZE + part_pages(part_bytes, page_size) * (4 + page_size.bytes())
}

/// The transaction, or the part, inside a Commit or Part message that [`Request::decode`] accepted.
pub fn commit_transaction(message: &[u8]) -> Result<Transaction<'_>, FormatError> {
    Transaction::decode(message.get(COMMIT_PREFIX..).unwrap_or_default())
}

/// Decodes a length prefix, which must be between 1 and `max`.
pub fn message_length(prefix: [u8; 4], max: usize) -> Result<usize, FormatError> {
    let len = le32(&prefix, 0) as usize;
    if len == 0 || len > max {
        return Err(FormatError::new("gate message", 0, format!("length {len}, expected 1 to {max}")));
    }
    Ok(len)
}

#[cfg(test)]
mod tests;
