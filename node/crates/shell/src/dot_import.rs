//! `.import`: loads the rows of a text file into a table, in one transaction.
//!
//! The separator is that of the mode `csv`, `tabs` or `list`. It is detected in other modes, and for `.csv` and `.tsv`
//! files in `list` mode unless `.separator` was set. The command's options override all of these.

use super::dot::usage_error;
use super::error::ShellError;
use super::import;
use super::mode::{DEFAULT_SEPARATOR, Mode, Style};
use super::{Shell, visible};
use quire_node_server::backup::import::{Commas, ImportOptions, Plan, encoding, separator};
use quire_node_server::backup::input::Input;
use std::path::Path;

pub(super) fn import(shell: &mut Shell, args: &[String]) -> Result<(), ShellError> {
    shell.check_not_diverged()?;
    shell.session.check_not_historical(".import")?;
    shell.session.check_no_transaction(".import")?;
    let mut separator = None;
    let mut options =
        ImportOptions { null: shell.style.null.clone(), may_be_empty: true, ..ImportOptions::default() };
    let mut words = Vec::new();
    let mut args = args.iter();
    while let Some(arg) = args.next() {
        match arg.as_str() {
            "--csv" => separator = Some(",".into()),
            "--tabs" => separator = Some("\t".into()),
            "--skip" => {
                options.skip =
                    args.next().and_then(|rows| rows.parse().ok()).ok_or(ShellError::message(""))?;
            }
            "--decimal-comma" => options.commas = Some(Commas::Decimal),
            "--thousands-comma" => options.commas = Some(Commas::Thousands),
            "--header" => options.has_header = Some(true),
            "--no-header" => options.has_header = Some(false),
            "--separator" => separator = Some(args.next().ok_or(ShellError::message(""))?.clone()),
            "--encoding" => {
                let name = args.next().ok_or(ShellError::message(""))?;
                options.encoding = Some(encoding(name).map_err(anyhow::Error::from)?);
            }
            _ => words.push(arg.as_str()),
        }
    }
    let [file, table] = words[..] else { return usage_error() };
    options.table = table.to_owned();
    let separator = separator.or_else(|| default_separator(&shell.style, file));
    options.separator = separator.as_deref().map(self::separator).transpose().map_err(anyhow::Error::from)?;
    // `-` names a file here, since the shell itself reads standard input.
    let path = Path::new(".").join(file);
    let input =
        Input::open(if file == "-" { &path } else { Path::new(file) }).map_err(anyhow::Error::from)?;
    let table_columns = import::columns(&mut shell.session, table)?;
    let plan = Plan::new(&|| shell.session.should_continue(), &input, &options, &table_columns)?;
    let done = import::run(&plan, ".import", &mut shell.session, &|_| ());
    let count = done?;
    for warning in &plan.warnings {
        eprintln!("quire: {}", visible(warning));
    }
    if shell.prints_changes {
        shell.output.line(&format!("changes: {count}"))?;
    }
    Ok(())
}

/// The column separator of the current mode; `None` if it must be detected.
fn default_separator(style: &Style, file: &str) -> Option<String> {
    let is_table = [".csv", ".tsv"].iter().any(|ending| file.to_ascii_lowercase().ends_with(ending));
    match style.mode {
        // This is the default mode in a pipe, so it implies nothing about the file.
        Mode::List if is_table && style.separator == DEFAULT_SEPARATOR => None,
        Mode::List => Some(style.separator.clone()),
        Mode::Tabs => Some("\t".into()),
        Mode::Csv => Some(",".into()),
        _ => None,
    }
}
