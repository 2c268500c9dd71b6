//! Runs random transactions on stock SQLite, and reads all tables by SQL after each one. The changes derived from
//! the pages must match exactly, also between states several transactions apart. Corrupt pages must not cause a panic.
//!
//! `QUIRE_ROWS=long` runs 200 databases with 300 transactions each; `SEED=N` runs one of them.

use super::*;
use crate::schema;
use quire_raft::rng::Rng;
use rusqlite::Connection;
use std::collections::BTreeMap;
use std::path::Path;

/// Every added column has this default.
const DEFAULT: &str = "added";
/// The distance, in transactions, between the states of the additional comparisons.
const COMPARISON_INTERVAL: usize = 7;

/// A random SQL expression.
fn value(random: &mut Rng) -> String {
    match random.below(9) {
        0 => "NULL".into(),
        1 => (random.below(1000) as i64 - 500).to_string(),
        2 => (i64::MAX / (random.below(1 << 20) as i64 + 1)).to_string(),
        3 => format!("{}.25", random.below(100)),
        4 => format!("{}.0", random.below(100)),
        5 => format!("'téxt {}'", random.below(1000)),
        6 => format!("randomblob({})", random.below(100)),
        7 => format!("hex(randomblob({}))", random.below(500)),
        _ => format!("zeroblob({})", random.below(9000)),
    }
}

/// The pages of a state.
#[derive(Clone, Default)]
struct Image(Vec<Bytes>);

impl Pages for Image {
    fn count(&self) -> u32 {
        self.0.len() as u32
    }

    fn read(&self, page: u32) -> Result<Bytes, RowsError> {
        self.0.get(page as usize - 1).cloned().ok_or(RowsError::Corrupt(page))
    }
}

/// A database whose pages the test follows by reading its WAL.
struct WatchedDb {
    db: Connection,
    wal: std::path::PathBuf,
    page_size: usize,
    frames: usize,
    image: Image,
}

impl WatchedDb {
    /// The pages that have changed since the last call. With `all`, includes pages that were rewritten unchanged, which
    /// a node omits.
    fn commit(&mut self, all: bool) -> Option<Vec<u32>> {
        // The WAL exists only after the first write.
        let wal = std::fs::read(&self.wal).ok().filter(|wal| wal.len() > 32)?;
        let number = |at: usize| u32::from_be_bytes(wal[at..at + 4].try_into().unwrap());
        let (size, mut changed, mut written) = (24 + self.page_size, Vec::new(), BTreeMap::new());
        let frames = (wal.len() - 32) / size;
        for frame in self.frames..frames {
            let at = 32 + frame * size;
            if wal[at + 8..at + 16] != wal[16..24] {
                break;
            }
            written.insert(number(at), Bytes::copy_from_slice(&wal[at + 24..at + size]));
            let pages = number(at + 4) as usize;
            if pages > 0 {
                self.frames = frame + 1;
                self.image.0.resize(pages, Bytes::new());
                for (page, bytes) in std::mem::take(&mut written) {
                    let Some(stored) = self.image.0.get_mut(page as usize - 1) else { continue };
                    if all || *stored != bytes {
                        changed.push(page);
                    }
                    *stored = bytes;
                }
            }
        }
        (!changed.is_empty()).then_some(changed)
    }
}

type NamedValues = BTreeMap<String, Value>;
type Rows = BTreeMap<(Option<i64>, Vec<Value>), (i64, NamedValues)>;
type Tables = BTreeMap<String, Rows>;
/// For each table, the old and new version of each changed row, with its rowid.
type Differences = BTreeMap<String, Vec<(Option<(i64, NamedValues)>, Option<(i64, NamedValues)>)>>;

