//! Decides which signals are a *stop*: one that drains, has a deadline, and stores what is outstanding.
//!
//! A container gets its image's `STOPSIGNAL`, and a service its unit's `KillSignal`. All of those but SIGTERM have a second
//! meaning, so the sender decides. The *manager* is this process's parent, process 1, or a process outside its container.
//!
//! | signal | is a stop | its second meaning |
//! |---|---|---|
//! | SIGTERM | always | |
//! | SIGINT | unless the terminal has sent it | Ctrl-C, which a REPL survives |
//! | SIGQUIT | from the manager, unless the terminal has sent it | a Java VM prints its threads |
//! | SIGWINCH | from the manager, if there is no terminal | a resized window |
//!
//! A wrapper such as `npm` repeats the terminal's signals, so a signal that the terminal has sent once remains a key. The
//! client of `docker run -t` repeats SIGWINCH, possibly before the container's terminal is resized.

use super::signal_queue::{was_from_manager, was_from_terminal};
use nix::sys::signal::Signal;
use std::fs::File;

/// The signals that can be a stop.
pub const SIGNALS: [Signal; 4] = [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGWINCH];

/// Whether a signal that has arrived is a stop.
pub fn is_stop(signal: Signal) -> bool {
    let number = signal as i32;
    match signal {
        Signal::SIGTERM => true,
        Signal::SIGINT => !was_from_terminal(number),
        Signal::SIGQUIT => was_from_manager(number) && !was_from_terminal(number),
        Signal::SIGWINCH => was_from_manager(number) && File::open("/dev/tty").is_err(),
        _ => false,
    }
}
