//! A shell's session: a database, its nodes, and the open transaction.
//!
//! Each statement is a request to `/db/request`, where SQLite decides whether it reads or writes. Between BEGIN
//! and COMMIT, statements go through `/tx` on the node that began the transaction. If such a transaction is
//! lost because of a timeout or a failed node, the shell refuses all statements until the user enters COMMIT or
//! ROLLBACK. Otherwise the rest of the transaction would be committed alone.
//!
//! So the session has many connections, where `sqlite3` has one. It repeats on each the settings that change results.
//!
//! Of these, `legacy_alter_table` and `reverse_unordered_selects` apply only to writes and transactions, and
//! `case_sensitive_like`, `ignore_check_constraints` and `recursive_triggers` can be turned on only inside a
//! transaction.

use super::cell::Cell;
use super::error::ShellError;
use super::nodes::{NodeRequest, Nodes, Server, describe_error, error_message, version_of, was_not_sent};
use super::pinned::PinnedState;
use super::reply::{self, CollectedRows, ReplyError, ReplySummary, Rows};
use super::statement::{
    CASE_SENSITIVE_LIKE, FOREIGN_KEYS, StatementKind, TemporaryObject, begins_with, changes_metadata,
    changes_rows, history_functions, kind, pragma_assignment, temporary_object, unexpected_word,
    write_setting,
};
use quire_node_client::database::{DatabaseList, LIST_PATH, MAIN};
use quire_node_client::query::escape;
use quire_node_client::{Client, database, error_and_body};
use quire_node_server::sql::interactive::TransactionError;
use quire_node_server::sql::words::words;
use quire_node_server::sql::{MAX_BODY, SQL_ERROR_CODE};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use ureq::{Body, http::Response};

/// Extra time for a response, beyond a statement's own timeout.
const RESPONSE_MARGIN: Duration = Duration::from_secs(20);
/// Query parameters that request the longest transaction and idle timeouts that a node allows.
const TRANSACTION_LIMITS: &str = "timeout=1h&idle=60s";
/// Timeout of the queries for tab completion.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);
const NEEDS_TRANSACTION: &str =
    "savepoints only work inside a transaction; BEGIN opens a transaction, and COMMIT or ROLLBACK ends it";

pub(super) const LEVELS: [&str; 5] = ["none", "weak", "linearizable", "strong", "auto"];

#[derive(Debug)]
enum Transaction {
    None,
    /// The transaction is open on the node at `address`.
    Open {
        id: String,
        address: String,
    },
    Lost(String),
}

/// The state that lasts from one statement to the next: the nodes, the database and the open transaction.
#[derive(Debug)]
pub struct ShellSession {
    pub(super) nodes: Nodes,
    database: String,
    /// Whether `database` has been chosen. The default is chosen on first use, as cluster commands need no database.
    is_chosen: bool,
    /// Whether the user has named it.
    pub(super) is_named: bool,
    /// Whether a node that may lag has named the default. That is good enough only for reads at the level `none`.
    is_stale: bool,
    pub(super) level: String,
    /// The point in time of `--at`.
    pinned: Option<PinnedState>,
    /// How long a statement may take.
    pub(super) timeout: Duration,
    /// Whether requests have the `timings` parameter.
    pub(super) has_timings: bool,
    transaction: Transaction,
    /// Whether a statement that sets `changes()` has been sent since the last `BEGIN`.
    has_written: bool,
    /// Whether one was sent before that `BEGIN`.
    had_written: bool,
    /// Whether the open transaction may have changed more than rows.
    has_changed_metadata: bool,
    /// Whether the open transaction began with the node's `--foreign-keys`, which it may turn off and on again.
    may_switch_foreign_keys: bool,
    /// The pragmas that the user has set to another value than a new connection has.
    settings: BTreeMap<&'static str, bool>,
}

impl ShellSession {
    pub(super) fn new(
        nodes: Nodes,
        database: Option<&str>,
        level: &str,
        pinned: Option<PinnedState>,
    ) -> ShellSession {
        ShellSession {
            nodes,
            database: database.unwrap_or(MAIN).to_owned(),
            is_chosen: database.is_some(),
            is_named: database.is_some(),
            is_stale: false,
            level: level.to_owned(),
            pinned,
            timeout: Duration::from_secs(30),
            has_timings: false,
            transaction: Transaction::None,
            has_written: false,
            had_written: false,
            has_changed_metadata: false,
            may_switch_foreign_keys: false,
            settings: BTreeMap::new(),
        }
    }

