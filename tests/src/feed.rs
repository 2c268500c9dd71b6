//! A change feed client. It maintains a replica in an ordinary SQLite file from `GET /db/changes` alone, and resumes
//! from its last entry after any failure.

use crate::http::{connect, post, send};
use anyhow::{Context as _, bail, ensure};
use rusqlite::types::{Value as Sql, ValueRef};
use rusqlite::{Connection, params_from_iter};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// How long a feed may be silent: it sends a heartbeat every ten seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// A streaming feed response.
#[derive(Debug)]
pub struct Lines(BufReader<TcpStream>);

impl Lines {
    /// Requests the feed from a node. The inner error is the status and body of a refusal.
    pub fn open(
        address: &str,
        query: &str,
        headers: &[&str],
    ) -> anyhow::Result<Result<Lines, (u16, String)>> {
        let mut stream = connect(address, READ_TIMEOUT)?;
        send(&mut stream, "GET", &format!("/db/changes?{query}"), headers, b"")?;
        let (mut lines, mut status) = (BufReader::new(stream), None);
        loop {
            let mut line = String::new();
            ensure!(lines.read_line(&mut line)? > 0, "incomplete response");
            let code = line.split(' ').nth(1).and_then(|code| code.parse().ok());
            status = status.or(code);
            if line == "\r\n" {
                break;
            }
        }
        let status = status.context("no status")?;
        if status == 200 {
            return Ok(Ok(Lines(lines)));
        }
        let mut body = String::new();
        lines.read_to_string(&mut body)?;
        Ok(Err((status, body)))
    }

    /// Accepts a feed that is silent for this long.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Lines {
        self.0.get_ref().set_read_timeout(Some(timeout)).unwrap();
        self
    }

    /// The next line; `None` when the stream has ended.
    pub fn next_text(&mut self) -> anyhow::Result<Option<String>> {
        let mut line = String::new();
        let length = self.0.read_line(&mut line)?;
        ensure!(length == 0 || line.ends_with('\n'), "a line that was cut off");
        Ok((length > 0).then(|| line.trim_end().to_owned()))
    }

    /// The same as JSON.
    pub fn next_line(&mut self) -> anyhow::Result<Value> {
        let line = self.next_text()?.context("the stream has ended")?;
        serde_json::from_str(&line).with_context(|| line)
    }

    /// The next line that has changes.
    pub fn next_change(&mut self) -> anyhow::Result<Value> {
        loop {
            let line = self.next_line()?;
            if !line["events"].is_null() {
                return Ok(line);
            }
        }
    }
}

/// A replica built from the feed.
#[derive(Debug)]
pub struct Replica {
    db: Connection,
    /// The database's name.
    name: &'static str,
    /// The lines of the transaction in progress.
    parts: Vec<Value>,
    /// The last entry that it has.
    pub index: u64,
    /// The number of transactions applied.
    pub count: u64,
}

fn sql(value: &Value) -> Sql {
    match value {
        Value::Null => Sql::Null,
        Value::Number(number) => {
            number.as_i64().map_or_else(|| Sql::Real(number.as_f64().unwrap()), Sql::Integer)
        }
        // A BLOB is kept in base64.
        text => Sql::Text(text.as_str().unwrap().to_owned()),
    }
}

impl Replica {
    /// An empty file.
    pub fn new(path: &Path, index: u64) -> Replica {
        Replica { db: Connection::open(path).unwrap(), name: "main", parts: Vec::new(), index, count: 0 }
    }

    /// Follows another database than `main`.
    pub fn of(self, name: &'static str) -> Replica {
        Replica { name, ..self }
    }

    /// Applies a node's feed until the replica reaches the index that `until` returns. Fails if the stream ends
    /// first.
    pub fn follow(&mut self, address: &str, until: &dyn Fn() -> Option<u64>) -> anyhow::Result<()> {
        self.parts.clear();
        let mut lines = match Lines::open(address, &format!("db={}&from={}", self.name, self.index), &[])? {
            Ok(lines) => lines,
            Err((status, why)) => bail!("{status}: {why}"),
        };
        while until().is_none_or(|index| self.index < index) {
            self.consume(lines.next_line()?)?;
        }
        Ok(())
    }

    fn consume(&mut self, line: Value) -> anyhow::Result<()> {
        ensure!(line["error"].is_null(), "{line}");
        let index = line["index"].as_u64().context("no index")?;
        let (is_more, has_events) = (line["more"] == true, line["events"].is_array());
        // A lagging node may send an older index, but must never repeat events.
        ensure!(index > self.index || !has_events, "entry {index} after {}", self.index);
        self.parts.push(line);
        if is_more {
            return Ok(());
        }
        let parts = std::mem::take(&mut self.parts);
        let transaction = self.db.transaction()?;
        for event in parts.iter().filter_map(|part| part["events"].as_array()).flatten() {
            apply(&transaction, event).with_context(|| format!("entry {index}: {event:.300}"))?;
        }
        transaction.commit()?;
        self.index = self.index.max(index);
        self.count += u64::from(has_events);
        Ok(())
    }

    /// Compares all rows of a table with those of the cluster.
    pub fn verify_table(&self, address: &str, table: &str, order: &str) -> anyhow::Result<usize> {
        let sql = format!("SELECT * FROM {table} ORDER BY {order}");
        let path = format!("/db/query?db={}&level=strong", self.name);
        let response = post(address, &path, &json!([sql]).to_string()).json();
        let expected = response["results"][0]["values"].as_array().cloned().unwrap_or_default();
        let mut select = self.db.prepare(&sql)?;
        let count = select.column_count();
        let value = |value: ValueRef<'_>| match value {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(number) => json!(number),
            ValueRef::Real(number) => json!(number),
            ValueRef::Text(text) | ValueRef::Blob(text) => json!(String::from_utf8_lossy(text)),
        };
        let row = |row: &rusqlite::Row<'_>| (0..count).map(|n| Ok(value(row.get_ref(n)?))).collect();
        let actual = select.query_map([], row)?.collect::<rusqlite::Result<Vec<Value>>>()?;
        if let Some(at) =
            (0..actual.len().max(expected.len())).find(|at| actual.get(*at) != expected.get(*at))
        {
            bail!("{table}, row {at}: {:?} instead of {:?}", actual.get(at), expected.get(at));
        }
        Ok(actual.len())
    }
}

fn apply(db: &Connection, event: &Value) -> anyhow::Result<()> {
    let text = |key: &str| event[key].as_str();
    let table = text("table").context("no table")?;
    if event["op"] == "SCHEMA" {
        ensure!(text("before").is_none(), "this client doesn't support schema changes");
        return Ok(db.execute_batch(text("after").context("no table")?)?);
    }
    if let Some(rowid) = event["old_row_id"].as_i64() {
        let gone = db.execute(&format!("DELETE FROM {table} WHERE rowid = ?"), [rowid])?;
        ensure!(gone == 1, "there was no such row");
    }
    let Some(after) = event["after"].as_object() else { return Ok(()) };
    let names: Vec<_> = after.keys().map(String::as_str).collect();
    let placeholders = vec!["?"; names.len() + 1].join(", ");
    let values = [Sql::from(event["new_row_id"].as_i64())].into_iter().chain(after.values().map(sql));
    let insert = format!("INSERT INTO {table}(rowid, {}) VALUES ({placeholders})", names.join(", "));
    db.execute(&insert, params_from_iter(values))?;
    Ok(())
}
