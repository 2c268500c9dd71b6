//! The point in time that a shell reads. It stays the same throughout the session: "ten minutes ago" counts
//! from the start of the shell.

use quire_node_archive::history::point_in_time::PointInTime;
use std::time::Instant;

#[derive(Debug)]
pub(super) struct PinnedState {
    pub(super) given: String,
    /// For a relative time, the number of seconds before the start of the shell.
    ago: Option<u64>,
    began: Instant,
    /// A database's name, and the log index that the time resolved to in that database.
    resolved: Option<(String, String)>,
}

impl PinnedState {
    /// Parses the value of `--at`.
    pub(super) fn new(given: &str) -> anyhow::Result<PinnedState> {
        let point = given.parse().map_err(|why| anyhow::anyhow!("--at: {why}"))?;
        let ago = if let PointInTime::Ago(millis) = point { Some(millis / 1000) } else { None };
        Ok(PinnedState { given: given.trim().to_owned(), ago, began: Instant::now(), resolved: None })
    }

    /// The value of the `at` parameter for a request that is sent now.
    pub(super) fn parameter(&self, database: &str) -> String {
        match (&self.resolved, self.ago) {
            (Some((name, entry)), _) if name == database => entry.clone(),
            (_, Some(ago)) => format!("-{}s", ago + self.began.elapsed().as_secs()),
            _ => self.given.clone(),
        }
    }

    /// Whether a node has to resolve the time to an entry first.
    pub(super) fn is_unresolved(&self, database: &str) -> bool {
        self.ago.is_some() && self.resolved.as_ref().is_none_or(|(name, _)| name != database)
    }

    /// Records the resolved entry. The node encodes it in the file name that SQLite reports: `NAME@ENTRY.NUMBER`.
    pub(super) fn record_entry(&mut self, database: &str, file: &str) {
        let entry = file.rsplit_once('@').and_then(|(_, rest)| rest.split('.').next());
        self.resolved = entry.map(|entry| (database.to_owned(), entry.to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn the_point_in_time_stays_fixed_while_the_shell_runs() {
        let mut pinned = PinnedState::new("-10m").unwrap();
        assert_eq!((pinned.parameter("app"), pinned.is_unresolved("app")), ("-600s".into(), true));
        if let Some(began) = pinned.began.checked_sub(Duration::from_secs(90)) {
            pinned.began = began;
            assert_eq!(pinned.parameter("app"), "-690s");
        }
        pinned.record_entry("app", "app@17.3");
        assert_eq!((pinned.parameter("app"), pinned.is_unresolved("app")), ("17".into(), false));
        assert!(pinned.is_unresolved("other") && pinned.parameter("other").starts_with('-'));
        let pinned = PinnedState::new("2026-05-01").unwrap();
        assert_eq!((pinned.parameter("app"), pinned.is_unresolved("app")), ("2026-05-01".into(), false));
        assert!(PinnedState::new("yesterday").is_err());
    }
}
