//! The part of Quire that runs inside an app: a SQLite VFS that captures each transaction's WAL pages and lets the
//! commit through once the cluster has them. It knows SQLite, and nothing of Raft.
//!
//! A commit starts here: [`capture`] recognises the transaction in what SQLite writes, [`gate`] carries it to the node.
//! The node's applier uses [`mod@format`] to write the same pages into the WALs of the other nodes, and [`holder`] to
//! keep a database's files and locks.
//!
//! The crate is built twice: as a library for the daemon, and as the loadable extension `libquire_vfs.so`
//! ([`shim::extension`]).
//!
//! # Example
//!
//! An app loads the extension and opens `file:DIR/db/app.db?vfs=quire`; that needs a running node. This example needs
//! none. It does what a replica does with a transaction: it appends the pages to another database's WAL, where an
//! unmodified SQLite finds them.
//!
//! ```
//! use quire_vfs::format::append::Appender;
//! use quire_vfs::format::database::empty_database;
//! use quire_vfs::format::wal::{Salts, Scan};
//! use quire_vfs::format::{PageSize, wal_index::IndexHeader};
//! use rusqlite::Connection;
//!
//! // Both databases start with the same first page.
//! let dir = tempfile::tempdir()?;
//! let path = |name: &str| dir.path().join(name);
//! for name in ["origin.db", "replica.db"] {
//!     std::fs::write(path(name), empty_database(PageSize::DEFAULT))?;
//! }
//!
//! // SQLite commits to the origin's WAL.
//! let origin = Connection::open(path("origin.db"))?;
//! origin.execute_batch("CREATE TABLE t(x); INSERT INTO t VALUES ('replicated')")?;
//! let origin_wal = std::fs::read(path("origin.db-wal"))?;
//!
//! // Each WAL has its own salts and checksums, so only the pages are copied.
//! let (mut appender, header) = Appender::new(IndexHeader::empty(), PageSize::DEFAULT, Salts([7; 8]), 0);
//! let mut replica_wal = Vec::from(header.ok_or("a new WAL has a header")?);
//! for source in Scan::new(&origin_wal)? {
//!     let frame = appender.frame(source.header.page, source.data, source.header.commit_size);
//!     replica_wal.extend(frame.header);
//!     replica_wal.extend(source.data);
//! }
//! std::fs::write(path("replica.db-wal"), replica_wal)?;
//!
//! // SQLite builds the wal-index when it opens the replica. A node updates the index in place instead.
//! let replica = Connection::open(path("replica.db"))?;
//! let value: String = replica.query_row("SELECT x FROM t", [], |row| row.get(0))?;
//! assert_eq!(value, "replicated");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod capture;
pub mod fault;
pub mod format;
pub mod gate;
pub mod guard;
pub mod holder;
pub mod java;
pub mod pace;
pub mod php;
pub mod shim;
