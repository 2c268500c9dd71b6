//! Tests of opening a database, installing a state, and falling behind.

use super::{Database, scrub};
use crate::db::DbError;
use crate::db::apply::applied::Applied;
use crate::db::apply::entry::{Entry, Logged};
use crate::db::apply::queue::Work;
use crate::db::context::Context;
use crate::db::registry::{OpenLimits, Registry};
use crate::db::repair::install::{InstallError, Received};
use crate::db::storage::behind::behind_path;
use crate::db::storage::feed_watermark::{FeedWatermark, SHORT_FEED_TIMEOUT};
use crate::db::storage::incoming::{Incoming, StagingFile, Target, incoming_path};
use crate::db::storage::side_file::{Durable, SideFile};
use crate::db::storage::stamp::Stamp;
use crate::db::storage::wal::{Wal, wal_path};
use crate::node::machine::Machine;
use quire_node_core::command::{DbDescriptor, DbId, TransactionHead};
use quire_node_core::lease::Lease;
use quire_raft::LogPosition;
use quire_vfs::format::checksum::{DbChecksum, PageHashes, page_hash};
use quire_vfs::format::transaction::{Transaction, TxnId, encode_head};
use quire_vfs::format::wal::{Scan, frame_offset};
use quire_vfs::format::wal_index::{self, WalIndex};
use quire_vfs::format::{FrameNo, PageNo, PageSize};
use quire_vfs::gate::lock::GateLock;
use quire_vfs::gate::proto::{Outcome, WalTarget};
use quire_vfs::holder::Holder;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::{oneshot, watch};
use tokio::task::spawn_blocking;

const SIZE: PageSize = PageSize::DEFAULT;

pub(super) fn at(index: u64) -> LogPosition {
    LogPosition { term: 1, leader: 1, index }
}

fn context() -> Arc<Context> {
    crate::db::sql::register().unwrap();
    Arc::new(Context { flushed: OnceLock::from(watch::channel(1000).1), ..Context::alone() })
}

/// Two pages: a database header with this user version, and a filler page.
pub(super) fn pages(path: &Path, version: u8) -> [(PageNo, Vec<u8>); 2] {
    let mut head = std::fs::read(path).unwrap()[..SIZE.bytes()].to_vec();
    (head[31], head[63]) = (2, version);
    [(PageNo(1), head), (PageNo(2), vec![version; SIZE.bytes()])]
}

pub(super) fn hashes(pages: &[(PageNo, Vec<u8>)]) -> PageHashes {
    let mut hashes = PageHashes::new(SIZE);
    hashes.apply(&PageHashes::delta(
        pages.len() as u32,
        pages.iter().map(|(page, image)| (*page, image.as_slice())),
    ));
    hashes
}

/// A registry with a database that was created by entry 1.
pub(crate) async fn created(dir: &Path) -> (Arc<Registry>, Arc<Database>) {
    let limits = OpenLimits { max_open: 16, idle_timeout: Duration::from_secs(60) };
    let registry = Arc::new(Registry::new(dir, context(), limits).unwrap());
    assert!(registry.create(at(1), "x", SIZE));
    let database = registry.open(DbId(1)).await.unwrap().unwrap();
    (registry, database)
}

/// Admits a session under a lease of node 9.
pub(super) async fn admit(database: &Arc<Database>, session: u64, token: u64) {
    let granted = database.write_path(|path| path.acquire(session, Duration::from_secs(10), 0, false));
    let lease = Lease { token, term: 1, head: 1 };
    database.write_path(|path| path.receive_lease(session, path.last_ticket(), lease, 9));
    granted.await.unwrap().unwrap();
}

/// Polls until a condition is met. The timeout is generous, as other programs may keep the machine busy.
async fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "never happened: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Waits for the worker to release the database and its file locks, then drops the database as a crash would.
async fn close(database: Arc<Database>) {
    until("the worker has exited", || Arc::strong_count(&database) == 1).await;
}

