//! Random schemas and transactions. Names come from small sets, so that they pass from one table or column to
//! another. Statements that SQLite rejects are skipped, as an app's may be.

use super::Followed;
use proptest::collection::vec;
use proptest::prelude::*;
use quire_raft::rng::Rng;
use rusqlite::Connection;

const TABLES: [&str; 5] = ["a", "a", "b", "c", "A"];
const COLUMNS: [&str; 6] = ["p", "q", "r", "s", "t", "P"];
const TYPES: [&str; 7] = ["", "INTEGER", "INT", "TEXT", "REAL", "BLOB", "ANY"];
const COLLATIONS: [&str; 6] = ["", "", "", "COLLATE NOCASE", "COLLATE RTRIM", "COLLATE own"];

struct Generator<'a> {
    db: &'a Connection,
    random: Rng,
    is_utf8: bool,
}

impl Generator<'_> {
    fn value(&mut self) -> String {
        let few = [
            "NULL", "NULL", "1.0", "2.5", "'1'", "'k'", "'K'", "'k '", "'aGk='", "x'6869'", "9e999", "'é\"'",
        ];
        match self.random.below(10) {
            0..=3 => self.random.pick(&few).into(),
            4 if self.is_utf8 => "CAST(x'61ff' AS TEXT)".into(),
            5 => format!("'{}'", "long".repeat(self.random.below(200) as usize)),
            _ => self.random.below(12).to_string(),
        }
    }

    fn column(&mut self, name: &str) -> String {
        let default =
            if self.random.below(2) == 0 { format!("DEFAULT ({})", self.value()) } else { String::new() };
        format!("{name} {} {} {default}", self.random.pick(&TYPES), self.random.pick(&COLLATIONS))
    }

    fn create(&mut self, table: &str, names: &[String]) -> String {
        let mut items: Vec<String> = names.iter().map(|name| self.column(name)).collect();
        let mut options = Vec::new();
        match self.random.below(4) {
            0 => {}
            1 => {
                items[0] = format!("{} INTEGER PRIMARY KEY {}", names[0], self.random.pick(&["", "", "DESC"]))
            }
            _ => {
                let key = (0..=self.random.below(3)).map(|_| {
                    let name = &names[self.random.below(names.len() as u64) as usize];
                    format!("{name} {} {}", self.random.pick(&COLLATIONS), self.random.pick(&["", "DESC"]))
                });
                items.push(format!("PRIMARY KEY({})", key.collect::<Vec<_>>().join(", ")));
                options.extend((self.random.below(2) == 0).then_some("WITHOUT ROWID "));
            }
        }
        if self.random.below(4) == 0 {
            let (kind, how) = (self.random.pick(&["ANY", "REAL"]), self.random.pick(&["STORED", "VIRTUAL"]));
            let at = self.random.below(names.len() as u64) as usize;
            items.insert(at, format!("g {kind} AS (length({})) {how}", names[0]));
        }
        options.extend((self.random.below(8) == 0).then_some("STRICT"));
        format!("CREATE TABLE {table}({}) {}", items.join(", "), options.join(", "))
    }

    fn insert(&mut self, table: &str, names: &[String]) -> String {
        let mut row = || format!("({})", names.iter().map(|_| self.value()).collect::<Vec<_>>().join(", "));
        let rows = [(); 5].map(|()| row()).join(", ");
        format!(
            "INSERT OR {} INTO {table}({}) VALUES {rows}",
            self.random.pick(&["IGNORE", "REPLACE"]),
            names.join(", ")
        )
    }

    fn statements(&mut self) -> Vec<String> {
        let (table, other) = (self.random.pick(&TABLES), self.random.pick(&TABLES));
        let mut find = self.db.prepare_cached("SELECT name FROM pragma_table_info(?)").unwrap();
        let mut names: Vec<String> =
            find.query_map([table], |row| row.get(0)).unwrap().map(Result::unwrap).collect();
        if names.is_empty() {
            names = COLUMNS[..=self.random.below(4) as usize].iter().map(|name| name.to_string()).collect();
            return vec![self.create(table, &names), self.insert(table, &names)];
        }
        let at = self.random.below(names.len() as u64) as usize;
        let (column, name, value) = (names[at].clone(), self.random.pick(&COLUMNS), self.value());
        let some = format!("WHERE coalesce(unicode({}), 0) % 3 = {}", names[0], self.random.below(3));
        vec![match self.random.below(20) {
            0..=2 => self.insert(table, &names),
            3 | 4 => format!("UPDATE OR REPLACE {table} SET {column} = {value} {some}"),
            5 => format!("DELETE FROM {table} {some}"),
            6 => format!("REPLACE INTO {table}({0}) SELECT {0} FROM {table} {some}", names.join(", ")),
            7..=9 => format!("ALTER TABLE {table} RENAME TO {other}"),
            10 | 11 => format!("ALTER TABLE {table} RENAME {column} TO {name}"),
            12 | 13 => format!("ALTER TABLE {table} ADD {}", self.column(name)),
            14 | 15 => format!("ALTER TABLE {table} DROP {column}"),
            16 => format!("DROP TABLE {table}"),
            17 => format!("CREATE INDEX i{} ON {table}({column})", self.random.below(3)),
            _ => {
                let source = names.join(", ");
                match self.random.below(4) {
                    0 => names[at] = name.into(),
                    1 => names.swap(0, at),
                    _ => {}
                }
                return vec![
                    "DROP TABLE IF EXISTS new".into(),
                    self.create("new", &names),
                    format!("INSERT OR IGNORE INTO new({}) SELECT {source} FROM {table}", names.join(", ")),
                    format!("DROP TABLE {table}"),
                    format!("ALTER TABLE new RENAME TO {table}"),
                ];
            }
        }]
    }
}

fn config() -> ProptestConfig {
    let config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    if std::env::var_os("PROPTEST_CASES").is_some() {
        config
    } else {
        ProptestConfig { cases: 100, ..config }
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn readers_end_up_with_the_database(
        encoding in prop::sample::select(&["UTF-8", "UTF-8", "UTF-16le", "UTF-16be"][..]),
        auto_vacuum in 0..3,
        transactions in vec((0..8, vec(any::<u64>().no_shrink(), 1..6)), 2..7),
    ) {
        let mut followed = Followed::new(&format!("PRAGMA encoding = '{encoding}'; PRAGMA auto_vacuum = {auto_vacuum}"));
        for (mode, seeds) in transactions {
            for seed in seeds {
                let mut generator = Generator { db: &followed.db, random: Rng::new(seed), is_utf8: encoding == "UTF-8" };
                for sql in generator.statements() {
                    if followed.db.execute_batch(&sql).is_err() {
                        break;
                    }
                    // Each statement is a transaction.
                    if mode == 7 {
                        followed.check();
                    }
                }
            }
            followed.check();
            if mode == 6 && followed.db.execute_batch("VACUUM").is_ok() {
                followed.check();
            }
        }
    }
}
