//! The app's connection (`sqlite3*`) that calls the VFS, and the statements that it is running.

use super::ffi::{Api, Statements};
use super::stack;
use super::write_intent::{Fingerprint, always_writes, begins_with};
use std::ffi::{CStr, c_int, c_void};
use std::marker::PhantomData;
use std::ptr::null_mut;

/// A connection's busy handler, as `SQLITE_FCNTL_BUSYHANDLER` passes it.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct BusyHandler {
    call: Option<unsafe extern "C" fn(*mut c_void) -> c_int>,
    argument: *mut c_void,
}

/// A pointer to SQLite's variable that holds the `sqlite3*` currently using a file, from `SQLITE_FCNTL_PDB`.
#[derive(Clone, Copy, Debug)]
pub struct HandleSlot(pub *const *mut c_void);

// SAFETY: only read by the thread that SQLite calls the file's methods on, during such a call.
unsafe impl Send for HandleSlot {}

/// The SQLite connection that is currently calling the VFS.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    /// Null if the host doesn't provide it.
    handle: *mut c_void,
    busy: *const BusyHandler,
    functions: Option<Statements>,
    /// Ties the pointers to the duration of the call.
    call: PhantomData<&'a ()>,
}

impl Caller<'_> {
    /// # Safety
    /// `slot` must belong to a file of the library behind `api` that is calling the VFS on this thread for as long as
    /// this value lives. `busy` must be null, or point to that connection's busy handler.
    pub unsafe fn new(slot: Option<HandleSlot>, busy: *const BusyHandler, api: &Api) -> Self {
        // SAFETY: the slot is in the b-tree object, which outlives its file, and is locked by its user during the call
        // (`btree.c`).
        let handle = slot.map_or(null_mut(), |slot| unsafe { *slot.0 });
        Caller { handle, busy, functions: api.statements.filter(|_| !handle.is_null()), call: PhantomData }
    }

    /// The connection's address; 0 if the host doesn't provide it.
    pub fn address(&self) -> usize {
        self.handle.addr()
    }

    /// Calls the busy handler, which usually sleeps. Returns false if the handler gives up.
    pub(super) fn call_busy_handler(&self) -> bool {
        // SAFETY: guaranteed by the caller of `new`. SQLite permits a VFS to call the handler (sqlite3.h,
        // SQLITE_FCNTL_BUSYHANDLER).
        unsafe {
            let Some(BusyHandler { call: Some(call), argument }) = self.busy.as_ref() else { return false };
            call(*argument) != 0
        }
    }

    /// The fingerprint of the running statement, if it is read-only and inside an explicit transaction. Called at a
    /// transaction's first read.
    pub(super) fn first_read_fingerprint(&self) -> Option<Fingerprint> {
        // SAFETY: the connection is valid, as `new` requires.
        if unsafe { (self.functions?.get_autocommit)(self.handle) } != 0 {
            return None;
        }
        self.running(usize::MAX).next().filter(Statement::is_read_only)?.fingerprint()
    }

    /// The fingerprint of a running statement that writes, among the `limit` newest statements.
    pub(super) fn write_fingerprint(&self, limit: usize) -> Option<Fingerprint> {
        self.running(limit)
            .find(|statement| !statement.is_read_only())?
            .text()
            .filter(|sql| always_writes(sql))
            .map(Fingerprint::of)
    }

    /// Whether statements may be running besides the statement that ends the transaction.
    pub(super) fn has_open_cursors(&self) -> bool {
        self.functions.is_none() || self.running(usize::MAX).nth(1).is_some()
    }

    /// Whether the ending transaction is being rolled back by `ROLLBACK`, or by closing the connection. A rollback that
    /// follows an error looks like a commit.
    pub(super) fn is_rolling_back(&self) -> bool {
        let is_rollback = |sql| begins_with(sql, &["rollback"]);
        let mut running = self.running(usize::MAX).peekable();
        self.functions.is_some() && running.peek().is_none()
            || running.any(|statement| statement.text().is_some_and(is_rollback))
    }

    /// Whether the connection has two attached databases or more, so that a commit may need a super-journal.
    pub(super) fn may_use_super_journal(&self) -> bool {
        // The numbers 0 and 1 are those of `main` and `temp`.
        let db_name = self.functions.and_then(|functions| functions.db_name);
        // SAFETY: the connection is valid, as `new` requires. The function returns null for a number that is too high.
        db_name.is_some_and(|db_name| !unsafe { db_name(self.handle, 3) }.is_null())
    }

    /// Whether a read-only SQL statement is running.
    pub(super) fn is_running_query(&self) -> bool {
        self.running(usize::MAX)
            .any(|statement| statement.is_read_only() && statement.fingerprint().is_some())
    }

    /// Whether the app may miss an error of the commit that is under way, although it has seen the write succeed. Outside
    /// a transaction, a statement with `RETURNING` commits after its rows, and a blob handle when it is closed.
    pub(super) fn may_ignore_commit_error(&self) -> bool {
        let Some(functions) = self.functions else { return false };
        // SAFETY: the connection is valid, as `new` requires.
        if unsafe { (functions.get_autocommit)(self.handle) } == 0 {
            return false;
        }
        // `PRAGMA incremental_vacuum` also returns rows before its commit, but changes no data.
        let Some(write) = self.running(usize::MAX).find(|it| !it.is_read_only() && !it.is_pragma()) else {
            return false;
        };
        if write.returns_rows() && drops_errors_after_rows() {
            return true;
        }
        // Most drivers ignore the results of `sqlite3_reset`, `sqlite3_finalize` and `sqlite3_blob_close`.
        !stack::is_in_step(&functions.scratch)
    }

    /// Whether a pragma is running.
    pub(super) fn is_running_pragma(&self) -> bool {
        self.running(usize::MAX).any(|it| it.is_pragma())
    }

    /// Whether SQLite is preparing a statement, and runs none. A statement gets its text once it is prepared.
    pub(super) fn is_only_preparing(&self) -> bool {
        self.statements().next().is_some_and(|newest| newest.text().is_none())
            && self.running(usize::MAX).next().is_none()
    }

    /// Makes all running statements fail at their next step.
    pub(super) fn interrupt(&self) {
        if let Some(Statements { interrupt, .. }) = self.functions {
            // SAFETY: the connection is valid, as `new` requires; the function only sets a flag.
            unsafe { interrupt(self.handle) };
        }
    }

    /// The connection's statements, the most recently prepared first.
    fn statements(&self) -> impl Iterator<Item = Statement<'_>> {
        let mut statement = null_mut();
        std::iter::from_fn(move || {
            let functions = self.functions.as_ref()?;
            // SAFETY: the connection is valid, as `new` requires, and locked by this thread (`sqlite3_step`). Its
            // statements stay valid while it is locked.
            statement = unsafe { (functions.next_stmt)(self.handle, statement) };
            (!statement.is_null()).then_some(Statement { statement, functions })
        })
    }

    /// The running statements among the connection's `limit` most recently prepared statements.
    fn running(&self, limit: usize) -> impl Iterator<Item = Statement<'_>> {
        // SAFETY: the statement is valid for as long as its `Caller`.
        self.statements().take(limit).filter(|it| unsafe { (it.functions.stmt_busy)(it.statement) } != 0)
    }
}

