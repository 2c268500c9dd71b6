//! Undo and revert on plain SQLite files: single cases here, random schemas in `model`.

mod collations;
mod model;

use super::*;
use bytes::Bytes;
use quire_node_rowdiff::schema;
use quire_node_rowdiff::{Change, Comparison, Pages, Pair, Parents, ScanControl, Side, Value};
use rusqlite::Connection;

const PAGE_SIZE: usize = 1024;

/// The bytes of a database file.
struct Image(Bytes);

impl Pages for Image {
    fn count(&self) -> u32 {
        (self.0.len() / PAGE_SIZE) as u32
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        Ok(self.0.slice((page as usize - 1) * PAGE_SIZE..page as usize * PAGE_SIZE))
    }
}

/// A database, and its state after each commit.
struct History {
    dir: tempfile::TempDir,
    db: Connection,
    states: Vec<Image>,
    /// Loads the node's extensions.
    extend_node: fn(&Connection),
}

impl History {
    /// State 0 is the database after `setup`.
    fn new(setup: &str) -> History {
        let dir = tempfile::tempdir().unwrap();
        let db = History::connect(&dir);
        let mut history = History { dir, db, states: Vec::new(), extend_node: |_| {} };
        history.commit(setup);
        history
    }

    fn connect(dir: &tempfile::TempDir) -> Connection {
        let db = Connection::open(dir.path().join("db")).unwrap();
        let pragmas = "PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF; PRAGMA foreign_keys = OFF";
        db.execute_batch(&format!("PRAGMA page_size = {PAGE_SIZE}; {pragmas}")).unwrap();
        db
    }

    /// Returns the number of the new state.
    fn commit(&mut self, sql: &str) -> usize {
        self.db
            .execute_batch(&format!("BEGIN; {sql}; COMMIT"))
            .unwrap_or_else(|error| panic!("{error}: {sql}"));
        self.record()
    }

    fn record(&mut self) -> usize {
        self.states.push(Image(std::fs::read(self.dir.path().join("db")).unwrap().into()));
        self.states.len() - 1
    }

    fn changes(&self, from: usize, to: usize) -> Vec<(Pair, Vec<Option<Change>>)> {
        let [old, new] = [from, to].map(|state| Side::new(&self.states[state]).unwrap());
        let [before, after] = [&old, &new].map(|side| schema::tables(&side.schema().unwrap()).unwrap());
        let comparison = Comparison::of_all(&old, &new);
        let table = |pair: Pair| {
            let is_redefined =
                pair.old.as_ref().map(|table| &table.sql) != pair.new.as_ref().map(|table| &table.sql);
            let mut changes = Vec::from_iter(is_redefined.then_some(None));
            let collect = |change| {
                changes.push(Some(change));
                Ok(ScanControl::Continue)
            };
            comparison.rows(&pair, &mut Parents::default(), collect).unwrap();
            (pair, changes)
        };
        comparison.pairs(&before, &after).unwrap().into_iter().map(table).collect()
    }

    /// Does what `RevertJob` does on a node.
    fn run<T>(
        &self,
        (from, to): (usize, usize),
        force: bool,
        work: impl Fn(&mut Connection, &Policy) -> Result<T, RevertError>,
    ) -> Result<T, RevertError> {
        let mut policy = Policy { force, ..Policy::default() };
        loop {
            let mut db = History::connect(&self.dir);
            (self.extend_node)(&db);
            for (schema, state) in [(EARLIER, from), (UNTIL, to)] {
                let path = self.dir.path().join(schema);
                std::fs::write(&path, &self.states[state].0).unwrap();
                db.execute("ATTACH ?1 AS ?2", [&format!("file:{}?mode=ro", path.display()), schema]).unwrap();
            }
            db.execute_batch("PRAGMA ignore_check_constraints = ON").unwrap();
            // Other tables are checked under the lock, as if the undo had changed meanwhile.
            policy.prior.run(&db, &["t".into()], &[MAIN, EARLIER]).unwrap();
            db.execute_batch("BEGIN IMMEDIATE").unwrap();
            match work(&mut db, &policy) {
                Err(RevertError::NeedsHistory(keys)) => policy.history.track(keys),
                result => return result.inspect(|_| db.execute_batch("COMMIT").unwrap()),
            }
            for (pair, changes) in
                (from + 1..self.states.len()).flat_map(|state| self.changes(state - 1, state))
            {
                changes.iter().for_each(|change| policy.history.record(&pair, change.as_ref()));
            }
        }
    }