fn open(path: &Path) -> Result<Arc<Database>, DbError> {
    Database::open(context(), path, &DbDescriptor { id: DbId(1), name: "x".into(), page_size: SIZE })
}

/// A database that was restarted while a checkpoint up to entry 20 was under way.
async fn incomplete(dir: &Path) -> Arc<Database> {
    let (registry, database) = created(dir).await;
    let path = database.path().to_owned();
    let durable = database.state().applied.durable();
    database.update_durable(|_| Durable { target: 20, ..durable }).unwrap();
    drop(registry);
    close(database).await;
    open(&path).unwrap()
}

/// A state as of entry 10, received on top of entry 1.
fn sealed(path: &Path, pages: &[(PageNo, Vec<u8>)]) -> Incoming {
    let mut staging = StagingFile::open(path, DbId(1), SIZE).unwrap();
    pages.iter().for_each(|(page, image)| staging.stage(*page, image).unwrap());
    let checksum = hashes(pages).checksum();
    let target = Target { position: at(10), as_of: 10, base: 1, checksum };
    staging.seal(target, 2, Vec::new()).unwrap()
}

/// Installs `pages` as the state at entry 10, without checkpointing it.
async fn install(database: &Arc<Database>, pages: &[(PageNo, Vec<u8>)]) {
    install_with(database, pages, 1, false).await;
}

/// As `install`, with these values for the fields of [`Received`].
pub(super) async fn install_with(
    database: &Arc<Database>,
    pages: &[(PageNo, Vec<u8>)],
    since: u64,
    read: bool,
) {
    let incoming = sealed(database.path(), pages);
    let (done, installed) = oneshot::channel();
    let turn = database.transfers.clone().lock_owned().await;
    database.enqueue(Work::Install { received: Received { incoming, since, read, _turn: turn }, done });
    installed.await.unwrap().unwrap();
}

/// Dispatches a transaction at entry 20, based on entry `base`.
fn dispatch(database: &Arc<Database>, base: u64, pages: &[(PageNo, Vec<u8>)]) {
    dispatch_at(database, 20, base, pages);
}

/// Dispatches a transaction at entry `index`, based on entry `base`.
pub(super) fn dispatch_at(database: &Arc<Database>, index: u64, base: u64, pages: &[(PageNo, Vec<u8>)]) {
    dispatch_some(database, index, base, pages, pages.len());
}

/// Dispatches a transaction that writes only the first `written` of the database's pages.
fn dispatch_some(
    database: &Arc<Database>,
    index: u64,
    base: u64,
    pages: &[(PageNo, Vec<u8>)],
    written: usize,
) {
    let checksum = hashes(pages).checksum();
    let head =
        TransactionHead { database: DbId(1), base, lease_term: 1, checksum, origin: 1, is_chained: false };
    let body = transaction(index, &pages[..written], pages.len()).into();
    database.dispatch(Entry::Transaction(Logged { position: at(index), head, body }), None);
}

/// Decides an entry against the database's head, and dispatches it.
pub(super) fn decide_and_dispatch(database: &Arc<Database>, logged: Logged) {
    let body = logged.body.clone();
    let entry = Entry::decide(&mut database.context.heads(), logged, &Transaction::decode(&body).unwrap());
    let head = database.context.heads().current(database.id);
    database.dispatch(entry, head);
}

fn transaction(index: u64, pages: &[(PageNo, Vec<u8>)], size: usize) -> Vec<u8> {
    let numbers: Vec<_> = pages.iter().map(|(page, _)| *page).collect();
    let mut body = vec![];
    encode_head(&mut body, TxnId([index as u8; 16]), SIZE, size as u32, &numbers, 0);
    pages.iter().for_each(|(_, image)| body.extend_from_slice(image));
    body
}

