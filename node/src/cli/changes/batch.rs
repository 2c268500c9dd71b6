//! Packs the feed's lines into the payloads of a webhook's requests. A transaction that doesn't fit is split at an
//! event boundary; all its parts but the last have `"more":true`.

use super::lines::LineHead;
use quire_node_server::feed::event::begin_line;
use serde::Deserialize;
use serde_json::value::RawValue;
use std::collections::VecDeque;

/// An upper bound on the size of a line without its events, in bytes.
const LINE_OVERHEAD: usize = 128;

/// The changes that the receiver has yet to acknowledge.
#[derive(Default)]
pub(super) struct PendingLines {
    lines: VecDeque<(LineHead, Content)>,
    /// The approximate number of bytes that the lines take in request bodies.
    pub(super) bytes: usize,
}

#[derive(Deserialize)]
struct Content {
    #[serde(default)]
    commit_timestamp: u64,
    #[serde(default)]
    events: VecDeque<Box<RawValue>>,
}

/// A prefix of the pending changes that fits into one request.
#[derive(Default)]
pub(super) struct Payload {
    /// The lines, separated by commas. Empty if there is nothing to send.
    pub(super) json: Vec<u8>,
    pub(super) events: usize,
    /// The log index of the payload's last event.
    pub(super) index: u64,
    /// The index up to which the receiver has all changes once it acknowledges this payload.
    pub(super) complete: Option<u64>,
    /// The number of pending lines that the payload completes.
    lines: usize,
}

impl PendingLines {
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn push(&mut self, head: LineHead, line: &[u8]) -> serde_json::Result<()> {
        let content: Content = serde_json::from_slice(line)?;
        self.bytes += LINE_OVERHEAD + content.events.iter().map(|event| event.get().len()).sum::<usize>();
        self.lines.push_back((head, content));
        Ok(())
    }

    /// The next payload: as many events as fit into `limit` bytes, but at least one.
    pub(super) fn peek(&self, limit: usize) -> Payload {
        let mut payload = Payload::default();
        for (head, content) in &self.lines {
            let (mut size, mut events) = (payload.json.len() + LINE_OVERHEAD, Vec::new());
            for event in &content.events {
                size += event.get().len() + 1;
                if size > limit && payload.events + events.len() > 0 {
                    break;
                }
                events.push(event.get());
            }
            let is_finished = events.len() == content.events.len();
            if !events.is_empty() || is_finished && !head.is_mark() {
                if !payload.json.is_empty() {
                    payload.json.push(b',');
                }
                payload.json.extend(begin_line(head.index, content.commit_timestamp).out);
                payload.json.extend(events.join(",").into_bytes());
                payload.json.extend_from_slice(match (head.more || !is_finished, head.dropped) {
                    (true, _) => br#"],"more":true}"#,
                    (false, true) => br#"],"dropped":true}"#,
                    (false, false) => b"]}",
                });
                (payload.events, payload.index) = (payload.events + events.len(), head.index);
            }
            if !is_finished {
                break;
            }
            payload.lines += 1;
            if !head.more {
                payload.complete = Some(head.index);
            }
        }
        payload
    }

    /// Removes the events and lines of an acknowledged payload.
    pub(super) fn pop(&mut self, payload: &Payload) {
        let mut left = payload.events;
        for (_, content) in self.lines.iter_mut().take(payload.lines + 1) {
            let count = left.min(content.events.len());
            self.bytes -= content.events.drain(..count).map(|event| event.get().len()).sum::<usize>();
            left -= count;
        }
        self.lines.drain(..payload.lines);
        self.bytes -= LINE_OVERHEAD * payload.lines;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_are_divided_between_events() {
        let lines = [
            r#"{"index":7,"commit_timestamp":1,"events":[{"a":9e999},{"a":1.0}]}"#,
            r#"{"index":8}"#,
            r#"{"index":9,"commit_timestamp":2,"events":[{"a":2}],"dropped":true}"#,
        ];
        let payloads = |limit| {
            let (mut pending, mut all) = (PendingLines::default(), Vec::new());
            for line in lines {
                pending.push(serde_json::from_str(line).unwrap(), line.as_bytes()).unwrap();
            }
            while !pending.is_empty() {
                let payload = pending.peek(limit);
                pending.pop(&payload);
                all.push((String::from_utf8(payload.json).unwrap(), payload.complete));
            }
            assert_eq!(pending.bytes, 0);
            all
        };
        assert_eq!(payloads(1000), [(format!("{},{}", lines[0], lines[2]), Some(9))]);
        let expected = [
            (r#"{"index":7,"commit_timestamp":1,"events":[{"a":9e999}],"more":true}"#.to_owned(), None),
            (r#"{"index":7,"commit_timestamp":1,"events":[{"a":1.0}]}"#.to_owned(), Some(8)),
            (lines[2].to_owned(), Some(9)),
        ];
        assert_eq!(payloads(0), expected);
    }
}
