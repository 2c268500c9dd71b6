//! Tests in which the app and the node have different implementations of `NOCASE` and `lower()`. The oracle is the app:
//! its integrity check, and the same undo on a node that has the app's implementations.
//!
//! `QUIRE_UNDO_CASES=20000` runs more random cases.

use super::*;
use crate::backup::dump::dump;
use crate::backup::script;
use quire_node_load::{ScriptError, Stop};
use quire_raft::rng::{Rng, seed};
use rusqlite::ffi;
use std::cell::Cell;
use std::ffi::c_int;
use std::time::Duration;

const DEFAULT_CASES: u64 = 250;

/// Replaces `NOCASE` and `lower()` as sqlean and ICU do.
fn use_unicode(db: &Connection) {
    unsafe extern "C" fn lower(
        context: *mut ffi::sqlite3_context,
        _: c_int,
        values: *mut *mut ffi::sqlite3_value,
    ) {
        // SAFETY: SQLite passes one value, whose text ends with a NUL, and copies the result.
        unsafe {
            let text = ffi::sqlite3_value_text(*values);
            if !text.is_null() {
                let text = std::ffi::CStr::from_ptr(text.cast()).to_string_lossy().to_lowercase();
                ffi::sqlite3_result_text(
                    context,
                    text.as_ptr().cast(),
                    text.len() as c_int,
                    ffi::SQLITE_TRANSIENT(),
                );
            }
        }
    }
    db.create_collation("NOCASE", |a, b| a.to_lowercase().cmp(&b.to_lowercase())).unwrap();
    let (name, flags) = (c"lower".as_ptr(), ffi::SQLITE_UTF8 | ffi::SQLITE_DETERMINISTIC);
    let (data, function) = (std::ptr::null_mut(), Some(lower as _));
    // SAFETY: the handle is that of an open connection, and the function needs no data.
    unsafe { ffi::sqlite3_create_function_v2(db.handle(), name, 1, flags, data, function, None, None, None) };
}

fn use_builtins(_: &Connection) {}

fn history(app: fn(&Connection), node: fn(&Connection), setup: &str) -> History {
    let mut history = History::new("CREATE TABLE other(name TEXT COLLATE NOCASE UNIQUE)");
    app(&history.db);
    history.extend_node = node;
    history.commit(setup);
    history
}

fn is_mismatch<T>(result: &Result<T, RevertError>) -> bool {
    matches!(result, Err(RevertError::Mismatch(_)))
}

/// Definitions of a table `t(id, name, n)`.
const TABLES: [&str; 11] = [
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT COLLATE NOCASE UNIQUE, n)",
    "CREATE TABLE t(id, name TEXT PRIMARY KEY COLLATE NOCASE, n)",
    "CREATE TABLE t(id, name TEXT COLLATE NOCASE PRIMARY KEY DESC, n) WITHOUT ROWID; CREATE INDEX i ON t(n)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name, n); CREATE INDEX i ON t(name COLLATE NOCASE DESC, n)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name, n); CREATE INDEX i ON t(lower(name))",
    "CREATE TABLE t(id REAL PRIMARY KEY, name, n) WITHOUT ROWID; CREATE INDEX i ON t(lower(name))",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name, n); CREATE INDEX i ON t(n) WHERE name = lower(name)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name COLLATE NOCASE, n); CREATE INDEX i ON t(n) WHERE name >= 'é'",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name, n, g AS (lower(name))); CREATE INDEX i ON t(g)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name, n, v AS (n), g TEXT AS (lower(CAST(name AS TEXT))) STORED)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, name, n, g AS (lower(name)) UNIQUE)",
];
/// Rows on which the two implementations disagree in each of [`TABLES`].
const ROWS: &str =
    "INSERT INTO t(id, name, n) VALUES (1, 'ann', 0), (2, 'Bob', 0), (3, 'éa', 0), (4, 'Éb', 0)";