/// Publishing an entry failed while the installed state before it was not yet in the database file. No ordinary
/// checkpoint could then complete, so no repair could begin.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_publication_leaves_no_installed_state_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (first, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    let (old, new) = (pages(&path, 10), pages(&path, 20));

    install(&database, &old).await;

    database.storage.files().wal_mut().fail();
    dispatch(&database, 10, &new);
    database.wait_until_applied().await;
    assert!(database.fenced().is_some());
    *database.storage.files().wal_mut() = Wal::open(&path, SIZE).unwrap();
    let shared = database.clone();
    tokio::task::spawn_blocking(move || shared.flush_installed()).await.unwrap().unwrap();
    assert!(!incoming_path(&path).exists());
    assert!(database.fenced().is_some(), "only a repair ends that");
    let durable = database.state().applied.durable();
    assert_eq!((durable.position, durable.target), (at(10), 20));

    // If the node restarts before the repair has ended, its log has the missing entry.
    drop(first);
    close(database).await;
    let database = open(&path).unwrap();
    assert_eq!(database.fenced(), None);
    assert_eq!((database.processed_index(), database.with_applied(Applied::consistent_from)), (10, 20));
    dispatch(&database, 10, &new);
    database.wait_until_applied().await;
    assert_eq!(database.fenced(), None);
    let view = tokio::task::spawn_blocking(move || database.wait_view()).await.unwrap().unwrap();
    assert_eq!(view.hashes, hashes(&new).as_slice());
    let mut image = vec![0; SIZE.bytes()];
    for (page, expected) in &new {
        assert!(view.read_verified(*page, &mut image).unwrap() && image == *expected);
    }
}

/// A long read blocked the checkpoint of an installed state, so the next snapshot left the database behind. Checkpoints
/// skip a database that is behind, so its repair waited for a checkpoint for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_that_fell_behind_after_an_installation_can_be_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    install(&database, &pages(&path, 10)).await;
    database.leave_behind(30, "for a test".into()).await.unwrap();

    let shared = database.clone();
    tokio::task::spawn_blocking(move || shared.flush_installed()).await.unwrap().unwrap();
    assert!(!incoming_path(&path).exists());
    assert_eq!(database.stored().position, at(10));
    assert!(database.fenced().is_some() && behind_path(&path).exists(), "only a repair ends that");
}

/// While a repair waited for an app's gate lock, the queue filled up and entries were discarded. The installed state
/// was older than those entries, but the database counted as complete.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_that_waited_for_the_gate_accounts_for_entries_discarded_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    let incoming = sealed(&path, &pages(&path, 10));
    database.fence(&mut database.state(), "for a test");
    let app = GateLock::open(&path, false).unwrap();
    assert!(app.try_lock().unwrap());
    let (done, installed) = oneshot::channel();
    let turn = database.transfers.clone().lock_owned().await;
    let received = Received { incoming, since: 1, read: true, _turn: turn };
    database.enqueue_before_held(Work::Install { received, done });
    until("the worker waits for the app", || database.has_stalled_app()).await;
    // More than the queue keeps for a stalled app.
    let large: Vec<_> = (1..=300).map(|page| (PageNo(page), vec![7; SIZE.bytes()])).collect();
    dispatch(&database, 1, &large);
    until("entries are discarded", || {
        database.state().apply.behind().is_some_and(|behind| behind.is_recorded)
    })
    .await;
    app.unlock().unwrap();
    let result = installed.await.unwrap();
    assert!(matches!(result, Err(InstallError::Behind(20))), "{result:?}");
    assert!(Incoming::find(&path, DbId(1), SIZE).unwrap().is_none(), "a refused state is unsealed");
    assert_eq!(
        StagingFile::open(&path, DbId(1), SIZE).unwrap().len(),
        2,
        "the next transfer reuses its pages"
    );
    database.wait_until_applied().await;
    assert!(database.fenced().is_some() && behind_path(&path).exists());
    assert_eq!(database.state().applied.position(), at(1));
}

