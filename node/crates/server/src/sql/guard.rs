//! Limits what a client's SQL may do on a connection, and for how long. SQLite calls the authorizer before it
//! compiles each action (`sqlite3_set_authorizer`), and calls the progress handler every few thousand
//! instructions to check whether to continue (`sqlite3_progress_handler`).
//!
//! Only the node begins and ends transactions, as it groups requests into them. Clients may not access other files,
//! load extensions, or change process-wide settings. A connection-level setting would affect later requests, so it is
//! permitted only if the connection is closed after the request (`SqlOrigin::Exclusive`).

use super::nesting::is_internal_savepoint;
use super::protected;
use super::run::UNBALANCED_TRANSACTION;
use quire_node_engine::db::memory::{self, StatementScope};
use quire_node_load::Cancellation;
use quire_node_util::lock::lock;
use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::limits::Limit;
use rusqlite::{Connection, ffi};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Instructions of SQLite's virtual machine between two checks of the clock: tens of microseconds.
const PROGRESS_INTERVAL: i32 = 2000;
/// The longest value or row, in bytes, which limits the memory that one statement can take at once.
const MAX_VALUE_BYTES: i32 = 256 << 20;
/// Prepared statements that a connection keeps.
const STATEMENT_CACHE_SIZE: usize = 128;
/// How long a reader waits for a writer that is changing the wal-index.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Who submitted the SQL, and on what kind of connection. It determines what the authorizer permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SqlOrigin {
    /// SQL that the node itself runs.
    Internal,
    /// A client's SQL, on a connection that other requests also use.
    Shared,
    /// A client's SQL, on a connection that is closed after the request.
    Exclusive,
    /// A client's VACUUM, which internally begins a transaction and attaches a temporary file.
    Vacuum,
}

#[derive(Debug)]
struct State {
    began: Instant,
    mode: Mutex<SqlOrigin>,
    /// When to interrupt the statement, in nanoseconds after `began`.
    deadline: AtomicU64,
    /// Interrupts the connection's current statement when set.
    interrupt_flag: Arc<AtomicBool>,
    /// The cancellation flag of the current request.
    cancellation: Mutex<Option<Cancellation>>,
    /// Why the last statement was denied.
    denial: Mutex<Option<String>>,
    /// Why clients may not change the database, if it is one of Quire's own.
    protection: Mutex<Option<String>>,
    /// Whether a new connection enforces foreign keys.
    foreign_keys: bool,
    /// The `foreign_keys` setting of the open transaction, if any. SQLite ignores changes to it within a transaction.
    pinned_foreign_keys: Mutex<Option<bool>>,
    /// The value of `foreign_keys` that the last statement tried to set, if that was denied.
    denied_foreign_keys: Mutex<Option<bool>>,
    /// The pragma from `SWITCHES` that the last statement set, with its value.
    last_switch: Mutex<Option<(String, bool)>>,
}

/// Enforces the authorization rules, deadline and cancellation of the SQL on one connection.
#[derive(Clone, Debug)]
pub(crate) struct Guard(Arc<State>);