    fn undo_range(
        &self,
        (from, to): (usize, usize),
        selection: Selection<'_>,
        force: bool,
    ) -> Result<RevertReport<Undone>, RevertError> {
        let all = self.changes(from, to);
        let source = |visit: &mut dyn FnMut(&Pair, Option<&Change>) -> ScanControl| {
            for (pair, changes) in &all {
                changes.iter().find(|change| visit(pair, change.as_ref()) == ScanControl::Stop);
            }
            Ok(())
        };
        self.run((from, to), force, |db, policy| undo(db, &source, selection, policy))
    }

    /// Undoes one commit.
    fn undo(&mut self, state: usize, tables: &[&str]) -> Result<RevertReport<Undone>, RevertError> {
        let tables: Vec<String> = tables.iter().map(|name| name.to_string()).collect();
        let report = self.undo_range((state - 1, state), Selection { tables: &tables, rows: None }, false);
        report.inspect(|_| _ = self.record())
    }

    fn revert(&mut self, state: usize, table: &str) -> Result<RevertReport<Reverted>, RevertError> {
        let report = self.run((state, state), false, |db, policy| revert_tables(db, &[table.into()], policy));
        report.inspect(|_| _ = self.record())
    }

    fn rows(&self, sql: &str) -> Vec<Vec<Value>> {
        let mut select = self.db.prepare(sql).unwrap();
        let width = select.column_count();
        select.query_map([], |row| catalog::values(row, 0..width)).unwrap().map(Result::unwrap).collect()
    }

    fn text(&self, sql: &str) -> String {
        self.rows(sql).iter().map(|row| catalog::display_key(row)).collect::<Vec<_>>().join(" ")
    }
}

const USERS: &str =
    "CREATE TABLE users(id INTEGER PRIMARY KEY, name); CREATE TABLE notes(user REFERENCES users, text);
    INSERT INTO users VALUES (1, 'ann'); INSERT INTO notes VALUES (1, 'private')";

#[test]
fn notes_go_to_no_other_user_whenever_the_key_was_reused() {
    let mut history = History::new(USERS);
    let deleted = history.commit("DELETE FROM notes");
    history.commit("DELETE FROM users");
    history.commit("INSERT INTO users(name) VALUES ('eve'); INSERT INTO notes VALUES (1, 'of eve')");
    let refusals = [history.undo(deleted, &[]).err(), history.undo(deleted, &["notes"]).err()];
    for refusal in
        refusals.into_iter().chain([history.revert(0, "notes").err(), history.revert(0, "users").err()])
    {
        assert!(
            matches!(&refusal, Some(RevertError::Check(FailedCheck::ReusedKey { key, .. })) if key == "1"),
            "{refusal:?}"
        );
    }
}

#[test]
fn a_parent_that_was_only_updated_gets_its_children_back() {
    let mut history = History::new(USERS);
    let deleted = history.commit("DELETE FROM notes");
    history.commit("UPDATE users SET name = 'anne'");
    history.undo(deleted, &[]).unwrap();
    assert_eq!(history.text("SELECT name, text FROM users, notes"), "('anne', 'private')");
}

#[test]
fn an_old_orphan_does_not_hide_a_new_one() {
    let mut history = History::new(
        "CREATE TABLE tags(id INTEGER PRIMARY KEY); CREATE TABLE tagged(tag PRIMARY KEY REFERENCES tags) WITHOUT ROWID;
         INSERT INTO tagged VALUES (77)",
    );
    history.commit("DELETE FROM tagged; INSERT INTO tags VALUES (1); INSERT INTO tagged VALUES (1)");
    assert!(matches!(
        history.revert(0, "tags"),
        Err(RevertError::Check(FailedCheck::Orphans { count: 1, .. }))
    ));
}

