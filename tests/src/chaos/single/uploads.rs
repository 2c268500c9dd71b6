//! Checks the uploads of the app's other processes (`uploader.py`): at each start of the app, every acknowledged row is
//! there, and every row has its file. They use these files in the run's directory:
//!
//! | file | content |
//! |---|---|
//! | `storesID` | how many stores, each a database and a directory, the command on that node has |
//! | `large-ROLE` | while it exists, those processes upload large files |
//! | `uploads` | a line for each acknowledged upload |
//! | `surveys/RUN` | what a run has found at its start; written once it has committed |
//! | `violations` | what the processes have noticed themselves |

use super::rollback::{Rollback, expects};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The size of a large upload.
pub const LARGE_BYTES: u64 = 4 << 20;

/// An acknowledged upload. Times are in nanoseconds since 1970.
#[derive(Debug, Deserialize)]
pub struct Upload {
    name: String,
    /// The kind of process that has made it.
    pub role: String,
    store: usize,
    /// The size of its file.
    pub size: u64,
    began: u64,
    ended: u64,
}

#[derive(Debug, Deserialize)]
struct Survey {
    began: u64,
    stores: usize,
    names: BTreeSet<String>,
    /// The files that a row names, and that are missing or differ.
    damaged: Vec<String>,
}

impl Survey {
    fn violations(&self, uploads: &[Upload], rollbacks: &[Rollback]) -> Vec<String> {
        let at = Duration::from_nanos;
        let difference = |upload: &Upload| {
            let expected = expects(rollbacks, &(at(upload.began)..at(upload.ended)), at(self.began))?;
            let what = if expected { "lost" } else { "not reverted" };
            (self.names.contains(&upload.name) != expected).then(|| format!("{what}: {upload:?}"))
        };
        let damaged = self.damaged.iter().map(|path| format!("a row lacks its file {path}"));
        damaged.chain(uploads.iter().filter(|it| it.store < self.stores).filter_map(difference)).collect()
    }
}

/// The uploads of a run.
#[derive(Debug)]
pub struct Uploads {
    dir: PathBuf,
    log: BufReader<File>,
    /// A line that isn't complete yet.
    line: String,
    acknowledged: Vec<Upload>,
    /// The runs whose survey was checked.
    checked: BTreeSet<PathBuf>,
}

impl Uploads {
    /// Creates the empty logs.
    pub fn create(dir: &Path) -> std::io::Result<Uploads> {
        fs::create_dir(dir.join("surveys"))?;
        File::create_new(dir.join("violations"))?;
        let log = BufReader::new(File::create_new(dir.join("uploads"))?);
        let (line, acknowledged, checked) = Default::default();
        Ok(Uploads { dir: dir.to_owned(), log, line, acknowledged, checked })
    }

    /// Reads new lines, and returns all uploads so far.
    pub fn acknowledged(&mut self) -> &[Upload] {
        while self.log.read_line(&mut self.line).is_ok() && self.line.ends_with('\n') {
            // A process that is killed within its write leaves the start of a line.
            let line = std::mem::take(&mut self.line);
            self.acknowledged.push(serde_json::from_str(&line[line.rfind('{').unwrap()..]).unwrap());
        }
        &self.acknowledged
    }

    /// The number of uploads by role.
    pub fn counts(&mut self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        self.acknowledged().iter().for_each(|upload| *counts.entry(upload.role.clone()).or_default() += 1);
        counts
    }

    /// Checks the starts since the last call, and returns the violations.
    pub fn check(&mut self, rollbacks: &[Rollback]) -> anyhow::Result<Vec<String>> {
        let noticed = fs::read_to_string(self.dir.join("violations"))?;
        let mut violations = Vec::from_iter(noticed.lines().map(str::to_owned));
        for entry in fs::read_dir(self.dir.join("surveys"))? {
            let path = entry?.path();
            let text = if self.checked.contains(&path) { continue } else { fs::read_to_string(&path)? };
            if text.ends_with('\n') {
                let found = serde_json::from_str::<Survey>(&text)?.violations(self.acknowledged(), rollbacks);
                violations.extend(found.iter().map(|what| format!("{what}, in {}", path.display())));
                self.checked.insert(path);
            }
        }
        Ok(violations)
    }
}
