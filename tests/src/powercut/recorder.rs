//! What the processes of one machine did to its files, by a library that is preloaded into them (`recorder.c`, built
//! here with `gcc`). It obeys a control file, which all of them map, and writes a journal.
//!
//! | control, offset | size | what |
//! |---|---|---|
//! | 0 | 4 | the lock under which an operation is done and recorded |
//! | 4 | 4 | not 0: the power is off, and no operation returns |
//! | 8 | 8 | bytes in the journal |
//! | 16 | 4 | the power goes off at the so many-th sync or change of names from now; 0: it stays on |
//! | 20 | 4 | microseconds that a sync takes |
//!
//! The journal is a sequence of records: `u32` kind, `u32` length of what follows the record, `u64` inode, `u64` place,
//! `u64` time; then data or a path. Both are little-endian, as the machine is.
//!
//! **Instant of the cut.** [`Machine::cut`] sets the flag, waits until nobody holds the lock, and only then kills. So each
//! operation is whole in the journal or never happened, and the journal ends where the disk stopped. What a process still
//! sends until it is killed rests on syncs that had ended before, so that it may be taken for sent before the cut. That is
//! also why machines may be cut one after the other: each has a disk that hangs, and then no power.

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

/// Builds the library; the error says why it can't be had.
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

    /// Switches it on: all that is in its directory is taken for synced, and a new journal begins. None of its
    /// processes may run.
    pub fn switch_on(&mut self, sync: Duration) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        self.base = Tree::scan(&self.dir)?;
        File::options().write(true).truncate(true).open(&self.journal_path)?;
        let mut control = [0; CONTROL_SIZE as usize];
        control[20..24].copy_from_slice(&(sync.as_micros() as u32).to_ne_bytes());
        Ok(self.control.write_all_at(&control, 0)?)
    }

    /// Has the power go off at the so many-th sync or change of names from now.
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

    /// The power goes off: from now on no operation returns. Returns once none is under way. The processes are still to be
    /// killed.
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

    /// The processes were killed, but the power was never off: others may go on with the files.
    pub fn resume(&self) -> anyhow::Result<()> {
        Ok(self.control.write_all_at(&0u32.to_ne_bytes(), 4)?)
    }

    /// Damages a page of the filler that no client reads, as a disk does it: without changing the file's time. False if the
    /// file has none. Nobody may be using the machine, and [`Machine::resume`] is yet to come.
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
        file.write_all_at(b"damaged", at)?;
        file.set_times(std::fs::FileTimes::new().set_modified(metadata.modified()?))?;
        let time = metadata.mtime() as u64 * 1_000_000_000 + metadata.mtime_nsec() as u64;
        self.append(1, metadata.ino(), at, time, b"damaged")?;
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

    /// What was recorded, once all processes of the machine have been killed. Fails if a file is not what the journal
    /// makes of it.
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