#[test]
fn a_difference_is_found_although_the_mistake_has_deleted_the_rows_that_show_it() {
    for table in TABLES {
        for (app, node) in [(use_unicode as fn(&_), use_builtins as fn(&_)), (use_builtins, use_unicode)] {
            for mistake in ["DELETE FROM t", "DELETE FROM t WHERE id > 2", "DROP TABLE t"] {
                let mut history = history(app, node, &format!("{table}; {ROWS}"));
                let state = history.commit(mistake);
                let forced = history.undo_range((state - 1, state), Selection::default(), true);
                assert!(is_mismatch(&forced), "{table}; {mistake}: {forced:?}");
                assert!(is_mismatch(&history.revert(state - 1, "t")), "{table}; {mistake}");
                history.extend_node = app;
                history.undo(state, &[]).unwrap();
                assert_eq!(history.text("PRAGMA integrity_check"), "'ok'");
            }
        }
    }
}

#[test]
fn a_change_that_avoids_the_difference_is_accepted() {
    for table in TABLES {
        let setup = format!("{table}; {ROWS}; INSERT INTO other VALUES ('É'), ('a')");
        let mut history = history(use_unicode, use_builtins, &setup);
        let state = history.commit("DELETE FROM t WHERE id = 1; DELETE FROM other");
        history.commit("INSERT INTO t(id, name, n) VALUES (5, 'amy', 0)");
        history.undo(state, &[]).unwrap_or_else(|error| panic!("{table}: {error}"));
        history.revert(state - 1, "other").unwrap();
        assert_eq!(
            history.text("SELECT count(*), (SELECT * FROM pragma_integrity_check) FROM t"),
            "(5, 'ok')"
        );
    }
}

/// A load builds indexes with the node's collations. If those differ from the app's, the app can miss rows.
#[test]
fn a_dump_loads_only_where_it_gives_what_the_app_had_stored() {
    let load = |script: &str, node: fn(&Connection)| {
        let mut db = Connection::open_in_memory().unwrap();
        node(&db);
        script::run(&mut db, script.as_bytes(), &Stop::after(Duration::from_secs(600)))
    };
    for table in TABLES {
        for (app, node) in [(use_unicode as fn(&_), use_builtins as fn(&_)), (use_builtins, use_unicode)] {
            let dump_of = |setup: &str| {
                let history = history(app, node, &format!("{table}; {ROWS}; {setup}"));
                let (db, mut script) = (History::connect(&history.dir), Vec::new());
                node(&db);
                dump(&db, &[], &mut script).unwrap();
                String::from_utf8(script).unwrap()
            };
            let script = dump_of("DELETE FROM t WHERE id = 1");
            for script in [&script, &script.replace('\n', "\r\n")] {
                assert!(matches!(load(script, node), Err(ScriptError::Mismatch(_))), "{script}");
            }
            load(&script, app).unwrap();
            load(&script.replace("'Bob'", "'Zoe'"), app).unwrap();
            load(&dump_of("DELETE FROM t WHERE id > 2"), node).unwrap();
        }
    }
}

/// Another hash would turn the check off for all existing dumps.
#[test]
fn the_checksums_of_a_dump_are_stable() {
    let (db, mut script) = (Connection::open_in_memory().unwrap(), Vec::new());
    let table = "CREATE TABLE t(a TEXT COLLATE NOCASE UNIQUE, b, c AS (lower(a)) STORED)";
    db.execute_batch(&format!("{table}; INSERT INTO t VALUES ('X', 1.5), (NULL, x'00')")).unwrap();
    dump(&db, &[], &mut script).unwrap();
    crate::golden::files::golden("dump-checksums-1.sql", &script);
}

/// The check reads the whole index, which must not block the app's writes for the undo of one row.
#[test]
fn the_write_lock_is_not_held_while_a_table_is_checked() {
    thread_local!(static COMPARISONS: Cell<usize> = const { Cell::new(0) });
    fn count_comparisons(db: &Connection) {
        let compare = |a: &str, b: &str| {
            COMPARISONS.set(COMPARISONS.get() + 1);
            a.cmp(b)
        };
        db.create_collation("NOCASE", compare).unwrap();
    }
    let series = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)";
    let setup = format!("{}; {series} INSERT INTO t SELECT i, 'n' || i, 0 FROM n", TABLES[0]);
    let mut history = history(use_builtins, count_comparisons, &setup);
    let state = history.commit("DELETE FROM t WHERE id = 7");
    let changes = history.changes(state - 1, state);
    let source = |visit: &mut dyn FnMut(&Pair, Option<&Change>) -> ScanControl| {
        for (pair, rows) in &changes {
            rows.iter().for_each(|change| _ = visit(pair, change.as_ref()));
        }
        Ok(())
    };
    let undone = history.run((state - 1, state), false, |db, policy| {
        assert!(COMPARISONS.take() >= 1000);
        undo(db, &source, Selection::default(), policy)
    });
    undone.unwrap();
    assert_eq!(history.text("SELECT name FROM t WHERE id = 7"), "'n7'");
    assert!(COMPARISONS.get() < 100, "{} comparisons under the lock", COMPARISONS.get());
}