impl Guard {
    pub(crate) fn install(connection: &mut Connection, foreign_keys: bool) -> rusqlite::Result<Guard> {
        let guard = Guard(Arc::new(State {
            began: Instant::now(),
            mode: Mutex::new(SqlOrigin::Internal),
            deadline: AtomicU64::new(u64::MAX),
            interrupt_flag: Arc::default(),
            cancellation: Mutex::default(),
            denial: Mutex::new(None),
            protection: Mutex::new(None),
            foreign_keys,
            pinned_foreign_keys: Mutex::default(),
            denied_foreign_keys: Mutex::default(),
            last_switch: Mutex::default(),
        }));
        connection.busy_timeout(BUSY_TIMEOUT)?;
        connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE_SIZE);
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, foreign_keys)?;
        // A second line of defense beside the authorizer. VACUUM's temporary file is exempt.
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_ATTACH_CREATE, false)?;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_ATTACH_WRITE, false)?;
        connection.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)?;
        let (authorizer, progress_guard) = (guard.clone(), guard.clone());
        connection.authorizer(Some(move |context: AuthContext<'_>| authorizer.authorize(&context)))?;
        connection.progress_handler(PROGRESS_INTERVAL, Some(move || progress_guard.should_interrupt()))?;
        Ok(guard)
    }

    /// Sets the origin of the next SQL, and its deadline.
    pub(crate) fn enter(&self, mode: SqlOrigin, deadline: Option<Instant>) {
        *lock(&self.0.mode) = mode;
        let at = deadline.map_or(u64::MAX, |at| at.saturating_duration_since(self.0.began).as_nanos() as u64);
        self.0.deadline.store(at, Relaxed);
        self.pin_foreign_keys(None);
        if mode != SqlOrigin::Internal {
            *lock(&self.0.last_switch) = None;
        }
    }

    /// Denies changes from now on if the database `name` is [one of Quire's own](protected), and otherwise allows them.
    pub(crate) fn protect(&self, name: &str, connection: &Connection) -> rusqlite::Result<()> {
        let refusal = protected::refusal(name, connection)?;
        let is_protected = refusal.is_some();
        let was_protected = std::mem::replace(&mut *lock(&self.0.protection), refusal).is_some();
        if is_protected && !was_protected {
            // SQLite doesn't authorize a prepared statement again.
            connection.flush_prepared_statement_cache();
        }
        Ok(())
    }

    /// Whether [`Guard::protect`] has denied changes.
    pub(crate) fn is_protected(&self) -> bool {
        lock(&self.0.protection).is_some()
    }

    /// Records whether the open transaction enforces foreign keys; `None` outside of a transaction.
    pub(crate) fn pin_foreign_keys(&self, are_enforced: Option<bool>) {
        *lock(&self.0.pinned_foreign_keys) = are_enforced;
    }

    /// The value of `foreign_keys` that the last statement tried to set within a transaction.
    pub(crate) fn take_denied_foreign_keys(&self) -> Option<bool> {
        lock(&self.0.denied_foreign_keys).take()
    }

    /// Records that the node has set `foreign_keys` on behalf of a denied `PRAGMA foreign_keys`.
    pub(crate) fn record_foreign_keys_set(&self, on: bool) {
        let _ = self.take_denial();
        self.pin_foreign_keys(Some(on));
        *lock(&self.0.last_switch) = Some((FOREIGN_KEYS.into(), on));
    }

    /// Prepares and runs a statement with `run`, which returns whether there was one. SQLite calls no authorizer for some
    /// statements that do nothing, yet an earlier pragma is no longer the last statement.
    pub(crate) fn track_statement<E>(&self, run: impl FnOnce() -> Result<bool, E>) -> Result<(), E> {
        let earlier = lock(&self.0.last_switch).take();
        if !run()? {
            let last_switch = &mut *lock(&self.0.last_switch);
            *last_switch = last_switch.take().or(earlier);
        }
        Ok(())
    }

    /// Returns an error message if the last statement set a pragma from `SWITCHES` to a non-default value. Called at
    /// the end of a request, when no statement is left for the pragma to affect.
    pub(crate) fn ineffective_pragma(&self) -> Option<String> {
        let last_switch = lock(&self.0.last_switch).take();
        let (name, on) = last_switch.filter(|(name, on)| *on != self.default_value(name))?;
        let hint = flag_hint(&name, on);
        Some(format!(
            "PRAGMA {name} ends with its request: send it in one request with the statements that it is for{hint}"
        ))
    }

    /// Interrupts statements once the request is cancelled, until [`Guard::leave`].
    pub(crate) fn watch_cancellation(&self, cancellation: &Cancellation) {
        *lock(&self.0.cancellation) = Some(cancellation.clone());
    }

    /// If the next statement is a VACUUM on an exclusive connection, permits what VACUUM does internally.
    pub(crate) fn allow_vacuum(&self, sql: &str) {
        let mut mode = lock(&self.0.mode);
        let is_vacuum = |word: &str| word.eq_ignore_ascii_case("vacuum");
        if *mode == SqlOrigin::Exclusive && sql.trim_start().get(..6).is_some_and(is_vacuum) {
            *mode = SqlOrigin::Vacuum;
        }
    }

    /// Lifts the limits, for the node's own SQL.
    pub(crate) fn leave(&self) {
        *lock(&self.0.cancellation) = None;
        self.enter(SqlOrigin::Internal, None);
    }

    /// The value that a pragma from `SWITCHES` has on a new connection.
    fn default_value(&self, switch: &str) -> bool {
        self.0.foreign_keys && switch == FOREIGN_KEYS
    }

    pub(crate) fn is_timed_out(&self) -> bool {
        self.0.began.elapsed().as_nanos() as u64 > self.0.deadline.load(Relaxed)
    }

    /// Whether the running statement has timed out or is cancelled. The progress handler calls this, but very
    /// short statements finish before the handler runs.
    pub(crate) fn should_interrupt(&self) -> bool {
        let is_cancelled = || lock(&self.0.cancellation).as_ref().is_some_and(Cancellation::is_cancelled);
        self.0.interrupt_flag.load(Relaxed) || is_cancelled() || self.is_timed_out()
    }

    /// Subjects SQLite's work on this thread to the memory budget, and its parser to [`Guard::should_interrupt`].
    pub(crate) fn scope(&self) -> StatementScope {
        let guard = self.clone();
        StatementScope::enter(move || guard.should_interrupt())
    }

    /// Extends the deadline by the time spent waiting for the client.
    pub(crate) fn extend_deadline(&self, by: Duration) {
        let extended = |at: u64| (at != u64::MAX).then(|| at.saturating_add(by.as_nanos() as u64));
        let _ = self.0.deadline.fetch_update(Relaxed, Relaxed, extended);
    }

    /// A flag that stops the running statement.
    pub(crate) fn interrupt_flag(&self) -> &Arc<AtomicBool> {
        &self.0.interrupt_flag
    }

    /// Why the last statement was denied, if it was.
    pub(crate) fn take_denial(&self) -> Option<String> {
        lock(&self.0.denial).take()
    }

    fn authorize(&self, context: &AuthContext<'_>) -> Authorization {
        let mode = *lock(&self.0.mode);
        if mode == SqlOrigin::Internal {
            return Authorization::Allow;
        }
        // Resolving the names of columns may take long, and allocates nothing.
        if matches!(context.action, AuthAction::Read { .. }) && memory::poll_interrupt() {
            return Authorization::Deny;
        }
        let (last_switch, pinned_foreign_keys) =
            (switch_set_by(&context.action), *lock(&self.0.pinned_foreign_keys));
        let requested = last_switch
            .as_ref()
            .filter(|(name, on)| name == FOREIGN_KEYS && pinned_foreign_keys == Some(!on));
        *lock(&self.0.denied_foreign_keys) = requested.map(|(_, on)| *on);
        // Setting a switch to its default is harmless, even on a shared connection.
        let is_no_op = || last_switch.as_ref().is_some_and(|(name, on)| *on == self.default_value(name));
        if mode == SqlOrigin::Shared && is_no_op() {
            return Authorization::Ignore;
        }
        let verdict = if let Some((name, on)) = requested {
            Err(Denial::ForeignKeysInTransaction(flag_hint(name, *on)))
        } else if protected::is_change(context)
            && let Some(why) = &*lock(&self.0.protection)
        {
            Err(Denial::Protected(why.clone()))
        } else {
            check_action(&context.action, mode)
        };
        match verdict {
            Ok(authorization) => {
                if mode == SqlOrigin::Exclusive {
                    *lock(&self.0.last_switch) = last_switch;
                }
                authorization
            }
            Err(why) => {
                *lock(&self.0.denial) = Some(why.to_string());
                Authorization::Deny
            }
        }
    }
}

