//! Runs a statement and writes its result, row by row, as it comes out of SQLite.
//!
//! A write's result is `{"last_insert_id":1,"rows_affected":1}` with zero counts omitted; a query's is
//! `columns`, `types`, `values`, or with `associative` `types` as a map and `rows` as objects. An error
//! replaces the result; after the first row, it follows the rows.

use super::bindings::{Bindings, Param};
use super::ffi;
use super::guard::Guard;
use super::json::{Json, infinity};
use super::nesting::{Nesting, NestingError, TxnEffect};
use super::request::{Kind, Output, Statement};
use super::time;
use super::words::queries_journal_mode;
use super::{MAX_RESULT_BYTES, SQL_ERROR_CODE};
use crate::sql::splitter;
use quire_node_engine::db::memory::budget::Exhausted;
use quire_node_engine::db::memory::{self, StatementScope};
use quire_node_util::extensions::with_hint;
use rusqlite::config::DbConfig;
use rusqlite::fallible_iterator::FallibleIterator;
use rusqlite::types::ValueRef;
use rusqlite::{Batch, Connection, Error, ErrorCode, StatementStatus};
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

/// A prepared statement that takes more bytes than this isn't cached.
const MAX_CACHED_BYTES: i32 = 1 << 20;

/// Receives long results.
pub(crate) trait Sink {
    /// Called after each row, and between the chunks of a long value. May take the written bytes; an error
    /// ends the statement.
    fn written(&mut self, json: &mut Json) -> Result<(), SinkError>;
}

/// Why a [`Sink`] accepts no more results.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SinkError {
    #[error("the results of the request exceed {} MiB", .0 >> 20)]
    TooLarge(usize),
    #[error("the client is gone")]
    Disconnected,
    #[error("the results were cut off, as the client read them too slowly")]
    Stalled,
    #[error(transparent)]
    Memory(#[from] Exhausted),
}

/// Keeps results in memory, up to a size.
#[derive(Debug)]
pub(crate) struct BoundedSink(pub usize);

impl Sink for BoundedSink {
    fn written(&mut self, json: &mut Json) -> Result<(), SinkError> {
        if json.out.len() > self.0 {
            return Err(SinkError::TooLarge(self.0));
        }
        Ok(json.reserve()?)
    }
}

/// SQLite's message for a foreign key violation.
pub(super) const FOREIGN_KEY_ERROR: &str = "FOREIGN KEY constraint failed";
/// The error for a request that begins a transaction without ending it, or vice versa.
pub(super) const UNBALANCED_TRANSACTION: &str = "transactions can't be begun or ended by a statement unless the same request does both: \
                                    use the parameter transaction, or POST /tx";

#[derive(Debug)]
pub(crate) struct Failure {
    pub message: String,
    /// SQLite's error code.
    pub code: Option<ErrorCode>,
    /// SQLite would report the error on any copy of the database: it doesn't come from a limit or a fault of the node.
    is_in_sql: bool,
    /// The error is already in the results, after the statement's rows.
    pub(super) is_reported: bool,
    /// The statement's changes couldn't be rolled back, so its transaction must not commit.
    pub(super) aborts_transaction: bool,
}

/// Runs the statements of one request.
#[derive(Debug)]
pub(crate) struct StatementRunner<'a> {
    pub connection: &'a Connection,
    pub guard: &'a Guard,
    /// The transactions and savepoints that the client's SQL has opened.
    pub(super) nesting: &'a RefCell<Nesting>,
    /// The endpoint of the request.
    pub kind: Kind,
    /// The result format.
    pub output: Output,
}

/// Begins a JSON response, and opens its `results` array.
pub(crate) fn begin(output: &Output) -> Json {
    let mut json = Json::new(output.pretty);
    json.begin_object();
    json.key("results");
    json.begin_array();
    json
}