#[test]
fn a_difference_that_only_later_rows_show_is_found() {
    let setup = format!("{}; INSERT INTO t VALUES (1, 'Éc', 0)", TABLES[0]);
    let mut history = history(use_unicode, use_builtins, &setup);
    let state = history.commit("DELETE FROM t");
    history.commit("INSERT INTO t VALUES (2, 'éa', 0), (3, 'Éb', 0)");
    assert!(matches!(history.undo(state, &[]), Err(RevertError::Check(FailedCheck::Unverified(_)))));
    // This discards the later rows.
    history.revert(state - 1, "t").unwrap();
}

#[test]
fn a_dropped_index_is_not_built_in_another_order() {
    let mut history = history(use_unicode, use_builtins, &format!("{}; {ROWS}", TABLES[3]));
    let state = history.commit("DROP INDEX i");
    assert!(is_mismatch(&history.undo(state, &[])));
}

#[test]
fn tables_that_triggers_write_are_checked() {
    let setup = format!(
        "{}; {ROWS}; CREATE TABLE source(id INTEGER PRIMARY KEY, name); CREATE TABLE visits(user);
         INSERT INTO source VALUES (4, 'Éb'); INSERT INTO visits VALUES (4);
         CREATE TRIGGER added AFTER INSERT ON source BEGIN INSERT INTO t VALUES (NEW.id, NEW.name, 0); END;
         CREATE TRIGGER gone AFTER DELETE ON source BEGIN DELETE FROM t WHERE id = OLD.id; END;
         CREATE TRIGGER counted AFTER INSERT ON visits BEGIN UPDATE t SET n = n + 1 WHERE id = NEW.user; END",
        TABLES[4]
    );
    let mut history = history(use_unicode, use_builtins, &setup);
    let state = history.commit("DELETE FROM visits");
    assert!(
        history.undo(state, &["visits"]).unwrap().notes[1].starts_with("Check what triggers have written")
    );
    let state = history.commit("DELETE FROM source");
    assert!(is_mismatch(&history.undo(state, &["source"])));
}

#[test]
fn a_row_that_the_node_cannot_find_is_not_reported_as_deleted() {
    let setup = format!("{}; INSERT INTO t VALUES (1, 'éa', 0), (2, 'éb', 0)", TABLES[2]);
    let mut history = history(use_unicode, use_builtins, &setup);
    let state = history.commit("INSERT INTO t VALUES (3, 'Éc', 0)");
    assert!(matches!(
        history.undo(state, &[]),
        Err(RevertError::Check(FailedCheck::UnverifiedSearch { .. }))
    ));
}

#[test]
fn a_row_that_the_node_misses_later_is_not_reported_as_undone() {
    let more = "(5, 'ж5', 0), (6, 'ж6', 0), (7, 'C7', 0), (8, 'C8', 0), (9, 'C9', 0)";
    let mut history = history(use_builtins, use_unicode, &format!("{}; {ROWS}, {more}", TABLES[2]));
    // The search for one row takes another path once the other is deleted.
    let state = history.commit("INSERT INTO t VALUES (10, 'D2', 0), (11, 'é2', 0)");
    assert!(matches!(
        history.undo(state, &[]),
        Err(RevertError::Check(FailedCheck::UnverifiedSearch { .. }))
    ));
}