const FOREIGN_KEYS: &str = "foreign_keys";
/// Switches: boolean pragmas that change what later statements do to data.
const SWITCHES: [&str; 4] =
    [FOREIGN_KEYS, "case_sensitive_like", "ignore_check_constraints", "recursive_triggers"];

/// The node's flag that replaces a pragma, if any, as the end of a message.
fn flag_hint(name: &str, is_on: bool) -> &'static str {
    if is_on && name.eq_ignore_ascii_case(FOREIGN_KEYS) {
        ", or start the nodes with --foreign-keys"
    } else {
        ""
    }
}

/// The switch that `action` sets, with its new value.
fn switch_set_by(action: &AuthAction<'_>) -> Option<(String, bool)> {
    let AuthAction::Pragma { pragma_name, pragma_value: Some(value) } = action else { return None };
    let name = SWITCHES.iter().find(|name| name.eq_ignore_ascii_case(pragma_name))?;
    Some(((*name).to_owned(), is_on(value)))
}

/// Parses a boolean pragma value as SQLite does.
pub fn is_on(value: &str) -> bool {
    match value.bytes().next() {
        Some(b'0'..=b'9') => value.bytes().take_while(u8::is_ascii_digit).any(|digit| digit != b'0'),
        _ => ["on", "yes", "true"].iter().any(|on| on.eq_ignore_ascii_case(value)),
    }
}

