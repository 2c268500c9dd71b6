//! Tests with random schemas, commits and later writes. Each undo or revert must match a model of the rows, report
//! exactly the rows that the model skips, and pass SQLite's own checks; or else be refused for a reason that the test
//! confirms.
//!
//! `QUIRE_UNDO_CASES=20000` runs more cases, and `UNDO_CASE=N` reruns the case that a failure names.

use super::*;
use quire_raft::rng::{Rng, seed};
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_CASES: u64 = 300;
/// The tables that the model predicts. Both have the columns `k, u, v, tag`. `p.tag` is unique to each insertion of a
/// parent; `c.u` refers to `p.k`.
const TABLES: [&str; 2] = ["p", "c"];
const TAG: usize = 3;

fn one_in(rng: &mut Rng, n: u64) -> bool {
    rng.below(n) == 0
}

#[derive(Clone, Copy, PartialEq)]
enum Key {
    Rowid,
    Text,
    NoCase,
    WithoutRowid,
    None,
}

struct Schema {
    sql: String,
    keys: [Key; 2],
    /// Statements that fail if a virtual table is inconsistent.
    checks: Vec<&'static str>,
    /// Writes to tables other than [`TABLES`]; `?` stands for a number.
    writes: Vec<&'static str>,
    /// Whether deleting a parent deletes its children.
    cascades: bool,
}

impl Schema {
    fn random(rng: &mut Rng) -> Schema {
        let keyed = [Key::Rowid, Key::Rowid, Key::Text, Key::NoCase, Key::WithoutRowid];
        let keys = [rng.pick(&keyed), if one_in(rng, 4) { Key::None } else { rng.pick(&keyed) }];
        let mut sql = String::new();
        for (table, key) in TABLES.into_iter().zip(keys) {
            let clause = |rng: &mut Rng| {
                rng.pick(&["", "", " ON CONFLICT REPLACE", " ON CONFLICT IGNORE", " ON CONFLICT ROLLBACK"])
            };
            let k = match key {
                Key::Rowid => {
                    format!("INTEGER PRIMARY KEY{}{}", clause(rng), rng.pick(&["", " AUTOINCREMENT"]))
                }
                Key::Text | Key::WithoutRowid => format!("TEXT PRIMARY KEY{}", clause(rng)),
                Key::NoCase => format!("TEXT COLLATE NOCASE PRIMARY KEY DESC{}", clause(rng)),
                Key::None => String::new(),
            };
            let u = match table {
                "p" if one_in(rng, 2) => format!("UNIQUE{}", clause(rng)),
                "c" if !one_in(rng, 4) => {
                    rng.pick(&["REFERENCES p", "REFERENCES p(k) ON DELETE CASCADE"]).into()
                }
                _ => String::new(),
            };
            let generated = rng.pick(&["", ", g AS (v || '!') STORED", ", g AS (length(v))"]);
            let end = if key == Key::WithoutRowid { " WITHOUT ROWID " } else { "" };
            sql += &format!(
                "CREATE TABLE {table}(k {k}, u {u}, v, tag{generated}){end}; CREATE INDEX {table}_v ON {table}(v);"
            );
        }
        let mut schema =
            Schema { sql, keys, checks: Vec::new(), writes: Vec::new(), cascades: one_in(rng, 5) };
        if schema.cascades {
            schema.sql +=
                "CREATE TRIGGER cascade AFTER DELETE ON p BEGIN DELETE FROM c WHERE u = OLD.k; END;";
        }
        if one_in(rng, 4) {
            schema.sql += "CREATE TABLE total(n); INSERT INTO total VALUES (0);
                CREATE TRIGGER counted AFTER INSERT ON c BEGIN UPDATE total SET n = n + 1; END;";
        }
        if keys[0] != Key::WithoutRowid && one_in(rng, 2) {
            let (create, remove, check) = match one_in(rng, 3) {
                true => (
                    "fts4(v, content=p)",
                    "DELETE FROM f WHERE rowid = OLD.rowid",
                    "INSERT INTO f(f) VALUES ('integrity-check')",
                ),
                false => (
                    "fts5(v, content = 'p')",
                    "INSERT INTO f(f, rowid, v) VALUES ('delete', OLD.rowid, OLD.v)",
                    "INSERT INTO f(f, rank) VALUES ('integrity-check', 1)",
                ),
            };
            let add = "INSERT INTO f(rowid, v) VALUES (NEW.rowid, NEW.v)";
            schema.sql += &format!(
                "CREATE VIRTUAL TABLE f USING {create};
                CREATE TRIGGER f_i AFTER INSERT ON p BEGIN {add}; END; CREATE TRIGGER f_d BEFORE DELETE ON p BEGIN {remove}; END;
                CREATE TRIGGER f_b BEFORE UPDATE OF k, v ON p BEGIN {remove}; END;
                CREATE TRIGGER f_a AFTER UPDATE OF k, v ON p BEGIN {add}; END;"
            );
            schema.checks.push(check);
        }
        if one_in(rng, 4) {
            schema.sql += rng.pick(&[
                "CREATE VIRTUAL TABLE own USING fts5(v);",
                "CREATE VIRTUAL TABLE own USING fts4(v);",
            ]);
            schema.checks.push("INSERT INTO own(own) VALUES ('integrity-check')");
            schema.writes.extend(["INSERT INTO own VALUES ('word?')", "DELETE FROM own WHERE rowid = ?"]);
        }
        if one_in(rng, 8) {
            schema.sql += "CREATE VIRTUAL TABLE r USING rtree(id, low, high);";
            schema.writes.extend(["INSERT INTO r VALUES (NULL, ?, ?)", "DELETE FROM r WHERE id = ?"]);
        }
        schema
    }

