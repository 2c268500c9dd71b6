//! The settings that all nodes of a cluster share: their keys, and what their values mean. The log has them as
//! text ([`quire_node_core::settings`]), and each but `expect-encryption` and `voters` has a flag of the same name.

use super::args::NodeArgs;
use super::leader::LeaderPolicy;
use super::{ConfigError, bad, within};
use object_store::ObjectStoreScheme;
use quire_node_archive::url::{URL_HELP, archive_url, store_url, url_problem};
use quire_node_core::voters::VOTERS;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;
use url::Url;

/// The key of the setting that closes the HTTP API.
pub const LOCAL_AUTH: &str = "local-auth";

/// The key of the setting with which a plain archive is a fault. A copy of an encrypted archive starts with it.
pub const EXPECT_ENCRYPTION: &str = "expect-encryption";

/// The warning for `archive-keep-days 0`, which means "no limit" in many other programs.
pub const ZERO_RETENTION: &str = "archive-keep-days 0 deletes the archive's history as soon as possible. To \
                                  keep it forever, run `quire config unset archive-keep-days`";

/// A cluster setting.
struct Setting {
    /// Its flag: two dashes and its key. Only the key, if it has no flag.
    flag: &'static str,
    /// Describes what applies while it is unset.
    default: &'static str,
    /// The value of that flag, as the log stores it.
    from_args: fn(&NodeArgs) -> Option<String>,
    /// Checks a value and sets it.
    parse: fn(&mut SharedSettings, RawValue<'_>) -> Result<(), ConfigError>,
}

/// All cluster settings, ordered by key.
const SETTINGS: &[Setting] = &[
    Setting {
        flag: "--archive",
        default: "none",
        from_args: |args| args.archive.as_deref().map(archive_url),
        parse: |settings, value| {
            settings.archive = Some(check_url(value.flag, value.text)?.to_owned());
            Ok(())
        },
    },
    Setting {
        flag: "--archive-interval",
        default: "1, or 0.5 for a directory",
        from_args: |args| args.archive_interval.map(|seconds| seconds.to_string()),
        parse: |settings, value| {
            settings.archive_interval = Some(Duration::from_secs(value.number(1..=3600)?));
            Ok(())
        },
    },
    Setting {
        flag: "--archive-keep-days",
        default: "forever",
        from_args: |args| args.archive_keep_days.map(|days| days.to_string()),
        parse: |settings, value| {
            settings.archive_keep = Some(Duration::from_secs(86_400 * value.number(0..=u32::MAX.into())?));
            Ok(())
        },
    },
    Setting {
        flag: "--changes",
        default: "none",
        from_args: |args| (!args.changes.is_empty()).then(|| args.changes.join(",")),
        parse: |settings, RawValue { flag, text }| {
            for name in text.split(',').filter(|name| *name != "*") {
                quire_node_util::name::check(name).map_err(|why| bad(flag, format!("{name:?}: {why}")))?;
            }
            settings.changes = text.split(',').map(str::to_owned).collect();
            Ok(())
        },
    },
    Setting {
        flag: "--default-db",
        default: "main, or the only database",
        from_args: |args| args.default_db.clone(),
        parse: |settings, RawValue { flag, text }| {
            quire_node_util::name::check(text).map_err(|why| bad(flag, format!("{text:?}: {why}")))?;
            settings.default_db = Some(text.to_owned());
            Ok(())
        },
    },
    Setting {
        flag: EXPECT_ENCRYPTION,
        default: "off",
        from_args: |_| None,
        parse: |settings, value| {
            settings.expect_encryption = value.switch()?;
            Ok(())
        },
    },
    Setting {
        flag: "--leader",
        default: "auto",
        from_args: |args| args.leader.clone(),
        parse: |settings, RawValue { flag, text }| {
            let help = "give auto, manual, node ids such as 1,2, or ids to exclude such as not:3";
            let invalid = || bad(flag, format!("{text:?} is not valid: {help}"));
            settings.leader = LeaderPolicy::parse(text).ok_or_else(invalid)?;
            Ok(())
        },
    },
    Setting {
        flag: "--lease-timeout-ms",
        default: "no limit",
        from_args: |args| args.lease_timeout_ms.map(|ms| ms.to_string()),
        parse: |settings, value| {
            settings.lease_timeout = Some(Duration::from_millis(value.number(100..=3_600_000)?));
            Ok(())
        },
    },
    Setting {
        flag: "--local-auth",
        default: "off",
        from_args: |args| args.local_auth.then(|| "on".into()),
        // `node/local_auth.rs` reads the text, so that a value of a later version counts as on.
        parse: |_, value| value.switch().map(drop),
    },
    Setting {
        flag: "--max-transaction-mib",
        default: "no limit",
        from_args: |args| args.max_transaction_mib.map(|mib| mib.to_string()),
        parse: |settings, value| {
            let mib = value.number(0..=u64::MAX)?;
            settings.max_transaction = (mib > 0).then(|| mib.saturating_mul(1 << 20));
            Ok(())
        },
    },
    Setting {
        flag: "--pipeline",
        default: "off",
        from_args: |args| args.pipeline.clone(),
        parse: |settings, value| {
            settings.pipeline = value.switch()?;
            Ok(())
        },
    },
    Setting {
        flag: "--remove-dead-after-s",
        default: "never",
        from_args: |args| args.remove_dead_after_s.map(|seconds| seconds.to_string()),
        parse: |settings, value| {
            settings.remove_dead_after = Some(Duration::from_secs(value.number(10..=u32::MAX.into())?));
            Ok(())
        },
    },
    Setting {
        flag: VOTERS,
        default: "as founded and changed since",
        from_args: |_| None,
        parse: |_, value| value.number(1..=99).map(drop),
    },
    Setting {
        flag: "--witness",
        default: "off",
        from_args: |args| args.witness.then(|| "on".into()),
        parse: |settings, value| {
            settings.witness = value.switch()?;
            Ok(())
        },
    },
];

impl Setting {
    fn find(key: &str) -> Result<&'static Setting, ConfigError> {
        SETTINGS.iter().find(|setting| setting.key() == key).ok_or_else(|| ConfigError::Key(key.to_owned()))
    }