pub(crate) fn end(json: &mut Json, output: &Output, error: Option<&str>, began: Instant, index: Option<u64>) {
    json.end_array();
    if let Some(error) = error {
        json.error(error);
    }
    if output.timings {
        json.seconds("time", began.elapsed());
    }
    if output.raft_index {
        json.count("raft_index", index.unwrap_or(0));
    }
    json.end_object();
}

pub(crate) fn write_error(json: &mut Json, message: &str) {
    write_coded_error(json, message, None);
}

pub(super) fn write_coded_error(json: &mut Json, message: &str, code: Option<&str>) {
    json.begin_object();
    json.error(message);
    if let Some(code) = code {
        json.key("code");
        json.string(code);
    }
    json.end_object();
}

/// The destination of one statement's result.
struct ResultWriter<'a> {
    json: &'a mut Json,
    sink: &'a mut dyn Sink,
    began: Instant,
}

enum ColumnKind {
    Plain,
    Time,
    Bool,
}

struct Column {
    name: String,
    kind: ColumnKind,
    declared: String,
    /// Whether a later column has the same name. Associative output includes only the last such column.
    hidden: bool,
}

impl StatementRunner<'_> {
    /// Runs a statement and writes its result. A returned error has already been written to `json`.
    pub(crate) fn run_statement(
        &self,
        statement: &Statement,
        json: &mut Json,
        sink: &mut dyn Sink,
    ) -> Result<(), Failure> {
        let _ = self.guard.take_denial();
        let began = Instant::now();
        let ran = if is_single_statement(&statement.sql) {
            self.run_single(statement, &mut ResultWriter { json, sink, began })
        } else {
            let depth = self.nesting.borrow().depth();
            // Buffer the results instead of streaming them, as each statement's result replaces the previous one.
            let sink = &mut BoundedSink(MAX_RESULT_BYTES);
            let ran = self.run_multiple(statement, &mut ResultWriter { json, sink, began });
            // The rest of the text doesn't run, so roll back the transactions that the text has opened.
            ran.map_err(|failure| {
                let undo = self.nesting.borrow_mut().undo(depth);
                failure.after_rollback(self.connection.execute_batch(&undo))
            })
        };
        if let Err(failure) = &ran
            && !failure.is_reported
        {
            let code = (failure.is_in_sql && self.output.exact).then_some(SQL_ERROR_CODE);
            write_coded_error(json, &failure.message, code);
        }
        ran
    }

    fn run_single(&self, statement: &Statement, out: &mut ResultWriter<'_>) -> Result<(), Failure> {
        if let Some(effect) = TxnEffect::parse(&statement.sql) {
            return self.apply_effect(effect, out);
        }
        self.nesting.borrow().check_not_aborted()?;
        self.guard.allow_vacuum(&statement.sql);
        let _scope = self.scope(out.json)?;
        match self.connection.prepare_cached(&statement.sql) {
            Ok(mut prepared) => {
                let ran = bind(&mut prepared, &statement.params, &mut 0, true)
                    .and_then(|()| self.run_prepared(&mut prepared, out));
                uncache_if_large(prepared, &statement.sql);
                ran
            }
            Err(Error::Empty) => {
                out.json.begin_object();
                out.json.end_object();
                Ok(())
            }
            Err(_) if self.try_switch_foreign_keys() => {
                self.write_changes(None, out);
                Ok(())
            }
            Err(error) => Err(self.failure(error)),
        }
    }

    /// Begins a statement, if the results so far fit into the memory budget.
    fn scope(&self, json: &mut Json) -> Result<StatementScope, Failure> {
        json.reserve().map_err(|why| Failure::new(why.to_string()))?;
        Ok(self
            .guard
            .scope()
            .holding_write_lock(!self.connection.is_autocommit() && self.kind != Kind::Query))
    }

    /// If the authorizer denied a `PRAGMA foreign_keys`, applies the setting through SQLite's C API and returns true.
    /// The pragma itself has no effect within a transaction, even if only the node has begun one.
    fn try_switch_foreign_keys(&self) -> bool {
        let Some(on) = self.guard.take_denied_foreign_keys() else { return false };
        let may_switch =
            self.nesting.borrow().depth() == 0 && !ffi::has_foreign_key_violations(self.connection);
        let switch = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
        let is_done = may_switch && self.connection.set_db_config(switch, on).is_ok_and(|now| now == on);
        if is_done {
            self.guard.record_foreign_keys_set(on);
        }
        is_done
    }

    /// Runs a text of several statements, and writes the result of the last one. The statements are passed to SQLite
    /// one at a time, as SQLite would otherwise copy the remaining text for each of them.
    fn run_multiple(&self, statement: &Statement, out: &mut ResultWriter<'_>) -> Result<(), Failure> {
        self.nesting.borrow().check_not_aborted()?;
        let mut used = 0;
        // The next statement can only be parsed after this one has run, so any statement may turn out to be the last.
        let start = out.json.mark();
        out.json.begin_object();
        out.json.end_object();
        for part in splitter::split(&statement.sql) {
            if let Some(effect) = TxnEffect::parse(part) {
                out.json.reset(start);
                self.apply_effect(effect, out)?;
                continue;
            }
            let _scope = self.scope(out.json).inspect_err(|_| out.json.reset(start))?;
            self.guard.track_statement(|| {
                let (mut batch, mut has_run) = (Batch::new(self.connection, part), false);
                while let Some(mut prepared) = match batch.next() {
                    Err(_) if self.try_switch_foreign_keys() => None,
                    next => next.map_err(|error| {
                        out.json.reset(start);
                        self.failure(error)
                    })?,
                } {
                    out.json.reset(start);
                    if self.guard.should_interrupt() {
                        return Err(self.timeout_failure());
                    }
                    bind(&mut prepared, &statement.params, &mut used, false)?;
                    self.run_prepared(&mut prepared, out)?;
                    has_run = true;
                }
                Ok(has_run)
            })?;
        }
        Ok(())
    }

    /// Begins or ends a client's transaction or savepoint.
    fn apply_effect(&self, effect: TxnEffect, out: &mut ResultWriter<'_>) -> Result<(), Failure> {
        let mut nesting = self.nesting.borrow_mut();
        if nesting.check_not_aborted().is_ok()
            && nesting.depth() == 0
            && matches!(effect, TxnEffect::Commit | TxnEffect::Rollback)
        {
            return Err(Failure::new(UNBALANCED_TRANSACTION));
        }
        let sql = nesting.apply(effect, 0)?;
        self.connection.execute_batch(&sql).map_err(|error| self.failure(error))?;
        self.write_changes(None, out);
        Ok(())
    }

    fn run_prepared(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        out: &mut ResultWriter<'_>,
    ) -> Result<(), Failure> {
        // A failed allocation would roll back the transaction, which an interrupted read doesn't.
        memory::end_parsing();
        // EXPLAIN doesn't run its statement.
        let reads = statement.readonly()
            || statement.is_explain() != 0
            || self.kind == Kind::Query
                && statement.expanded_sql().is_some_and(|sql| queries_journal_mode(&sql));
        if self.kind == Kind::Query && !reads {
            return Err(Failure::new("attempt to change database via query operation"));
        }
        let is_query = if reads { self.kind != Kind::Execute } else { statement.column_count() > 0 };
        if is_query && statement.column_count() > 0 {
            return self.write_rows(statement, out);
        }
        let before = self.connection.total_changes();
        let mut rows = statement.raw_query();
        while rows.next().map_err(|error| self.failure(error))?.is_some() {}
        drop(rows);
        self.write_changes(Some(before), out);
        Ok(())
    }

    /// Writes the result of a statement without rows. `before` is the connection's `total_changes` before the
    /// statement.
    fn write_changes(&self, before: Option<u64>, ResultWriter { json, began, .. }: &mut ResultWriter<'_>) {
        json.begin_object();
        if before.is_some_and(|before| self.connection.total_changes() != before) {
            // Written even if it is 0, as clients take a missing `last_insert_id` to mean that nothing changed.
            json.key("last_insert_id");
            json.integer(self.connection.last_insert_rowid());
            json.count("rows_affected", self.connection.changes());
        }
        if self.output.timings {
            json.seconds("time", began.elapsed());
        }
        if self.output.associative {
            json.key("rows");
            json.null();
        }
        json.end_object();
    }

    fn write_rows(
        &self,
        statement: &mut rusqlite::Statement<'_>,
        out: &mut ResultWriter<'_>,
    ) -> Result<(), Failure> {
        // The first step prepares the statement again if the schema has changed, so only then are its columns known.
        let mut rows = statement.raw_query();
        let Some(first) = rows.next().map_err(|error| self.failure(error))? else {
            drop(rows);
            self.write_header(&columns(statement, &self.output), out.json);
            if self.output.associative {
                out.json.key("rows");
                out.json.begin_array();
                out.json.end_array();
            }
            return self.end_rows(None, out);
        };
        let mut columns = columns(first.as_ref(), &self.output);
        if let Ok(values) = values(first, columns.len()) {
            for (column, value) in
                columns.iter_mut().zip(values).filter(|(column, _)| column.declared.is_empty())
            {
                column.declared = type_name(value).into();
            }
        }
        self.write_header(&columns, out.json);
        out.json.key(if self.output.associative { "rows" } else { "values" });
        out.json.begin_array();
        let (mut row, mut failure) = (Some(first), None);
        while let Some(current) = row {
            let start = out.json.mark();
            if let Err(why) = self.write_row(&columns, current, out) {
                out.json.reset(start);
                failure = Some(Failure::new(why.to_string()));
                break;
            }
            row = match rows.next() {
                Ok(row) => row,
                Err(error) => {
                    failure = Some(self.failure(error));
                    break;
                }
            };
        }
        out.json.end_array();
        self.end_rows(failure, out)
    }

    fn end_rows(&self, failure: Option<Failure>, out: &mut ResultWriter<'_>) -> Result<(), Failure> {
        let ResultWriter { json, began, .. } = out;
        if let Some(failure) = &failure {
            json.error(&failure.message);
        }
        if self.output.timings {
            json.seconds("time", began.elapsed());
        }
        json.end_object();
        failure.map_or(Ok(()), |failure| Err(Failure { is_reported: true, ..failure }))
    }

    /// Begins the result of a query.
    fn write_header(&self, columns: &[Column], json: &mut Json) {
        json.begin_object();
        if self.output.associative {
            json.key("types");
            json.begin_object();
            for column in columns.iter().filter(|column| !column.hidden) {
                json.key(&column.name);
                json.string(&column.declared);
            }
            return json.end_object();
        }
        json.key("columns");
        json.begin_array();
        columns.iter().for_each(|column| json.string(&column.name));
        json.end_array();
        json.key("types");
        json.begin_array();
        columns.iter().for_each(|column| json.string(&column.declared));
        json.end_array();
    }

    fn write_row(
        &self,
        columns: &[Column],
        row: &rusqlite::Row<'_>,
        out: &mut ResultWriter<'_>,
    ) -> Result<(), SinkError> {
        let associative = self.output.associative;
        let values = values(row, columns.len())?;
        out.json.begin(if associative { b'{' } else { b'[' });
        for (column, value) in columns.iter().zip(values) {
            if associative {
                if column.hidden {
                    continue;
                }
                out.json.key(&column.name);
            }
            self.write_value(&column.kind, value, out)?;
        }
        out.json.end(if associative { b'}' } else { b']' });
        out.sink.written(out.json)
    }

    fn write_value(
        &self,
        kind: &ColumnKind,
        value: ValueRef<'_>,
        out: &mut ResultWriter<'_>,
    ) -> Result<(), SinkError> {
        let ResultWriter { json, sink, .. } = out;
        let kind = if self.output.exact { &ColumnKind::Plain } else { kind };
        let text = match (kind, value) {
            // Write infinities as strings, as many JSON parsers reject a number that is too large for them.
            (_, ValueRef::Real(value)) if !self.output.exact => infinity(value).map(str::to_owned),
            (ColumnKind::Time, ValueRef::Text(text)) => {
                std::str::from_utf8(text).ok().and_then(time::normalize)
            }
            (ColumnKind::Time, ValueRef::Integer(value)) => time::from_unix(value),
            (ColumnKind::Bool, ValueRef::Integer(value @ (0 | 1))) => {
                json.bool(value == 1);
                return Ok(());
            }
            _ => None,
        };
        match text {
            Some(text) => json.string(&text),
            None => json.value_in_chunks(value, self.output.blob_array, |json| sink.written(json))?,
        }
        Ok(())
    }

    fn failure(&self, error: Error) -> Failure {
        let code = error.sqlite_error_code();
        let denial = self.guard.take_denial();
        let is_in_sql = denial.is_none()
            && (matches!(error, Error::SqlInputError { error, .. } if error.code == ErrorCode::Unknown)
                // rusqlite's name for SQLITE_ERROR is `Unknown`.
                || matches!(code, Some(ErrorCode::Unknown | ErrorCode::ConstraintViolation | ErrorCode::TypeMismatch)));
        let message = match (denial, code, error) {
            (Some(why), _, _) => why,
            (
                _,
                Some(
                    ErrorCode::OperationInterrupted
                    | ErrorCode::OutOfMemory
                    | ErrorCode::AuthorizationForStatementDenied,
                ),
                _,
            ) if self.guard.is_timed_out() => {
                return self.timeout_failure();
            }
            (_, Some(ErrorCode::OutOfMemory), _) => Exhausted.to_string(),
            (_, _, Error::SqliteFailure(_, Some(message))) => with_hint(message),
            (_, _, Error::SqlInputError { msg, .. }) => with_hint(msg),
            (_, _, error) => error.to_string(),
        };
        Failure { code, is_in_sql, ..Failure::new(message) }
    }

    fn timeout_failure(&self) -> Failure {
        let message = if self.kind == Kind::Query { "query timeout" } else { "execute timeout" };
        Failure { code: Some(ErrorCode::OperationInterrupted), ..Failure::new(message) }
    }
}