/// All rows of a table, by their keys.
fn read(db: &Connection, table: &str) -> Rows {
    let sql = "SELECT NOT wr FROM pragma_table_list WHERE schema = 'main' AND name = ?";
    let has_rowid: bool = db.query_row(sql, [table], |row| row.get(0)).unwrap();
    let mut keys = db.prepare("SELECT name FROM pragma_table_info(?) WHERE pk > 0 ORDER BY pk").unwrap();
    let keys: Vec<String> = keys.query_map([table], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    let rowid = if has_rowid { "rowid" } else { "0" };
    let mut select = db.prepare(&format!("SELECT {rowid}, * FROM \"{table}\"")).unwrap();
    let names: Vec<String> = select.column_names().skip(1).map(str::to_owned).collect();
    let rows = select.query_map([], |row| {
        let value = |n: usize| schema::value(row.get_ref(n + 1).unwrap());
        let values = names.iter().enumerate().map(|(n, name)| (name.clone(), value(n)));
        Ok((row.get::<_, i64>(0)?, values.collect::<NamedValues>()))
    });
    let by_key = |(rowid, values): (i64, NamedValues)| {
        let key: Vec<_> = keys.iter().map(|name| values[name].clone()).collect();
        let is_key = !key.is_empty() && !key.contains(&Value::Null);
        (if is_key { (None, key) } else { (Some(rowid), vec![]) }, (rowid, values))
    };
    rows.unwrap().map(|row| by_key(row.unwrap())).collect()
}

fn read_all(db: &Connection) -> Tables {
    let sql = "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%'";
    let mut names = db.prepare(sql).unwrap();
    let names: Vec<String> = names.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
    names.into_iter().map(|name| (name.clone(), read(db, &name))).collect()
}

fn expected(old: &Tables, new: &Tables) -> Differences {
    let mut all = Differences::new();
    for (name, rows) in new {
        let (nothing, mut changes) = (BTreeMap::new(), Vec::new());
        let before = old.get(name).unwrap_or(&nothing);
        for (key, was) in before {
            match rows.get(key) {
                None => changes.push((Some(was.clone()), None)),
                Some(is) => {
                    let default = Value::Text(DEFAULT.into());
                    if is.1.iter().any(|(name, value)| was.1.get(name).unwrap_or(&default) != value) {
                        changes.push((Some(was.clone()), Some(is.clone())));
                    }
                }
            }
        }
        let added = rows.iter().filter(|(key, _)| !before.contains_key(key));
        changes.extend(added.map(|(_, row)| (None, Some(row.clone()))));
        changes.sort();
        if !changes.is_empty() {
            all.insert(name.clone(), changes);
        }
    }
    all
}

/// The changes as derived from the pages.
fn found(
    comparison: &Comparison<'_>,
    pairs: &[Pair],
    parents: &mut Parents,
) -> Result<Differences, RowsError> {
    let mut all = Differences::new();
    for pair in pairs {
        let Some(new) = &pair.new else { continue };
        let old = pair.old.as_ref().unwrap_or(new);
        let named = |table: &Table, row: Row| {
            let names = table.columns.iter().map(|column| column.name.clone());
            (row.rowid, names.zip(row.values).collect::<NamedValues>())
        };
        let mut changes = Vec::new();
        comparison.rows(pair, parents, |change| {
            let before = change.before.map(|row| named(old, row));
            changes.push((before, change.after.map(|row| named(new, row))));
            Ok(ScanControl::Continue)
        })?;
        changes.sort();
        if !changes.is_empty() {
            all.insert(new.name.clone(), changes);
        }
    }
    Ok(all)
}

fn check(found: &Differences, expected: &Differences, context: &str) {
    for name in found.keys().chain(expected.keys()) {
        let of = |all: &Differences| all.get(name).cloned().unwrap_or_default();
        let (found, expected) = (of(found), of(expected));
        let missing = expected.iter().find(|change| !found.contains(change));
        let surplus = found.iter().find(|change| !expected.contains(change));
        let (count, expected_count) = (found.len(), expected.len());
        let samples = format!("missing {missing:?}, surplus {surplus:?}");
        assert!(
            found == expected,
            "{context}: {name}: {count} changes instead of {expected_count}: {samples:.800}"
        );
    }
}

fn statement(random: &mut Rng) -> String {
    let id = random.below(400);
    let (a, b, c) = (value(random), value(random), value(random));
    let (many, end) = (random.below(300), id + random.below(200));
    match random.below(30) {
        0..=3 => format!("INSERT OR REPLACE INTO a VALUES({id}, {a}, {b}, {c})"),
        4 => format!(
            "INSERT OR IGNORE INTO a SELECT value, {a}, value, hex(randomblob(value % 90)) FROM seq WHERE value BETWEEN {id} AND {end}"
        ),
        5 | 6 => format!("UPDATE a SET t = {a} WHERE id = {id}"),
        7 => format!("UPDATE OR REPLACE a SET id = id + {many} WHERE id BETWEEN {id} AND {id} + 3"),
        8 => format!("DELETE FROM a WHERE id BETWEEN {id} AND {end}"),
        9 => format!("UPDATE a SET b = zeroblob(length(b)) WHERE id % 7 = {id} % 7"),
        10 | 11 => format!("INSERT OR REPLACE INTO k VALUES('key {id}', {a}, {b})"),
        12 => format!("UPDATE OR IGNORE k SET id = id || 'x' WHERE id = 'key {id}'"),
        13 => format!("DELETE FROM k WHERE rowid % 5 = {id} % 5"),
        14 => format!("INSERT INTO k VALUES(NULL, {a}, {b})"),
        15..=17 => {
            let key = "k".repeat(id as usize % 120);
            format!("INSERT OR REPLACE INTO w(p, q, v, r) VALUES('{key}', {id}, {a}, {id})")
        }
        18 => format!(
            "INSERT OR IGNORE INTO w(p, q, v, r) SELECT value, value % 50, {a}, 0.5 FROM seq WHERE value BETWEEN {id} AND {end}"
        ),
        19 => format!("DELETE FROM w WHERE q BETWEEN {id} % 50 AND {id} % 50 + 5"),
        20 => format!("UPDATE w SET v = {a} WHERE q = {id} % 50"),
        21 | 22 => format!("INSERT INTO n VALUES({a}, {b})"),
        23 => format!("DELETE FROM n WHERE rowid % 3 = {id} % 3"),
        24 => format!(
            "INSERT INTO n SELECT value, randomblob(value % 200) FROM seq WHERE value BETWEEN 1 AND {many}"
        ),
        25 => format!("UPDATE n SET x = {a} WHERE rowid = {id} % 30"),
        26 => format!("INSERT INTO s(v) VALUES({id}), ({id}.5)"),
        27 if random.below(4) == 0 => format!("DELETE FROM {}", random.pick(&["a", "k", "w", "n", "s"])),
        28 if random.below(3) == 0 => {
            "SAVEPOINT s; DELETE FROM a; INSERT INTO n VALUES(1, randomblob(30000)); ROLLBACK TO s; RELEASE s"
                .into()
        }
        // Change one byte within a long value: SQLite then writes only that overflow page.
        29 => format!(
            "UPDATE a SET b = CAST(substr(b, 1, length(b) - {end} - 9) || x'{:02x}' || substr(b, length(b) - {end} - 7) AS BLOB) \
             WHERE rowid = (SELECT id FROM a WHERE typeof(b) = 'blob' AND length(b) > 700 AND id >= {many} LIMIT 1)",
            id % 100 + 1
        ),
        _ => format!("INSERT INTO a VALUES(NULL, {a}, {b}, {c})"),
    }
}

/// A random statement that changes the schema, or vacuums.
fn alteration(random: &mut Rng, number: usize, state: &Tables) -> String {
    let table = random.pick(&["k", "n"]);
    let other = state.keys().find(|name| name.starts_with('t'));
    match random.below(11) {
        0 => format!(
            "CREATE TABLE t{number}(x, y); INSERT INTO t{number} SELECT x, y FROM n; CREATE INDEX i{number} ON t{number}(x)"
        ),
        1 => format!("CREATE TABLE t{number} AS SELECT * FROM a"),
        2 => other.map_or_else(String::new, |table| format!("DROP TABLE {table}")),
        3 => format!(
            "ALTER TABLE {table} ADD COLUMN c{number} DEFAULT '{DEFAULT}'; UPDATE {table} SET c{number} = 1 WHERE rowid % 9 = 1"
        ),
        4 => {
            let column = state[table].values().next();
            let column = column.and_then(|row| row.1.keys().find(|name| name.starts_with('c')));
            column.map_or_else(String::new, |column| format!("ALTER TABLE {table} DROP COLUMN {column}"))
        }
        5 => other.map_or_else(String::new, |table| format!("ALTER TABLE {table} RENAME TO t{number}")),
        6 => "DROP INDEX IF EXISTS ai; CREATE INDEX ai ON a(r, t)".into(),
        7 | 8 => "VACUUM".into(),
        9 => format!("ALTER TABLE w ADD COLUMN c{number} DEFAULT '{DEFAULT}'"),
        _ => "PRAGMA incremental_vacuum(20)".into(),
    }
}

fn create(random: &mut Rng, path: &Path) -> WatchedDb {
    let db = Connection::open(path).unwrap();
    let page_size = random.pick(&[512, 512, 1024, 4096, 65536]);
    let (vacuum, secure) = (random.pick(&["NONE", "FULL", "INCREMENTAL"]), random.below(2));
    let encoding = random.pick(&["UTF-8", "UTF-8", "UTF-16le", "UTF-16be"]);
    let key = random.pick(&["q, p", "q DESC, p COLLATE NOCASE", "p COLLATE RTRIM, q"]);
    db.execute_batch(&format!(
        "PRAGMA page_size = {page_size}; PRAGMA auto_vacuum = {vacuum}; PRAGMA encoding = '{encoding}';
         PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0;
         PRAGMA secure_delete = {secure}; PRAGMA cache_size = 10; PRAGMA synchronous = OFF;
         CREATE TEMP TABLE seq(value INTEGER PRIMARY KEY);
         WITH RECURSIVE up(n) AS (VALUES(0) UNION ALL SELECT n + 1 FROM up WHERE n < 1000) INSERT INTO seq SELECT n FROM up;
         CREATE TABLE a(id INTEGER PRIMARY KEY, t TEXT, r REAL, b BLOB); CREATE INDEX ai ON a(t);
         CREATE TABLE k(id TEXT PRIMARY KEY, n INT, v);
         CREATE TABLE w(p TEXT, q INT, v BLOB, r REAL, g AS (q + 1) STORED, PRIMARY KEY({key})) WITHOUT ROWID;
         CREATE INDEX wi ON w(v);
         CREATE TABLE n(x, y);
         CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT, v REAL, FOREIGN KEY(v) REFERENCES a(id));
         CREATE TRIGGER at AFTER DELETE ON a WHEN old.id % 10 = 0 BEGIN INSERT INTO n VALUES('gone', old.id); END;
         INSERT INTO a SELECT value, value, value, zeroblob(value * 7) FROM seq WHERE value BETWEEN 1 AND 200;
         PRAGMA wal_checkpoint(TRUNCATE);"
    ))
    .unwrap();
    let file = std::fs::read(path).unwrap();
    let image = Image(file.chunks_exact(page_size).map(Bytes::copy_from_slice).collect());
    WatchedDb { db, wal: path.with_extension("db-wal"), page_size, frames: 0, image }
}