/// A state was received before entries were discarded, and installed at the next start. The installation removed the
/// marker file that records the missing entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_state_does_not_cancel_at_a_start_that_the_database_is_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    drop(sealed(&path, &pages(&path, 10)));
    std::fs::write(behind_path(&path), "").unwrap();
    drop(registry);
    close(database).await;
    for start in 0..2 {
        let database = open(&path).unwrap();
        assert_eq!(database.log_requirement().durable, at(10), "the state is completed");
        let why = database.fenced().unwrap_or_default();
        assert!(why.contains("missed commits"), "start {start}: {why}");
        let shared = database.clone();
        tokio::task::spawn_blocking(move || shared.checkpoint()).await.unwrap().unwrap();
        assert!(behind_path(&path).exists(), "start {start}");
        close(database).await;
    }
}

/// The WAL was discarded while its publications were still recorded. After a crash in between, the next start would
/// have searched a different WAL for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publications_are_voided_before_their_wal_is_discarded() {
    const LONG: u64 = 64 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    dispatch(&database, 1, &pages(&path, 20));
    database.wait_until_applied().await;
    assert_eq!(database.fenced(), None);
    drop(registry);
    close(database).await;
    let records = || SideFile::open(&path, DbId(1), SIZE).unwrap().1.records;
    assert!(records().iter().any(|record| !record.publication.is_void()));
    std::fs::File::options().write(true).open(wal_path(&path)).unwrap().set_len(LONG).unwrap();
    // A file can't be renamed over a directory, so opening fails at that step.
    let mut in_the_way = wal_path(&path).into_os_string();
    in_the_way.push("-old");
    std::fs::create_dir(&in_the_way).unwrap();
    let why = open(&path).unwrap_err().to_string();
    assert!(why.contains("moving it aside"), "{why}");
    assert!(wal_path(&path).metadata().unwrap().len() == LONG);
    assert!(records().iter().all(|record| record.publication.is_void()));

    std::fs::remove_dir(&in_the_way).unwrap();
    let database = open(&path).unwrap();
    assert_eq!(
        (database.fenced(), database.processed_index(), database.with_applied(Applied::consistent_from)),
        (None, 1, 20)
    );
}

/// A node that was killed after installing a state replays older log entries. They moved the processed index back, so
/// the database appeared incomplete, and could not be opened until the next write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replayed_entry_does_not_move_the_processed_index_back() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    drop(sealed(&path, &pages(&path, 10)));
    drop(registry);
    close(database).await;
    let database = open(&path).unwrap();
    assert_eq!((database.processed_index(), database.with_applied(Applied::consistent_from)), (10, 10));
    dispatch_at(&database, 5, 1, &pages(&path, 5));
    database.wait_until_applied().await;
    assert_eq!((database.fenced(), database.unreadable()), (None, None));
    assert!(
        database.processed_index() >= database.with_applied(Applied::consistent_from),
        "that is what an open waits for"
    );
}

/// After an interrupted checkpoint, readers wait until the log is replayed. The node's own connections had to wait,
/// too, so the database could neither get its state from another node nor be checkpointed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_itself_reads_a_database_from_which_readers_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let database = incomplete(dir.path()).await;
    let path = database.path().to_owned();
    assert!(database.unreadable().is_some_and(|why| why.contains("incomplete")));
    let stock = || {
        let stock = rusqlite::Connection::open(&path).unwrap();
        stock.busy_timeout(Duration::ZERO).unwrap();
        stock.query_row("PRAGMA user_version", [], |_| Ok(()))
    };
    assert!(stock().is_err(), "others are kept out");
    let shared = database.clone();
    let view = tokio::task::spawn_blocking(move || shared.wait_view()).await.unwrap().unwrap();
    assert!(!view.consistent);
    drop(view);
    dispatch(&database, 1, &pages(&path, 20));
    database.wait_until_applied().await;
    assert_eq!((database.fenced(), database.unreadable()), (None, None));
    stock().unwrap();
}

