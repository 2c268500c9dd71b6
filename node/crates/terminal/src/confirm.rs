//! Confirmation prompts. A destructive command shows what will be lost and prompts, unless it has `--yes`, or
//! its standard input or error is not a terminal: scripts are never prompted.

use anyhow::ensure;
use clap::Args;
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices as Key, tcgetattr, tcsetattr};
use quire_node_util::escape::visible;
use std::io::{self, BufRead as _, IsTerminal as _, stderr, stdin};

/// The error if the user doesn't confirm.
const CANCELLED: &str = "cancelled; nothing was changed";

/// `--yes`.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct ConfirmArgs {
    /// Don't ask for confirmation at a terminal.
    #[arg(long, short)]
    pub yes: bool,
}

/// Whether a command must prompt for confirmation.
pub fn is_needed(args: ConfirmArgs) -> bool {
    !args.yes && stdin().is_terminal() && stderr().is_terminal()
}

/// Prompts for confirmation, if that is needed and `loss` returns something that would be lost.
pub fn ask_if_destructive(args: ConfirmArgs, loss: impl FnOnce() -> Option<String>) -> anyhow::Result<()> {
    is_needed(args).then(loss).flatten().map_or(Ok(()), |loss| ask(&loss, None))
}

/// Shows what will be lost, and fails unless the user confirms. For an irreversible action, the user must type `word`
/// instead of `y`.
pub fn ask(loss: &str, word: Option<&str>) -> anyhow::Result<()> {
    eprintln!("{}", visible(loss.trim_end()));
    let prompt = word.map_or("Continue? [y/N] ".into(), |word| format!("Type {word} to continue: "));
    let input = read_line(&visible(&prompt), true)?.unwrap_or_default();
    let is_yes = match word {
        Some(word) => input.trim() == word && !word.is_empty(),
        None => matches!(input.trim().to_lowercase().as_str(), "y" | "yes"),
    };
    ensure!(is_yes, CANCELLED);
    Ok(())
}

/// Reads a line from the terminal; `None` after Ctrl-C or Ctrl-D. What was typed before the prompt is discarded.
///
/// Commands that clean up or cancel requests block SIGINT, so the terminal is set to end the line on Ctrl-C instead of
/// sending SIGINT.
pub(crate) fn read_line(prompt: &str, echo: bool) -> io::Result<Option<String>> {
    let input = stdin();
    let original = tcgetattr(&input)?;
    let mut modified = original.clone();
    modified.local_flags.remove(LocalFlags::ISIG);
    modified.local_flags.insert(LocalFlags::ICANON);
    modified.local_flags.set(LocalFlags::ECHO, echo);
    modified.control_chars[Key::VEOL as usize] = original.control_chars[Key::VINTR as usize];
    tcsetattr(&input, SetArg::TCSAFLUSH, &modified)?;
    eprint!("{prompt}");
    let mut locked = input.lock();
    // In canonical mode, one read returns one line.
    let line = locked.fill_buf().map(<[u8]>::to_vec);
    tcsetattr(&input, SetArg::TCSANOW, &original)?;
    let line = line?;
    locked.consume(line.len());
    let line = line.strip_suffix(b"\n").map(|line| String::from_utf8(line.to_vec()));
    if line.is_none() || !echo {
        eprintln!();
    }
    line.transpose().map_err(io::Error::other)
}