#[test]
fn dropped_indexes_views_and_triggers_are_restored() {
    let mut history = History::new(
        "CREATE TABLE t(a); CREATE UNIQUE INDEX one ON t(a); CREATE VIEW v AS SELECT a FROM t; INSERT INTO t VALUES (1);
         CREATE TRIGGER put INSTEAD OF INSERT ON v BEGIN INSERT INTO t VALUES (NEW.a); END",
    );
    let dropped = history.commit("DROP INDEX one; DROP VIEW v; CREATE INDEX other ON t(a)");
    history.commit("INSERT INTO t VALUES (1)");
    assert!(matches!(history.undo(dropped, &[]), Err(RevertError::Object { name, .. }) if name == "one"));
    history.commit("DELETE FROM t WHERE rowid = 2");
    let notes = [
        "The index one is restored.",
        "The view v is restored.",
        "The trigger put is restored.",
        "The index other was created by the undone commits, and is kept.",
    ];
    assert_eq!(history.undo(dropped, &[]).unwrap().notes, notes);
    assert!(history.db.execute("INSERT INTO v VALUES (1)", []).unwrap_err().to_string().contains("UNIQUE"));
}

#[test]
fn a_misspelt_table_is_an_error() {
    let mut history = History::new(USERS);
    let deleted = history.commit("DELETE FROM notes");
    assert!(matches!(history.undo(deleted, &["note"]), Err(RevertError::NoTable(name)) if name == "note"));
    assert_eq!(history.undo(deleted, &["NOTES"]).unwrap().tables[0].rows, 1);
}

#[test]
fn rows_that_triggers_change_are_named() {
    let mut history = History::new(&format!(
        "{USERS}; CREATE TABLE last(k PRIMARY KEY, name) WITHOUT ROWID; INSERT INTO last VALUES ('gone', NULL);
         CREATE TRIGGER gone AFTER DELETE ON users BEGIN
            DELETE FROM notes WHERE user = OLD.id; REPLACE INTO last VALUES ('gone', OLD.name); END"
    ));
    let added = history.commit("INSERT INTO users VALUES (2, 'bob')");
    history.commit("INSERT INTO notes VALUES (2, 'later')");
    let notes = [
        "Triggers delete rows of notes: 2.",
        "Triggers insert rows of last: 'gone'.",
        "Triggers replace rows of last (1) that conflict with those that they write.",
    ];
    assert_eq!(history.undo(added, &["users"]).unwrap().notes, notes);
}

#[test]
fn a_trigger_that_ignores_a_row_fails_the_revert() {
    let mut history = History::new(USERS);
    let deleted = history.commit("DELETE FROM notes");
    history.commit("CREATE TRIGGER closed BEFORE INSERT ON notes BEGIN SELECT raise(IGNORE); END");
    assert!(matches!(history.undo(deleted, &["notes"]), Err(RevertError::Prevented { .. })));
}

#[test]
fn an_index_is_rebuilt_whatever_leads_to_its_content() {
    let mut history = History::new(
        "CREATE TABLE \"it's\"(id INTEGER PRIMARY KEY, body); INSERT INTO \"it's\" VALUES (1, 'tea');
         CREATE VIEW v AS SELECT * FROM \"it's\"",
    );
    let deleted = history.commit("DELETE FROM \"it's\"");
    history.commit(
        "CREATE VIRTUAL TABLE a USING fts5(body, content = v, content_rowid = id);
         CREATE VIRTUAL TABLE b USING fts5(body, cont = 'it''s', content_rowid = id)",
    );
    history.undo(deleted, &[]).unwrap();
    assert_eq!(history.text("SELECT a.rowid, b.rowid FROM a('tea'), b('tea')"), "(1, 1)");
}

