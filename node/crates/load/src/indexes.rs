//! Reads the entries of an index in their stored order, and compares that order with the node's collations.
//!
//! A database records only the names of its collations. Extensions such as sqlean and ICU replace `NOCASE` in the
//! process that loads them, so an index that is intact for its app may be out of order for the node.

use crate::imposter::create_imposter;
use quire_node_rowdiff::Value;
use quire_node_rowdiff::schema::{value, value_ref};
use quire_node_util::keywords::identifier;
use rusqlite::{Connection, Result, Row, params_from_iter};

/// An index, or the b-tree of a `WITHOUT ROWID` table.
#[derive(Clone, Debug)]
pub struct StoredIndex {
    schema: &'static str,
    root: u32,
    /// The name of its table.
    pub table: String,
    /// Its own name.
    pub name: String,
    /// Empty for the index of a constraint.
    pub sql: String,
    /// Whether this is a `WITHOUT ROWID` table.
    pub is_table: bool,
    /// Whether it is the table's primary key.
    pub is_primary_key: bool,
    is_unique: bool,
    /// The fields that determine the order: the key, and then those that identify the row.
    pub fields: Vec<IndexField>,
}

/// A part of an index's entries.
#[derive(Clone, Debug)]
pub struct IndexField {
    /// The table's column; `None` for an expression or the rowid.
    pub column: Option<String>,
    /// Whether it is part of the key, rather than identifying the row.
    pub is_key: bool,
    collation: String,
    is_descending: bool,
}

impl IndexField {
    fn has_collation(&self, name: &str) -> bool {
        self.collation.eq_ignore_ascii_case(name)
    }
}

impl StoredIndex {
    /// The indexes of one table, or of all tables.
    pub fn list(db: &Connection, schema: &'static str, table: Option<&str>) -> Result<Vec<StoredIndex>> {
        let mut select = db.prepare(&format!(
            "SELECT coalesce(s.rootpage, t.rootpage) AS root, t.name AS tbl, i.name AS idx, s.sql, \
                 s.name IS NULL AS is_table, i.origin, i.\"unique\", f.seqno, f.name, f.key, f.coll, f.\"desc\" \
             FROM {schema}.sqlite_schema AS t CROSS JOIN pragma_index_list(t.name, ?1) AS i \
                 LEFT JOIN {schema}.sqlite_schema AS s ON s.type = 'index' AND s.name = i.name \
                 CROSS JOIN pragma_index_xinfo(i.name, ?1) AS f \
             WHERE t.type = 'table' AND t.rootpage > 0 AND (?2 IS NULL OR t.name = ?2 COLLATE NOCASE) \
                 AND (f.key OR s.name IS NOT NULL) \
             ORDER BY root, f.seqno"
        ))?;
        let (mut rows, mut all) = (select.query((schema, table))?, Vec::<StoredIndex>::new());
        while let Some(row) = rows.next()? {
            let field = IndexField {
                column: text(row, "name")?,
                is_key: row.get("key")?,
                collation: text(row, "coll")?.unwrap_or_default(),
                is_descending: row.get("desc")?,
            };
            let root = row.get("root")?;
            match all.last_mut() {
                Some(index) if index.root == root => index.fields.push(field),
                _ => all.push(StoredIndex {
                    schema,
                    root,
                    table: text(row, "tbl")?.unwrap_or_default(),
                    name: text(row, "idx")?.unwrap_or_default(),
                    sql: text(row, "sql")?.unwrap_or_default(),
                    is_table: row.get("is_table")?,
                    is_primary_key: row.get::<_, String>("origin")? == "pk",
                    is_unique: row.get("unique")?,
                    fields: vec![field],
                }),
            }
        }
        Ok(all)
    }

    /// Names the index in a message.
    /// Names it in a message.
    pub fn describe(&self) -> String {
        match self.is_primary_key {
            true => format!("the primary key of {}", self.table),
            false => format!("the index {} of {}", self.name, self.table),
        }
    }

    /// Whether the order depends on a collation other than `BINARY`.
    pub fn is_collated(&self) -> bool {
        self.fields.iter().any(|field| !field.has_collation("BINARY"))
    }