/// Runs random transactions on a database; returns how many there were, and how many rows they changed.
fn run(seed: u64, transactions: usize, directory: &Path) -> (usize, usize) {
    let mut random = Rng::new(seed);
    let mut watched = create(&mut random, &directory.join(format!("{seed}.db")));
    let (mut count, mut rows) = (0, 0);
    let mut state = (read_all(&watched.db), watched.image.clone());
    let mut earlier = state.clone();
    let side = Side::new(&state.1).unwrap();
    let mut tables = schema::tables(&side.schema().unwrap()).unwrap();
    let mut parents = Parents::build(&side, &tables).unwrap();
    for number in 0..transactions {
        let alteration =
            if random.below(25) == 0 { alteration(&mut random, number, &state.0) } else { "".into() };
        let run = |sql: &str| {
            watched.db.execute_batch(sql).unwrap_or_else(|error| panic!("seed {seed}: {error}: {sql}"));
        };
        if alteration.starts_with("VACUUM") || alteration.starts_with("PRAGMA") {
            run(&alteration);
        } else {
            run("BEGIN");
            run(&alteration);
            for _ in 0..=random.below(4) {
                // Some statements don't account for added columns. They fail, as an app's may.
                let _ = watched.db.execute_batch(&statement(&mut random));
            }
            run(if random.below(15) == 0 { "ROLLBACK" } else { "COMMIT" });
        }
        let now = read_all(&watched.db);
        let Some(changed) = watched.commit(seed.is_multiple_of(2)) else {
            assert_eq!(expected(&state.0, &now), Differences::new(), "nothing was written");
            continue;
        };
        let context = format!("seed {seed}, transaction {number}, {alteration:?}");
        let (old, new) = (Side::new(&state.1).unwrap(), Side::new(&watched.image).unwrap());
        let new_tables = match old.has_schema_of(&new).unwrap() {
            true => tables.clone(),
            false => schema::tables(&new.schema().unwrap()).unwrap(),
        };
        let of = TablesAt { side: &old, tables: &tables };
        let comparison = Comparison::new(of, &new, &changed, &mut parents).unwrap();
        let all = found(&comparison, &comparison.pairs(&tables, &new_tables).unwrap(), &mut parents);
        let all = all.unwrap_or_else(|error| panic!("{context}: {error}"));
        let mut was = state.0;
        if let Some((_, name)) = alteration.split_once(" RENAME TO ") {
            let old = alteration.split_whitespace().nth(2).unwrap();
            let rows = was.remove(old).unwrap();
            was.insert(name.to_owned(), rows);
        }
        check(&all, &expected(&was, &now), &context);
        (count, rows) = (count + 1, rows + all.values().map(Vec::len).sum::<usize>());
        state = (now, watched.image.clone());
        tables = new_tables;
        if number % COMPARISON_INTERVAL == 0 {
            check_distant_states(&earlier, &state, &context);
            earlier = state.clone();
        }
    }
    (count, rows)
}

