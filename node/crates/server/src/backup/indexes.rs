//! Reads the entries of an index in their stored order, and compares that order with the node's collations.
//!
//! A database records only the names of its collations. Extensions such as sqlean and ICU replace `NOCASE` in the
//! process that loads them, so an index that is intact for its app may be out of order for the node.

use crate::sql::ffi::create_imposter;
use crate::sql::keywords::identifier;
use quire_node_rowdiff::Value;
use quire_node_rowdiff::schema::{value, value_ref};
use rusqlite::{Connection, Result, Row, params_from_iter};

/// An index, or the b-tree of a `WITHOUT ROWID` table.
#[derive(Clone, Debug)]
pub(super) struct StoredIndex {
    schema: &'static str,
    root: u32,
    pub(super) table: String,
    pub(super) name: String,
    /// Empty for the index of a constraint.
    pub(super) sql: String,
    /// Whether this is a `WITHOUT ROWID` table.
    pub(super) is_table: bool,
    pub(super) is_primary_key: bool,
    is_unique: bool,
    /// The fields that determine the order: the key, and then those that identify the row.
    pub(super) fields: Vec<IndexField>,
}

#[derive(Clone, Debug)]
pub(super) struct IndexField {
    /// The table's column; `None` for an expression or the rowid.
    pub(super) column: Option<String>,
    pub(super) is_key: bool,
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
    pub(super) fn list(
        db: &Connection,
        schema: &'static str,
        table: Option<&str>,
    ) -> Result<Vec<StoredIndex>> {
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
    pub(super) fn describe(&self) -> String {
        match self.is_primary_key {
            true => format!("the primary key of {}", self.table),
            false => format!("the index {} of {}", self.name, self.table),
        }
    }

    /// Whether the order depends on a collation other than `BINARY`.
    pub(super) fn is_collated(&self) -> bool {
        self.fields.iter().any(|field| !field.has_collation("BINARY"))
    }

    /// Visits the entries in their stored order, which needs none of the index's collations and functions. Stops and
    /// returns false as soon as `visit` does.
    pub(super) fn all(
        &self,
        db: &Connection,
        mut visit: impl FnMut(Vec<Value>) -> Result<bool>,
    ) -> Result<bool> {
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
    pub(super) fn all_adjacent(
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
    pub(super) fn is_sorted(&self, db: &Connection) -> Result<bool> {
        self.is_sorted_except(db, |_, _| false)
    }

    /// Like [`Self::is_sorted`], but accepts any order of [ambiguous](Self::is_ambiguous) entries.
    pub(super) fn is_sorted_where_unambiguous(&self, db: &Connection) -> Result<bool> {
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
    pub(super) fn is_ambiguous(&self, first: &[Value], second: &[Value]) -> bool {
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

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Replaces `NOCASE` as sqlean does.
    pub(in crate::backup) fn use_unicode_nocase(db: &Connection) {
        db.create_collation("NOCASE", |a, b| a.to_lowercase().cmp(&b.to_lowercase())).unwrap();
    }
}