    fn key(&self, rng: &mut Rng, table: usize) -> String {
        let n = rng.below(5) + 1;
        match self.keys[table] {
            Key::Rowid | Key::None => n.to_string(),
            Key::Text | Key::WithoutRowid => format!("'k{n}'"),
            Key::NoCase => format!("'{}{n}'", rng.pick(&["k", "K"])),
        }
    }

    fn insert(&self, rng: &mut Rng, table: usize) -> String {
        let key = if self.keys[table] != Key::WithoutRowid && one_in(rng, 6) {
            "NULL".into()
        } else {
            self.key(rng, table)
        };
        let tag = if table == 0 { rng.below(1 << 60) } else { 0 };
        format!(
            "INSERT INTO {}(k, u, v, tag) VALUES ({key}, {}, {}, {tag})",
            TABLES[table],
            self.u(rng, table),
            value(rng)
        )
    }

    fn u(&self, rng: &mut Rng, table: usize) -> String {
        if table == 0 { rng.below(12).to_string() } else { self.key(rng, 0) }
    }

    fn statement(&self, rng: &mut Rng) -> String {
        let table = rng.index(2);
        let (name, key) = (TABLES[table], self.key(rng, table));
        match rng.below(14) {
            0..4 => self.insert(rng, table),
            4..6 => format!("DELETE FROM {name} WHERE k {} {key}", rng.pick(&["=", "=", ">"])),
            6..8 => format!("UPDATE {name} SET v = {} WHERE k {} {key}", value(rng), rng.pick(&["=", "<"])),
            8 => format!("UPDATE {name} SET u = {} WHERE k = {key}", self.u(rng, table)),
            9 => format!("UPDATE {name} SET k = {} WHERE k = {key}", self.key(rng, table)),
            10 if one_in(rng, 2) => {
                rng.pick(&["DROP INDEX p_v", "CREATE UNIQUE INDEX p_v ON p(u)", "DROP INDEX c_v"]).into()
            }
            _ if self.writes.is_empty() => self.insert(rng, table),
            _ => rng.pick(&self.writes).replace('?', &(rng.below(3) + 1).to_string()),
        }
    }
}

fn value(rng: &mut Rng) -> &'static str {
    rng.pick(&[
        "NULL",
        "1",
        "1.0",
        "'1'",
        "x'31'",
        "'green tea'",
        "'Ärger'",
        "'milk'",
        "printf('%.1500c', 'x')",
    ])
}

/// The rows of a table by their identity: the key, or else NULL and the rowid.
type Rows = BTreeMap<(Value, i64), Vec<Value>>;

