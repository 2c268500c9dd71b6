//! Progress bars on standard error; hidden unless that is a terminal.

use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;

/// Parses one of the templates below.
pub(super) fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// A bar for `size` bytes; without a size, a counter.
pub(super) fn bytes(what: &str, size: Option<u64>) -> ProgressBar {
    let (bar, template) = match size {
        Some(size) => {
            (ProgressBar::new(size), "{prefix} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}")
        }
        None => (ProgressBar::new_spinner(), "{prefix} {spinner} {bytes} {bytes_per_sec}"),
    };
    bar.with_style(style(template)).with_prefix(what.to_owned())
}

/// A spinner with the elapsed time.
pub(super) fn spinner(what: &str, doing: &'static str) -> ProgressBar {
    let bar = ProgressBar::new_spinner().with_prefix(what.to_owned());
    set_spinner(&bar, doing);
    bar
}

/// Turns a bar into such a spinner.
pub(super) fn set_spinner(bar: &ProgressBar, doing: &'static str) {
    bar.set_message(doing);
    bar.set_style(style("{prefix} {spinner} {elapsed} {msg}"));
    bar.enable_steady_tick(Duration::from_millis(200));
}