/// Whether this process is PHP or Perl, whose drivers can drop the error of a step that follows a row: PDO's `fetchAll`
/// returns the rows before it, and DBD::SQLite steps ahead.
fn drops_errors_after_rows() -> bool {
    // SAFETY: the name is a C string, and the address isn't used.
    let has_symbol = |name: &CStr| !unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) }.is_null();
    has_symbol(c"zend_execute") || has_symbol(c"perl_run")
}

/// A statement of the calling connection.
struct Statement<'a> {
    statement: *mut c_void,
    functions: &'a Statements,
}

impl<'a> Statement<'a> {
    fn is_read_only(&self) -> bool {
        // SAFETY: the statement is valid for as long as its `Caller`.
        unsafe { (self.functions.stmt_readonly)(self.statement) != 0 }
    }

    fn returns_rows(&self) -> bool {
        // SAFETY: the statement is valid for as long as its `Caller`.
        unsafe { (self.functions.column_count)(self.statement) > 0 }
    }

    fn is_pragma(&self) -> bool {
        self.text().is_some_and(|sql| begins_with(sql, &["pragma"]))
    }

    /// `None` for SQLite's internal statements, which have no text.
    fn fingerprint(&self) -> Option<Fingerprint> {
        self.text().map(Fingerprint::of)
    }

    fn text(&self) -> Option<&'a [u8]> {
        // SAFETY: the statement and its text are valid for as long as its `Caller`.
        unsafe {
            let text = (self.functions.sql)(self.statement);
            (!text.is_null()).then(|| CStr::from_ptr(text).to_bytes())
        }
    }
}