/// Why the authorizer denies an action.
#[derive(Debug, thiserror::Error)]
enum Denial {
    #[error("{}", UNBALANCED_TRANSACTION)]
    UnbalancedTransaction,
    #[error("{0}")]
    Protected(String),
    #[error(
        "PRAGMA foreign_keys has no effect within a transaction: send it before BEGIN and before any \
         statement that changes keys{0}"
    )]
    ForeignKeysInTransaction(&'static str),
    #[error(
        "VACUUM INTO would write a file on the node, and databases can't be attached over HTTP: take a \
         backup with `quire backup FILE`, GET /db/backup, or .backup FILE in the shell"
    )]
    VacuumInto,
    #[error(
        "databases can't be attached over HTTP; name one with the parameter db. In the shell, .db NAME switches to another one"
    )]
    Attach,
    #[error("extensions can't be loaded over HTTP; start the nodes with --load-extension")]
    LoadExtension,
    #[error("the function fts3_tokenizer can't be used over HTTP")]
    Fts3Tokenizer,
    #[error("temporary objects would outlive the request; use an ordinary table")]
    TemporaryObject,
    #[error("PRAGMA wal_checkpoint is refused: only the node checkpoints")]
    Checkpoint,
    #[error("PRAGMA {0} can't be set over HTTP")]
    Pragma(String),
    #[error(
        "PRAGMA {name} can't be set here: it ends with its request; send it to /db/execute or /db/request, \
         with the statements that it is for{hint}"
    )]
    SharedSetting { name: String, hint: &'static str },
}

fn check_action(action: &AuthAction<'_>, mode: SqlOrigin) -> Result<Authorization, Denial> {
    let exclusive = mode != SqlOrigin::Shared;
    let verdict = match action {
        AuthAction::Pragma { pragma_name, pragma_value } => {
            return check_pragma(pragma_name, *pragma_value, exclusive);
        }
        AuthAction::Transaction { .. } if mode == SqlOrigin::Vacuum => Ok(()),
        AuthAction::Savepoint { savepoint_name, .. } if is_internal_savepoint(savepoint_name) => Ok(()),
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => Err(Denial::UnbalancedTransaction),
        AuthAction::Attach { filename: "" } if mode == SqlOrigin::Vacuum => Ok(()),
        AuthAction::Attach { .. } | AuthAction::Unknown { code: ffi::SQLITE_ATTACH, .. }
            if mode == SqlOrigin::Vacuum =>
        {
            Err(Denial::VacuumInto)
        }
        AuthAction::Attach { .. }
        | AuthAction::Detach { .. }
        | AuthAction::Unknown { code: ffi::SQLITE_ATTACH | ffi::SQLITE_DETACH, .. } => Err(Denial::Attach),
        AuthAction::Function { function_name } if function_name.eq_ignore_ascii_case("load_extension") => {
            Err(Denial::LoadExtension)
        }
        // SQLite still allows `fts3_tokenizer` with bound arguments, and it then returns and accepts raw pointers.
        AuthAction::Function { function_name } if function_name.eq_ignore_ascii_case("fts3_tokenizer") => {
            Err(Denial::Fts3Tokenizer)
        }
        AuthAction::CreateTempTable { .. }
        | AuthAction::CreateTempIndex { .. }
        | AuthAction::CreateTempTrigger { .. }
        | AuthAction::CreateTempView { .. }
            if !exclusive =>
        {
            Err(Denial::TemporaryObject)
        }
        _ => Ok(()),
    };
    verdict.map(|()| Authorization::Allow)
}

/// Pragmas that leave the connection's settings unchanged, even when given an argument.
const STATELESS: [&str; 19] = [
    "application_id",
    "database_list",
    "foreign_key_check",
    "foreign_key_list",
    "function_list",
    "incremental_vacuum",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "module_list",
    "optimize",
    "pragma_list",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
    "user_version",
    "collation_list",
];
/// Pragmas that change how the connection works.
const SETTINGS: [&str; 16] = [
    "analysis_limit",
    "auto_vacuum",
    "automatic_index",
    "busy_timeout",
    "case_sensitive_like",
    "cell_size_check",
    "checkpoint_fullfsync",
    "defer_foreign_keys",
    "foreign_keys",
    "fullfsync",
    "ignore_check_constraints",
    "legacy_alter_table",
    "recursive_triggers",
    "reverse_unordered_selects",
    "secure_delete",
    "trusted_schema",
];
/// Pragmas that tune a connection without an effect on data. Apps set them when they connect; the node
/// ignores them, as it tunes its own connections.
const TUNING: [&str; 17] = [
    "analysis_limit",
    "automatic_index",
    "busy_timeout",
    "cache_size",
    "cache_spill",
    "cell_size_check",
    "checkpoint_fullfsync",
    "fullfsync",
    "journal_size_limit",
    "mmap_size",
    "page_size",
    "read_uncommitted",
    "soft_heap_limit",
    "synchronous",
    "temp_store",
    "threads",
    "wal_autocheckpoint",
];

