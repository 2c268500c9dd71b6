//! A bounded list of the latest items.

use std::collections::VecDeque;

/// How many recent transactions and verifications are remembered; equal to the side file's publication ring size.
pub(crate) const REMEMBERED: usize = 16;

/// Appends an item, and evicts the oldest if the list is full.
pub(crate) fn remember<T>(latest: &mut VecDeque<T>, item: T) {
    if latest.len() == REMEMBERED {
        latest.pop_front();
    }
    latest.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_are_evicted() {
        let mut latest = VecDeque::new();
        (1..=REMEMBERED + 2).for_each(|item| remember(&mut latest, item));
        assert!(latest.into_iter().eq(3..=REMEMBERED + 2));
    }
}