/// Compares two states given only their changed pages, as `quire db diff` does.
fn differences(old: &Image, new: &Image, changed: Option<&[u32]>) -> Result<Differences, RowsError> {
    let (old, new) = (Side::new(old)?, Side::new(new)?);
    let (old_tables, new_tables) = (schema::tables(&old.schema()?)?, schema::tables(&new.schema()?)?);
    let by_name = |new: &Arc<Table>| {
        Pair::new(old_tables.iter().find(|old| old.name == new.name).cloned(), Some(new.clone()))
    };
    let pairs: Vec<Pair> = new_tables.iter().map(by_name).collect();
    let mut parents = Parents::build(&old, &old_tables)?;
    let comparison = match changed {
        Some(changed) => {
            let of = TablesAt { side: &old, tables: &old_tables };
            Comparison::new(of, &new, changed, &mut parents)?
        }
        None => Comparison::of_all(&old, &new),
    };
    found(&comparison, &pairs, &mut parents)
}

fn differing(old: &Image, new: &Image) -> Vec<u32> {
    let all = 0..old.0.len().max(new.0.len());
    all.filter(|page| old.0.get(*page) != new.0.get(*page)).map(|page| page as u32 + 1).collect()
}

/// Checks the differences between states that are several transactions apart.
fn check_distant_states(old: &(Tables, Image), new: &(Tables, Image), context: &str) {
    let expected = expected(&old.0, &new.0);
    let changed = differing(&old.1, &new.1);
    for changed in [Some(&changed[..]), None] {
        check(&differences(&old.1, &new.1, changed).unwrap(), &expected, context);
    }
}