/// The entry that a restarted database needed was purged from the log, and no later entry arrived.
#[tokio::test(start_paused = true)]
async fn a_database_whose_missing_entry_was_purged_requests_a_repair() {
    let dir = tempfile::tempdir().unwrap();
    let database = incomplete(dir.path()).await;
    for _ in 0..3 {
        database.watch_recovery(19);
        assert_eq!(database.fenced(), None, "it may still arrive");
    }
    database.watch_recovery(20);
    until("it is fenced", || {
        database.watch_recovery(20);
        database.fenced().is_some()
    })
    .await;
    assert!(database.fenced().unwrap().contains("needs entry 20"));
}

/// A snapshot no longer listed a database. An app's pending transaction there was refused, although it had committed
/// before the entry that dropped the database.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drop_that_comes_with_a_snapshot_does_not_refuse_what_may_have_committed() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(&dir.path().join("db")).await;
    let (session, token) = (5, 7);
    admit(&database, session, token).await;
    let body = transaction(20, &pages(database.path(), 20), 2);
    let txn = Transaction::decode(&body).unwrap();
    let target = WalTarget { salts: Default::default(), frame: FrameNo(2) };
    let outcome = database.begin_commit(session, token, target, &txn).unwrap().outcome;
    let machine = Machine::open(dir.path(), registry, context()).unwrap();
    machine.drop_early(DbId(1));
    let outcome = outcome.await.unwrap();
    assert!(matches!(outcome, Outcome::Unknown(_)), "{outcome:?}");
}

/// Closes a database as a crash would, then runs `sql` with stock SQLite, which checkpoints the WAL on close.
async fn crash_and_open_by_stock(database: Arc<Database>, registry: Arc<Registry>, sql: &str) {
    let path = database.path().to_owned();
    drop(registry);
    close(database).await;
    let stock = rusqlite::Connection::open(&path).unwrap();
    stock.execute_batch(sql).unwrap();
    drop(stock);
    assert!(!wal_path(&path).exists(), "SQLite has copied it");
}

/// After a crash, one SELECT by a stock program made the only replica unusable: SQLite had copied the WAL into the
/// file, which was compared with the hashes of the last checkpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stock_program_that_copied_the_wal_has_changed_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    let new = pages(&path, 20);
    dispatch(&database, 1, &new);
    database.wait_until_applied().await;
    crash_and_open_by_stock(database, registry, "PRAGMA user_version").await;
    assert_eq!(std::fs::read(&path).unwrap(), [new[0].1.as_slice(), &new[1].1].concat());

    let database = open(&path).unwrap();
    assert!(database.has_offline_change() && database.fenced().is_none());
    assert!(database.unreadable().is_some(), "the file is ahead of what has been applied");
    dispatch(&database, 1, &new);
    database.wait_until_applied().await;
    assert_eq!((database.has_offline_change(), database.unreadable()), (false, None));
    let shared = database.clone();
    assert!(tokio::task::spawn_blocking(move || shared.checkpoint()).await.unwrap().unwrap());
    close(database).await;
    let database = open(&path).unwrap();
    assert_eq!((database.fenced(), database.unreadable(), database.processed_index()), (None, None, 20));
}

/// A write that the log doesn't account for is an offline change, even if the log rewrites the same pages. It can be
/// saved as a file.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_by_a_stock_program_is_an_offline_change() {
    for is_written_again in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (registry, database) = created(dir.path()).await;
        let path = database.path().to_owned();
        let mut head = pages(&path, 20)[..1].to_vec();
        head[0].1[31] = 1;
        if is_written_again {
            dispatch(&database, 1, &head);
            database.wait_until_applied().await;
        }
        crash_and_open_by_stock(database, registry, "PRAGMA user_version = 77").await;
        let database = open(&path).unwrap();
        if is_written_again {
            dispatch(&database, 1, &head);
            database.wait_until_applied().await;
        }
        assert!(database.has_offline_change() && database.unreadable().is_some());
        let kept = database.keep_offline_change().unwrap().unwrap();
        let kept = rusqlite::Connection::open(kept).unwrap();
        assert_eq!(kept.query_row("PRAGMA user_version", [], |row| row.get(0)), Ok(77));
    }
}

