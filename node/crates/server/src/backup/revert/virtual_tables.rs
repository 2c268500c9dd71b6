//! Virtual tables, and the shadow tables in which they keep their data.
//!
//! Shadow tables must stay consistent with each other. They are undone row by row only if none has changed since the
//! undone commits. Otherwise a full-text index is rebuilt from its content, and for any other virtual table the undo is
//! refused.

use super::catalog::{self, SchemaObject, TableNames, hash, is_sql_error, values};
use super::triggers::Usage;
use super::{MAIN, UNTIL};
use crate::sql::words::{Word, words};
use quire_node_util::extensions;
use quire_node_util::keywords::identifier;
use rusqlite::{Connection, ErrorCode, Result};

/// Where a full-text index gets its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// From its shadow table `NAME_content`.
    Own,
    /// From this table or view; `None` if its name contains quotes.
    External(Option<String>),
    /// The table is contentless, or isn't a full-text index, so it can't be rebuilt.
    None,
}

#[derive(Clone, Debug)]
pub(super) struct VirtualTable {
    pub(super) name: String,
    pub(super) content: Content,
    is_fts5: bool,
    shadows: TableNames,
}

impl VirtualTable {
    pub(super) fn list(db: &Connection, schema: &str) -> Result<Vec<VirtualTable>> {
        let objects = catalog::objects(db, schema)?;
        let mut all = Vec::new();
        for object in objects.iter().filter(|object| object.is_virtual) {
            let (module, content) = parse(&String::from_utf8_lossy(&object.sql));
            let shadows = find_shadows(db, schema, &objects, object, &module, &content)?;
            all.push(VirtualTable { name: object.name.clone(), content, is_fts5: module == "fts5", shadows });
        }
        Ok(all)
    }

    pub(super) fn is_external(&self) -> bool {
        matches!(self.content, Content::External(_))
    }

    /// Whether triggers may write this table, and no later check can detect that it is stale.
    pub(super) fn is_written(&self, usage: &Usage) -> bool {
        let has_data = self.shadows.iter().next().is_some();
        !self.is_external()
            && (usage.written_by_triggers.contains(&self.name) || usage.error.is_some() && has_data)
    }

    pub(super) fn owns(&self, table: &str) -> bool {
        self.shadows.contains(table)
    }

    /// Whether a rebuild reads this shadow table instead of replacing it.
    pub(super) fn is_own_content(&self, table: &str) -> bool {
        self.content == Content::Own && table.eq_ignore_ascii_case(&format!("{}_content", self.name))
    }

    /// Whether this table is a full-text index of any of these tables.
    pub(super) fn indexes(&self, db: &mut Connection, tables: &TableNames) -> Result<bool> {
        match &self.content {
            Content::External(Some(content)) => {
                let Usage { read, error, .. } = Usage::of_reading(db, content)?;
                Ok(tables.contains(content)
                    || error.is_some()
                    || read.iter().any(|table| tables.contains(table)))
            }
            Content::External(None) => Ok(true),
            Content::Own | Content::None => Ok(false),
        }
    }

    /// Whether the table's definition and shadow tables are unchanged since the end of the undone range.
    pub(super) fn is_unchanged(&self, db: &Connection) -> Result<bool> {
        let [until, now] = [catalog::objects(db, UNTIL)?, catalog::objects(db, MAIN)?];
        let is_same = |name: &str| catalog::relation(&until, name) == catalog::relation(&now, name);
        if !is_same(&self.name) || !self.shadows.iter().all(is_same) {
            return Ok(false);
        }
        for table in self.shadows.iter().map(identifier) {
            let select = |schema: &str| db.prepare(&format!("SELECT * FROM {schema}.{table}"));
            let (mut then, mut now) = (select(UNTIL)?, select(MAIN)?);
            let width = now.column_count();
            let read = |row: &rusqlite::Row<'_>| values(row, 0..width);
            let (mut then, mut now) = (then.query_map([], read)?, now.query_map([], read)?);
            loop {
                match (then.next().transpose()?, now.next().transpose()?) {
                    (None, None) => break,
                    (then, now) if then != now => return Ok(false),
                    _ => {}
                }
            }
        }
        Ok(true)
    }

    /// A hash of the rows of all shadow tables.
    pub(super) fn digest(&self, db: &Connection, schema: &str) -> Result<u64> {
        let mut digest = 0;
        for table in self.shadows.iter().map(identifier) {
            let mut select = db.prepare(&format!("SELECT * FROM {schema}.{table}"))?;
            let width = select.column_count();
            for row in select.query_map([], |row| values(row, 0..width))? {
                digest = hash((digest, row?));
            }
        }
        Ok(digest)
    }

    /// Whether a full-text index has exactly the rows of its content. Returns false if that can't be checked.
    pub(super) fn matches_content(&self, db: &Connection) -> Result<bool> {
        let name = identifier(&self.name);
        // FTS5 checks an external content table only if `rank` is 1.
        let (column, rank) = if self.is_fts5 { (", rank", ", 1") } else { ("", "") };
        db.execute_batch("SAVEPOINT integrity_check")?;
        let checked = db.execute_batch(&format!(
            "INSERT INTO {MAIN}.{name}({name}{column}) VALUES ('integrity-check'{rank})"
        ));
        let matches = match checked {
            Ok(()) => true,
            Err(error)
                if is_sql_error(&error) || error.sqlite_error_code() == Some(ErrorCode::DatabaseCorrupt) =>
            {
                false
            }
            Err(error) => return Err(error),
        };
        // The rollback clears the module's cache of its shadow tables, which the caller may be about to change.
        db.execute_batch("ROLLBACK TO integrity_check; RELEASE integrity_check")?;
        Ok(matches)
    }