    fn key(&self) -> &'static str {
        self.flag.trim_start_matches('-')
    }
}

/// A value to parse, and the flag that an error names.
#[derive(Clone, Copy)]
struct RawValue<'a> {
    flag: &'static str,
    text: &'a str,
}

impl RawValue<'_> {
    fn switch(self) -> Result<bool, ConfigError> {
        match self.text {
            "on" => Ok(true),
            "off" => Ok(false),
            text => Err(bad(self.flag, format!("{text:?} is not valid: give on or off"))),
        }
    }

    fn number(self, range: RangeInclusive<u64>) -> Result<u64, ConfigError> {
        let RawValue { flag, text } = self;
        within(range, flag, text.parse().map_err(|_| bad(flag, format!("{text:?} is not a number")))?)
    }
}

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
    /// The database of commands without `--db`.
    pub default_db: Option<String>,
    /// Whether a plain archive is a fault.
    pub(crate) expect_encryption: bool,
    pub(crate) leader: LeaderPolicy,
    pub(crate) lease_timeout: Option<Duration>,
    /// Whether connections pipeline their commits unless they opt out.
    pub(crate) pipeline: bool,
    /// The largest transaction, in bytes of pages.
    pub(crate) max_transaction: Option<u64>,
    /// How long a member may be silent before the leader removes it; by default, forever.
    pub(crate) remove_dead_after: Option<Duration>,
    /// Whether the witness is wanted. It is used only once the log says so.
    pub(crate) witness: bool,
}

impl SharedSettings {
    /// Parses values, and describes each one that it can't use. A later version may have put such a key or value into
    /// the log, which this node must still apply; that setting keeps its default.
    pub(crate) fn of(values: &SettingValues) -> (SharedSettings, Vec<String>) {
        let (mut settings, mut ignored) = (SharedSettings::default(), Vec::new());
        for (key, value) in values {
            let why = match settings.set(key, value) {
                Ok(()) => continue,
                Err(ConfigError::Key(_)) => "doesn't know it".to_owned(),
                Err(error) => format!("can't use its value ({error})"),
            };
            ignored.push(format!(
                "the cluster's setting {key} is ignored, as this version of Quire {why}. Upgrade this node"
            ));
        }
        (settings, ignored)
    }

    /// Checks a value and sets it.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let Setting { flag, parse, .. } = Setting::find(key)?;
        parse(self, RawValue { flag, text: value })
    }
}

/// The keys of all cluster settings.
pub fn keys() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(Setting::key)
}

/// Fails unless a setting has this key.
pub fn check_key(key: &str) -> Result<(), ConfigError> {
    Setting::find(key).map(drop)
}

/// Describes what applies while a setting is unset.
pub fn describe_default(key: &str) -> Option<&'static str> {
    Setting::find(key).ok().map(|setting| setting.default)
}

/// The given flags for cluster settings, by key.
pub(super) fn flags(args: &NodeArgs) -> SettingValues {
    SETTINGS
        .iter()
        .filter_map(|setting| Some((setting.key().to_owned(), (setting.from_args)(args)?)))
        .collect()
}

pub(super) fn check_url<'a>(flag: &'static str, text: &'a str) -> Result<&'a str, ConfigError> {
    let refuse = |reason| ConfigError::Url { flag, url: text.to_owned(), reason };
    let url = Url::parse(store_url(text)).map_err(|error| refuse(url_problem(error)))?;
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
    use clap::{Args as _, Command, FromArgMatches as _};

    #[test]
    fn every_key_has_a_flag_and_an_effect_and_refuses_bad_values() {
        let examples = [
            ("archive", "file:///a"),
            ("archive-interval", "5"),
            ("archive-keep-days", "30"),
            ("changes", "app,*"),
            ("default-db", "app"),
            ("leader", "not:3"),
            ("lease-timeout-ms", "100"),
            ("max-transaction-mib", "1"),
            ("pipeline", "on"),
            ("remove-dead-after-s", "3600"),
        ];
        assert!(
            keys()
                .filter(|key| ![VOTERS, EXPECT_ENCRYPTION, LOCAL_AUTH, "witness"].contains(key))
                .eq(examples.map(|(key, _)| key))
        );
        let line =
            ["node".to_owned()].into_iter().chain(examples.map(|(key, value)| format!("--{key}={value}")));
        let matches = NodeArgs::augment_args(Command::new("node")).try_get_matches_from(line).unwrap();
        let expected = SettingValues::from(examples.map(|(key, value)| (key.to_owned(), value.to_owned())));
        assert_eq!(flags(&NodeArgs::from_arg_matches(&matches).unwrap()), expected);
        for (key, value) in examples {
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