#[test]
fn an_index_of_some_rows_is_not_rebuilt_from_all() {
    let mut history = History::new(
        "CREATE TABLE posts(id INTEGER PRIMARY KEY, body, public);
         CREATE VIRTUAL TABLE search USING fts5(body, content = posts, content_rowid = id);
         CREATE TRIGGER i AFTER INSERT ON posts WHEN NEW.public BEGIN INSERT INTO search(rowid, body) VALUES (NEW.id, NEW.body); END;
         CREATE TRIGGER d AFTER DELETE ON posts WHEN OLD.public BEGIN
            INSERT INTO search(search, rowid, body) VALUES ('delete', OLD.id, OLD.body); END;
         INSERT INTO posts VALUES (1, 'tea', 1), (2, 'secret tea', 0)",
    );
    let deleted = history.commit("DELETE FROM posts WHERE id = 1");
    history.undo(deleted, &[]).unwrap();
    let deleted = history.commit("DELETE FROM posts WHERE id = 1");
    history.commit("INSERT INTO posts VALUES (3, 'more tea', 1)");
    assert!(matches!(history.undo(deleted, &[]), Err(RevertError::Check(FailedCheck::PartialIndex(_)))));
    history.undo(deleted, &["posts"]).unwrap();
    assert_eq!(history.text("SELECT rowid FROM search('tea') ORDER BY rowid"), "1 3");
}

#[test]
fn a_revert_breaks_no_view_and_no_virtual_table_behind_a_chain_of_triggers() {
    let mut history = History::new(
        "CREATE TABLE t(a); CREATE TABLE u(a); CREATE TABLE w(a); CREATE VIRTUAL TABLE f USING fts5(a);
         CREATE TRIGGER first AFTER INSERT ON u BEGIN INSERT INTO w VALUES (NEW.a); END;
         CREATE TRIGGER second AFTER INSERT ON w BEGIN INSERT INTO f VALUES (NEW.a); END",
    );
    history.commit("ALTER TABLE t ADD b; CREATE VIEW v AS SELECT b FROM t; INSERT INTO u VALUES (1)");
    assert!(
        matches!(history.revert(0, "t"), Err(RevertError::Check(FailedCheck::Broken { object, .. })) if object == "the view v")
    );
    assert!(
        matches!(history.revert(0, "u"), Err(RevertError::Check(FailedCheck::Maintained(name))) if name == "f")
    );
}

#[test]
fn the_tables_of_an_unknown_module_are_undone_together_or_not_at_all() {
    let mut history = History::new(
        "CREATE TABLE v_chunks(id INTEGER PRIMARY KEY, data); PRAGMA writable_schema = ON;
         INSERT INTO sqlite_schema VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING vec0(e float[2])');
         PRAGMA writable_schema = RESET",
    );
    let first = history.commit("INSERT INTO v_chunks VALUES (1, 'a')");
    let second = history.commit("INSERT INTO v_chunks VALUES (2, 'b')");
    assert!(matches!(history.undo(first, &[]), Err(RevertError::VirtualTableChanged(_))));
    assert!(matches!(history.revert(0, "v_chunks"), Err(RevertError::VirtualTable(_))));
    history.undo(second, &[]).unwrap();
    history.undo(first, &[]).unwrap();
    assert_eq!(history.text("SELECT count(*) FROM v_chunks"), "0");
}

#[test]
fn a_dropped_virtual_table_is_not_undone() {
    let mut history = History::new("CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('milk')");
    let dropped = history.commit("DROP TABLE f");
    assert!(matches!(history.undo(dropped, &[]), Err(RevertError::VirtualTableDropped(name)) if name == "f"));
}

#[test]
fn half_of_a_move_is_not_undone() {
    const SETUP: &str = "CREATE TABLE inbox(id INTEGER PRIMARY KEY, job); CREATE TABLE done(job); INSERT INTO inbox VALUES (1, 'a')";
    for (commit, later) in [
        ("UPDATE inbox SET id = 2", "INSERT INTO inbox VALUES (1, 'b')"),
        ("UPDATE inbox SET id = 2", "UPDATE inbox SET job = 'b'"),
        ("INSERT INTO done SELECT job FROM inbox; DELETE FROM inbox", "UPDATE done SET job = 'b'"),
        ("INSERT INTO done SELECT job FROM inbox; DELETE FROM inbox", "INSERT INTO inbox(job) VALUES ('b')"),
    ] {
        let mut history = History::new(SETUP);
        let moved = history.commit(commit);
        history.commit(later);
        assert!(
            matches!(history.undo(moved, &[]), Err(RevertError::Check(FailedCheck::HalfMove { .. }))),
            "{commit}; {later}"
        );
    }
    let mut history = History::new(SETUP);
    history.commit("UPDATE inbox SET id = 2, job = 'b'");
    let new_key = Selection { tables: &[], rows: Some(&|_, change| change.after.is_some()) };
    assert!(
        matches!(history.undo_range((0, 1), new_key, false), Err(RevertError::Check(FailedCheck::HalfMove { key, .. })) if key == "1")
    );
}

