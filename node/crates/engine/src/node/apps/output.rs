//! The last output of this machine's apps, workers and jobs ([`quire_node_apps::output`]).

use crate::runtime::clock;
use quire_node_apps::output::{self, OutputQuery, OutputTail};
use quire_node_core::lease::SessionId;
use quire_node_util::lock::lock;
use std::sync::Mutex;

/// The most tails that a node keeps. That is enough for 100 runners, and usually takes at most 8 MiB.
const MAX_TAILS: usize = 256;

/// The tails, oldest first, each with the connection that has sent it.
#[derive(Debug, Default)]
pub(crate) struct LocalOutput(Mutex<Vec<(SessionId, OutputTail)>>);

impl LocalOutput {
    /// Adds a tail, or replaces its earlier state.
    pub(crate) fn put(&self, session: SessionId, tail: OutputTail) {
        let mut tails = lock(&self.0);
        match tails.iter_mut().find(|(_, known)| known.id == tail.id) {
            Some(known) => *known = (session, tail),
            None => tails.push((session, tail)),
        }
        output::drop_superseded(&mut tails, |(_, tail)| tail);
        if tails.len() > MAX_TAILS {
            let oldest = tails.iter().position(|(_, tail)| tail.ended.is_some()).unwrap_or(0);
            tails.remove(oldest);
        }
    }

    /// Ends the open tails of a connection that has closed.
    pub(crate) fn disconnect(&self, session: SessionId) {
        for (_, tail) in lock(&self.0).iter_mut().filter(|(id, tail)| *id == session && tail.ended.is_none())
        {
            tail.ended = Some(clock::unix_millis());
            (tail.result, tail.failed) = (Some("its `quire run` has vanished".into()), true);
        }
    }

    pub(crate) fn select(&self, name: &str, query: &OutputQuery) -> Vec<OutputTail> {
        output::select(lock(&self.0).iter().map(|(_, tail)| tail), name, query, clock::unix_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_jobs_displace_only_each_other() {
        let output = LocalOutput::default();
        output.put(0, OutputTail { name: "shop".into(), ..OutputTail::default() });
        for id in 1..1000 {
            output.put(id, OutputTail { id, name: id.to_string(), started: id, ..OutputTail::default() });
            output.disconnect(id);
        }
        assert_eq!(lock(&output.0).len(), MAX_TAILS);
        let failed =
            |name| Vec::from_iter(output.select(name, &OutputQuery::default()).iter().map(|it| it.failed));
        assert_eq!([failed("shop"), failed("1"), failed("999")], [vec![false], vec![], vec![true]]);
    }
}