/// Whether a pragma sets a value that every connection has already.
fn is_already_set(name: &str, value: &str) -> bool {
    // The encoding can only be set before the first table.
    matches!(
        (&*name.to_ascii_lowercase(), &*value.to_ascii_lowercase()),
        ("encoding", "utf-8" | "utf8")
            | ("journal_mode", "wal")
            | ("locking_mode", "normal")
            | ("query_only" | "writable_schema" | "legacy_alter_table", "off" | "no" | "false" | "0")
    )
}

fn check_pragma(name: &str, value: Option<&str>, exclusive: bool) -> Result<Authorization, Denial> {
    let is_listed_in = |list: &[&str]| list.iter().any(|listed| listed.eq_ignore_ascii_case(name));
    if is_listed_in(&["wal_checkpoint"]) {
        return Err(Denial::Checkpoint);
    }
    let Some(value) = value.filter(|_| !is_listed_in(&STATELESS)) else { return Ok(Authorization::Allow) };
    if exclusive && is_listed_in(&SETTINGS) {
        return Ok(Authorization::Allow);
    }
    if is_listed_in(&TUNING) || is_already_set(name, value) {
        return Ok(Authorization::Ignore);
    }
    if !is_listed_in(&SETTINGS) {
        return Err(Denial::Pragma(name.to_owned()));
    }
    Err(Denial::SharedSetting { name: name.to_owned(), hint: flag_hint(name, is_on(value)) })
}

/// Whether `name` is a pragma that changes how the connection works.
pub fn is_setting_pragma(name: &str) -> bool {
    SETTINGS.iter().any(|listed| listed.eq_ignore_ascii_case(name))
}

