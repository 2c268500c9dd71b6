//! A seeded random number generator (SplitMix64), for tests and simulations.

use std::time::Duration;

/// Returns the seed from the environment variable `SEED` or `QUIRE_SEED`, or else from the clock. Prints the seed, so
/// that a failed test can be repeated.
pub fn seed() -> u64 {
    let clock = std::time::UNIX_EPOCH.elapsed().map_or(1, |since| since.as_micros() as u64);
    let variable = |name| std::env::var(name).ok()?.parse().ok();
    let seed = variable("SEED").or_else(|| variable("QUIRE_SEED")).unwrap_or(clock);
    println!("SEED={seed}");
    seed
}

/// A reproducible random number generator.
#[derive(Clone, Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ 0x5851_f42d_4c95_7f2d)
    }

    /// The next random number.
    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A random number below `n`, which must not be 0.
    pub fn below(&mut self, n: u64) -> u64 {
        self.number() % n
    }

    /// A random index below `len`, which must not be 0.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// A random element of a non-empty slice.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.index(choices.len())]
    }

    /// True with a probability of `per_mille` in 1000.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// A random duration from `from` to `to` microseconds.
    pub fn micros(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(from + self.below((to - from).max(1)))
    }

    /// A random duration from `from` to `to` milliseconds.
    pub fn millis(&mut self, from: u64, to: u64) -> Duration {
        self.micros(from * 1000, to * 1000)
    }

    /// Shuffles a slice.
    pub fn shuffle<T>(&mut self, all: &mut [T]) {
        for slot in (1..all.len()).rev() {
            all.swap(slot, self.index(slot + 1));
        }
    }
}
