//! Checks that an app's program can be executed.

use super::hooks;
use crate::system::access::{is_denied, user_name};
use anyhow::bail;
use quire_node_local::faults::Remediable;
use quire_node_util::files::may_exist;
use rustix::fs::Access;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

/// How much of a script's first line the kernel reads.
const SHEBANG_BYTES: u64 = 256;

/// Returns the program's file. See also [`check_interpreter`].
pub(crate) fn check(program: &OsStr) -> anyhow::Result<PathBuf> {
    let path = match hooks::find(program) {
        Ok(path) => path,
        Err(why) => bail!(mistake(format!("{why:#}"), "Install the program, or correct the command")),
    };
    let shown = path.display();
    // The search of PATH continues after a file that can't be executed.
    if path == program && is_denied(&path, Access::EXEC_OK) {
        bail!(mistake(
            format!("{shown}: {} may not execute it", user_name()),
            "Change its mode or its owner"
        ));
    }
    Ok(path)
}

/// Checks the first line of a script.
pub(crate) fn check_interpreter(path: &Path) -> anyhow::Result<()> {
    let line = shebang(path).unwrap_or_default();
    let words = Vec::from_iter(line.split([' ', '\t']).filter(|word| !word.is_empty()));
    let missing = match words[..] {
        [env, name] if env.ends_with("/env") && name.ends_with('\r') => Some(name),
        [interpreter, ..] if !may_exist(Path::new(interpreter)) => Some(interpreter),
        _ => None,
    };
    if let Some(interpreter) = missing {
        let problem = format!("{}: its interpreter {interpreter:?} is missing", path.display());
        let has_crlf = interpreter.ends_with('\r');
        let remedy = if has_crlf {
            "Save the script with LF line endings"
        } else {
            "Install that, or correct the first line"
        };
        bail!(mistake(problem, remedy));
    }
    Ok(())
}

fn mistake(problem: String, remedy: &str) -> Remediable {
    Remediable { problem, remedy: remedy.into() }
}

/// What follows `#!` in a script's first line.
fn shebang(script: &Path) -> Option<String> {
    let mut head = Vec::new();
    File::open(script).ok()?.take(SHEBANG_BYTES).read_to_end(&mut head).ok()?;
    let line = head.strip_prefix(b"#!")?.split(|byte| *byte == b'\n').next()?;
    String::from_utf8(line.to_vec()).ok()
}
