//! The replicated settings of a cluster, and the identity of its history. Log entries change both, and the
//! manifest stores them, as JSON.
//!
//! A history is a list of *epochs*. An index and a term don't identify a state, as another cluster, or the same one
//! after a recovery, uses the same numbers. An epoch's random id tells these histories apart. The first epoch begins
//! with the cluster, or once all its members can read it. Each recovery and each restore from an archive adds one.
//!
//! A restored cluster continues the log at the next multiple of [`EPOCH_SPAN`]. So it never reuses the index of a lost
//! entry, and a plain index, such as a session token or a feed position, identifies its epoch.

use crate::witness::WITNESS;
use quire_raft::Incarnation;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key of an app's record is this prefix and the app's name.
pub const APP_KEY_PREFIX: &str = "app/";

/// A restored cluster continues at a multiple of this index. It exceeds the number of entries that a cluster could
/// commit without archiving them. JavaScript numbers are exact for 9,000 spans.
pub const EPOCH_SPAN: u64 = 1_000_000_000_000;

/// A part of a history without a recovery or restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// 128 random bits, in hexadecimal.
    pub id: String,
    /// The branch point: the last entry of the previous epoch that is known to be part of this history.
    pub branch: u64,
    /// The epoch's first entry.
    pub first: u64,
}

impl Epoch {
    /// Whether the epoch began with a restore from an archive.
    pub fn is_restored(&self) -> bool {
        self.first.saturating_sub(self.branch) > 1
    }

    /// Whether the restore that began this epoch may have lost the entry at `index`.
    pub fn may_have_lost(&self, index: u64) -> bool {
        // The index just before an epoch is not lost: it is the position from which the epoch's first transaction is
        // read.
        self.branch < index && index < self.first.saturating_sub(1)
    }
}

/// The replicated settings and epochs of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The index of the last applied [`SettingChange`]; 0 if there has been none.
    pub index: u64,
    /// The values by name. `None` means that the setting was explicitly unset, so no flag supplies a default.
    pub values: BTreeMap<String, Option<String>>,
    /// The epochs of the history, oldest first.
    pub epochs: Vec<Epoch>,
}

/// The content of a log entry that changes the settings. Applying a change twice is harmless.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingChange {
    /// Sets or unsets a value.
    Set {
        /// The setting's name.
        key: String,
        /// The new value; `None` unsets it.
        value: Option<String>,
    },
    /// Sets a value unless the setting was ever set or unset.
    Default {
        /// The setting's name.
        key: String,
        /// The initial value.
        value: String,
    },
    /// Begins an epoch, if [`ClusterSettings::needs_epoch`].
    Epoch {
        /// The new epoch's random id.
        id: String,
        /// The entry of the last recovery; 0 if there has been none.
        recovered: u64,
    },
}

impl SettingChange {
    /// Whether this turns the setting `witness` on or off; `None` if it is about something else.
    pub fn witness(&self) -> Option<bool> {
        match self {
            SettingChange::Set { key, value } if key == WITNESS => Some(value.as_deref() == Some("on")),
            SettingChange::Default { key, value } if key == WITNESS => Some(value == "on"),
            _ => None,
        }
    }

    /// The URL that this change gives the setting `archive`, if any.
    pub fn archive(&self) -> Option<&str> {
        match self {
            SettingChange::Set { key, value: Some(url) } | SettingChange::Default { key, value: url } => {
                (key == "archive").then_some(url)
            }
            _ => None,
        }
    }
}

impl ClusterSettings {
    /// Applies the entry at `index`. Ignores entries that a restart replays.
    pub fn apply(&mut self, index: u64, change: SettingChange) {
        if index <= self.index {
            return;
        }
        self.index = index;
        match change {
            // No flag supplies an app's record, so its removal needn't be remembered.
            SettingChange::Set { key, value: None } if key.starts_with(APP_KEY_PREFIX) => {
                _ = self.values.remove(&key)
            }
            SettingChange::Set { key, value } => _ = self.values.insert(key, value),
            SettingChange::Default { key, value } => _ = self.values.entry(key).or_insert(Some(value)),
            SettingChange::Epoch { id, recovered } if self.needs_epoch(recovered) => {
                let first = if self.epochs.is_empty() { index } else { recovered };
                self.epochs.push(Epoch { id, branch: first - 1, first });
            }
            SettingChange::Epoch { .. } => {}
        }
    }

    /// The cluster's incarnation: the first 64 bits of the id of its last restored epoch, or else of its first. A
    /// recovery keeps it, so that former members still learn of their removal.
    pub fn incarnation(&self) -> Option<Incarnation> {
        let Epoch { id, .. } =
            self.epochs.iter().rfind(|epoch| epoch.is_restored()).or(self.epochs.first())?;
        Incarnation::decode(u64::from_str_radix(id.get(..16).unwrap_or(id), 16).ok()?)
    }

    /// The URL of the archive, if the log has one.
    pub fn archive_url(&self) -> Option<&str> {
        self.values.get("archive")?.as_deref()
    }