/// SQLite counts schema changes, but a file may be replaced by another one with the same count.
#[test]
fn schemas_with_the_same_cookie_are_distinguished() {
    let directory = tempfile::tempdir().unwrap();
    let [one, same, other] = [("one", "a"), ("same", "a"), ("other", "b")].map(|(name, table)| {
        let path = directory.path().join(name);
        Connection::open(&path).unwrap().execute_batch(&format!("CREATE TABLE {table}(x)")).unwrap();
        Image(std::fs::read(&path).unwrap().chunks_exact(4096).map(Bytes::copy_from_slice).collect())
    });
    let one = Side::new(&one).unwrap();
    assert!(one.has_schema_of(&Side::new(&same).unwrap()).unwrap());
    assert!(!one.has_schema_of(&Side::new(&other).unwrap()).unwrap());
}

/// An update must stay an update, as undoing a deletion and an insertion instead can revive a deleted row.
#[test]
fn rows_are_paired_beyond_the_memory_limit() {
    let directory = tempfile::tempdir().unwrap();
    let mut watched = create(&mut Rng::new(3), &directory.path().join("a.db"));
    let fill = "INSERT INTO k SELECT 'key ' || value, value, 'x' FROM seq";
    watched.db.execute_batch(fill).unwrap();
    watched.commit(true);
    for change in [
        "UPDATE k SET v = zeroblob(600)",
        "DELETE FROM k WHERE n % 7 = 1; REPLACE INTO k SELECT id, n + n % 3, v FROM k WHERE n % 2",
        "UPDATE k SET id = id || 'x' WHERE n % 5 = 0; UPDATE k SET v = 1 WHERE n % 4 = 0",
        "UPDATE k SET v = 2 WHERE n % 2; DELETE FROM k WHERE n % 3 = 0",
    ] {
        let (was, old) = (read_all(&watched.db), watched.image.clone());
        watched.db.execute_batch(change).unwrap();
        let changed = watched.commit(true).unwrap();
        let (old, new) = (Side::new(&old).unwrap(), Side::new(&watched.image).unwrap());
        let tables = schema::tables(&old.schema().unwrap()).unwrap();
        let mut parents = Parents::build(&old, &tables).unwrap();
        let of = TablesAt { side: &old, tables: &tables };
        let mut comparison = Comparison::new(of, &new, &changed, &mut parents).unwrap();
        comparison.max_pairing_bytes = 5000;
        let all = found(&comparison, &comparison.pairs(&tables, &tables).unwrap(), &mut parents).unwrap();
        check(&all, &expected(&was, &read_all(&watched.db)), change);
    }
}

