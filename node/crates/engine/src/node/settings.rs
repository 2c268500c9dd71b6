//! Resolves the settings that are in effect on this node, from the cluster's and from its own flags.
//!
//! | the flag | the value in effect |
//! |---|---|
//! | has changed since this node's last start | the flag's, which becomes the cluster's |
//! | has changed, but the cluster refuses it for now | the cluster's, if it has a value or has unset it |
//! | is unchanged or new, and the cluster has no value | the flag's, which becomes the cluster's |
//! | is unchanged or new, and the cluster has a value, or has unset it | the cluster's; a difference is reported |
//!
//! A plain `--archive` never counts as changed while the cluster's archive is encrypted, as it would upload all data in plain.
//!
//! `DIR/flags` has each flag's last value, as a JSON object. It is written once the changed flags are in the log.
//! If it is unreadable, the node warns, counts all flags as new, and writes it again.

use crate::config::shared::{SettingValues, SharedSettings, ZERO_RETENTION};
use quire_node_archive::url::is_encrypted;
use quire_node_core::settings::{APP_KEY_PREFIX, ClusterSettings, SettingChange};
use quire_node_core::voters::VOTERS;
use quire_node_util::files::replace_file;
use quire_node_util::lock::lock;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tokio::sync::{Notify, watch};
use tracing::warn;

/// The cluster-wide settings, combined with this node's flags.
#[derive(Debug)]
pub struct NodeSettings {
    path: PathBuf,
    flags: SettingValues,
    /// The content of the file; `None` if it is missing or unreadable.
    stored: Mutex<Option<SettingValues>>,
    /// Flags that have changed since the last start, and are not in the log yet.
    changed: Mutex<SettingValues>,
    /// The keys of those that the cluster has refused. They are proposed again until it accepts them.
    refused: Mutex<BTreeSet<String>>,
    /// Notified after each refresh, which follows when the cluster accepts or refuses a flag.
    decided: Notify,
    /// The cluster's archive before this start applied any entry.
    pub(crate) archive_at_start: Option<String>,
    cluster: watch::Receiver<ClusterSettings>,
    effective: watch::Sender<SharedSettings>,
}

fn read(path: &Path) -> io::Result<SettingValues> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