    /// Whether the setting `witness` is on.
    pub fn has_witness(&self) -> bool {
        self.values.get(WITNESS).is_some_and(|value| value.as_deref() == Some("on"))
    }

    /// Whether the history has no epoch, or none since the recovery at this entry.
    pub fn needs_epoch(&self, recovered: u64) -> bool {
        self.epochs.last().is_none_or(|last| last.first < recovered)
    }

    /// Why a position that was read in `epoch` may not belong to this history; `None` if it does.
    pub fn foreign_entry_reason(&self, epoch: &str, index: u64) -> Option<String> {
        let Some(at) = self.epochs.iter().position(|candidate| candidate.id == epoch) else {
            return Some(format!("entry {index} is of another history, as this cluster never had its epoch"));
        };
        // Any later recovery makes the position unsafe: it commits the surviving node's entries, which may differ from
        // those that the lost majority had committed.
        let is_unsafe = |later: &Epoch| !later.is_restored() || later.branch < index;
        self.epochs[at + 1..].iter().any(is_unsafe).then(|| {
            format!("entry {index} may be lost, as the cluster was recovered or restored since it was read")
        })
    }

    /// Why a position can't be used, if a restore may have lost its entry.
    pub fn lost_entry_reason(&self, index: u64) -> Option<String> {
        let Epoch { branch, first, .. } = self.epochs.iter().find(|epoch| epoch.may_have_lost(index))?;
        Some(format!(
            "entry {index} may be lost: the cluster was restored from an archive that was complete up to entry \
             {branch}, and continued at entry {first}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_default_overrides_neither_a_value_nor_its_removal() {
        let default = |value: &str| SettingChange::Default { key: "k".into(), value: value.into() };
        let mut settings = ClusterSettings::default();
        settings.apply(1, default("a"));
        settings.apply(2, default("b"));
        assert_eq!(settings.values["k"].as_deref(), Some("a"));
        settings.apply(3, SettingChange::Set { key: "k".into(), value: None });
        settings.apply(4, default("b"));
        // A restart replays an old entry.
        settings.apply(2, SettingChange::Set { key: "k".into(), value: Some("old".into()) });
        assert_eq!((settings.index, &settings.values["k"]), (4, &None));
    }

    #[test]
    fn each_recovery_begins_one_epoch() {
        let mut settings = ClusterSettings::default();
        // The recovery at entry 3 is older than the first epoch.
        for (index, recovered) in [(5, 0), (6, 0), (7, 3), (22, 20), (23, 20)] {
            settings.apply(index, SettingChange::Epoch { id: index.to_string(), recovered });
        }
        let epochs: Vec<_> = settings.epochs.iter().map(|epoch| (epoch.id.as_str(), epoch.first)).collect();
        assert_eq!(epochs, [("5", 5), ("22", 20)]);
        assert!(
            !settings.epochs.iter().any(Epoch::is_restored)
                && (0..30).all(|at| settings.lost_entry_reason(at).is_none())
        );
    }

    #[test]
    fn a_position_survives_no_recovery_and_only_a_restore_that_has_it() {
        let epoch = |id: &str, branch, first| Epoch { id: id.into(), branch, first };
        let epochs = vec![epoch("a", 2, 3), epoch("b", 19, 20), epoch("c", 50, EPOCH_SPAN)];
        let settings = ClusterSettings { epochs, ..ClusterSettings::default() };
        let foreign = [("a", 19), ("b", 50), ("b", 51), ("c", 1), ("d", 1)];
        assert_eq!(
            foreign.map(|(id, at)| settings.foreign_entry_reason(id, at).is_some()),
            [true, false, true, false, true]
        );
    }

    #[test]
    fn a_restore_changes_the_incarnation_and_a_recovery_does_not() {
        let epoch = |digit: &str, branch, first| Epoch { id: digit.repeat(32), branch, first };
        let history = [
            epoch("a", 2, 3),
            epoch("b", 19, 20),
            epoch("c", 50, EPOCH_SPAN),
            epoch("d", EPOCH_SPAN + 4, EPOCH_SPAN + 5),
        ];
        let after = |count: usize| {
            let settings =
                ClusterSettings { epochs: history[..count].to_vec(), ..ClusterSettings::default() };
            settings.incarnation().map(|incarnation| incarnation.to_string())
        };
        let (first, restored) = (Some("a".repeat(16)), Some("c".repeat(16)));
        assert_eq!([0, 1, 2, 3, 4].map(after), [None, first.clone(), first, restored.clone(), restored]);
    }

    #[test]
    fn positions_between_the_archive_and_the_restore_are_lost() {
        let epochs = vec![Epoch { id: "a".into(), branch: 50, first: EPOCH_SPAN }];
        let settings = ClusterSettings { epochs, ..ClusterSettings::default() };
        let lost =
            [50, 51, EPOCH_SPAN - 2, EPOCH_SPAN].map(|index| settings.lost_entry_reason(index).is_some());
        assert_eq!(lost, [false, true, true, false]);
    }
}
