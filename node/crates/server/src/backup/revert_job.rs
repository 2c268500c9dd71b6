//! Runs an undo or a revert of tables on a replicated database: attaches and checks the earlier states, takes the
//! write lock, and reads the history of keys when the checks need it.

use super::load::connect_to_edit;
use super::revert::{KeyHistory, Policy, RevertError};
use quire_node_archive::history::changes::{ChangeFilter, Changes, Event};
use quire_node_archive::history::view::HistoricalView;
use quire_node_engine::gate::own::WriteTarget;
use quire_node_load::{LoadError, Stop, WRITE_LOCK_TIMEOUT, sqlite, write_failure};
use quire_vfs::gate::proto::Outcome;
use rusqlite::Connection;
use std::path::Path;
use std::sync::Arc;

pub(crate) struct RevertJob {
    /// The earlier states, with their schema names.
    pub states: Vec<(&'static str, Arc<HistoricalView>)>,
    /// The schemas whose rows the result will have.
    pub sources: &'static [&'static str],
    pub policy: Policy,
    /// Whether to roll back instead of committing.
    pub is_preview: bool,
}

impl RevertJob {
    /// Runs `work` in a write transaction. Before that, it checks the `tables` that `work` is
    /// expected to write. Blocks. If the inner result is an error, nothing was changed.
    pub(crate) fn run<T>(
        &mut self,
        target: &WriteTarget,
        stop: &Stop,
        tables: impl FnOnce(&mut Connection) -> Result<Vec<String>, RevertError>,
        work: impl FnOnce(&mut Connection, &Policy) -> Result<T, RevertError>,
    ) -> Result<Result<T, RevertError>, LoadError> {
        let (mut db, gate_log) = connect_to_edit(target)?;
        for (schema, state) in &self.states {
            state.attach_to(&db, schema).map_err(sqlite("opening the historical state"))?;
        }
        db.busy_timeout(WRITE_LOCK_TIMEOUT).map_err(sqlite("beginning to write"))?;
        // The rows were valid in the earlier state, and CHECK constraints may need the app's functions.
        db.execute_batch("PRAGMA foreign_keys=OFF; PRAGMA ignore_check_constraints=ON")
            .map_err(|error| write_failure(&error, gate_log.take()))?;
        stop.watch(&mut db).map_err(sqlite("beginning to write"))?;
        let checked =
            tables(&mut db).and_then(|tables| Ok(self.policy.prior.run(&db, &tables, self.sources)?));
        if checked.is_ok() {
            db.execute_batch("BEGIN IMMEDIATE").map_err(|error| write_failure(&error, gate_log.take()))?;
        }
        let report = match checked.and_then(|()| work(&mut db, &self.policy)) {
            Ok(report) => report,
            Err(error) => {
                return match (stop.reason(), gate_log.take().outcome) {
                    (Some(why), _) => Err(LoadError::Stopped(why.into())),
                    (_, Some(Outcome::Refused(why))) => Err(LoadError::Refused(why)),
                    _ => Ok(Err(error)),
                };
            }
        };
        db.progress_handler(0, None::<fn() -> bool>).map_err(sqlite("committing"))?;
        let end = if self.is_preview { "ROLLBACK" } else { "COMMIT" };
        db.execute_batch(end).map_err(|error| write_failure(&error, gate_log.take()))?;
        Ok(Ok(report))
    }
}

/// Records the commits since the earlier state in `history`. Blocks, and holds no lock of the database.
pub(crate) fn read_key_history(changes: &Changes, history: &mut KeyHistory, staging: &Path, stop: &Stop) {
    let filter = ChangeFilter { tables: history.tables(), ..ChangeFilter::default() };
    let check_cancelled = || stop.check_cancelled();
    let read = changes.read(&filter, staging, &check_cancelled, &mut |_, event| {
        match event {
            Event::Schema(pair) => history.record(pair, None),
            Event::Row(pair, change) => history.record(pair, Some(change)),
            Event::Dropped => history.record_gap("the database was dropped"),
        }
        Ok(())
    });
    if let Err(error) = read {
        history.record_gap(&error.to_string());
    }
}