struct Case {
    schema: Schema,
    history: History,
    /// The model's tables in each state.
    states: Vec<[Rows; 2]>,
    log: Vec<String>,
}

impl Case {
    fn read(&self) -> [Rows; 2] {
        [0, 1].map(|table| {
            let key = self.schema.keys[table];
            let rowid = if key == Key::WithoutRowid { "0" } else { "rowid" };
            let identify = |mut row: Vec<Value>| match row.pop() {
                Some(Value::Integer(rowid)) if key == Key::None || row[0] == Value::Null => {
                    ((Value::Null, rowid), row)
                }
                _ => ((row[0].clone(), 0), row),
            };
            self.history
                .rows(&format!("SELECT k, u, v, tag, {rowid} FROM {}", TABLES[table]))
                .into_iter()
                .map(identify)
                .collect()
        })
    }

    /// Statements that fail are part of the test.
    fn commit(&mut self, statements: Vec<String>) {
        // With this pragma, REPLACE fires the triggers that maintain the full-text index.
        self.history.db.execute_batch("PRAGMA recursive_triggers = ON").unwrap();
        for sql in statements {
            let result = self.history.db.execute_batch(&sql);
            self.log.push(format!("{sql}; -- {result:?}"));
        }
        self.log.push(format!("-- state {}", self.history.record()));
        self.states.push(self.read());
    }

    /// The row that SQLite finds under this identity.
    fn find<'r>(&self, table: usize, rows: &'r Rows, identity: &(Value, i64)) -> Option<&'r Vec<Value>> {
        let fold = |(key, rowid): &(Value, i64)| match key {
            Value::Text(text) if self.schema.keys[table] == Key::NoCase => {
                (Value::Text(text.to_ascii_lowercase()), *rowid)
            }
            _ => (key.clone(), *rowid),
        };
        rows.iter().find(|(other, _)| fold(other) == fold(identity)).map(|(_, row)| row)
    }

    /// The rows after an undo, and the keys of those that it skips.
    fn predict(
        &self,
        table: usize,
        (from, to): (usize, usize),
        only: Option<&Value>,
    ) -> (Vec<Vec<Value>>, Vec<Value>) {
        let [earlier, until, now] = [from, to, self.states.len() - 1].map(|state| &self.states[state][table]);
        let name = |(key, rowid): &(Value, i64)| {
            if self.schema.keys[table] == Key::None { Value::Integer(*rowid) } else { key.clone() }
        };
        let is_changed =
            |id: &&(Value, i64)| earlier.get(id) != until.get(id) && only.is_none_or(|key| *key == name(id));
        let (mut rows, mut restored, mut skipped) = (now.clone(), Vec::new(), Vec::new());
        for id in until.keys().filter(is_changed) {
            if now.get(id) == until.get(id) {
                rows.remove(id);
                restored.extend(earlier.get(id).cloned());
            } else {
                skipped.push(name(id));
            }
        }
        for (id, row) in earlier.iter().filter(|(id, _)| is_changed(id) && !until.contains_key(id)) {
            match self.find(table, &rows, id) {
                Some(later) if later == row || id.0 != Value::Null => skipped.push(name(id)),
                _ => restored.push(row.clone()),
            }
        }
        restored.extend(rows.into_values());
        restored.sort();
        skipped.sort();
        (restored, skipped)
    }

    /// Each child with the tag of its parent, or NULL for an orphan; empty without a foreign key. The number of orphans
    /// is compared with SQLite's own check.
    fn links(&self) -> BTreeSet<Vec<Value>> {
        let links = self.history.rows(
            "SELECT c.k, c.u, c.v, p.tag FROM c LEFT JOIN p ON p.k = +c.u WHERE EXISTS (SELECT 1 FROM pragma_foreign_key_list('c'))",
        );
        let orphans = links.iter().filter(|link| link[TAG] == Value::Null).count();
        assert_eq!(self.history.rows("PRAGMA foreign_key_check").len(), orphans);
        links.into_iter().collect()
    }

    /// Whether one commit has replaced a parent by another one with the same key, which is indistinguishable from an
    /// update.
    fn has_replaced_parent(&self) -> bool {
        let is_replaced = |old: &Rows, new: &Rows| {
            old.iter().any(|(id, row)| new.get(id).is_some_and(|new| new[TAG] != row[TAG]))
        };
        self.states.windows(2).any(|pair| is_replaced(&pair[0][0], &pair[1][0]))
    }

    fn is_intact(&self) -> bool {
        // A new connection has cached nothing of the virtual tables.
        let db = History::connect(&self.history.dir);
        let result: String = db.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
        result == "ok" && self.schema.checks.iter().all(|check| db.execute_batch(check).is_ok())
    }
}