    /// The database, unless it is yet to be chosen.
    pub(super) fn chosen_database(&self) -> Option<&str> {
        self.is_chosen.then_some(&self.database)
    }

    /// The database; if none was named, the cluster's default.
    pub(super) fn database(&mut self) -> Result<String, ShellError> {
        self.choose(false).map(|()| self.database.clone())
    }

    /// Chooses the default database, unless there is a choice already. Like a statement, this tries the other nodes.
    pub(super) fn choose(&mut self, allows_stale: bool) -> Result<(), ShellError> {
        if self.is_chosen && (allows_stale || !self.is_stale) {
            return Ok(());
        }
        let deadline = Instant::now() + database::CATCH_UP_TIMEOUT;
        let mut listing = self.listing()?;
        while listing.is_stale && !allows_stale {
            if Instant::now() >= deadline {
                let remedy = "Try again, or choose a database with --db NAME or .db NAME";
                return Err(ShellError::message(format!("{}. {remedy}", database::STALE)));
            }
            self.nodes.discover_once();
            self.nodes.next_node();
            listing = self.listing()?;
        }
        let name = listing.choice_with_warning();
        let name = name.map_err(|why| ShellError::message(format!("{why} or .db NAME")))?;
        if self.is_chosen && name != self.database {
            eprintln!("quire: the default database is {name} now");
        }
        (self.database, self.is_chosen, self.is_stale) = (name, true, listing.is_stale);
        Ok(())
    }

    pub(super) fn listing(&mut self) -> Result<DatabaseList, ShellError> {
        let request =
            NodeRequest { path: LIST_PATH, body: None, is_idempotent: true, timeout: RESPONSE_MARGIN };
        let response = self.nodes.send(request)?;
        Ok(DatabaseList::parse(self.nodes.client().read(Ok(response)))?)
    }

