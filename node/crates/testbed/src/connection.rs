//! Opens a database as an app does.

use anyhow::Context as _;
use quire_vfs::shim::extension::sqlite3_quirevfs_init;
use rusqlite::auto_extension::{cancel_auto_extension, register_auto_extension};
use rusqlite::{Connection, OpenFlags, ffi};
use std::ffi::{c_char, c_int};
use std::path::Path;
use std::time::Duration;

/// Opens a database as an app does: loads the extension if one is named, then opens the connection string.
pub fn open(extension: Option<&Path>, database: &str) -> anyhow::Result<Connection> {
    if cfg!(target_feature = "crt-static") && extension.is_some() {
        register_linked_vfs()?;
    } else if let Some(extension) = extension {
        let loader = Connection::open_in_memory()?;
        // SAFETY: the extension is Quire's own, whose entry point follows SQLite's rules; it stays loaded.
        unsafe {
            loader.load_extension_enable()?;
            loader.load_extension(extension, None::<&str>)?;
        }
    }
    let flags =
        OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(database, flags).with_context(|| database.to_owned())?;
    connection.busy_timeout(Duration::from_secs(15))?;
    Ok(connection)
}

/// Registers the VFS that is linked into this program, since a static executable can't load a library.
fn register_linked_vfs() -> anyhow::Result<()> {
    unsafe extern "C" fn entry(
        db: *mut ffi::sqlite3,
        error: *mut *mut c_char,
        api: *const ffi::sqlite3_api_routines,
    ) -> c_int {
        // SAFETY: SQLite's own arguments, as it passes them to an extension.
        match unsafe { sqlite3_quirevfs_init(db.cast(), error, api.cast()) } {
            // Only an extension that was loaded from a file may return this code.
            ffi::SQLITE_OK_LOAD_PERMANENTLY => ffi::SQLITE_OK,
            other => other,
        }
    }
    // SAFETY: the entry point opens and closes no connection.
    unsafe { register_auto_extension(entry)? };
    let opened = Connection::open_in_memory();
    cancel_auto_extension(entry);
    opened.map(drop).map_err(Into::into)
}