impl Failure {
    /// Whether the statement may have kept the rows that it changed before it failed, as `OR FAIL` does.
    pub(super) fn may_keep_rows(&self) -> bool {
        self.code == Some(ErrorCode::ConstraintViolation)
    }

    pub(super) fn sqlite(error: &Error) -> Failure {
        Failure { code: error.sqlite_error_code(), ..Failure::new(error.to_string()) }
    }

    pub(super) fn new(message: impl Into<String>) -> Failure {
        Failure {
            message: message.into(),
            code: None,
            is_in_sql: false,
            is_reported: false,
            aborts_transaction: false,
        }
    }

    /// Records the result of rolling back the failed statement's changes.
    pub(super) fn after_rollback(self, rollback: rusqlite::Result<()>) -> Failure {
        Failure { aborts_transaction: self.aborts_transaction || rollback.is_err(), ..self }
    }
}

impl From<NestingError> for Failure {
    fn from(error: NestingError) -> Failure {
        Failure::new(error.to_string())
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Failure {
        Failure::new(message)
    }
}

/// Whether a text certainly holds one statement at most.
pub(super) fn is_single_statement(sql: &str) -> bool {
    !sql.trim_end().trim_end_matches([';', ' ', '\n']).contains(';')
}

/// Keeps a large statement out of the connection's cache, where it would hold its memory.
pub(super) fn uncache_if_large(prepared: rusqlite::CachedStatement<'_>, sql: &str) {
    // Measuring takes time, so skip it for short statements.
    if sql.len() > 4096 && prepared.get_status(StatementStatus::MemUsed) > MAX_CACHED_BYTES {
        prepared.discard();
    }
}

/// The values of a row. SQLite may need memory to convert them; without it, `rusqlite` panics for a text, and returns an
/// empty BLOB.
fn values<'a>(row: &'a rusqlite::Row<'_>, count: usize) -> Result<Vec<ValueRef<'a>>, Exhausted> {
    // `get_ref` fails only for an index beyond the statement's columns.
    let mut values = Vec::with_capacity(count);
    let read = || {
        while values.len() < count {
            values.push(row.get_ref(values.len()).unwrap_or(ValueRef::Null));
        }
    };
    catch_unwind(AssertUnwindSafe(read)).map_err(|_| Exhausted)?;
    memory::check_refused()?;
    Ok(values)
}

fn type_name(value: ValueRef<'_>) -> &'static str {
    match value {
        ValueRef::Null => "",
        ValueRef::Integer(_) => "integer",
        ValueRef::Real(_) => "real",
        ValueRef::Text(_) => "text",
        ValueRef::Blob(_) => "blob",
    }
}

fn columns(statement: &rusqlite::Statement<'_>, output: &Output) -> Vec<Column> {
    let column = |column: rusqlite::Column<'_>| {
        let declared = column.decl_type().unwrap_or_default().to_lowercase();
        let kind = match declared.as_str() {
            "date" | "datetime" | "timestamp" => ColumnKind::Time,
            "boolean" => ColumnKind::Bool,
            _ => ColumnKind::Plain,
        };
        Column { name: column.name().to_owned(), kind, declared, hidden: false }
    };
    let mut columns: Vec<_> = statement.columns().map(column).collect();
    if output.qualify_columns {
        for (column, origin) in columns.iter_mut().zip(statement.columns_with_metadata()) {
            column.name =
                origin.table_name().map(|table| format!("{table}.")).unwrap_or_default() + &column.name;
        }
    }
    if output.associative {
        let mut seen = std::collections::HashSet::new();
        for column in columns.iter_mut().rev() {
            column.hidden = !seen.insert(column.name.clone());
        }
    }
    columns
}

/// Binds a statement's parameters, by position or by name. `used` counts the positional values that earlier statements
/// have consumed.
fn bind(
    statement: &mut rusqlite::Statement<'_>,
    params: &Bindings,
    used: &mut usize,
    is_only_statement: bool,
) -> Result<(), Failure> {
    let expected = statement.parameter_count();
    if expected == 0 && params.count() == 0 {
        return Ok(());
    }
    let mut bound = vec![false; expected];
    let mut set = |statement: &mut rusqlite::Statement<'_>, index: usize, param: Param<'_>| {
        if let Some(bound) = bound.get_mut(index - 1) {
            *bound = true;
        }
        statement.raw_bind_parameter(index, param.value).map_err(|error| match error.sqlite_error_code() {
            Some(ErrorCode::OutOfMemory) => Failure::new(Exhausted.to_string()),
            _ => Failure::new(error.to_string()),
        })
    };
    let given = params.count() - params.count_named();
    for (i, param) in params.iter().filter(|p| p.name.is_none()).skip(*used).take(expected).enumerate() {
        set(statement, i + 1, param)?;
    }
    for (name, param) in params.iter().filter_map(|p| Some((p.name?, p))).take(params.count_named()) {
        let has_prefix = name.starts_with([':', '@', '$']);
        let prefixes: &[&str] = if has_prefix { &[""] } else { &[":", "@", "$"] };
        for prefix in prefixes {
            if let Ok(Some(index)) = statement.parameter_index(&format!("{prefix}{name}")) {
                set(statement, index, param)?;
            }
        }
    }
    let bound = bound.iter().filter(|&&bound| bound).count();
    if bound < expected {
        return Err(format!("not enough args to execute query: want {expected} got {bound}").into());
    }
    *used += expected.min(given);
    if is_only_statement && given > expected {
        return Err(format!("too many args to execute query: want {expected} got {given}").into());
    }
    Ok(())
}

#[cfg(test)]
#[path = "run_tests.rs"]
mod tests;