    /// The transaction's mark in the prompt.
    pub(super) fn prompt_marker(&self) -> &'static str {
        match self.transaction {
            Transaction::None => "",
            Transaction::Open { .. } => "*",
            Transaction::Lost(_) => "!",
        }
    }

    /// Switches to another database.
    pub(super) fn switch(&mut self, name: &str) -> Result<(), ShellError> {
        quire_node_util::name::check(name).map_err(|why| ShellError::message(why.to_string()))?;
        self.check_no_transaction(".db")?;
        self.check_quire_server(".db")?;
        (self.database, self.is_chosen, self.is_stale) = (name.to_owned(), true, false);
        self.is_named = true;
        Ok(())
    }

    /// Whether each statement runs on its own connection.
    pub(super) fn uses_connection_per_statement(&self) -> bool {
        !self.is_in_transaction() && self.nodes.server == Server::Quire
    }

    /// Whether a transaction is open or lost.
    pub(super) fn is_in_transaction(&self) -> bool {
        !matches!(self.transaction, Transaction::None)
    }

    /// The temporary objects that would end with this statement.
    pub(super) fn objects_lost_by(&mut self, sql: &str) -> Result<Vec<TemporaryObject>, ShellError> {
        const LIST: &str =
            "SELECT name, type, tbl_name FROM temp.sqlite_schema WHERE name NOT GLOB 'sqlite_*'";
        const FIND: &str = "SELECT 1 FROM main.sqlite_schema WHERE name = ? COLLATE NOCASE";
        let mut objects = Vec::new();
        if matches!(self.transaction, Transaction::Open { .. }) && kind(sql) == StatementKind::Commit {
            for row in self.rows(LIST, &[])?.0 {
                let [name, kind, table] = &row[..] else { continue };
                objects.push(TemporaryObject {
                    name: name.text(""),
                    kind: kind.text(""),
                    table: Some(table.text("")),
                    hides_another: true,
                });
            }
        } else if let Some(object) = temporary_object(sql)
            && !self.is_in_transaction()
            && *self.nodes.detect_server()? == Server::Quire
        {
            objects.push(object);
        }
        for object in &mut objects {
            object.hides_another = !self.rows(FIND, &[json!(object.name)])?.0.is_empty();
        }
        Ok(objects)
    }

    /// Whether SQLite confirms that a statement is a query which reads no temporary table of the open transaction.
    pub(super) fn is_query_without_temporary_tables(&mut self, sql: &str) -> bool {
        // The temporary database has the number 1.
        let opens_temp = |row: &Vec<Cell>| matches!(&row[..], [_, opcode, p1, ..] if opcode.text("") == "Transaction" && p1.text("") == "1");
        kind(sql) == StatementKind::Read
            && begins_with(sql, &["select", "values", "with"])
            && self
                .rows(&format!("EXPLAIN {sql}"), &[])
                .is_ok_and(|program| !program.0.iter().any(opens_temp))
    }

    /// Refuses a command while a transaction is open, as the command could deadlock with the transaction.
    pub(super) fn check_no_transaction(&self, command: &str) -> Result<(), ShellError> {
        match self.transaction {
            Transaction::None => Ok(()),
            _ => Err(ShellError::Message(format!(
                "{command}: a transaction is open; COMMIT or ROLLBACK first"
            ))),
        }
    }

    /// Whether the transaction may have changes, which a command that reads through another connection would miss.
    pub(super) fn has_uncommitted_changes(&mut self) -> Result<bool, ShellError> {
        Ok(self.is_in_transaction()
            && (self.has_changed_metadata
                || self.has_written && !self.rows("SELECT 1 WHERE total_changes()", &[])?.0.is_empty()))
    }

    /// The point in time, as given to `--at`.
    pub(super) fn point_in_time(&self) -> Option<&str> {
        self.pinned.as_ref().map(|pinned| &*pinned.given)
    }

    /// Refuses commands that need the current state if the shell has `--at`.
    pub(super) fn check_not_historical(&self, command: &str) -> Result<(), ShellError> {
        match self.pinned {
            None => Ok(()),
            Some(_) => Err(ShellError::message(format!(
                "{command}: this shell reads a historical state, which can't be changed; start one without --at"
            ))),
        }
    }

    /// Refuses commands that only Quire's nodes support.
    pub(super) fn check_quire_server(&mut self, command: &str) -> Result<(), ShellError> {
        match self.nodes.detect_server()? {
            Server::Other(server) => Err(ShellError::message(format!(
                "{command}: only Quire's nodes can do that, and this is {server}"
            ))),
            Server::Quire | Server::Unknown => Ok(()),
        }
    }

    /// Runs a statement, and passes its rows on as they arrive.
    pub(super) fn run(
        &mut self,
        sql: &str,
        params: &[Value],
        rows: &mut dyn Rows,
    ) -> Result<ReplySummary, ShellError> {
        let kind = kind(sql);
        if matches!(kind, StatementKind::Begin | StatementKind::Commit | StatementKind::Rollback)
            && let Some(word) = unexpected_word(sql)
        {
            let why = ShellError::message(format!("near \"{word}\": syntax error"));
            let begins = kind == StatementKind::Begin && matches!(self.transaction, Transaction::None);
            return Err(if begins { self.fail_to_begin(why) } else { why });
        }
        match (kind, &self.transaction) {
            (StatementKind::Empty, _) => return Ok(ReplySummary::default()),
            (StatementKind::Begin, Transaction::None) => {
                return self.begin().map(|()| ReplySummary::default()).map_err(|why| self.fail_to_begin(why));
            }
            (StatementKind::Savepoint, Transaction::None) => {
                return Err(self.fail_to_begin(ShellError::message(NEEDS_TRANSACTION)));
            }
            (StatementKind::Begin, Transaction::Open { .. }) => {
                return Err(ShellError::message("cannot start a transaction within a transaction"));
            }
            (StatementKind::Commit, _) => return self.commit().map(|()| ReplySummary::default()),
            (StatementKind::Rollback, _) => return self.rollback().map(|()| ReplySummary::default()),
            (_, Transaction::Lost(_)) => {
                return Err(ShellError::message(
                    "not run: the transaction that it belongs to is lost; ROLLBACK first",
                ));
            }
            _ => self.resolve(kind == StatementKind::Read && self.level == "none")?,
        }
        if let Some(set) = pragma_assignment(sql).filter(|set| set.name == FOREIGN_KEYS)
            && *self.nodes.detect_server()? == Server::Quire
        {
            // SQLite may never parse this statement to its end.
            if set.has_more {
                return Err(ShellError::message("syntax error after the value of PRAGMA foreign_keys"));
            }
            if !self.is_in_transaction() {
                self.settings.remove(FOREIGN_KEYS);
            }
            let are_enforced =
                !self.rows("SELECT 1 FROM pragma_foreign_keys WHERE foreign_keys", &[])?.0.is_empty();
            if !self.is_in_transaction() {
                if set.is_on() != are_enforced {
                    self.settings.insert(FOREIGN_KEYS, set.is_on());
                    return Ok(ReplySummary::default());
                }
            } else if !self.settings.contains_key(FOREIGN_KEYS)
                && (are_enforced || self.may_switch_foreign_keys)
            {
                self.may_switch_foreign_keys = true;
            } else if set.is_on() != (self.settings.get(FOREIGN_KEYS) == Some(&true)) {
                // The node would apply it, unlike `sqlite3`.
                eprintln!(
                    "quire: PRAGMA foreign_keys has no effect within a transaction; put it before BEGIN"
                );
                return Ok(ReplySummary::default());
            }
        }
        // A query with pragmas runs on the leader and isn't streamed, so it gets them only if it may need them.
        let needs_settings = kind == StatementKind::Schema
            || changes_rows(sql)
            || kind == StatementKind::Read
                && self
                    .settings
                    .keys()
                    .any(|name| *name == CASE_SENSITIVE_LIKE || words(sql).any(|word| word.is(name)));
        let prefix = if needs_settings && !self.is_in_transaction() { self.pragmas() } else { String::new() };
        let statement: Vec<Value> =
            std::iter::once(json!(format!("{prefix}{sql}"))).chain(params.iter().cloned()).collect();
        let body = json!([statement]).to_string();
        // A node would close the connection while the body is being sent.
        if body.len() > MAX_BODY {
            let why = format!("the statement has more than {} MiB as JSON", MAX_BODY >> 20);
            self.abort(&why);
            return Err(ShellError::message(why));
        }
        let response = match &self.transaction {
            Transaction::Open { id, address } => {
                let path = format!("/tx/{id}/request?{}", self.format_parameters());
                let client = self.nodes.client().at(address);
                self.send_in_transaction(&client, &path, &body, kind)?
            }
            _ => {
                if self.database != MAIN {
                    self.check_quire_server(&format!("database {}", self.database))?;
                }
                let parameters = format!("{}&level={}", self.format_parameters(), self.level);
                self.request(&parameters, &body, kind == StatementKind::Read)?
            }
        };
        self.has_changed_metadata |= changes_metadata(sql);
        self.has_written |= changes_rows(sql);
        let summary = self.read(response, kind, rows)?;
        if let Some((name, is_on)) = write_setting(sql).filter(|_| self.nodes.server == Server::Quire) {
            self.settings.remove(name);
            self.settings.extend(is_on.then_some((name, true)));
        }
        Ok(summary)
    }

    /// The statements that give a new connection the session's settings.
    fn pragmas(&self) -> String {
        self.settings.iter().map(|(name, is_on)| format!("PRAGMA {name}={is_on};")).collect()
    }

    /// Refuses a statement that asks its connection about statements that another connection has run.
    pub(super) fn check_history(&mut self, sql: &str) -> Result<(), ShellError> {
        for function in history_functions(sql) {
            let is_rowid = function.eq_ignore_ascii_case("last_insert_rowid");
            let is_right = if self.is_in_transaction() {
                !self.had_written
                    || self.has_written
                        && (!is_rowid
                            || !self.rows("SELECT 1 WHERE last_insert_rowid() <> 0", &[])?.0.is_empty())
            } else {
                // A write shares its connection with other clients, and the node resets only the rowid.
                !self.had_written && !self.has_written && (is_rowid || kind(sql) == StatementKind::Read)
            };
            if !is_right && *self.nodes.detect_server()? == Server::Quire {
                return Err(ShellError::Message(format!(
                    "{function}() would be 0, as each transaction uses a new connection; put both statements into one"
                )));
            }
        }
        Ok(())
    }

    /// Runs statements outside a transaction, on any reachable node.
    fn request(
        &mut self,
        parameters: &str,
        body: &str,
        is_idempotent: bool,
    ) -> Result<Response<Body>, ShellError> {
        let (database, timeout) = (&self.database, self.timeout.as_millis());
        let path =
            format!("/db/request?{parameters}&db={database}{}&timeout={timeout}ms", self.at_parameter());
        let timeout = self.timeout + RESPONSE_MARGIN;
        self.nodes.send(NodeRequest { path: &path, body: Some(body), is_idempotent, timeout })
    }

    /// The `at` parameter, or nothing for the current state.
    fn at_parameter(&self) -> String {
        let pinned = self.pinned.as_ref();
        pinned.map(|pinned| format!("&at={}", escape(&pinned.parameter(&self.database)))).unwrap_or_default()
    }

    /// The parameters that name the database and the point in time, if any.
    pub(super) fn database_parameters(&mut self) -> Result<String, ShellError> {
        self.resolve(false)?;
        Ok(format!("db={}{}", self.database, self.at_parameter()))
    }

    /// Chooses the database, and has a node resolve a relative time to a log index. Later statements reuse both.
    fn resolve(&mut self, allows_stale: bool) -> Result<(), ShellError> {
        self.choose(allows_stale)?;
        if self.pinned.as_ref().is_none_or(|pinned| !pinned.is_unresolved(&self.database)) {
            return Ok(());
        }
        let body = json!(["SELECT file FROM pragma_database_list WHERE name = 'main'"]).to_string();
        let response = self.request("blob_array", &body, true)?;
        let mut collected = CollectedRows::default();
        self.read(response, StatementKind::Read, &mut collected)?;
        if let (Some(pinned), Some(Cell::Text(file))) =
            (&mut self.pinned, collected.0.iter().flatten().next())
        {
            pinned.record_entry(&self.database, file);
        }
        Ok(())
    }

    /// The parameters for the format of results.
    fn format_parameters(&self) -> &'static str {
        if self.has_timings { "blob_array&exact&timings" } else { "blob_array&exact" }
    }

    fn read(
        &mut self,
        response: Response<Body>,
        kind: StatementKind,
        rows: &mut dyn Rows,
    ) -> Result<ReplySummary, ShellError> {
        if !response.status().is_success() {
            return Err(ShellError::Message(error_message(response)));
        }
        let summary = match reply::read(response.into_body().into_reader(), rows) {
            Ok(summary) => summary,
            Err(ReplyError::Sink(error)) => return Err(ShellError::Output(error)),
            Err(ReplyError::Malformed(_)) if self.nodes.was_interrupted() => {
                return Err(ShellError::Interrupted(""));
            }
            Err(error) if kind == StatementKind::Read => return Err(ShellError::message(error.to_string())),
            Err(error) => {
                let why = format!("{error}; the statement may have been executed");
                self.abort(&why);
                return Err(ShellError::Message(why));
            }
        };
        match summary.error {
            Some(error) if summary.code.as_deref() == Some(SQL_ERROR_CODE) => {
                Err(ShellError::Harmless(error))
            }
            Some(error) => Err(ShellError::Message(error)),
            None => Ok(summary),
        }
    }

    /// Runs a query of the shell itself, at the session's consistency level and in its open transaction.
    pub(super) fn rows(&mut self, sql: &str, params: &[Value]) -> Result<CollectedRows, ShellError> {
        let mut collected = CollectedRows::default();
        self.run(sql, params, &mut collected)?;
        Ok(collected)
    }

    /// Like `rows`, for completion: with a short timeout, and without an error message.
    pub(super) fn quick_query(&mut self, sql: &str) -> Option<CollectedRows> {
        let (client, path) = match &self.transaction {
            Transaction::Lost(_) => return None,
            Transaction::Open { id, address } => {
                (self.nodes.client().at(address), format!("/tx/{id}/query?blob_array"))
            }
            Transaction::None => (
                self.nodes.client(),
                format!("/db/query?blob_array&level=none&db={}{}", self.database, self.at_parameter()),
            ),
        };
        let response = client.send(&path, &json!([sql]).to_string(), COMPLETION_TIMEOUT).ok()?;
        let mut collected = CollectedRows::default();
        self.read(response, StatementKind::Read, &mut collected).ok().map(|_| collected)
    }

    /// Returns false once Ctrl-C was pressed.
    pub fn should_continue(&self) -> bool {
        !self.nodes.was_interrupted()
    }

    /// Runs `work` in a transaction of its own, which is rolled back if `work` fails.
    pub(super) fn in_transaction<T>(
        &mut self,
        command: &str,
        work: impl FnOnce(&mut ShellSession) -> Result<T, ShellError>,
    ) -> Result<T, ShellError> {
        self.check_no_transaction(command)?;
        self.check_quire_server(command)?;
        self.begin()?;
        let done = work(self).and_then(|done| self.commit().map(|()| done));
        if !matches!(self.transaction, Transaction::None) {
            // Roll back even after Ctrl-C, as other writers wait for an open transaction.
            self.nodes.reset_after_interrupt();
            let _ = self.rollback();
        }
        done.map_err(|error| match error {
            ShellError::Interrupted(_) => ShellError::Interrupted("; nothing was changed"),
            error => error,
        })
    }

    /// Runs statements in the open transaction. Returns the index and error of the first one that failed, if
    /// any.
    pub(super) fn execute_in_open_transaction(
        &mut self,
        statements: &[Value],
    ) -> Result<Option<(usize, String)>, ShellError> {
        let Transaction::Open { id, address } = &self.transaction else {
            return Err(ShellError::message("no transaction is open"));
        };
        let (path, client) = (format!("/tx/{id}/execute"), self.nodes.client().at(address));
        self.has_written = true;
        let mut response =
            self.send_in_transaction(&client, &path, &json!(statements).to_string(), StatementKind::Write)?;
        let body = response.body_mut().read_json::<Value>();
        let body = body.map_err(|error| {
            ShellError::message(format!("{}: {}", client.address(), describe_error(&error)))
        })?;
        let results = body["results"].as_array().into_iter().flatten();
        let failed =
            results.enumerate().find_map(|(at, result)| Some((at, result["error"].as_str()?.to_owned())));
        Ok(failed.or_else(|| Some((0, body["error"].as_str()?.to_owned()))))
    }

    /// A transaction that can't begin counts as lost, so that a script's next statements aren't committed alone.
    fn fail_to_begin(&mut self, why: ShellError) -> ShellError {
        if self.pinned.is_none() {
            self.transaction = Transaction::Lost(why.to_string());
        }
        why
    }

    /// Rolls back an open transaction that lacks a statement, and marks it as lost.
    pub(super) fn abort(&mut self, why: &str) {
        if matches!(self.transaction, Transaction::Open { .. }) {
            // If this fails, the transaction times out.
            let _ = self.rollback();
            self.transaction = Transaction::Lost(why.to_owned());
        }
    }

    fn begin(&mut self) -> Result<(), ShellError> {
        self.check_not_historical("BEGIN")?;
        if let Server::Other(server) = self.nodes.detect_server()? {
            return Err(ShellError::message(format!(
                "BEGIN: {server} has no transactions over several statements; they need a Quire node"
            )));
        }
        let path = format!("/tx?db={}&{TRANSACTION_LIMITS}", self.database()?);
        // This can be retried: an unused transaction changes nothing.
        let request = NodeRequest {
            path: &path,
            body: Some(""),
            is_idempotent: true,
            timeout: self.timeout + RESPONSE_MARGIN,
        };
        let mut response = self.nodes.send(request)?;
        if !response.status().is_success() {
            return Err(ShellError::message(format!("BEGIN: {}", error_message(response))));
        }
        let body = response.body_mut().read_json::<Value>();
        let id = body.ok().and_then(|body| Some(body["id"].as_str()?.to_owned()));
        let id = id.filter(|id| id.bytes().all(|byte| byte.is_ascii_alphanumeric()));
        let id =
            id.ok_or_else(|| ShellError::message("BEGIN: the node's response has no valid transaction id"))?;
        self.transaction = Transaction::Open { id, address: self.nodes.client().address().to_owned() };
        self.had_written |= std::mem::take(&mut self.has_written);
        (self.has_changed_metadata, self.may_switch_foreign_keys) = (false, false);
        for pragma in self.pragmas().split_inclusive(';') {
            self.rows(pragma, &[]).inspect_err(|why| self.abort(&why.to_string()))?;
        }
        Ok(())
    }

    /// Sends a request within the transaction. The transaction is lost unless the request succeeds.
    fn send_in_transaction(
        &mut self,
        client: &Client,
        path: &str,
        body: &str,
        kind: StatementKind,
    ) -> Result<Response<Body>, ShellError> {
        let timeout = self.timeout + RESPONSE_MARGIN;
        let why = match client.send(path, body, timeout) {
            Ok(response) if response.status().is_success() => return Ok(response),
            Ok(response) => {
                let why = check_not_busy(response)?;
                self.abort(&why);
                why
            }
            Err(_) if self.nodes.was_interrupted() => {
                return Err(ShellError::Interrupted(match kind {
                    StatementKind::Read => "; the transaction is still open",
                    _ => "; the transaction may have ended",
                }));
            }
            Err(error) => format!(
                "{} is not responding ({}), and the transaction exists only on that node; it will be rolled back",
                client.address(),
                describe_error(&error)
            ),
        };
        self.transaction = Transaction::Lost(why.clone());
        Err(ShellError::Message(format!("the transaction is lost: {why}")))
    }

    fn commit(&mut self) -> Result<(), ShellError> {
        let (id, address) = match std::mem::replace(&mut self.transaction, Transaction::None) {
            Transaction::None => {
                return Err(ShellError::Harmless("cannot commit - no transaction is active".into()));
            }
            Transaction::Lost(why) => {
                return Err(ShellError::Message(format!(
                    "nothing was committed: the transaction was lost: {why}"
                )));
            }
            Transaction::Open { id, address } => (id, address),
        };
        match self.end(id, &address, "commit")? {
            Ok((200..300, _)) => Ok(()),
            Ok((404, why)) => Err(ShellError::Message(format!("nothing was committed: {why}"))),
            Ok((_, why)) => Err(ShellError::Message(why)),
            Err(error) if was_not_sent(&error) => Err(ShellError::Message(format!(
                "nothing was committed: {address} is not responding ({})",
                describe_error(&error)
            ))),
            Err(error) => Err(ShellError::Message(format!(
                "outcome unknown: {address} did not respond ({}); the transaction may or may not be committed. Check before \
                 you try again",
                describe_error(&error)
            ))),
        }
    }

    fn rollback(&mut self) -> Result<(), ShellError> {
        match std::mem::replace(&mut self.transaction, Transaction::None) {
            Transaction::None => {
                Err(ShellError::Harmless("cannot rollback - no transaction is active".into()))
            }
            Transaction::Lost(_) => Ok(()),
            // If the transaction or its node is gone, it is rolled back in any case.
            Transaction::Open { id, address } => self.end(id, &address, "rollback").map(drop),
        }
    }

    /// Commits or rolls back a transaction on its node, and returns the status and message. A transaction that is still
    /// running a statement stays open.
    fn end(
        &mut self,
        id: String,
        address: &str,
        action: &str,
    ) -> Result<Result<(u16, String), ureq::Error>, ShellError> {
        let client = self.nodes.client().at(address);
        let response = client.send(&format!("/tx/{id}/{action}"), "", self.timeout + RESPONSE_MARGIN);
        let response = match response {
            Ok(response) => response,
            Err(error) => return Ok(Err(error)),
        };
        let status = response.status().as_u16();
        // A proxy may have forwarded the request before it failed.
        if status >= 500 && version_of(&response).is_none() {
            return Ok(Err(ureq::Error::StatusCode(status)));
        }
        let why = check_not_busy(response)
            .inspect_err(|_| self.transaction = Transaction::Open { id, address: address.to_owned() })?;
        Ok(Ok((status, why)))
    }

    /// Ends the session. Rolls back an open transaction, and returns whether there was one.
    pub(super) fn close(&mut self) -> bool {
        // A lost one was reported as an error.
        let was_open = matches!(self.transaction, Transaction::Open { .. });
        if was_open {
            let _ = self.rollback();
        }
        was_open
    }
}

/// The message of a response. Fails if the transaction is still running a statement, and so remains usable.
fn check_not_busy(response: Response<Body>) -> Result<String, ShellError> {
    let (why, body) = error_and_body(response);
    let is_busy = body["code"] == TransactionError::Busy.code();
    if is_busy { Err(ShellError::Message(why)) } else { Ok(why) }
}
