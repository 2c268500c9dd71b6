//! `quire host`: a plain SQLite app, for machines whose SQLite programs can't load extensions. It knows nothing of
//! Quire but the extension and the connection string. It runs the SQL lines of its standard input and prints rows as
//! `sqlite3` does.

use crate::args::HostArgs;
use rusqlite::Connection;
use rusqlite::fallible_iterator::FallibleIterator as _;
use rusqlite::types::ValueRef;
use std::io::{BufRead, Write};
use std::process::ExitCode;

pub use quire_node_testbed::connection::open;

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
