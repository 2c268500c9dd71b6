//! Records the file operations of one machine's processes through a preloaded library (`recorder.c`, built here with
//! `gcc`). All processes map one control file, and append to one journal.
//!
//! | control, offset | size | what |
//! |---|---|---|
//! | 0 | 4 | the lock under which an operation is done and recorded |
//! | 4 | 4 | not 0: the power is off, and no operation returns |
//! | 8 | 8 | bytes in the journal |
//! | 16 | 4 | the number of syncs and directory changes until the power goes off; 0: it stays on |
//! | 20 | 4 | microseconds that a sync takes |
//!
//! The journal is a sequence of records: `u32` kind, `u32` payload length, `u64` inode, `u64` offset or mode, `u64`
//! time, then data or a path. Both files are little-endian, as the machine is.
//!
//! **Instant of the cut.** [`Machine::cut`] sets the flag and waits until the lock is free; only then are the
//! processes killed. So each operation is either fully in the journal or never happened, and the journal ends where
//! the disk stopped. Anything that a process sends before it is killed depends only on completed syncs, so it can be
//! treated as sent before the cut. For the same reason machines can be cut one after the other: each one's disk hangs
//! first, and then it loses power.

use super::disk::{Change, Op, Recording};
use super::tree::Tree;
use crate::scaled_timeout;
use anyhow::{Context as _, bail, ensure};
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{Ordering, fence};
use std::time::{Duration, Instant};

const SOURCE: &str = include_str!("recorder.c");
const CONTROL_SIZE: u64 = 24;
const HEAD: usize = 32;

