//! Commands that list databases and their schemas.

use super::Shell;
use super::cell::Cell;
use super::complete::Names;
use super::dot_cluster::print;
use super::error::ShellError;
use super::output::visible;
use quire_node_client::database;
use serde_json::json;
use unicode_width::UnicodeWidthStr;

/// SQLite's own tables are not shown.
const NOT_INTERNAL: &str = "name NOT LIKE 'sqlite\\_%' ESCAPE '\\'";
/// The assumed width of a terminal.
const TERMINAL_WIDTH: usize = 80;
/// Maximum number of columns that are loaded for completion.
const MAX_NAMES: usize = 20_000;

impl Shell {
    /// Names for completion. They aren't cached, as any client may change the schema.
    pub(super) fn names(&mut self) -> Option<Names> {
        let tables = format!("FROM sqlite_master AS m WHERE m.type IN ('table','view') AND m.{NOT_INTERNAL}");
        let columns = tables.replace(" WHERE", " LEFT JOIN pragma_table_info(m.name) AS p WHERE");
        let all = self.session.quick_query(&format!("SELECT m.name, p.name {columns} LIMIT {MAX_NAMES}"));
        // A broken view makes that query fail. Fall back to table names without columns.
        let all = all
            .or_else(|| self.session.quick_query(&format!("SELECT name, NULL {tables} LIMIT {MAX_NAMES}")));
        let mut names: Vec<(String, Vec<String>)> = Vec::new();
        for row in all?.0 {
            let mut cells = row.into_iter();
            let (Some(Cell::Text(table)), column) = (cells.next(), cells.next()) else { continue };
            if names.last().is_none_or(|(last, _)| *last != table) {
                names.push((table, Vec::new()));
            }
            if let (Some((_, columns)), Some(Cell::Text(column))) = (names.last_mut(), column) {
                columns.push(column);
            }
        }
        Some(Names(names))
    }

    /// Prints names: at a terminal in columns, else one on each line.
    fn list(&mut self, sql: &str, pattern: Option<&String>) -> Result<(), ShellError> {
        let pattern = pattern.map_or("%", String::as_str);
        let rows = self.session.rows(sql, &[json!(pattern)])?.0;
        let names: Vec<String> =
            rows.into_iter().flatten().map(|cell| visible(&cell.text("")).into_owned()).collect();
        let widest = names.iter().map(|name| name.width()).max().unwrap_or(0) + 2;
        let per_line = if self.output.is_terminal() { (TERMINAL_WIDTH / widest).max(1) } else { 1 };
        // Fill column by column, as `ls` does.
        let lines = names.len().div_ceil(per_line);
        for line in 0..lines {
            let mut text = String::new();
            for name in names.iter().skip(line).step_by(lines) {
                text += name;
                text += &" ".repeat(widest - name.width());
            }
            self.output.line(text.trim_end())?;
        }
        Ok(())
    }
}

pub(super) fn tables(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let sql = format!(
        "SELECT name FROM sqlite_master WHERE type IN ('table','view') AND {NOT_INTERNAL} AND name LIKE ? ORDER BY name"
    );
    shell.list(&sql, args.first())
}

pub(super) fn indexes(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let sql = "SELECT name FROM sqlite_master WHERE type='index' AND tbl_name LIKE ? ORDER BY name";
    shell.list(sql, args.first())
}

pub(super) fn schema(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    let sql = format!(
        "SELECT sql FROM sqlite_master WHERE sql IS NOT NULL AND {NOT_INTERNAL} AND tbl_name LIKE ? \
         ORDER BY tbl_name, type='table' DESC, type='view' DESC, name"
    );
    let pattern = args.first().map_or("%", String::as_str);
    for row in shell.session.rows(&sql, &[json!(pattern)])?.0 {
        for cell in row {
            shell.output.line(&format!("{};", cell.text("")))?;
        }
    }
    Ok(())
}

pub(super) fn db(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    match args.first() {
        None => shell.output.line(&shell.session.database()?)?,
        Some(name) => shell.session.switch(name)?,
    }
    Ok(())
}

pub(super) fn dbs(shell: &mut Shell, _: &[String]) -> Result<(), ShellError> {
    if shell.session.point_in_time().is_some() {
        return Err(ShellError::message(
            ".dbs: a node lists only the current databases; quire restore --archive URL --list shows all that the archive has",
        ));
    }
    shell.session.check_quire_server(".dbs")?;
    let client = shell.session.nodes.reachable_client()?;
    let all = database::databases(&client)?;
    print(shell, &["name", "page_size", "bytes", "index", "fenced"], &all)
}