    /// Visits the entries in their stored order, which needs none of the index's collations and functions. Stops and
    /// returns false as soon as `visit` does.
    pub fn all(&self, db: &Connection, mut visit: impl FnMut(Vec<Value>) -> Result<bool>) -> Result<bool> {
        let imposter = create_imposter(db, self.schema, self.root, self.fields.len())?;
        let mut select = db.prepare(&format!("SELECT * FROM {}.{imposter}", self.schema))?;
        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let entry = (0..self.fields.len()).map(|at| row.get_ref(at).map(value)).collect::<Result<_>>()?;
            if !visit(entry)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Like [`Self::all`], for each pair of adjacent entries.
    pub fn all_adjacent(
        &self,
        db: &Connection,
        mut visit: impl FnMut(&[Value], &[Value]) -> Result<bool>,
    ) -> Result<bool> {
        let mut previous: Option<Vec<Value>> = None;
        self.all(db, |entry| {
            let result = previous.as_ref().map_or(Ok(true), |previous| visit(previous, &entry));
            previous = Some(entry);
            result
        })
    }

    /// Whether the entries are in the order of the node's collations, and unique if they must be.
    pub fn is_sorted(&self, db: &Connection) -> Result<bool> {
        self.is_sorted_except(db, |_, _| false)
    }

    /// Like [`Self::is_sorted`], but accepts any order of [ambiguous](Self::is_ambiguous) entries.
    pub fn is_sorted_where_unambiguous(&self, db: &Connection) -> Result<bool> {
        self.is_sorted_except(db, |first, second| self.is_ambiguous(first, second))
    }

    fn is_sorted_except(
        &self,
        db: &Connection,
        is_exempt: impl Fn(&[Value], &[Value]) -> bool,
    ) -> Result<bool> {
        let mut compare = db.prepare(&self.comparison())?;
        self.all_adjacent(db, |first, second| {
            let parameters = params_from_iter(first.iter().chain(second).map(value_ref));
            Ok(compare.query_row(parameters, |row| row.get(0))? || is_exempt(first, second))
        })
    }

    /// A query that takes the fields of two entries, and returns whether the first may precede the second.
    fn comparison(&self) -> String {
        let (mut cases, width) = (String::new(), self.fields.len());
        let key_width = self.fields.iter().filter(|field| field.is_key).count();
        for (n, field) in (1..).zip(&self.fields) {
            let (low, high) = if field.is_descending { (n + width, n) } else { (n, n + width) };
            let high = format!("?{high} COLLATE {}", identifier(&field.collation));
            cases += &format!(" WHEN ?{low} IS NOT {high} THEN coalesce(?{low} < {high}, ?{low} IS NULL)");
            if self.is_unique && n == key_width {
                let terms: Vec<String> = (1..=key_width).map(|n| format!("?{n} IS NOT NULL")).collect();
                cases += &format!(" WHEN {} THEN 0", terms.join(" AND "));
            }
        }
        format!("SELECT CASE{cases} ELSE 0 END")
    }

    /// Whether another implementation of the collations may order these entries differently. Replacements of `NOCASE`
    /// extend it to other scripts, and may move punctuation; they keep the order of ASCII letters and digits.
    pub fn is_ambiguous(&self, first: &[Value], second: &[Value]) -> bool {
        for (field, pair) in self.fields.iter().zip(first.iter().zip(second)) {
            match pair {
                (first, second) if first == second => {}
                (Value::Text(first), Value::Text(second)) if field.has_collation("NOCASE") => {
                    match first.iter().zip(second).find(|(a, b)| !a.eq_ignore_ascii_case(b)) {
                        Some((a, b)) => return !a.is_ascii_alphanumeric() || !b.is_ascii_alphanumeric(),
                        None if first.len() != second.len() => return false,
                        None => {}
                    }
                }
                (Value::Text(_), Value::Text(_)) => return !field.has_collation("BINARY"),
                _ => return false,
            }
        }
        false
    }
}

/// A schema's text need not be valid UTF-8.
fn text(row: &Row<'_>, column: &str) -> Result<Option<String>> {
    Ok(row.get_ref(column)?.as_bytes_or_null()?.map(|bytes| String::from_utf8_lossy(bytes).into_owned()))
}

/// Describes an index that a `VACUUM` on the node would corrupt. It rebuilds all indexes that aren't `BINARY`.
pub fn reordered_by_vacuum(db: &Connection) -> Result<Option<String>> {
    let _snapshot = db.unchecked_transaction()?;
    for index in StoredIndex::list(db, "main", None)?.iter().filter(|index| index.is_collated()) {
        if !index.is_sorted(db)? {
            return Ok(Some(index.describe()));
        }
    }
    Ok(None)
}

/// The first finding of `PRAGMA quick_check`, unless the app's collations explain it.
pub(crate) fn quick_check(db: &Connection) -> Result<Option<String>> {
    // SQLite's findings have no codes.
    const KEY_ORDER: &str = "row not in PRIMARY KEY order for ";
    // Try a limit of one finding first, as SQLite collects all faults of b-trees in memory. It reports those first.
    let first: String = db.query_row("PRAGMA quick_check(1)", [], |row| row.get(0))?;
    if !first.starts_with(KEY_ORDER) {
        return Ok((first != "ok").then_some(first));
    }
    let mut explained = Vec::new();
    for index in StoredIndex::list(db, "main", None)? {
        if index.is_table && index.is_collated() && index.is_sorted_where_unambiguous(db)? {
            explained.push(format!("{KEY_ORDER}{}", index.table));
        }
    }
    let mut check = db.prepare(&format!("PRAGMA quick_check({})", i32::MAX))?;
    for finding in check.query_map([], |row| row.get(0))? {
        let finding = finding?;
        if !explained.contains(&finding) {
            return Ok(Some(finding));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replaces `NOCASE` as sqlean does.
    fn use_unicode_nocase(db: &Connection) {
        db.create_collation("NOCASE", |a, b| a.to_lowercase().cmp(&b.to_lowercase())).unwrap();
    }

    /// A database that an app with its own `NOCASE` has written, as the node sees it after `damage` has replaced some
    /// bytes.
    fn written_by_app(sql: &str, damage: Option<(&str, &str)>) -> (tempfile::TempDir, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let app = Connection::open(&path).unwrap();
        use_unicode_nocase(&app);
        app.execute_batch(sql).unwrap();
        if let Some((old, new)) = damage {
            let mut bytes = std::fs::read(&path).unwrap();
            let at = bytes.windows(old.len()).position(|window| window == old.as_bytes()).unwrap();
            bytes[at..at + new.len()].copy_from_slice(new.as_bytes());
            std::fs::write(&path, bytes).unwrap();
        }
        (dir, Connection::open(path).unwrap())
    }

    const WORDS: &str = "CREATE TABLE words(k TEXT COLLATE NOCASE, n, v, PRIMARY KEY (k DESC, n)) WITHOUT ROWID;
        INSERT INTO words VALUES ('éa', 1, NULL), ('Éb', 1, 0), ('ÉA', 2, 0), ('apple', 1, 0), ('berry', 1, 0),
            ('cherry', 'n1', 0), ('cherry', 'n2', 0)";

    #[test]
    fn keys_in_the_order_of_the_apps_collation_are_not_corrupt() {
        let (_dir, db) = written_by_app(WORDS, None);
        assert_ne!(db.query_row("PRAGMA quick_check", [], |row| row.get(0)), Ok("ok".to_owned()));
        assert_eq!(quick_check(&db), Ok(None));
    }

    #[test]
    fn the_apps_collation_hides_no_corruption() {
        let sql = format!(
            "{WORDS}; CREATE TABLE exact(k PRIMARY KEY) WITHOUT ROWID; INSERT INTO exact VALUES ('ö1'), ('ö2')"
        );
        for (damage, finding) in [
            (("apple", "zpple"), "order for words"),
            (("apple", "BERRY"), "order for words"),
            (("n1", "n3"), "order for words"),
            (("ö1", "ü1"), "order for exact"),
            (("k TEXT COLLATE NOCASE, n, v,", "k COLLATE NOCASE,n,v TEXT,  "), "NUMERIC value in words.v"),
        ] {
            let found = quick_check(&written_by_app(&sql, Some(damage)).1).unwrap();
            assert!(found.as_ref().is_some_and(|found| found.contains(finding)), "{damage:?}: {found:?}");
        }
    }

    #[test]
    fn a_vacuum_is_safe_only_if_the_node_sorts_as_the_app_does() {
        let table = "CREATE TABLE t(a TEXT COLLATE NOCASE UNIQUE, b); CREATE INDEX i ON t(b DESC, a DESC);
            INSERT INTO t VALUES (NULL, NULL), (NULL, 1), ('a', 1.5), ('B', 1.5), (x'00', 'x'), ('éa', NULL)";
        assert_eq!(reordered_by_vacuum(&written_by_app(table, None).1), Ok(None));
        let (_dir, db) = written_by_app(&format!("{table}, ('Éb', 7)"), None);
        assert_eq!(reordered_by_vacuum(&db), Ok(Some("the index sqlite_autoindex_t_1 of t".into())));
        use_unicode_nocase(&db);
        assert_eq!(reordered_by_vacuum(&db), Ok(None));
    }
}
