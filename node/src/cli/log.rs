//! Log lines, on standard error: each event is one line, whatever its text contains.
//!
//! A dedicated thread writes them, as standard error may block forever: a pipe without a reader, or a file on a stalled
//! disk. A caller waits briefly for its line to be written, so that a crash doesn't lose the line. While the thread is
//! behind, callers don't wait, and lines that overflow the queue are dropped and counted.

use anyhow::anyhow;
use quire_node_util::lock::lock;
use std::io::{self, IsTerminal, Write};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use tracing_subscriber::EnvFilter;

/// How long a caller waits for its line. Well below an election timeout, as Raft's thread logs, too.
const WRITE_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum size of the queued lines, in bytes.
const MAX_QUEUED_BYTES: usize = 1 << 20;

pub(super) fn init(filter: &str, as_json: bool) -> anyhow::Result<()> {
    let parsed = EnvFilter::try_new(with_crate_targets(&with_quiet_raft(filter)))
        .map_err(|why| anyhow!("--log {filter:?}: {why}; give a level, such as info, or TARGET=LEVEL"))?;
    let has_colours = io::stderr().is_terminal();
    let queue = LogQueue::start(io::stderr())?;
    let writer = move || OneLine(queue.clone());
    let builder =
        tracing_subscriber::fmt().with_env_filter(parsed).with_ansi(has_colours).with_writer(writer);
    if as_json {
        builder.json().init()
    } else {
        builder.init()
    }
    Ok(())
}

/// Keeps the levels `warn` and `info` from enabling openraft's lines, of which an unreachable member causes ten a second.
fn with_quiet_raft(filter: &str) -> String {
    let is_level =
        |directive: &str| ["warn", "info"].iter().any(|level| directive.trim().eq_ignore_ascii_case(level));
    let is_noisy = filter.split(',').any(is_level) && !filter.contains("openraft");
    format!("{filter}{}", if is_noisy { ",openraft=error" } else { "" })
}

/// Makes `quire_node::MODULE` select that module in whichever of the node's crates has it.
fn with_crate_targets(filter: &str) -> String {
    let mut directives = vec![filter.to_owned()];
    for directive in filter.split(',').map(str::trim) {
        if let Some(module) = directive.strip_prefix("quire_node::") {
            let crates = ["quire_node_", "quire_node_engine::", "quire_node_server::"];
            directives.extend(crates.map(|prefix| format!("{prefix}{module}")));
        }
    }
    directives.join(",")
}

/// The queue of the writer thread.
#[derive(Clone, Default)]
struct LogQueue(Arc<(Mutex<Queued>, Condvar)>);

#[derive(Default)]
struct Queued {
    bytes: Vec<u8>,
    /// The numbers of lines that were accepted, written and dropped.
    accepted: u64,
    written: u64,
    dropped: u64,
    /// Whether a caller has timed out since the queue was last empty.
    is_behind: bool,
}

impl LogQueue {
    fn start(out: impl Write + Send + 'static) -> io::Result<LogQueue> {
        let queue = LogQueue::default();
        let writer_queue = queue.clone();
        std::thread::Builder::new().name("quire-stderr".into()).spawn(move || writer_queue.drain(out))?;
        Ok(queue)
    }

    fn drain(&self, mut out: impl Write) {
        let (queued, changed) = &*self.0;
        while let Ok(mut state) = changed.wait_while(lock(queued), |state| state.bytes.is_empty()) {
            let (bytes, accepted) = (std::mem::take(&mut state.bytes), state.accepted);
            drop(state);
            // There is nowhere to report an error.
            let _ = out.write_all(&bytes);
            let mut state = lock(queued);
            state.written = accepted;
            state.is_behind &= !state.bytes.is_empty();
            changed.notify_all();
            if !state.is_behind && state.dropped > 0 {
                // This thread is about to log, and must not wait for itself to write the line.
                state.is_behind = true;
                let lines = std::mem::take(&mut state.dropped);
                drop(state);
                tracing::warn!(lines, "log lines were dropped, as standard error was blocked");
            }
        }
    }
}

impl Write for LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let (queued, changed) = &*self.0;
        let mut state = lock(queued);
        if state.bytes.len() >= MAX_QUEUED_BYTES {
            state.dropped += 1;
            return Ok(line.len());
        }
        state.bytes.extend_from_slice(line);
        state.accepted += 1;
        let number = state.accepted;
        changed.notify_all();
        let is_waiting = |state: &mut Queued| state.written < number && !state.is_behind;
        if let Ok((mut state, wait)) = changed.wait_timeout_while(state, WRITE_TIMEOUT, is_waiting) {
            state.is_behind |= wait.timed_out();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Escapes line breaks inside an event, so that users' text can't forge a log line. Each event arrives in one write.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let event = String::from_utf8_lossy(bytes);
        let text = event.strip_suffix('\n').unwrap_or(&event);
        let line = text.replace('\n', "\\n").replace('\r', "\\r") + &event[text.len()..];
        self.0.write_all(line.as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_selects_a_module_in_any_crate() {
        let filter = with_crate_targets("warn,quire_node::db=debug,quire_node::archive=info");
        let targets: tracing_subscriber::filter::Targets = filter.parse().unwrap();
        let is_on = |target| targets.would_enable(target, &tracing::Level::INFO);
        assert!(is_on("quire_node_engine::db::database"));
        assert!(is_on("quire_node_archive::store"));
        assert!(!is_on("quire_node_engine::gate") && !is_on("quire_node_server::api"));
    }

    #[test]
    fn a_blocked_output_drops_lines_without_blocking() {
        const LINES: usize = 4 * MAX_QUEUED_BYTES / 1024;
        let (pipe, out) = io::pipe().unwrap();
        let mut queue = LogQueue::start(out).unwrap();
        for n in 0..LINES {
            queue.write_all(format!("{n:1023}\n").as_bytes()).unwrap();
        }
        let kept = LINES - lock(&queue.0.0).dropped as usize;
        assert!(kept < LINES);
        let lines = io::BufRead::lines(io::BufReader::new(pipe));
        assert!(lines.take(kept).map(|line| line.unwrap().trim().parse::<usize>().unwrap()).is_sorted());
    }

    /// An event can quote a client's text, which must not be able to forge a line of the node's log, such as an alarm.
    #[test]
    fn text_in_an_event_begins_no_line() {
        let mut out = Vec::new();
        let event = "WARN not loaded: no such table: x\r\nERROR fenced: forged\n";
        OneLine(&mut out).write_all(event.as_bytes()).unwrap();
        assert_eq!(out, b"WARN not loaded: no such table: x\\r\\nERROR fenced: forged\n");
    }
}