/// Whether `name` is a pragma that reads or changes only the connection and its database.
pub(crate) fn is_harmless_pragma(name: &str) -> bool {
    // `trusted_schema` would let the schema of an untrusted file call unsafe functions.
    let is_trusted_schema = name.eq_ignore_ascii_case("trusted_schema");
    !is_trusted_schema && STATELESS.iter().chain(&SETTINGS).any(|listed| listed.eq_ignore_ascii_case(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guarded(mode: SqlOrigin) -> (Connection, Guard) {
        let mut connection = Connection::open_in_memory().unwrap();
        connection.execute_batch("CREATE TABLE t(x)").unwrap();
        let guard = Guard::install(&mut connection, false).unwrap();
        guard.enter(mode, None);
        (connection, guard)
    }

    #[test]
    fn forbidden_statements_are_denied() {
        for sql in [
            "BEGIN",
            " /* x */ begin immediate",
            "COMMIT",
            "END",
            "ROLLBACK",
            "SAVEPOINT a",
            "RELEASE a",
            "ROLLBACK TO a",
            "ATTACH 'x.db' AS x",
            "ATTACH ':memory:' AS x",
            "ATTACH ? AS x",
            "ATTACH 'a' || 'b' AS x",
            "DETACH x",
            "SELECT load_extension('x')",
            "SELECT fts3_tokenizer('simple')",
            "SELECT FTS3_TOKENIZER('mine', ?)",
            "PRAGMA journal_mode=DELETE",
            "PRAGMA journal_mode(delete)",
            "PRAGMA locking_mode=EXCLUSIVE",
            "PRAGMA query_only=1",
            "PRAGMA wal_checkpoint",
            "PRAGMA main.wal_checkpoint(TRUNCATE)",
            "PRAGMA writable_schema=ON",
            "PRAGMA schema_version=7",
            "PRAGMA encoding='UTF-16'",
            "PRAGMA hard_heap_limit=1000",
            "PRAGMA temp_store_directory='/tmp'",
        ] {
            for mode in [SqlOrigin::Shared, SqlOrigin::Exclusive] {
                let (connection, guard) = guarded(mode);
                assert!(connection.prepare(sql).is_err(), "{sql} in {mode:?}");
                assert!(guard.take_denial().is_some(), "{sql} in {mode:?}: no reason");
                assert!(connection.is_autocommit());
            }
        }
    }

    #[test]
    fn connection_settings_need_an_exclusive_connection() {
        for sql in [
            "PRAGMA foreign_keys=ON",
            "VACUUM",
            "CREATE TEMP TABLE x(y)",
            "PRAGMA auto_vacuum=1",
            "PRAGMA trusted_schema=OFF",
            "PRAGMA legacy_alter_table=ON",
        ] {
            assert!(crate::sql::words::needs_own_connection(sql), "{sql}");
            let (connection, guard) = guarded(SqlOrigin::Exclusive);
            guard.allow_vacuum(sql);
            connection.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
            guard.enter(SqlOrigin::Shared, None);
            assert!(connection.execute_batch(sql).is_err(), "{sql}");
        }
        // VACUUM INTO would write an arbitrary file on the node.
        let (connection, guard) = guarded(SqlOrigin::Exclusive);
        guard.allow_vacuum("VACUUM INTO");
        assert!(connection.execute_batch("VACUUM INTO 'copy.db'").is_err());
        assert!(guard.take_denial().is_some_and(|why| why.contains("attached")));
        assert!(!std::path::Path::new("copy.db").exists());
    }

    /// SQLite would silently ignore the pragma.
    #[test]
    fn foreign_keys_stay_as_they_are_in_a_transaction() {
        let (connection, guard) = guarded(SqlOrigin::Exclusive);
        guard.pin_foreign_keys(Some(false));
        for sql in ["PRAGMA foreign_keys=ON", "PRAGMA main.Foreign_Keys(1)", "PRAGMA foreign_keys='yes'"] {
            assert!(connection.execute_batch(sql).is_err(), "{sql}");
            assert!(guard.take_denial().is_some_and(|why| why.contains("within a transaction")), "{sql}");
        }
        for sql in ["PRAGMA foreign_keys", "PRAGMA foreign_keys=OFF", "PRAGMA recursive_triggers=ON"] {
            connection.execute_batch(sql).unwrap();
        }
        guard.enter(SqlOrigin::Exclusive, None);
        connection.execute_batch("PRAGMA foreign_keys=ON").unwrap();
    }

    #[test]
    fn a_trailing_switch_is_reported_as_ineffective() {
        let (connection, guard) = guarded(SqlOrigin::Exclusive);
        let is_ineffective = |sql: &str| {
            guard.enter(SqlOrigin::Exclusive, None);
            connection.execute_batch(sql).unwrap();
            guard.ineffective_pragma().is_some()
        };
        assert!(
            is_ineffective("PRAGMA foreign_keys=ON")
                && is_ineffective("SELECT 1; PRAGMA recursive_triggers=2")
        );
        for sql in [
            "PRAGMA foreign_keys=OFF",
            "PRAGMA foreign_keys=ON; SELECT 1",
            "PRAGMA busy_timeout=5",
            "PRAGMA foreign_keys",
        ] {
            assert!(!is_ineffective(sql), "{sql}");
        }
    }

    /// Otherwise apps that set these pragmas on connect could not start.
    #[test]
    fn tuning_and_no_op_pragmas_are_ignored() {
        for (mode, enforced) in
            [(SqlOrigin::Shared, false), (SqlOrigin::Exclusive, false), (SqlOrigin::Shared, true)]
        {
            let mut connection = Connection::open_in_memory().unwrap();
            let guard = Guard::install(&mut connection, enforced).unwrap();
            guard.enter(mode, None);
            for sql in [
                "PRAGMA journal_mode=WAL",
                "PRAGMA synchronous=NORMAL",
                "PRAGMA synchronous=OFF",
                "PRAGMA cache_size=-64000",
                "PRAGMA mmap_size=1000000",
                "PRAGMA temp_store=MEMORY",
                "PRAGMA busy_timeout=5000",
                "PRAGMA wal_autocheckpoint=1",
                "PRAGMA query_only=OFF",
                "PRAGMA encoding='UTF-8'",
                if enforced { "PRAGMA foreign_keys=ON" } else { "PRAGMA foreign_keys=OFF" },
            ] {
                connection.execute_batch(sql).unwrap_or_else(|error| panic!("{sql} in {mode:?}: {error}"));
            }
            guard.leave();
            let size: i64 = connection.query_row("PRAGMA cache_size", [], |row| row.get(0)).unwrap();
            assert_ne!(size, -64000, "{mode:?}");
        }
    }

    #[test]
    fn ordinary_statements_are_allowed() {
        let (connection, _) = guarded(SqlOrigin::Shared);
        for sql in [
            "PRAGMA user_version=3",
            "PRAGMA table_info(t)",
            "PRAGMA foreign_keys",
            "PRAGMA journal_mode",
            "PRAGMA integrity_check",
            "SELECT * FROM pragma_table_info('t')",
            "CREATE INDEX i ON t(x)",
            "ALTER TABLE t ADD COLUMN y",
            "ALTER TABLE t RENAME COLUMN y TO z",
            "REINDEX",
            "ANALYZE",
            "CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT 1; END",
            "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c WHERE n<3) SELECT * FROM c",
        ] {
            connection.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
        assert!(connection.execute("INSERT INTO sqlite_master VALUES(1,2,3,4,5)", []).is_err());
    }

    #[test]
    fn quires_own_databases_can_only_be_read() {
        let (connection, guard) = guarded(SqlOrigin::Exclusive);
        guard.protect("a.dir", &connection).unwrap();
        let schema = "CREATE TABLE databases(name TEXT PRIMARY KEY, path TEXT UNIQUE) WITHOUT ROWID;
            ALTER TABLE t ADD y; CREATE INDEX i ON t(x); CREATE VIEW v AS SELECT 1";
        connection.execute_batch(schema).unwrap();
        guard.protect("a", &connection).unwrap();
        connection.prepare_cached("DELETE FROM t").unwrap().execute([]).unwrap();
        guard.protect("a.dir", &connection).unwrap();
        for sql in [
            "DELETE FROM t",
            "REPLACE INTO t VALUES (1, 2)",
            "UPDATE t SET x = 1",
            "CREATE TABLE u AS SELECT 1",
            "CREATE INDEX j ON t(y)",
            "CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT 1; END",
            "ALTER TABLE t RENAME TO u",
            "ALTER TABLE t DROP COLUMN y",
            "DROP TABLE t",
            "DROP INDEX i",
            "DROP VIEW v",
            "PRAGMA User_Version = 3",
        ] {
            assert!(connection.prepare_cached(sql).is_err(), "{sql}");
            assert!(guard.take_denial().is_some_and(|why| why.contains("revert --db a.dir")), "{sql}");
        }
        for sql in [
            "SELECT * FROM pragma_table_info('t'), json_each('[1]')",
            "PRAGMA user_version",
            "CREATE TEMP TABLE copy AS SELECT * FROM t; DELETE FROM copy; DROP TABLE copy",
            "VACUUM",
        ] {
            guard.allow_vacuum(sql);
            connection.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
        }
    }

    #[test]
    fn values_have_a_bound() {
        let (connection, _) = guarded(SqlOrigin::Shared);
        let length =
            |n: i64| connection.query_row("SELECT length(zeroblob(?))", [n], |row| row.get::<_, i64>(0));
        assert_eq!(length(1 << 20), Ok(1 << 20));
        assert!(length(i64::from(MAX_VALUE_BYTES) + 1).is_err());
    }

    #[test]
    fn deadline_and_cancellation_interrupt_a_statement() {
        const FOREVER: &str =
            "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) SELECT max(n) FROM c";
        let (connection, guard) = guarded(SqlOrigin::Shared);
        guard.enter(SqlOrigin::Shared, Some(Instant::now() + Duration::from_millis(20)));
        assert!(connection.query_row(FOREVER, [], |_| Ok(())).is_err());
        assert!(guard.is_timed_out());
        guard.enter(SqlOrigin::Shared, None);
        connection.query_row("SELECT count(*) FROM t", [], |_| Ok(())).unwrap();
        let cancellation = Cancellation::default();
        let waiter = cancellation.cancel_on_drop();
        guard.watch_cancellation(&cancellation);
        connection.query_row("SELECT count(*) FROM t", [], |_| Ok(())).unwrap();
        drop(waiter);
        assert!(connection.query_row(FOREVER, [], |_| Ok(())).is_err());
        guard.leave();
        guard.interrupt_flag().store(true, Relaxed);
        assert!(connection.query_row(FOREVER, [], |_| Ok(())).is_err());
    }
}
