//! Reads an index as if it were a table.

use rusqlite::{Connection, Error, ffi};
use std::ffi::{CStr, CString, c_int};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Declares a read-only [imposter table](https://sqlite.org/imposter.html) for the first `width` fields of the index
/// with this root page, and returns its name. It exists only in this connection, until that reloads its schema.
pub(crate) fn create_imposter(
    connection: &Connection,
    schema: &str,
    root: u32,
    width: usize,
) -> Result<String, Error> {
    const READ_ONLY: c_int = 2;
    // An imposter can't be dropped.
    static CREATED: AtomicU64 = AtomicU64::new(0);
    let name = format!("quire_imposter_{}", CREATED.fetch_add(1, Relaxed));
    let columns = Vec::from_iter((0..width).map(|n| format!("c{n}"))).join(", ");
    let create = format!("CREATE TABLE {name}({columns}, PRIMARY KEY ({columns})) WITHOUT ROWID");
    // SQLite requires that the schema is loaded.
    connection.prepare(&format!("SELECT 1 FROM {schema}.sqlite_schema"))?.exists([])?;
    let schema = CString::new(schema)?;
    let set_mode = |schema: &CStr, mode: c_int, root: c_int| {
        // SAFETY: the handle is that of an open connection, which this thread alone uses while it is borrowed. This
        // operation takes a handle, a string that ends with a NUL, and two integers.
        unsafe {
            ffi::sqlite3_test_control(
                ffi::SQLITE_TESTCTRL_IMPOSTER,
                connection.handle(),
                schema.as_ptr(),
                mode,
                root,
            )
        };
    };
    set_mode(&schema, READ_ONLY, root.cast_signed());
    let created = connection.execute_batch(&create);
    // The schema of the last call stays the default for later `CREATE` statements.
    set_mode(c"main", 0, 0);
    created.map(|()| name)
}
