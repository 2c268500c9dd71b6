//! `quire undo`: reverses one commit in a new transaction, after a preview.

use super::diff::{self, PREVIEW_ROWS};
use super::display::{Hint, count, line};
use crate::args::UndoArgs;
use anyhow::{anyhow, ensure};
use quire_node_client::{Client, LOAD_TIMEOUT, StatusError, database, list, print, text};
use quire_node_terminal::progress::spinner;
use quire_node_terminal::{confirm, time};
use serde_json::Value;
use std::process::ExitCode;

/// The exit status if rows were skipped.
const EXIT_ROWS_SKIPPED: u8 = 3;

pub(super) fn run(args: &UndoArgs) -> anyhow::Result<ExitCode> {
    let rows = &args.rows;
    let client = Client::with(&args.client)?;
    let name = &database::choose(&client, rows.db.as_deref(), database::Intent::Write)?;
    let index = args.index.map_or_else(|| super::history::newest_match(args, name), Ok)?;
    let tables = database::tables(&client, name, &rows.tables, Some(&(index - 1).to_string()))?;
    let selection = diff::selection(&tables, &rows.key);
    let has_preview = args.dry_run || confirm::is_needed(args.confirm);
    let commit = diff::commit(&client, name, index, &selection, if has_preview { PREVIEW_ROWS } else { 0 })?;
    ensure!(
        selection.is_empty() || list(&commit["differences"]).next().is_some(),
        "commit {index} changed no rows that match --table and --key; see: {}",
        Hint::new(&format!("history {index}"), name, &args.client)
    );
    let undo = |preview: &str| {
        let force = if args.skip_checks { "&force" } else { "" };
        // A script gets no prompt, so only `--yes` confirms for it.
        let confirmed =
            if args.confirm.yes || confirm::is_needed(args.confirm) { "&all_requests" } else { "" };
        let (from, timeout) = (index - 1, LOAD_TIMEOUT.as_secs());
        let path = format!(
            "/db/revert/rows?db={name}&from={from}&to={index}{selection}{force}{confirmed}{preview}&timeout={timeout}s"
        );
        let bar = spinner(name, if preview.is_empty() { "undoing" } else { "preparing the preview" });
        let response = client.post_long(&path);
        bar.finish_and_clear();
        response.map_err(explain_refusal)
    };
    if has_preview {
        let plan = undo("&preview")?;
        let (when, changes) = (time::local_of(&commit["to"]["time"]), diff::describe(&commit));
        let preview = format!(
            "Commit {index} of {name}, {when}:\n{changes}Undoing it would change:\n{}",
            outcome(&plan)
        );
        if args.dry_run {
            print(args.client.json, &plan, format_args!("{preview}Dry run: nothing was changed."));
            return Ok(ExitCode::SUCCESS);
        }
        confirm::ask(&preview, None)?;
    }
    let done = undo("")?;
    let total = |key: &str| list(&done["tables"]).filter_map(|table| table[key].as_u64()).sum::<u64>();
    let status = if total("kept") > 0 { ExitCode::from(EXIT_ROWS_SKIPPED) } else { ExitCode::SUCCESS };
    if args.client.json {
        println!("{done}");
        return Ok(status);
    }
    let heading = match (total("rows"), total("kept")) {
        (0, 0) if done["changes"] == false => "Found nothing to undo in",
        (_, 0) => "Undid",
        (0, _) => "Skipped all rows of",
        _ => "Partly undid",
    };
    print!("{heading} commit {index} of {name}:\n{}", outcome(&done));
    if let Some(new) = done["commit"].as_u64() {
        println!("To undo this: {}", Hint::new(&format!("undo {new}"), name, &args.client));
    }
    Ok(status)
}

/// Adds advice in terms of command-line flags to a node's refusal.
pub(super) fn explain_refusal(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref::<StatusError>().map(|refusal| &refusal.body) {
        Some(body) if body["can_force"] == true => anyhow!("{error}\nTo force it, add --skip-checks."),
        Some(body) if body["code"] == "group_commit" => anyhow!(
            "{error}\n--dry-run shows the rows, --table and --key select some, and --yes confirms the undo."
        ),
        Some(body) if body["code"] == "altered" => anyhow!(
            "{error}\nTo return the whole table to a point in time, use: quire db revert --table TABLE --at TIME"
        ),
        _ => error,
    }
}

/// Formats the result of an undo: the row counts of each table, the skipped rows, and the node's notes.
fn outcome(response: &Value) -> String {
    let mut out = String::new();
    for table in list(&response["tables"]) {
        let [rows, kept] = ["rows", "kept"].map(|key| table[key].as_u64().unwrap_or_default());
        let skipped = if kept > 0 { format!(", {} skipped", count(kept, "row")) } else { String::new() };
        out += &format!("  {}: {} reverted{skipped}\n", line(text(&table["table"])), count(rows, "row"));
        let skipped_rows =
            Vec::from_iter(list(&table["skipped"]).map(|row| (&row["key"], text(&row["reason"]))));
        for (key, reason) in &skipped_rows {
            let key = key.as_array().map_or("a row".into(), |key| {
                format!("key {}", key.iter().map(text).collect::<Vec<_>>().join(", "))
            });
            out += &format!("    skipped {}: {}\n", line(&key), line(reason));
        }
        if kept > skipped_rows.len() as u64 {
            out += &format!("    … and {}\n", count(kept - skipped_rows.len() as u64, "more skipped row"));
        }
    }
    if out.is_empty() {
        out += "  no rows\n";
    }
    list(&response["notes"]).fold(out, |out, note| out + &format!("Note: {}\n", line(text(note))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn skipped_rows_and_notes_are_listed() {
        let skipped = json!([{ "key": ["7", "a"], "reason": "it has changed since" }]);
        let response = json!({ "tables": [{ "table": "t", "rows": 1, "kept": 2, "skipped": skipped }] });
        let expected = "  t: 1 row reverted, 2 rows skipped\n    skipped key 7, a: it has changed since\n    … and 1 more skipped row\n";
        assert_eq!(outcome(&response), expected);
        let skipped = json!([{ "key": ["\u{1b}[2J"], "reason": "its key\nis in use" }, { "key": null, "reason": "gone" }]);
        let table = json!({ "table": "t", "rows": 0, "kept": 2, "kept_keys": [], "skipped": skipped });
        let text = outcome(&json!({ "tables": [table], "notes": ["index i is recreated"] }));
        let end = "    skipped key ^[[2J: its key^Jis in use\n    skipped a row: gone\nNote: index i is recreated\n";
        assert!(text.ends_with(end), "{text}");
    }
}