/// A disk or an archive may return corrupt pages.
#[test]
fn corrupt_pages_are_an_error_at_worst() {
    let directory = tempfile::tempdir().unwrap();
    let mut random = Rng::new(12);
    let mut watched = create(&mut random, &directory.path().join("a.db"));
    let old = watched.image.clone();
    for _ in 0..40 {
        let _ = watched.db.execute_batch(&statement(&mut random));
    }
    watched.commit(true);
    let new = watched.image;
    let changed = differing(&old, &new);
    let mut errors = 0;
    for _ in 0..300 {
        let mut images = [old.clone(), new.clone()];
        for _ in 0..=random.below(3) {
            let image = &mut images[random.below(2) as usize];
            let pages = image.0.len() as u64;
            let other = image.0[random.below(pages) as usize].clone();
            let page = &mut image.0[random.below(pages) as usize];
            let mut bytes = page.to_vec();
            let at = random.below(bytes.len() as u64) as usize;
            match random.below(4) {
                0 => bytes = other.to_vec(),
                1 => bytes[at] = random.below(256) as u8,
                2 => bytes[at % 12] = random.below(256) as u8,
                _ => bytes[at / 4 * 4..][..4].copy_from_slice(&(random.below(pages) as u32).to_be_bytes()),
            }
            *page = bytes.into();
        }
        for changed in [Some(&changed[..]), None] {
            errors += usize::from(differences(&images[0], &images[1], changed).is_err());
        }
    }
    assert!(errors > 10, "{errors} errors");
}

#[test]
fn pages_show_which_rows_a_transaction_has_changed() {
    let long = |name| std::env::var(name).is_ok_and(|value| !matches!(value.as_str(), "" | "0"));
    let seeds = match std::env::var("SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) if long("QUIRE_LONG") || long("QUIRE_ROWS") => (1..=200).collect(),
        Err(_) => vec![1, 2, 3],
    };
    let transactions = if seeds.len() == 3 { 60 } else { 300 };
    let directory = tempfile::tempdir().unwrap();
    let (mut all, mut rows) = (0, 0);
    for seed in seeds {
        let (count, changed) = run(seed, transactions, directory.path());
        (all, rows) = (all + count, rows + changed);
    }
    println!("{all} transactions, {rows} rows");
}