fn sorted(rows: &Rows) -> Vec<Vec<Value>> {
    let mut rows: Vec<_> = rows.values().cloned().collect();
    rows.sort();
    rows
}

/// Returns the kind of outcome.
fn run(rng: &mut Rng, log: &mut Vec<String>) -> String {
    let schema = Schema::random(rng);
    let mut case = Case {
        history: History::new(&schema.sql),
        log: vec![schema.sql.clone()],
        schema,
        states: Vec::new(),
    };
    case.states.push(case.read());
    let random_commits = |case: &mut Case, rng: &mut Rng, count: u64| {
        for _ in 0..count {
            let statements = (0..=rng.below(4)).map(|_| case.schema.statement(rng)).collect();
            case.commit(statements);
        }
    };
    let rows = (0..10).map(|n| case.schema.insert(rng, usize::from(n >= 6))).collect();
    case.commit(rows);
    random_commits(&mut case, rng, 1);
    let (from, earlier_links) = (case.states.len() - 1, case.links());
    let undone = 1 + rng.below(2);
    random_commits(&mut case, rng, undone);
    let (range, later) = ((from, case.states.len() - 1), rng.below(4));
    random_commits(&mut case, rng, later);
    *log = std::mem::take(&mut case.log);
    if !case.is_intact() {
        // A conflict clause has ignored a row after the index's trigger had run.
        return "the app broke its index".into();
    }
    let (now, now_links) = (case.read(), case.links());

    let is_revert = one_in(rng, 4);
    let tables: Vec<String> = match rng.below(if is_revert { 3 } else { 6 }) {
        0 => vec!["p".into()],
        1 => vec!["c".into()],
        2 => vec!["p".into(), "c".into()],
        _ => Vec::new(),
    };
    let only = (!is_revert && one_in(rng, 8))
        .then(|| case.history.rows(&format!("SELECT {}", case.schema.key(rng, 0))).remove(0).remove(0));
    let has_key = |pair: &Pair, change: &Change| {
        let (table, row) =
            (pair.new.as_ref().unwrap(), change.before.as_ref().or(change.after.as_ref()).unwrap());
        let key = table.key.first().map_or(Value::Integer(row.rowid), |at| row.values[*at].clone());
        only.as_ref() == Some(&key)
    };
    let selection = Selection { tables: &tables, rows: only.as_ref().map(|_| &has_key as _) };
    log.push(format!("-- revert: {is_revert}, states {range:?}, tables {tables:?}, key {only:?}"));
    let attempt = |force: bool| match is_revert {
        true => case
            .history
            .run(range, force, |db, policy| revert_tables(db, &tables, policy))
            .map(|report| (Vec::new(), report.notes)),
        false => case.history.undo_range(range, selection, force).map(|report| (report.tables, report.notes)),
    };
    let expected =
        [0, 1].map(|table| match tables.is_empty() || tables.iter().any(|name| name == TABLES[table]) {
            true if is_revert => (sorted(&case.states[from][table]), Vec::new()),
            true => case.predict(table, range, only.as_ref()),
            false => (sorted(&now[table]), Vec::new()),
        });
    let fires = !is_revert && (!tables.is_empty() || only.is_some());
    let is_known = |link: &Vec<Value>| earlier_links.contains(link) || now_links.contains(link);
    let was_orphan = |link: &Vec<Value>| is_known(&[&link[..TAG], &[Value::Null]].concat());

    let (undone, notes) = match attempt(false) {
        Ok(report) => report,
        Err(refusal) => {
            log.push(format!("-- {refusal}"));
            assert_eq!(case.read(), now);
            let has_duplicates =
                expected[0].0.iter().map(|row| &row[1]).collect::<BTreeSet<_>>().len() < expected[0].0.len();
            let is_entire_tail = later == 0 && !fires && !is_revert;
            match &refusal {
                // Rows that are updated in place can't swap unique values.
                RevertError::Conflict { .. } | RevertError::Object { .. } => assert!(has_duplicates || fires),
                RevertError::Check(FailedCheck::HalfMove { .. }) => {
                    assert!(only.is_some() || expected.iter().any(|(_, skipped)| !skipped.is_empty()));
                }
                RevertError::Check(FailedCheck::UndoneTwice { table, .. }) if table == "total" => {
                    assert!(only.is_some())
                }
                RevertError::Prevented { .. } | RevertError::Check(FailedCheck::UndoneTwice { .. }) => {
                    assert!(fires && case.schema.cascades)
                }
                RevertError::Check(FailedCheck::Renumbered(name)) => {
                    assert!((name == "total" || case.schema.keys[1] == Key::None) && later > 0);
                }
                RevertError::VirtualTableChanged(name) => assert!(name == "r" && later > 0),
                RevertError::Check(FailedCheck::Orphans { .. }) => {
                    assert!(!is_entire_tail);
                    attempt(true).unwrap();
                    assert!(case.links().iter().any(|link| link[TAG] == Value::Null && !is_known(link)));
                }
                RevertError::Check(FailedCheck::ReusedKey { .. }) => {
                    let was_vacated = |id| case.states[from..].iter().any(|state| !state[0].contains_key(id));
                    assert!(!is_entire_tail && case.states[from][0].keys().any(was_vacated));
                }
                _ => panic!("an unexpected refusal: {refusal}"),
            }
            return format!("{refusal:?}").split([' ', '(']).next().unwrap().to_owned();
        }
    };
    log.push(format!("-- {undone:?} {notes:?}"));
    assert!(case.is_intact());
    let result = case.read();
    let cascaded = notes.iter().any(|note| note.starts_with("Triggers delete rows of c"));
    assert!(!cascaded || fires && case.schema.cascades);
    for (table, (rows, skipped)) in expected.iter().enumerate().filter(|(table, _)| *table == 0 || !cascaded)
    {
        assert_eq!(sorted(&result[table]), *rows, "{}", TABLES[table]);
        let named = undone
            .iter()
            .filter(|undone| undone.table == TABLES[table])
            .flat_map(|undone| &undone.skipped_rows);
        let mut named: Vec<Value> = named.map(|(key, _)| key[0].clone()).collect();
        named.sort();
        assert_eq!(named, *skipped, "{}", TABLES[table]);
    }
    for link in case.links() {
        let is_adopted = link[TAG] != Value::Null && (was_orphan(&link) || case.has_replaced_parent());
        assert!(is_known(&link) || is_adopted, "{link:?} is a new orphan, or has another parent");
    }
    match (is_revert, expected.iter().any(|(_, skipped)| !skipped.is_empty())) {
        (true, _) => "reverted".into(),
        (false, true) => "undone, with skipped rows".into(),
        (false, false) => "undone".into(),
    }
}

#[test]
fn undo_and_revert_are_right_or_refused() {
    let number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let cases = number("QUIRE_UNDO_CASES").unwrap_or(DEFAULT_CASES);
    let first = seed() % 1_000_000 * 1_000_000;
    let mut outcomes = BTreeMap::<String, u64>::new();
    for case in number("UNDO_CASE").map_or(first..first + cases, |case| case..case + 1) {
        let mut log = Vec::new();
        let outcome =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(&mut Rng::new(case), &mut log)));
        *outcomes
            .entry(outcome.unwrap_or_else(|_| panic!("UNDO_CASE={case}\n{}", log.join("\n"))))
            .or_default() += 1;
    }
    println!("{outcomes:#?}");
    // A test in which everything is refused would prove nothing.
    let done: u64 = outcomes
        .iter()
        .filter(|(kind, _)| kind.starts_with("undone") || *kind == "reverted")
        .map(|(_, n)| n)
        .sum();
    assert!(number("UNDO_CASE").is_some() || done > cases / 2, "{outcomes:?}");
}
