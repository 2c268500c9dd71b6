//! `quire host`: a plain SQLite app, for machines whose SQLite programs can't load extensions. It knows nothing of
//! Quire but the extension and the connection string. It runs the SQL lines of its standard input and prints rows as
//! `sqlite3` does.

use crate::args::HostArgs;
use anyhow::Context as _;
use quire_vfs::shim::extension::sqlite3_quirevfs_init;
use rusqlite::auto_extension::{cancel_auto_extension, register_auto_extension};
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, ffi};
use std::ffi::{c_char, c_int};
use std::io::{BufRead, Write};
use std::path::Path;
use std::process::ExitCode;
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

/// Runs the app.
pub fn run(args: &HostArgs) -> anyhow::Result<ExitCode> {
    let connection = open(args.extension.as_deref(), &args.database)?;
    if let Some(sql) = &args.run {
        return execute(&connection, sql).map(|()| ExitCode::SUCCESS);
    }
    for line in std::io::stdin().lock().lines() {
        if let Err(error) = execute(&connection, &line?) {
            eprintln!("Error: {error:#}");
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn execute(connection: &Connection, sql: &str) -> anyhow::Result<()> {
    let mut batch = rusqlite::Batch::new(connection, sql);
    let mut out = std::io::stdout().lock();
    while let Some(mut statement) = batch.next()? {
        let mut rows = statement.query([])?;
        while let Some(row) = rows.next()? {
            let columns = row.as_ref().column_count();
            let values: Result<Vec<_>, _> = (0..columns).map(|n| row.get_ref(n).map(text)).collect();
            writeln!(out, "{}", values?.join("|"))?;
        }
        out.flush()?;
    }
    Ok(())
}

fn text(value: ValueRef<'_>) -> String {
    match value {
        ValueRef::Null => String::new(),
        ValueRef::Integer(n) => n.to_string(),
        ValueRef::Real(x) => x.to_string(),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => String::from_utf8_lossy(bytes).into_owned(),
    }
}
