//! Which unsynced data a power cut loses, chosen by a seed. Some images lose all of it or keep all of it, in others each file
//! or each page is decided separately, or everything after one operation is lost; faults differ in what they need.

use quire_raft::rng::Rng;

/// The loss policy of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Data {
    Kept,
    Lost,
    /// Writes before this operation survive.
    Until(usize),
    /// Each file is kept, lost, or has pages of each kind.
    ByFile,
    ByPage,
}

/// Which writes to a page survive.
#[derive(Clone, Copy, Debug)]
pub struct PageOutcome {
    /// How many writes the last complete write-back included.
    pub complete: usize,
    /// How many a later, torn write-back included.
    torn: usize,
    sectors: u8,
}

impl PageOutcome {
    /// Whether a sector has this write, counted from 1.
    pub fn has(&self, version: usize, sector: usize) -> bool {
        version <= if self.sectors >> sector & 1 == 1 { self.torn } else { self.complete }
    }
}

/// Decides what one disk image loses.
#[derive(Debug)]
pub struct DataLoss {
    rng: Rng,
    keeps_names: bool,
    data: Data,
    file: Data,
}

impl DataLoss {
    /// Nothing is lost.
    pub fn none() -> DataLoss {
        DataLoss { rng: Rng::new(0), keeps_names: true, data: Data::Kept, file: Data::Kept }
    }

    /// All metadata survives, and no unsynced data does.
    pub fn empty_files() -> DataLoss {
        DataLoss { data: Data::Lost, ..DataLoss::none() }
    }

    /// A random loss.
    pub fn seeded(seed: u64) -> DataLoss {
        let mut rng = Rng::new(seed);
        let data = match rng.below(8) {
            0 => Data::Lost,
            1 => Data::Kept,
            2 => Data::Until(usize::MAX),
            3 | 4 => Data::ByFile,
            _ => Data::ByPage,
        };
        DataLoss { rng, keeps_names: false, data, file: data }
    }

    /// Chooses the first lost metadata change, between `floor` and `end`.
    pub fn first_lost(&mut self, floor: usize, end: usize) -> usize {
        if self.keeps_names {
            return end;
        }
        if self.data == Data::Until(usize::MAX) {
            self.data = Data::Until(floor + self.rng.index(end - floor + 1));
        }
        match self.rng.below(4) {
            0 => floor,
            1 => end,
            _ => floor + self.rng.index(end - floor + 1),
        }
    }

    /// Chooses the policy for the next file.
    pub fn next_file(&mut self) {
        self.file = match self.data {
            Data::ByFile => self.rng.pick(&[Data::Kept, Data::Lost, Data::ByPage]),
            data => data,
        };
    }

    /// Chooses which of these writes to a page survive.
    pub fn page(&mut self, writes: &[usize]) -> PageOutcome {
        let complete = match self.file {
            Data::Kept => writes.len(),
            Data::Lost => 0,
            Data::Until(end) => writes.partition_point(|write| *write < end),
            Data::ByFile | Data::ByPage => self.rng.index(writes.len() + 1),
        };
        let torn = complete + self.rng.index(writes.len() - complete + 1);
        let is_torn = matches!(self.file, Data::ByPage | Data::Until(_)) && self.rng.below(2) == 0;
        let sectors = if is_torn { self.rng.below(256) as u8 } else { 0 };
        PageOutcome { complete, torn, sectors }
    }
}