/// An app rewrote a page unchanged while a checkpoint was copying it. The log omitted the page, and SQLite's checkpoint
/// skipped it: after a power cut, the database file lacked the page permanently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_is_left_out_of_the_log_only_once_the_file_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    let pages = pages(database.path(), 10);
    dispatch_at(&database, 10, 1, &pages);
    database.wait_until_applied().await;
    let delta = PageHashes::delta(2, pages.iter().map(|(page, image)| (*page, image.as_slice())));
    let known = || database.state().applied.omittable_pages(&delta).len();
    assert_eq!(known(), 0, "the WAL alone has them");
    database.state().applied.begin_copying();
    assert_eq!(known(), 0, "a checkpoint is copying them");
    database.state().applied.end_copying(false);
    let shared = database.clone();
    assert!(tokio::task::spawn_blocking(move || shared.checkpoint()).await.unwrap().unwrap());
    assert_eq!(known(), 2);
}

/// A checkpoint had copied a page, and the WAL grew without a restart. SQLite then read the page from the file, but the
/// scrub read it from the WAL, and reported a corrupt file as valid.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_scrub_finds_corruption_in_the_file_while_the_wal_still_has_the_page() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    let [first, second] = pages(database.path(), 10);
    let [newer, _] = pages(database.path(), 20);
    dispatch_at(&database, 10, 1, &[first, second.clone()]);
    database.wait_until_applied().await;
    let shared = database.clone();
    let checkpoint = move || (shared.wait_view().unwrap(), shared.checkpoint().unwrap());
    // The reader keeps the WAL from restarting.
    let (reader, is_copied) = tokio::task::spawn_blocking(checkpoint).await.unwrap();
    assert!(is_copied);
    dispatch_some(&database, 20, 10, &[newer, second], 1);
    database.wait_until_applied().await;
    drop(reader);
    let scrub = async || {
        scrub::piece(&database, PageNo(1)).await.unwrap();
        database.fenced()
    };
    assert_eq!(scrub().await, None);
    let file = File::options().write(true).open(database.path()).unwrap();
    file.write_all_at(b"rot", SIZE.bytes() as u64 + 100).unwrap();
    assert!(scrub().await.is_some_and(|why| why.starts_with("page 2 does not match its hash")));
}

/// SQLite doesn't copy a page that was rewritten after the checkpoint's snapshot. The file then lacks the page, and
/// must not be served after a restart until the later entry has been replayed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_beside_a_commit_has_that_commit_as_its_target() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let (path, described) = (database.path().to_owned(), database.summary().database);
    drop(registry);
    close(database).await;
    let flushed = watch::Sender::new(1);
    let context = Arc::new(Context { flushed: OnceLock::from(flushed.subscribe()), ..Context::alone() });
    let database = Database::open(context, &path, &described).unwrap();
    let (old, new) = (pages(&path, 10), pages(&path, 20));
    dispatch_at(&database, 10, 1, &old);
    database.wait_until_applied().await;
    // The checkpoint waits for the log between its snapshot and the copy.
    let shared = database.clone();
    let checkpoint = tokio::task::spawn_blocking(move || shared.checkpoint());
    until("the checkpoint has its snapshot", || database.state().applied.dirty().is_empty()).await;
    dispatch_at(&database, 20, 10, &new);
    database.wait_until_applied().await;
    flushed.send_replace(20);
    assert!(checkpoint.await.unwrap().unwrap());
    assert_eq!((database.stored().position, database.stored().target), (at(10), 20));
}

