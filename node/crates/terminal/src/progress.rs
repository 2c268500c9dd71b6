//! Progress bars on standard error; they are hidden unless standard error is a terminal.

use indicatif::{ProgressBar, ProgressStyle};
use std::time::Duration;

/// Parses a progress bar template, and falls back to the default style.
pub fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// A bar for `size` bytes; without a size, a counter.
pub fn bytes(label: &str, size: Option<u64>) -> ProgressBar {
    let (bar, template) = match size {
        Some(size) => {
            (ProgressBar::new(size), "{prefix} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}")
        }
        None => (ProgressBar::new_spinner(), "{prefix} {spinner} {bytes} {bytes_per_sec}"),
    };
    bar.with_style(style(template)).with_prefix(label.to_owned())
}

/// A spinner with the elapsed time.
pub fn spinner(label: &str, activity: &'static str) -> ProgressBar {
    let bar = ProgressBar::new_spinner().with_prefix(label.to_owned());
    set_spinner(&bar, activity);
    bar
}

/// Turns a bar into a spinner with the elapsed time.
pub fn set_spinner(bar: &ProgressBar, activity: &'static str) {
    bar.set_message(activity);
    bar.set_style(style("{prefix} {spinner} {elapsed} {msg}"));
    bar.enable_steady_tick(Duration::from_millis(200));
}
