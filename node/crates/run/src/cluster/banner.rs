//! The three lines that `quire run` prints at its start, and the warning about two voters.

use crate::config::RunConfig;
use quire_node_apps::{NodeSummary, printable};
use quire_node_local::paths;
use quire_raft::quorum::majority_of;
use std::path::Path;

const TWO_VOTERS_WARNING: &str = "warning: two nodes tolerate no failure: if either dies, writes stop, and so does an app under \
                          --single. Add a third on any small machine; it needs about 55 MB of memory and no app. Run \
                          `quire invite` here, then run its output on that machine, with --raft-addr ITS_ADDRESS:4002. Or let a \
                          bucket stand in for it; see `quire manual pair`";

pub(crate) struct Banner {
    is_quiet: bool,
    /// The list of databases for the first line; `None` once it has been printed.
    databases: Option<String>,
    /// The number of voters in the last summary.
    voters: usize,
}

impl Banner {
    pub(crate) fn new(args: &RunConfig, data_dir: &Path) -> Banner {
        let files = args.db.iter().map(|file| match paths::replicated(file) {
            Some(name) => format!("{name} ({})", file.display()),
            None => file.display().to_string(),
        });
        let directory = args.dir.iter().map(|dir| format!("all below {}", dir.display()));
        let mut databases = files.chain(directory).collect::<Vec<_>>().join(", ");
        if databases.is_empty() {
            databases = format!("those in {} (no --db or --dir)", data_dir.join("db").display());
        }
        if !args.files.is_empty() {
            let directories: Vec<_> =
                args.files.iter().map(|directory| directory.to_string_lossy()).collect();
            databases += &format!("; files: all below {}", directories.join(", "));
        }
        Banner { is_quiet: args.quiet, databases: Some(printable(&databases)), voters: 0 }
    }

    /// The lines to print for a node's summary.
    pub(crate) fn update(&mut self, summary: &NodeSummary) -> Vec<String> {
        let mut lines = Vec::new();
        if self.is_quiet {
            return lines;
        }
        if let Some(databases) = self.databases.take() {
            lines.push(format!("databases: {databases}"));
            let login = match summary {
                NodeSummary { local_auth: true, .. } => " (log in with `quire console`)",
                NodeSummary { auth: true, .. } => " (login required)",
                _ => "",
            };
            lines.push(format!("console: {}{login}", summary.console));
            lines.push(format!("data: {}", durability(summary)));
        }
        if std::mem::replace(&mut self.voters, summary.voters) != 2
            && summary.voters == 2
            && !summary.has_witness
        {
            lines.push(TWO_VOTERS_WARNING.into());
        }
        lines
    }
}

fn durability(summary: &NodeSummary) -> String {
    let nodes = match summary.voters {
        0 => "no cluster yet".into(),
        1 => "1 node".into(),
        2 if summary.has_witness => "2 nodes and a witness".into(),
        2 => "2 nodes (both needed)".into(),
        voters => format!("{voters} nodes ({} needed)", majority_of(voters)),
    };
    let replicas = match summary.replicas {
        0 => String::new(),
        1 => ", 1 read replica".into(),
        replicas => format!(", {replicas} read replicas"),
    };
    let archive = match (summary.archive, summary.archive_fails) {
        (false, _) => "no archive",
        (true, false) => "with an archive",
        (true, true) => "the archive is failing",
    };
    format!("{nodes}{replicas}, {archive}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn banner() -> Banner {
        Banner { is_quiet: false, databases: Some("app (app.db)".into()), voters: 0 }
    }

    fn voters(voters: usize) -> NodeSummary {
        NodeSummary { voters, console: "https://a:4001/console/".into(), ..NodeSummary::default() }
    }

    #[test]
    fn the_banner_is_printed_once_and_two_voters_are_warned_of_each_time() {
        let mut banner = banner();
        let summary = NodeSummary { auth: true, archive: true, replicas: 1, ..voters(3) };
        let expected = [
            "databases: app (app.db)",
            "console: https://a:4001/console/ (login required)",
            "data: 3 nodes (2 needed), 1 read replica, with an archive",
        ];
        assert_eq!(banner.update(&summary), expected);
        let warnings = [3, 2, 2, 3, 2].map(|count| banner.update(&voters(count)).len());
        assert_eq!(warnings, [0, 1, 0, 0, 1]);
    }

    #[test]
    fn two_voters_with_a_witness_get_no_warning() {
        let lines = banner().update(&NodeSummary { has_witness: true, archive: true, ..voters(2) });
        assert_eq!(lines[2..], ["data: 2 nodes and a witness, with an archive"]);
    }
}
