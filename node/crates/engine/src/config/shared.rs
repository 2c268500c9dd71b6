//! The settings that all nodes of a cluster share: their keys, and what their values mean. The log has them as
//! text ([`quire_node_core::settings`]), and each has a flag of the same name.

use super::leader::LeaderPolicy;
use super::{ConfigError, bad, within};
use object_store::ObjectStoreScheme;
use quire_node_archive::url::{URL_HELP, url_problem};
use std::collections::BTreeMap;
use std::time::Duration;
use url::Url;

/// The keys of all cluster settings.
pub const KEYS: [&str; 9] = [
    "archive",
    "archive-interval",
    "archive-keep-days",
    "changes",
    "leader",
    "lease-timeout-ms",
    "max-transaction-mib",
    "pipeline",
    "remove-dead-after-s",
];

/// Values by key.
pub(crate) type SettingValues = BTreeMap<String, String>;

/// The parsed values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharedSettings {
    /// The archive's URL.
    pub archive: Option<String>,
    /// Time between uploads; by default, that depends on the kind of archive.
    pub archive_interval: Option<Duration>,
    /// How long the archive keeps states; by default, forever.
    pub archive_keep: Option<Duration>,
    /// The databases with a change feed.
    pub changes: Vec<String>,
    pub(crate) leader: LeaderPolicy,
    pub(crate) lease_timeout: Option<Duration>,
    /// Whether connections pipeline their commits unless they opt out.
    pub(crate) pipeline: bool,
    /// The largest transaction, in bytes of pages.
    pub(crate) max_transaction: Option<u64>,
    /// How long a member may be silent before the leader removes it; by default, forever.
    pub(crate) remove_dead_after: Option<Duration>,
}

impl SharedSettings {
    /// Parses values. Skips settings that only a later version knows.
    pub(crate) fn of(values: &SettingValues) -> SharedSettings {
        let mut settings = SharedSettings::default();
        for (key, value) in values {
            let _ = settings.set(key, value);
        }
        settings
    }

    /// Checks a value and sets it.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let number = |flag, range| {
            let number = value.parse().map_err(|_| bad(flag, format!("{value:?} is not a number")))?;
            within(range, flag, number)
        };
        match key {
            "archive" => self.archive = Some(check_url("--archive", value)?.to_owned()),
            "archive-interval" => {
                self.archive_interval = Some(Duration::from_secs(number("--archive-interval", 1..=3600)?));
            }
            "archive-keep-days" => {
                let days = number("--archive-keep-days", 0..=u32::MAX.into())?;
                self.archive_keep = Some(Duration::from_secs(86_400 * days));
            }
            "changes" => {
                for name in value.split(',').filter(|name| *name != "*") {
                    quire_node_util::name::check(name)
                        .map_err(|why| bad("--changes", format!("{name:?}: {why}")))?;
                }
                self.changes = value.split(',').map(str::to_owned).collect();
            }
            "leader" => self.leader = LeaderPolicy::parse(value)?,
            "pipeline" => {
                self.pipeline = match value {
                    "on" => true,
                    "off" => false,
                    _ => return Err(bad("--pipeline", format!("{value:?} is not valid: give on or off"))),
                };
            }
            "lease-timeout-ms" => {
                self.lease_timeout =
                    Some(Duration::from_millis(number("--lease-timeout-ms", 100..=3_600_000)?));
            }
            "max-transaction-mib" => {
                let mib = number("--max-transaction-mib", 0..=u64::MAX)?;
                self.max_transaction = (mib > 0).then(|| mib.saturating_mul(1 << 20));
            }
            "remove-dead-after-s" => {
                let seconds = number("--remove-dead-after-s", 10..=u32::MAX.into())?;
                self.remove_dead_after = Some(Duration::from_secs(seconds));
            }
            _ => check_key(key)?,
        }
        Ok(())
    }
}

/// Fails unless a setting has this key.
pub fn check_key(key: &str) -> Result<(), ConfigError> {
    if KEYS.contains(&key) { Ok(()) } else { Err(ConfigError::Key(key.to_owned())) }
}

pub(super) fn check_url<'a>(flag: &'static str, text: &'a str) -> Result<&'a str, ConfigError> {
    let refuse = |reason| ConfigError::Url { flag, url: text.to_owned(), reason };
    let url = Url::parse(text).map_err(|error| refuse(url_problem(error)))?;
    match ObjectStoreScheme::parse(&url) {
        Ok((ObjectStoreScheme::Http | ObjectStoreScheme::Memory, _)) | Err(_) => {
            Err(refuse(URL_HELP.to_owned()))
        }
        Ok(_) => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_archive::url::archive_url;

    #[test]
    fn every_key_has_an_effect_and_refuses_bad_values() {
        let values = ["file:///a", "5", "30", "app,*", "not:3", "100", "1", "on", "3600"];
        for (key, value) in KEYS.into_iter().zip(values) {
            let mut settings = SharedSettings::default();
            let why = settings.set(key, "no value").unwrap_err().to_string();
            assert!(why.starts_with(&format!("--{key}")), "{why}");
            settings.set(key, value).unwrap();
            assert_ne!(settings, SharedSettings::default(), "{key}");
        }
        let why = SharedSettings::default().set("archiv", "x").unwrap_err().to_string();
        assert!(why.contains("archive-keep-days"), "{why}");
    }

    #[test]
    fn a_url_keeps_no_credentials() {
        assert_eq!(archive_url("s3://key:secret@bucket/a"), "s3://key@bucket/a");
        assert_eq!(archive_url("az://container/a?sig=secret"), "az://container/a");
        assert_eq!(archive_url("s3://bucket/a:b@c"), "s3://bucket/a:b@c");
        let why = check_url("--archive", &archive_url("s3://key:se/cret@bucket")).unwrap_err().to_string();
        assert!(!why.contains("cret"), "{why}");
    }
}