    /// Rebuilds a full-text index, and returns a note that says so.
    pub(super) fn rebuild(&self, db: &Connection) -> Result<String> {
        let name = identifier(&self.name);
        db.execute_batch(&format!("INSERT INTO {MAIN}.{name}({name}) VALUES ('rebuild')"))?;
        Ok(format!("The full-text index {} is rebuilt.", self.name))
    }
}

/// The shadow tables of `owner`, among a schema's objects.
fn find_shadows(
    db: &Connection,
    schema: &str,
    objects: &[SchemaObject],
    owner: &SchemaObject,
    module: &str,
    content: &Content,
) -> Result<TableNames> {
    let prefix = format!("{}_", owner.name.to_ascii_lowercase());
    let suffix = |name: &str| name.to_ascii_lowercase().strip_prefix(&prefix).map(str::to_owned);
    let tables = objects.iter().filter(|object| object.kind == "table" && !object.is_virtual);
    let mut found = Vec::from_iter(tables.filter_map(|it| Some((it.name.as_str(), suffix(&it.name)?))));
    if let Some(known) = builtin_suffixes(module) {
        let is_external = |suffix: &str| suffix == "content" && matches!(content, Content::External(_));
        found.retain(|(_, suffix)| known.contains(&suffix.as_str()) && !is_external(suffix));
    } else if !found.is_empty()
        // Otherwise only the app has this module, and any table with the prefix may be one of its shadow tables.
        && let Ok(created) = created_tables(owner)
    {
        let declared = declared_shadows(db, schema)?;
        // SQLite takes the part before the last underscore for the owner's name.
        let is_declared = |name, suffix: &str| declared.contains(name) && !suffix.contains('_');
        found.retain(|(name, suffix)| created.contains(name) || is_declared(name, suffix));
    }
    Ok(found.into_iter().map(|(name, _)| name).collect())
}

/// What follows `NAME_` in the names of shadow tables, for SQLite's own modules.
fn builtin_suffixes(module: &str) -> Option<&'static [&'static str]> {
    match module {
        "fts5" => Some(&["data", "idx", "content", "docsize", "config"]),
        "fts3" | "fts4" => Some(&["segments", "segdir", "content", "docsize", "stat"]),
        "rtree" | "rtree_i32" | "geopoly" => Some(&["node", "rowid", "parent"]),
        "fts5vocab" | "fts4aux" | "fts3tokenize" | "dbstat" => Some(&[]),
        _ => None,
    }
}

/// The tables that an extension creates for this virtual table in an empty database.
fn created_tables(table: &SchemaObject) -> Result<TableNames> {
    let empty = Connection::open_in_memory()?;
    extensions::load(&empty)?;
    // This runs only one statement, whatever else the schema's text holds.
    empty.execute(&String::from_utf8_lossy(&table.sql), [])?;
    Ok(catalog::objects(&empty, MAIN)?.into_iter().map(|object| object.name).collect())
}

/// The tables that modules declare as their own, which includes those that they create only on demand.
fn declared_shadows(db: &Connection, schema: &str) -> Result<TableNames> {
    let mut select =
        db.prepare("SELECT name FROM pragma_table_list WHERE schema = ?1 AND type = 'shadow'")?;
    select.query_map([schema], |row| row.get::<_, String>(0))?.collect()
}

/// The shadow tables of the virtual tables among `tables`, such as the five of a full-text index. SQLite's own list is
/// incomplete: it lacks those of a module that isn't loaded, and sqlite-vec doesn't declare the one with its vectors.
pub(crate) fn shadow_tables(db: &Connection, tables: &[String]) -> Result<Vec<String>> {
    let selected = TableNames::from_iter(tables);
    let owners = VirtualTable::list(db, MAIN)?.into_iter().filter(|table| selected.contains(&table.name));
    Ok(owners.flat_map(|table| Vec::from_iter(table.shadows.iter().map(str::to_owned))).collect())
}

/// The module and the content of a `CREATE VIRTUAL TABLE`. SQLite has no pragma for them.
fn parse(sql: &str) -> (String, Content) {
    let mut rest = words(sql).skip_while(|word| !word.is("using")).skip(1);
    let module = rest.next().map(Word::name).unwrap_or_default().to_ascii_lowercase();
    let rest: Vec<Word<'_>> = rest.collect();
    // FTS5 accepts any prefix of an option's name.
    let is_content = |option: Word<'_>| {
        let option = option.name().to_ascii_lowercase();
        option == "content" || module == "fts5" && "content".starts_with(&option)
    };
    let option =
        rest.split(|word| matches!(word, Word::Symbol(b'(' | b',' | b')'))).find_map(
            |argument| match argument {
                [option, Word::Symbol(b'='), value @ ..] if is_content(*option) => Some(value),
                _ => None,
            },
        );
    let content = match (module.as_str(), option) {
        ("fts3", _) | ("fts4" | "fts5", None) => Content::Own,
        ("fts4" | "fts5", Some([] | [Word::Quoted([])])) => Content::None,
        ("fts4" | "fts5", Some([name])) => Content::External(Some(name.name())),
        ("fts4" | "fts5", Some(_)) => Content::External(None),
        _ => Content::None,
    };
    (module, content)
}