/// An app published frames without checksums just before its node restarted. They were appended to and checkpointed,
/// although stock SQLite couldn't have recovered them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_inherited_wal_gets_its_checksums_before_an_append_or_a_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    let path = database.path();
    let inherit_without_checksum = |frame| {
        let wal = Wal::open(path, SIZE).unwrap();
        wal.file().write_all_at(&[0; 16], frame_offset(FrameNo(frame), SIZE) + 8).unwrap();
        *database.storage.files().wal_mut() = wal;
    };
    let valid_frames = || Scan::new(&std::fs::read(wal_path(path)).unwrap()).unwrap().count();
    let checkpoint = || {
        let database = database.clone();
        spawn_blocking(move || database.checkpoint().unwrap())
    };
    dispatch_at(&database, 10, 1, &pages(path, 10));
    database.wait_until_applied().await;
    inherit_without_checksum(1);
    dispatch_at(&database, 20, 10, &pages(path, 20));
    database.wait_until_applied().await;
    assert_eq!(valid_frames(), 4);

    inherit_without_checksum(3);
    let app = GateLock::open(path, false).unwrap();
    assert!(app.try_lock().unwrap());
    assert_eq!((checkpoint().await.unwrap(), valid_frames()), (false, 2));
    app.unlock().unwrap();
    assert_eq!((checkpoint().await.unwrap(), valid_frames()), (true, 4));
}

/// Changes a byte of a database file in place, a minute after the node's last write.
fn edit_offline(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(&[9], 63).unwrap();
    file.set_modified(file.metadata().unwrap().modified().unwrap() + Duration::from_secs(60)).unwrap();
}

/// A received state has only the pages that differed when it was requested, so it doesn't undo a later change.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_is_completed_at_a_start_does_not_hide_an_offline_change() {
    for (target, is_blank) in [(1, false), (10, false), (10, true)] {
        let dir = tempfile::tempdir().unwrap();
        let (registry, database) = created(dir.path()).await;
        let path = database.path().to_owned();
        let first = std::fs::read(&path).unwrap()[..SIZE.bytes()].to_vec();
        let state = [(PageNo(1), first), (PageNo(2), vec![7; SIZE.bytes()])];
        let mut staging = StagingFile::open(&path, DbId(1), SIZE).unwrap();
        staging.stage(PageNo(2), &state[1].1).unwrap();
        let checksum = hashes(&state).checksum();
        let base = hashes(&state[..1]).as_slice().to_vec();
        staging.seal(Target { position: at(10), as_of: 10, base: 1, checksum }, 2, base).unwrap();
        let durable = database.stored();
        let stamp = if is_blank { Stamp::default() } else { durable.stamp };
        database.update_durable(|_| Durable { target, stamp, ..durable }).unwrap();
        drop(registry);
        close(database).await;
        edit_offline(&path);
        for start in 0..2 {
            let database = open(&path).unwrap();
            assert_eq!(database.stored().position, at(10));
            database.prove().await;
            assert!(database.fenced().is_some(), "target {target}, blank: {is_blank}, start {start}");
            close(database).await;
        }
    }
}

/// A deadlock: the installed state waited for a checkpoint, the checkpoint for the offline change to be resolved, and
/// the repair for the state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_the_same_entry_replaces_an_offline_change_that_blocks_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    let state = pages(&path, 10);
    drop(registry);
    close(database).await;
    edit_offline(&path);
    let database = open(&path).unwrap();
    dispatch_at(&database, 10, 1, &state);
    database.wait_until_applied().await;
    assert!(database.has_offline_change());
    install_with(&database, &state, 10, true).await;
    assert_eq!(database.unreadable(), None);
    let shared = database.clone();
    tokio::task::spawn_blocking(move || shared.flush_installed()).await.unwrap().unwrap();
    assert!(database.stored().is_exact());
}

/// An app that still had the old files open died after a rebuild. The node repaired the retired wal-index, and reported
/// a fault.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retired_index_is_not_repaired() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    database.storage.retire("for a test");
    database.rebuild(1).unwrap();
    database.enqueue(Work::RepairIndex);
    database.wait_until_applied().await;
    assert!(wal_index::is_retired(database.storage.holder().region(0).unwrap()));
    assert_eq!(database.fenced(), None);
}

