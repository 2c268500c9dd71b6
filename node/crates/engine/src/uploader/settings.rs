//! The cluster's settings in the archive, and those that a restored cluster starts with.

use crate::config::shared::{EXPECT_ENCRYPTION, check_key};
use crate::node::Node;
use quire_node_apps::record::AppRecord;
use quire_node_archive::store::ArchiveManifest;
use quire_node_archive::url::is_encrypted;
use quire_node_core::settings::APP_KEY_PREFIX;
use quire_node_core::settings::ClusterSettings;
use quire_node_core::voters::VOTERS;
use quire_node_core::witness::WITNESS;
use std::collections::BTreeMap;

/// The settings and the apps' records, without what refers to this cluster's nodes or to its archive.
pub(super) fn archived(cluster: &ClusterSettings) -> BTreeMap<String, String> {
    let values = cluster.values.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
    let is_portable = |(key, value): &(String, String)| match key.as_str() {
        "archive" | VOTERS => false,
        "leader" => value == "manual",
        // A later version's setting may be a secret.
        key => check_key(key).is_ok(),
    };
    let records = AppRecord::all(cluster).into_iter().filter_map(|(app, record)| {
        Some((format!("{APP_KEY_PREFIX}{app}"), serde_json::to_string(&record.without_nodes()).ok()?))
    });
    values.filter(is_portable).chain(records).collect()
}

/// The archived settings, unless this node has their flags. A copy, which doesn't take the archive over, expects no app
/// and no witness. If the archive at `url` is encrypted, the copy expects its own to be.
pub(super) fn restored(
    node: &Node,
    url: &str,
    manifest: &ArchiveManifest,
    takes_over: bool,
) -> ClusterSettings {
    let (mut settings, flags) = (manifest.cluster_settings(), node.settings().values());
    settings.values.retain(|key, _| takes_over || !key.starts_with(APP_KEY_PREFIX) && key != WITNESS);
    if !takes_over && is_encrypted(url) {
        settings.values.insert(EXPECT_ENCRYPTION.into(), Some("on".into()));
    }
    for (key, flag) in flags {
        settings.values.entry(key).and_modify(|value| *value = Some(flag));
    }
    settings
}
