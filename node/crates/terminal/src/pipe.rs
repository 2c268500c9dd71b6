//! What a command does when a reader such as `head` closes its standard output.

use std::process::ExitCode;

/// Like `println!`, for a command that has child processes. If standard output is closed, as by `head`, the macro
/// returns the error from the calling function, so that the command stops its children before it exits.
#[macro_export]
macro_rules! print_line {
    ($($text:tt)*) => {
        std::io::Write::write_fmt(&mut std::io::stdout(), format_args!("{}\n", format_args!($($text)*)))?
    };
}

/// The exit status of a program that is killed by SIGPIPE.
pub const EXIT_BROKEN_PIPE: u8 = 141;

/// Restores the default action of SIGPIPE, so that a command exits when a reader such as `head` closes its
/// output.
pub fn end_on_broken_pipe() {
    use nix::sys::signal::{SigHandler, Signal, signal};
    // SAFETY: the default action runs no code of this program, and no thread relies on a different action yet.
    let _ = unsafe { signal(Signal::SIGPIPE, SigHandler::SigDfl) };
}

/// Turns the error of a closed output into [`EXIT_BROKEN_PIPE`].
pub fn handle_broken_pipe(result: anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
    result.or_else(|error| match error.downcast_ref::<std::io::Error>() {
        Some(why) if why.kind() == std::io::ErrorKind::BrokenPipe => Ok(EXIT_BROKEN_PIPE.into()),
        _ => Err(error),
    })
}