/// The next lessor reported that the transaction would never commit, and then the proposal reached Raft.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_gets_new_files_only_when_raft_has_its_proposal() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    database.write_path(|path| path.insert_proposal(TxnId([1; 16])));
    let error = database.rebuild_by(1, Instant::now()).unwrap_err();
    assert!(error.to_string().contains("has not reached Raft"), "{error}");
    database.write_path(|path| path.mark_sent(1));
    assert_eq!(database.rebuild_by(1, Instant::now()).unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_waits_for_the_change_feed() {
    let dir = tempfile::tempdir().unwrap();
    let (_registry, database) = created(dir.path()).await;
    let context = database.context.clone();
    context.feed_watermark.set(FeedWatermark::new(vec!["x".into()])).unwrap();
    dispatch_at(&database, 10, 1, &pages(database.path(), 10));
    database.wait_until_applied().await;
    let checkpoint = async || {
        let shared = database.clone();
        spawn_blocking(move || shared.checkpoint_with_feed_timeout(SHORT_FEED_TIMEOUT / 10))
            .await
            .unwrap()
            .unwrap()
    };
    let (before, size) = (database.stored(), database.path().metadata().unwrap().len());
    assert!(!checkpoint().await, "the feed has read nothing");
    assert_eq!((database.stored(), database.path().metadata().unwrap().len()), (before, size));
    context.feed_watermark.get().unwrap().advance_to(10);
    assert!(checkpoint().await);
    assert_eq!(database.stored().position.index, 10);
}

/// Restarts a node, while an app has the database open, after a state of the file's own entry was sealed. `page` makes
/// the state's only page from the file's; with `is_sent`, that page was transferred. Returns why the replica is fenced.
async fn restart_with_state(is_sent: bool, page: impl FnOnce(&mut [u8])) -> Option<String> {
    let dir = tempfile::tempdir().unwrap();
    let (registry, database) = created(dir.path()).await;
    let path = database.path().to_owned();
    // SAFETY: the functions are those of the SQLite that is linked into this program.
    let app = unsafe { Holder::open(&crate::db::sql::api(), &path) }.unwrap();
    app.region(0).unwrap();
    let mut image = vec![0; SIZE.bytes()];
    app.read_page(PageNo(1), SIZE, &mut image).unwrap();
    page(&mut image);
    let mut staging = StagingFile::open(&path, DbId(1), SIZE).unwrap();
    if is_sent {
        staging.stage(PageNo(1), &image).unwrap();
    }
    let hash = page_hash(PageNo(1), &image);
    let target = Target { position: at(1), as_of: 10, base: 1, checksum: DbChecksum(hash) };
    staging.seal(target, 1, vec![hash]).unwrap();
    drop(registry);
    close(database).await;
    let context = Arc::new(Context { sim: crate::sim::Hooks::with_apps(), ..Context::alone() });
    let descriptor = DbDescriptor { id: DbId(1), name: "x".into(), page_size: SIZE };
    Database::open(context, &path, &descriptor).unwrap().fenced()
}

/// A node was killed as it got a state without any differing page, and fenced its replica at the next start.
#[tokio::test]
async fn an_interrupted_transfer_of_nothing_needs_no_repair() {
    assert_eq!(restart_with_state(false, |_| {}).await, None);
}

/// A snapshot brought a state that a node had only in its WAL. A checkpoint that was already running made that state
/// durable but left its file, which the next start took for an interrupted repair.
#[tokio::test]
async fn a_state_that_the_file_already_has_needs_no_repair() {
    assert_eq!(restart_with_state(true, |_| {}).await, None);
    let different = restart_with_state(true, |image| image[63] = 7).await;
    assert!(different.is_some_and(|why| why.contains("a repair was interrupted")));
}