impl NodeSettings {
    /// Compares `flags` with those of the last start, which are stored in `directory`.
    pub fn new(
        directory: &Path,
        flags: SettingValues,
        cluster: watch::Receiver<ClusterSettings>,
    ) -> NodeSettings {
        let path = directory.join("flags");
        let stored = match read(&path) {
            Ok(stored) => Some(stored),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                let path = path.display();
                warn!("can't read {path}, so no flag overrides a cluster setting at this start: {error}");
                None
            }
        };
        let before = stored.as_ref().unwrap_or(&flags);
        let mut changed = flags.clone();
        changed.retain(|key, value| before.get(key) != Some(value));
        let archive_at_start = cluster.borrow().archive_url().map(str::to_owned);
        let settings = NodeSettings {
            path,
            flags,
            stored: Mutex::new(stored),
            changed: Mutex::new(changed),
            refused: Mutex::default(),
            decided: Notify::new(),
            archive_at_start,
            cluster,
            effective: watch::Sender::default(),
        };
        settings.refresh();
        settings
    }

    /// The cluster's settings, as they change.
    pub fn cluster(&self) -> watch::Receiver<ClusterSettings> {
        self.cluster.clone()
    }

    /// The values in effect, without the apps' records.
    pub fn values(&self) -> SettingValues {
        let mut values = self.flags.clone();
        for (key, value) in
            self.cluster.borrow().values.iter().filter(|(key, _)| !key.starts_with(APP_KEY_PREFIX))
        {
            match value {
                Some(value) => values.insert(key.clone(), value.clone()),
                None => values.remove(key),
            };
        }
        values.extend(self.undecided());
        // Its value also depends on the membership (`cluster/voters.rs`).
        values.remove(VOTERS);
        values
    }

    /// The changed flags that the cluster has neither accepted nor refused yet.
    fn undecided(&self) -> SettingValues {
        let mut changed = lock(&self.changed).clone();
        changed.retain(|key, _| !lock(&self.refused).contains(key));
        changed
    }

    /// Waits while a changed flag overrides the cluster's setting, and the cluster may still refuse it.
    pub(crate) async fn wait_decided(&self, key: &str) {
        loop {
            let decided = self.decided.notified();
            let overrides = self.cluster.borrow().values.contains_key(key);
            if !overrides || !self.undecided().contains_key(key) {
                return;
            }
            decided.await;
        }
    }

    /// Reads the parsed values.
    pub fn get<T>(&self, read: impl FnOnce(&SharedSettings) -> T) -> T {
        read(&self.effective.borrow())
    }

    /// The parsed values, as they change.
    pub fn watch(&self) -> watch::Receiver<SharedSettings> {
        self.effective.subscribe()
    }

    /// Recomputes the values in effect, after the cluster's settings have changed. [`NodeSettings::ignored`] reports
    /// those that can't be parsed.
    pub(crate) fn refresh(&self) {
        if self.cluster.borrow().archive_url().is_some_and(is_encrypted) {
            lock(&self.changed).retain(|key, value| key != "archive" || is_encrypted(value));
        }
        let (now, _) = SharedSettings::of(&self.values());
        let keeps_nothing = |shared: &SharedSettings| shared.archive_keep.is_some_and(|keep| keep.is_zero());
        if keeps_nothing(&now) && !self.get(keeps_nothing) {
            warn!("{ZERO_RETENTION}");
        }
        self.effective.send_if_modified(|effective| std::mem::replace(effective, now.clone()) != now);
        self.decided.notify_waiters();
    }

    /// The next flag that must be proposed to the log. A refused flag doesn't hold up other changed ones.
    pub(crate) fn next_change(&self) -> Option<SettingChange> {
        let changed = self.undecided().pop_first().or_else(|| lock(&self.changed).clone().pop_first());
        if let Some((key, value)) = changed {
            return Some(SettingChange::Set { key, value: Some(value) });
        }
        let cluster = self.cluster.borrow();
        let (key, value) = self.flags.iter().find(|(key, _)| !cluster.values.contains_key(*key))?;
        Some(SettingChange::Default { key: key.clone(), value: value.clone() })
    }

    /// Records that this node has applied a change from `next_change`.
    pub(crate) fn applied(&self, change: &SettingChange) {
        if let SettingChange::Set { key, .. } = change {
            lock(&self.changed).remove(key);
        }
        self.refresh();
    }

    /// Records that the cluster has refused a change from `next_change`.
    pub(crate) fn refused(&self, change: &SettingChange) {
        if let SettingChange::Set { key, .. } = change {
            lock(&self.refused).insert(key.clone());
        }
        self.refresh();
    }

    /// Stores the flags, unless a changed flag is not in the log yet. Blocks.
    pub(crate) fn store(&self) -> io::Result<()> {
        let mut stored = lock(&self.stored);
        // Keep the stored values of omitted flags, so that passing the same value again later doesn't count as a
        // change.
        let mut flags = stored.clone().unwrap_or_default();
        flags.extend(self.flags.clone());
        if !lock(&self.changed).is_empty() || stored.as_ref() == Some(&flags) {
            return Ok(());
        }
        replace_file(&self.path, &serde_json::to_vec(&flags)?)?;
        *stored = Some(flags);
        Ok(())
    }

    /// Describes each flag and each cluster setting that has no effect on this node. A refusal is reported separately.
    pub fn ignored(&self) -> Vec<String> {
        let (values, changed) = (self.values(), lock(&self.changed).clone());
        let ignored = self
            .flags
            .iter()
            .filter(|(key, value)| values.get(*key) != Some(value) && !changed.contains_key(*key));
        let describe = |(key, value): (&String, &String)| {
            let has = values.get(key).map_or("has unset it".to_owned(), |value| format!("has {value}"));
            format!(
                "--{key} {value} is ignored, as the cluster {has}. Change the flag, or the setting with \
                 `quire config set {key}`"
            )
        };
        let (_, unusable) = SharedSettings::of(&values);
        ignored.map(describe).chain(unusable).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn only_a_changed_flag_overrides_the_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let values = [("changes".to_owned(), Some("a".to_owned()))].into();
        let cluster = watch::Sender::new(ClusterSettings { index: 1, values, epochs: Vec::new() });
        let start = |flag: &str| {
            let flags = [("changes".to_owned(), flag.to_owned())].into();
            let settings = NodeSettings::new(dir.path(), flags, cluster.subscribe());
            settings.store().unwrap();
            settings
        };
        let state = |it: &NodeSettings| {
            (it.get(|shared| shared.changes.concat()), it.ignored().len(), it.next_change())
        };
        // A new node, and its restart.
        for _ in 0..2 {
            assert_eq!(state(&start("b")), ("a".to_owned(), 1, None));
        }
        // The change stays due until the log has it.
        let change = SettingChange::Set { key: "changes".into(), value: Some("c".into()) };
        start("c");
        let settings = start("c");
        assert_eq!(state(&settings), ("c".to_owned(), 0, Some(change.clone())));
        cluster.send_modify(|cluster| cluster.apply(2, change.clone()));
        settings.applied(&change);
        settings.store().unwrap();
        cluster.send_modify(|cluster| {
            cluster.apply(3, SettingChange::Set { key: "changes".into(), value: None })
        });
        NodeSettings::new(dir.path(), SettingValues::new(), cluster.subscribe()).store().unwrap();
        assert_eq!(state(&start("c")), (String::new(), 1, None));
    }

    #[test]
    fn a_refused_flag_has_no_effect_until_the_cluster_accepts_it() {
        let dir = tempfile::tempdir().unwrap();
        let set = |key: &str, value: &str| SettingChange::Set { key: key.into(), value: Some(value.into()) };
        let (archive, pipeline) = (set("archive", "age+file:///new"), set("pipeline", "on"));
        let cluster = watch::Sender::new(ClusterSettings::default());
        cluster.send_modify(|cluster| cluster.apply(1, set("archive", "file:///old")));
        NodeSettings::new(dir.path(), SettingValues::new(), cluster.subscribe()).store().unwrap();
        let flags = [("archive", "age+file:///new"), ("pipeline", "on")];
        let flags = flags.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let settings = NodeSettings::new(dir.path(), flags, cluster.subscribe());
        let url = || settings.get(|shared| shared.archive.clone()).unwrap();
        let accept = |index, change: &SettingChange| {
            assert_eq!(settings.next_change().as_ref(), Some(change));
            cluster.send_modify(|cluster| cluster.apply(index, change.clone()));
            settings.applied(change);
        };

        let mut decided = Box::pin(settings.wait_decided("archive"));
        assert!(decided.as_mut().now_or_never().is_none());
        settings.refused(&archive);
        assert!(decided.now_or_never().is_some());
        assert_eq!((url().as_str(), settings.ignored()), ("file:///old", Vec::new()));
        accept(2, &pipeline);
        accept(3, &archive);
        assert_eq!((url().as_str(), settings.next_change()), ("age+file:///new", None));
    }

    #[test]
    fn settings_of_a_later_version_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let values = [("archive", "tape://a"), ("compression", "on"), ("pipeline", "on")];
        let values = values.map(|(key, value)| (key.to_owned(), Some(value.to_owned()))).into();
        let cluster = watch::Sender::new(ClusterSettings { index: 1, values, epochs: Vec::new() });
        let settings = NodeSettings::new(dir.path(), SettingValues::new(), cluster.subscribe());
        assert_eq!(
            settings.get(Clone::clone),
            SharedSettings { pipeline: true, ..SharedSettings::default() }
        );
        let [invalid, unknown] = settings.ignored().try_into().unwrap();
        assert!(invalid.contains("archive is ignored") && invalid.contains("tape://a"), "{invalid}");
        assert!(unknown.contains("compression is ignored"), "{unknown}");
    }
}