#[test]
fn a_skipped_row_stays_in_its_contentless_index() {
    let mut history = History::new(
        "CREATE TABLE doc(id INTEGER PRIMARY KEY, body, views); CREATE VIRTUAL TABLE f USING fts5(body, content = '');
         CREATE TRIGGER i AFTER INSERT ON doc BEGIN INSERT INTO f(rowid, body) VALUES (NEW.id, NEW.body); END",
    );
    let inserted = history.commit("INSERT INTO doc VALUES (1, 'tea', 0)");
    history.commit("UPDATE doc SET views = 1");
    assert!(matches!(history.undo(inserted, &[]), Err(RevertError::Check(FailedCheck::Maintained(_)))));
}

#[test]
fn what_a_trigger_undoes_is_not_undone_again() {
    let mut history = History::new(
        "CREATE TABLE orders(sum, conflict_note); CREATE TABLE a(total); CREATE TABLE seen(n UNIQUE);
         CREATE TRIGGER i AFTER INSERT ON orders BEGIN
            UPDATE a SET total = total + NEW.sum; INSERT OR IGNORE INTO seen VALUES (1); END;
         CREATE TRIGGER d AFTER DELETE ON orders BEGIN UPDATE a SET total = total - OLD.sum; END;
         INSERT INTO a VALUES (0); INSERT INTO orders VALUES (10, NULL)",
    );
    let deleted = history.commit("DELETE FROM orders");
    assert!(matches!(
        history.undo(deleted, &["orders", "a"]),
        Err(RevertError::Check(FailedCheck::UndoneTwice { .. }))
    ));
    history.undo(deleted, &["orders"]).unwrap();
    assert_eq!(history.text("SELECT total FROM a"), "10");
}

#[test]
fn rowids_are_not_trusted_after_a_vacuum() {
    let mut history = History::new(
        "CREATE TABLE t(v); INSERT INTO t VALUES ('a'), ('b'), ('c'); DELETE FROM t WHERE v = 'a'",
    );
    let updated = history.commit("UPDATE t SET v = 'x'");
    history.db.execute_batch("VACUUM").unwrap();
    let vacuumed = history.record();
    assert!(matches!(history.undo(updated, &[]), Err(RevertError::Check(FailedCheck::Renumbered(_)))));
    history.commit("UPDATE t SET v = 'y' WHERE rowid = 1");
    assert!(matches!(history.undo(vacuumed, &[]), Err(RevertError::Check(FailedCheck::Renumbered(_)))));
}

#[test]
fn a_changed_parent_is_named() {
    let mut history = History::new(USERS);
    let deleted = history.commit("DELETE FROM notes");
    history.commit("UPDATE users SET name = 'anne'");
    let report = history.undo(deleted, &[]).unwrap();
    assert!(report.notes[0].contains("rows of users whose values have changed in between, such as 1"));
}

#[test]
fn forcing_one_check_hides_no_other() {
    let mut history = History::new(&format!("{USERS}; CREATE TABLE audit(text)"));
    history.commit("DELETE FROM notes; DELETE FROM users; INSERT INTO audit VALUES ('deleted')");
    history.commit("INSERT INTO users(name) VALUES ('eve')");
    assert!(matches!(history.undo(1, &[]), Err(RevertError::Check(FailedCheck::ReusedKey { .. }))));
    let notes = history.undo_range((0, 1), Selection::default(), true).unwrap().notes;
    assert!(
        notes[0].starts_with("Forced, although rows of notes would belong to another row of users"),
        "{notes:?}"
    );
    assert!(notes[1].contains("one half of a move"), "{notes:?}");
}