#[test]
fn the_entry_of_another_row_is_not_deleted() {
    let more = "(5, 'C5', 0), (6, 'C6', 0), (7, 'C7', 0), (8, 'a8', 0), (9, 'a9', 0), (10, 'ж10', 0), \
        (11, 'C11', 0), (12, 'ж12', 0)";
    let mut history = history(use_builtins, use_unicode, &format!("{}; {ROWS}, {more}", TABLES[2]));
    let state = history.commit("INSERT INTO t VALUES (13, 'ж3', 0)");
    history.commit("INSERT INTO t VALUES (14, 'Ж3', 0), (15, 'c0', 0)");
    assert!(is_mismatch(&history.undo(state, &[])));
}

#[test]
fn a_full_text_index_is_not_rebuilt_with_another_tokenizer() {
    // After this edit, the stored tokens are those of a tokenizer that the node doesn't have under that name.
    let mut history = History::new(
        "CREATE VIRTUAL TABLE f USING fts5(body, tokenize = porter); INSERT INTO f VALUES ('running'), ('walking');
         PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, 'porter', 'ascii');
         PRAGMA writable_schema = RESET",
    );
    let first = history.commit("INSERT INTO f VALUES ('tea')");
    let second = history.commit("INSERT INTO f VALUES ('milk')");
    assert!(matches!(history.undo(first, &[]), Err(RevertError::Check(FailedCheck::Unverified(_)))));
    // Without later changes, the shadow tables are restored as they were.
    history.undo(second, &[]).unwrap();
}

fn random_commit(rng: &mut Rng) -> String {
    let name =
        |rng: &mut Rng| format!("'{}{}'", rng.pick(&["a", "B", "c", "D", "é", "É", "ж", "Ж"]), rng.below(4));
    let statement = |rng: &mut Rng| match (rng.below(8), rng.below(20) + 1) {
        (0..3, id) => format!("INSERT OR IGNORE INTO t(id, name, n) VALUES ({id}, {}, 0)", name(rng)),
        (3..5, id) => format!("DELETE FROM t WHERE id {} {id}", rng.pick(&["=", "=", "<", ">"])),
        (5, id) => format!("UPDATE OR IGNORE t SET name = {} WHERE id = {id}", name(rng)),
        (_, id) => format!("UPDATE t SET n = n + 1 WHERE id = {id}"),
    };
    Vec::from_iter((0..=rng.below(3)).map(|_| statement(rng))).join("; ")
}

#[test]
fn an_undo_or_revert_gives_the_apps_result_or_is_refused() {
    let (first, mut accepted, mut refused) = (seed() % 1_000_000 * 1_000_000, 0, 0);
    let cases = std::env::var("QUIRE_UNDO_CASES").map_or(DEFAULT_CASES, |text| text.parse().unwrap());
    for case in first..first + cases {
        let rng = &mut Rng::new(case);
        let (app, node) =
            rng.pick(&[(use_unicode as fn(&_), use_builtins as fn(&_)), (use_builtins, use_unicode)]);
        // The earlier state has `ROWS`, as a difference that no state shows can't be found.
        let rows = Vec::from_iter(
            (5..rng.below(20)).map(|id| format!("({id}, '{}{id}', 0)", rng.pick(&["a", "C", "ж"]))),
        );
        let more = if rows.is_empty() { String::new() } else { format!(", {}", rows.join(", ")) };
        let setup = format!("{}; {ROWS}{more}", rng.pick(&TABLES));
        let commits = Vec::from_iter((0..=rng.below(3)).map(|_| random_commit(rng)));
        let is_revert = rng.below(6) == 0;
        let [expected, found] = [app, node].map(|node| {
            let mut history = history(app, node, &setup);
            commits.iter().for_each(|sql| _ = history.commit(sql));
            let result =
                if is_revert { history.revert(1, "t").map(drop) } else { history.undo(2, &[]).map(drop) };
            result.map(|()| {
                [history.text("PRAGMA integrity_check"), history.text("SELECT * FROM t ORDER BY id, name")]
            })
        });
        let log = format!("case {case}: {setup}; {commits:?}; revert: {is_revert}");
        if let Err(error) = &expected {
            assert!(!error.to_string().contains(MISMATCH), "{log}: {error}");
        }
        match found {
            Ok(found) => {
                assert_eq!(found[0], "'ok'", "{log}");
                assert_eq!(Some(found), expected.ok(), "{log}");
                accepted += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(accepted > cases / 3 && refused > cases / 10, "{accepted} accepted, {refused} refused");
}
