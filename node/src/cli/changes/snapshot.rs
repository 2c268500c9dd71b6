//! Emits all rows of a database's backup as change events (`"op":"READ"`). Each table's SQL precedes its rows.
//!
//! A response header gives the backup's log index. The command keeps the backup in an unlinked file, which the kernel
//! removes when the command ends.

use super::lines::{LineHead, LineSink};
use super::nodes::{FeedNodes, FollowError, check_response};
use crate::args::ChangesArgs;
use anyhow::Context as _;
use bytes::Bytes;
use quire_node_archive::history::point_in_time;
use quire_node_client::Client;
use quire_node_rowdiff::schema::tables;
use quire_node_rowdiff::{self as rowdiff, Comparison, Pages, Pair, Parents, ScanControl, Side, Table};
use quire_node_server::feed::event;
use quire_node_server::feed::values::ValueFormat;
use quire_node_server::sql::json::Json;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for the first byte of a backup, and for each later read.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(90);
/// Approximate length of a line, in bytes.
const LINE_BYTES: usize = 1 << 20;

/// A downloaded backup of a database.
struct Snapshot {
    file: File,
    index: u64,
    page_size: usize,
    pages: u32,
}

impl Pages for Snapshot {
    fn count(&self) -> u32 {
        self.pages
    }

    fn read(&self, page: u32) -> Result<Bytes, rowdiff::RowsError> {
        let mut bytes = vec![0; self.page_size];
        let at = u64::from(page - 1) * self.page_size as u64;
        self.file.read_exact_at(&mut bytes, at).map_err(|why| rowdiff::RowsError::Read(why.to_string()))?;
        Ok(bytes.into())
    }
}

/// Passes all rows of a database, or of the selected tables, to `take`, and returns the log index of that state.
pub(super) fn read(nodes: &mut FeedNodes, args: &ChangesArgs, take: LineSink<'_>) -> anyhow::Result<u64> {
    let (name, selected) = (&args.name, &args.tables);
    let values = ValueFormat { exact: args.exact, blob_array: args.exact };
    let snapshot = nodes.request(|client| download(client, name))??;
    let mut lines = Lines { index: snapshot.index, time: point_in_time::now(), line: None, values, take };
    let read = snapshot.emit_rows(name, selected, &mut lines);
    read.with_context(|| format!("the rows of {name} can't be read"))?;
    lines.end()?;
    Ok(snapshot.index)
}

/// Downloads a backup. The outer error comes from the node, and the inner error from this machine.
fn download(client: &Client, name: &str) -> Result<anyhow::Result<Snapshot>, FollowError> {
    let path = format!("/db/backup?db={name}&fmt=binary&raw");
    let response = check_response(client, client.stream(&path, BACKUP_TIMEOUT, BACKUP_TIMEOUT))?;
    let number = |key: &str| response.headers().get(key)?.to_str().ok()?.parse::<u64>().ok();
    let (index, size) = (number("x-quire-index"), number("x-quire-size"));
    let interrupted = |why: String| FollowError {
        status: None,
        why: format!("{}: the backup was interrupted: {why}", client.address()),
    };
    let (index, size) =
        index.zip(size).ok_or_else(|| interrupted("the response lacks the log index or the size".into()))?;
    let mut from = response.into_body().into_reader();
    let spill_error_context = || {
        format!(
            "can't store {size} bytes in {}: name another directory with TMPDIR",
            tempfile::env::temp_dir().display()
        )
    };
    let mut file = match tempfile::tempfile() {
        Ok(file) => file,
        Err(why) => return Ok(Err(why).with_context(spill_error_context)),
    };
    let (mut received, mut bytes) = (0, vec![0; 256 << 10]);
    loop {
        let length = from.read(&mut bytes).map_err(|why| interrupted(why.to_string()))?;
        if length == 0 {
            break;
        }
        received += length as u64;
        if let Err(why) = file.write_all(&bytes[..length]) {
            return Ok(Err(why).with_context(spill_error_context));
        }
    }
    if received != size {
        return Err(interrupted(format!("{received} of {size} bytes arrived")));
    }
    Ok(Snapshot::new(file, index, size))
}

impl Snapshot {
    fn new(file: File, index: u64, size: u64) -> anyhow::Result<Snapshot> {
        if size == 0 {
            return Ok(Snapshot { file, index, page_size: 0, pages: 0 });
        }
        let mut bytes = [0; 2];
        file.read_exact_at(&mut bytes, 16)?;
        // The 2-byte field stores 65536 as 1.
        let page_size =
            Some(u16::from_be_bytes(bytes)).filter(|size| *size != 1).map_or(1 << 16, usize::from);
        let pages = size.checked_div(page_size as u64).and_then(|pages| u32::try_from(pages).ok());
        Ok(Snapshot { file, index, page_size, pages: pages.context("the backup is not a valid database")? })
    }

    fn emit_rows(
        &self,
        name: &str,
        selected: &[String],
        lines: &mut Lines<'_>,
    ) -> Result<(), rowdiff::RowsError> {
        let side = Side::new(self)?;
        // All rows are compared with the empty state.
        let empty = Snapshot { file: self.file.try_clone()?, index: 0, page_size: 0, pages: 0 };
        let empty_side = Side::new(&empty)?;
        let comparison = Comparison::of_all(&empty_side, &side);
        let all = tables(&side.schema()?)?;
        let is_named = |table: &Arc<Table>, name: &String| name.eq_ignore_ascii_case(&table.name);
        for missing in selected.iter().filter(|name| !all.iter().any(|table| is_named(table, name))) {
            eprintln!("quire: there is no table {missing} in {name} yet");
        }
        for table in all {
            if !selected.is_empty() && !selected.iter().any(|name| is_named(&table, name)) {
                continue;
            }
            let pair = Pair::new(None, Some(table));
            event::schema(lines.next()?, &pair);
            comparison.changed_records(&pair, &mut Parents::default(), |row| {
                event::read(lines.next()?, &pair, &row);
                Ok(ScanControl::Continue)
            })?;
        }
        Ok(())
    }
}

/// Writes all rows as the lines of one transaction.
struct Lines<'a> {
    index: u64,
    time: u64,
    line: Option<Json>,
    values: ValueFormat,
    take: LineSink<'a>,
}

impl Lines<'_> {
    /// Returns the line to which the next event is appended.
    fn next(&mut self) -> io::Result<&mut Json> {
        if self.line.as_ref().is_some_and(|line| line.out.len() >= LINE_BYTES) {
            self.close(true)?;
        }
        Ok(self.line.get_or_insert_with(|| event::begin_line(self.index, self.time)))
    }

    fn close(&mut self, more: bool) -> io::Result<()> {
        let Some(mut line) = self.line.take() else { return Ok(()) };
        event::end_line(&mut line, more.then_some("more"));
        line.out.push(b'\n');
        (self.take)(&LineHead::part(self.index, more), &self.values.render(&line.out)?)
            .map_err(io::Error::other)
    }

    /// Emits the last line, which is a mark if there were no tables.
    fn end(&mut self) -> io::Result<()> {
        if self.line.is_some() {
            return self.close(false);
        }
        let line = format!("{{\"index\":{}}}\n", self.index);
        (self.take)(&LineHead::mark(self.index), line.as_bytes()).map_err(io::Error::other)
    }
}