/// Builds the library in `dir`.
pub fn build(dir: &Path) -> anyhow::Result<PathBuf> {
    let (source, library) = (dir.join("recorder.c"), dir.join("librecorder.so"));
    std::fs::write(&source, SOURCE)?;
    let mut gcc = Command::new("gcc");
    gcc.args(["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o"]);
    let output = gcc.arg(&library).arg(&source).arg("-ldl").output().context("gcc")?;
    ensure!(output.status.success(), "{gcc:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(library)
}

/// A machine: a data directory, and the processes that change it.
#[derive(Debug)]
pub struct Machine {
    library: PathBuf,
    /// The data directory.
    pub dir: PathBuf,
    control_path: PathBuf,
    journal_path: PathBuf,
    control: File,
    base: Tree,
}

impl Machine {
    /// A machine with this data directory, whose control file and journal are put beside it. It is off.
    pub fn new(library: &Path, dir: &Path) -> anyhow::Result<Machine> {
        let (control_path, journal_path) = (dir.with_extension("control"), dir.with_extension("journal"));
        let options = || {
            let mut options = File::options();
            options.create(true).truncate(true).read(true).write(true);
            options
        };
        let control = options().open(&control_path)?;
        options().open(&journal_path)?;
        let (library, dir) = (library.to_owned(), dir.to_owned());
        Ok(Machine { library, dir, control_path, journal_path, control, base: Tree::default() })
    }

    /// What the environment of the machine's processes must be.
    pub fn environment(&self) -> Vec<(String, String)> {
        let text = |path: &Path| path.display().to_string();
        vec![
            ("LD_PRELOAD".into(), text(&self.library)),
            ("QUIRE_RECORDER_CONTROL".into(), text(&self.control_path)),
            ("QUIRE_RECORDER_JOURNAL".into(), text(&self.journal_path)),
            ("QUIRE_RECORDER_DIR".into(), text(&self.dir)),
        ]
    }

    /// Switches it on: everything in its directory counts as synced, and a new journal begins. None of its processes
    /// may be running.
    pub fn switch_on(&mut self, sync: Duration) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        self.base = Tree::scan(&self.dir)?;
        File::options().write(true).truncate(true).open(&self.journal_path)?;
        let mut control = [0; CONTROL_SIZE as usize];
        control[20..24].copy_from_slice(&(sync.as_micros() as u32).to_ne_bytes());
        Ok(self.control.write_all_at(&control, 0)?)
    }

    /// Cuts the power after this many further syncs or directory changes.
    pub fn arm_cut(&self, operations: u32) -> anyhow::Result<()> {
        Ok(self.control.write_all_at(&operations.to_ne_bytes(), 16)?)
    }

    fn word(&self, at: u64) -> anyhow::Result<u32> {
        let mut word = [0; 4];
        self.control.read_exact_at(&mut word, at)?;
        Ok(u32::from_ne_bytes(word))
    }

    /// Whether the power is off.
    pub fn is_off(&self) -> anyhow::Result<bool> {
        Ok(self.word(4)? != 0)
    }

    /// Cuts the power: no later operation returns. Waits for the one in progress. The caller must still kill the
    /// processes.
    pub fn cut(&self) -> anyhow::Result<()> {
        self.control.write_all_at(&1u32.to_ne_bytes(), 4)?;
        fence(Ordering::SeqCst);
        let deadline = Instant::now() + scaled_timeout();
        while self.word(0)? != 0 {
            ensure!(Instant::now() < deadline, "{}: an operation doesn't end", self.dir.display());
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Restores power without any loss, as if the processes had only been killed.
    pub fn resume(&self) -> anyhow::Result<()> {
        Ok(self.control.write_all_at(&0u32.to_ne_bytes(), 4)?)
    }

    /// Corrupts a filler page as a disk would, without changing the file's time. Returns false if the file has none.
    /// Call it between [`Machine::cut`] and [`Machine::resume`], with no process running.
    pub fn corrupt_page(&self, path: &Path) -> anyhow::Result<bool> {
        let text = crate::chaos::workload::filler();
        let text = &text.as_bytes()[..1024];
        let file = File::options().read(true).write(true).open(path)?;
        let metadata = file.metadata()?;
        let bytes = std::fs::read(path)?;
        let found = bytes.chunks_exact(4096).position(|page| {
            let middle = &page[1024..];
            (0..8).any(|shift| middle[shift..].starts_with(text))
        });
        let Some(page) = found else { return Ok(false) };
        let at = (page * 4096 + 1024) as u64;
        file.write_all_at(b"corrupt", at)?;
        file.set_times(std::fs::FileTimes::new().set_modified(metadata.modified()?))?;
        let time = metadata.mtime() as u64 * 1_000_000_000 + metadata.mtime_nsec() as u64;
        self.append(1, metadata.ino(), at, time, b"corrupt")?;
        self.append(7, metadata.ino(), self.end()?, 1, b"")?;
        Ok(true)
    }

    fn end(&self) -> anyhow::Result<u64> {
        let mut end = [0; 8];
        self.control.read_exact_at(&mut end, 8)?;
        Ok(u64::from_ne_bytes(end))
    }

    fn append(&self, kind: u32, inode: u64, at: u64, time: u64, data: &[u8]) -> anyhow::Result<()> {
        let mut record = Vec::new();
        record.extend([kind, data.len() as u32].iter().flat_map(|word| word.to_le_bytes()));
        record.extend([inode, at, time].iter().flat_map(|word| word.to_le_bytes()));
        record.extend(data);
        let end = self.end()?;
        File::options().write(true).open(&self.journal_path)?.write_all_at(&record, end)?;
        Ok(self.control.write_all_at(&(end + record.len() as u64).to_ne_bytes(), 8)?)
    }

    /// Returns the recording, once all of the machine's processes are killed. Fails if a file doesn't match the
    /// journal.
    pub fn recording(&mut self) -> anyhow::Result<Recording> {
        let mut journal = std::fs::read(&self.journal_path)?;
        journal.truncate(self.end()? as usize);
        let ops = self.parse(&journal)?;
        let recording = Recording::new(std::mem::take(&mut self.base), ops, journal);
        recording.check(&self.dir)?;
        Ok(recording)
    }

    fn parse(&self, journal: &[u8]) -> anyhow::Result<Vec<Op>> {
        let (mut ops, mut at) = (Vec::new(), 0);
        while at < journal.len() {
            let head = journal.get(at..at + HEAD).context("the journal ends within a record")?;
            let word = |at: usize| u32::from_le_bytes(*head[at..].first_chunk().unwrap());
            let long = |at: usize| u64::from_le_bytes(*head[at..].first_chunk().unwrap());
            let (inode, offset, time) = (long(8), long(16), long(24));
            let data = at + HEAD..at + HEAD + word(4) as usize;
            let bytes = journal.get(data.clone()).context("the journal ends within a record")?;
            let path = |bytes: &[u8]| -> anyhow::Result<PathBuf> {
                let path = Path::new(std::str::from_utf8(bytes)?);
                Ok(path.strip_prefix(&self.dir)?.components().collect())
            };
            let change = match word(0) {
                1 => Change::Write { inode, at: offset as usize, data: data.clone() },
                2 => Change::Size { inode, len: offset as usize },
                3 => Change::Create { inode, mode: offset as u32, path: path(bytes)? },
                4 => Change::MakeDir { path: path(bytes)?, mode: offset as u32 },
                5 => Change::Remove(path(bytes)?),
                6 => {
                    let mut names = bytes.split(|byte| *byte == 0).map(path);
                    let mut next = || names.next().context("a rename without its names")?;
                    Change::Rename(next()?, next()?)
                }
                7 => Change::Sync { inode, began: offset as usize, only_data: time != 0 },
                8 => Change::SyncDir { path: path(bytes)?, began: offset as usize },
                kind => bail!("the journal has a record of kind {kind}"),
            };
            ops.push(Op { at, time, change });
            at = data.end;
        }
        Ok(ops)
    }
}
