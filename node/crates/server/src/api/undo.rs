//! `POST /db/revert/rows`: undoes the changes between two points in time, in one new transaction, and keeps later
//! changes.
//!
//! `preview` changes nothing, and gives the same response. `force` overrides the refusals that have `can_force`.
//! `all_requests` confirms the undo of a commit that several HTTP requests share.
//!
//! The response is `{"database", "index", "tables": [{"table", "rows", "kept", "kept_keys", "skipped"}], "notes"}`.
//! `rows` counts the undone rows, and `kept` the skipped rows. `kept_keys` has the keys of the first thousand
//! skipped rows, and `skipped` lists them as `{"key", "reason"}`. `notes` describes any other effects.
//! `changes` says whether anything is undone, and `commit` is the index of the new commit, or null.

use super::common::{self, ApiState};
use super::refused::HttpResult;
use super::revert_job::RevertWork;
use super::{Params, body, revert_job};
use crate::backup::revert::{
    self, ChangeSource, EARLIER, MAIN, Policy, RevertError, RevertReport, Selection, UNTIL, Undone,
};
use crate::backup::revert_job::RevertJob;
use crate::backup::row_budget::{RowBudget, RowUse};
use axum::extract::State;
use axum::response::IntoResponse as _;
use quire_node_archive::history::changes::ChangeFilter;
use quire_node_archive::history::diff::Diff;
use quire_node_archive::history::paired::key_text;
use quire_node_archive::history::point_in_time::PointInTime;
use quire_node_engine::cluster::catalog;
use quire_node_load::Stop;
use quire_node_rowdiff::{Change, Pair, ScanControl};
use quire_vfs::format::transaction::TxnId;
use rusqlite::Connection;
use serde_json::{Value, json};
use tracing::info;

pub(super) async fn undo(State(api): ApiState, params: Params) -> HttpResult {
    let name = common::database_name(&params)?;
    let (from, to) = common::time_range(&params)?;
    let (filter, timeout) = (common::change_filter(&params), common::operation_timeout(&params)?);
    let is_preview = params.flag("preview");
    let names_one_row = filter.tables.len() == 1 && !filter.key.is_empty();
    let is_confirmed = is_preview || names_one_row || params.flag("all_requests");
    let given_from = from;
    let permit = api.load_permit()?;
    let (from, to) = (api.historical_view(&name, from).await?, api.historical_view(&name, to).await?);
    if from.index > to.index {
        return Err("from is later than to: give the earlier point in time first".into());
    }
    // Whoever names a longer range means all requests in it.
    let is_one_commit = given_from == PointInTime::Entry(to.index.saturating_sub(1));
    let requests = if is_one_commit { to.transaction_id().await?.map_or(1, TxnId::requests) } else { 1 };
    let policy = Policy { force: params.flag("force"), ..Policy::default() };
    let undone_index = to.index;
    let job = RevertJob {
        states: vec![(EARLIER, from.clone()), (UNTIL, to.clone())],
        sources: &[MAIN, EARLIER],
        policy,
        is_preview,
    };
    let diff = Diff::new(from, to).await?;
    let database = catalog::open(&api.node, &name, false, None).await?;
    let work = UndoWork { diff, filter, index: undone_index, requests, is_confirmed };
    let undone = revert_job::run(&api, &permit, &database, job, timeout, work);
    let (mut report, commit) = match Box::pin(undone).await? {
        Ok(report) => report,
        Err(refusal) => return Ok(refusal.into_response()),
    };
    // A database's id is the index of the entry that created it.
    if database.id.0 > undone_index {
        report
            .notes
            .push(format!("The database {name} was dropped or restored since, and may not be the same one."));
    }
    let index = commit.unwrap_or_else(|| database.status().index);
    if !is_preview {
        info!(database = name, index, "undid changes");
    }
    let tables: Vec<Value> = report.tables.iter().map(table).collect();
    let response = json!({ "database": name, "index": index, "commit": commit, "changes": report.has_changes, "tables": tables, "notes": report.notes });
    Ok(body(&response, params.flag("pretty")))
}

struct UndoWork {
    diff: Diff,
    filter: ChangeFilter,
    /// The last commit to undo, and the number of HTTP requests that share it.
    index: u64,
    requests: u16,
    is_confirmed: bool,
}

impl UndoWork {
    fn with_changes<T>(&self, stop: &Stop, work: impl FnOnce(ChangeSource<'_>, Selection<'_>) -> T) -> T {
        let budget = RowBudget::new(RowUse::Compare, || stop.check_cancelled());
        let changes = |visit: &mut dyn FnMut(&Pair, Option<&Change>) -> ScanControl| {
            self.diff.changes(&budget, &mut |pair, change| Ok(visit(pair, change))).map(drop)
        };
        let has_row = |pair: &Pair, change: &Change| self.filter.has(pair, change);
        let rows = (!self.filter.key.is_empty()).then_some(&has_row as _);
        work(&changes, Selection { tables: &self.filter.tables, rows })
    }
}

impl RevertWork for UndoWork {
    type Report = RevertReport<Undone>;

    fn tables(&self, db: &mut Connection, stop: &Stop) -> Result<Vec<String>, RevertError> {
        self.with_changes(stop, |changes, selection| revert::tables_to_write(db, changes, selection))
    }

    fn run(&self, db: &mut Connection, policy: &Policy, stop: &Stop) -> Result<Self::Report, RevertError> {
        let mut report =
            self.with_changes(stop, |changes, selection| revert::undo(db, changes, selection, policy))?;
        match group_commit_warning(self.requests, &report) {
            Some(warning) if self.is_confirmed => {
                report.notes.insert(0, format!("Commit {} {warning}.", self.index))
            }
            Some(warning) => {
                return Err(RevertError::GroupCommit(format!("commit {} {warning}", self.index)));
            }
            None => {}
        }
        Ok(report)
    }
}

/// Describes what an undo reverses, if that may be the work of several requests. A commit doesn't record which request
/// changed which row.
fn group_commit_warning(requests: u16, report: &RevertReport<Undone>) -> Option<String> {
    let changed = report.tables.iter().filter(|table| table.rows > 0);
    let mut tables: Vec<_> = changed.map(|table| format!("{} in {}", table.rows, table.table)).collect();
    if tables.is_empty() {
        tables.push("none".into());
    }
    (requests > 1 && report.has_changes).then(|| {
        format!(
            "holds {requests} HTTP requests, possibly of different clients, and the undo can't tell their changes apart \
             (rows: {})",
            tables.join(", ")
        )
    })
}

fn table(undone: &Undone) -> Value {
    let (mut keys, mut skipped) = (Vec::new(), Vec::new());
    for (key, reason) in &undone.skipped_rows {
        let parts: Vec<Option<String>> = key.iter().map(key_text).collect();
        keys.extend(parts.iter().cloned().collect::<Option<Vec<String>>>());
        let parts: Vec<&str> = parts.iter().map(|part| part.as_deref().unwrap_or("NULL")).collect();
        skipped.push(json!({ "key": parts, "reason": reason.to_string() }));
    }
    json!({ "table": undone.table, "rows": undone.rows, "kept": undone.skipped, "kept_keys": keys, "skipped": skipped })
}
