//! The options of an SQL request. A bare key means true.

use super::params::{ParamError, Params};
use super::request::Output;
use quire_node_archive::history::point_in_time::PointInTime;
use std::time::Duration;

/// Default timeout of a request.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum timeout of a request.
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
/// Default timeout for confirming leadership with a quorum.
const LINEARIZABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Level {
    /// Reads the local replica, which may be stale.
    None,
    /// Reads the leader's state, without confirming its leadership with a quorum.
    Weak,
    /// Reads the leader's state, after a quorum has confirmed its leadership.
    Linearizable,
    /// The state after a barrier entry has been committed to the log.
    Strong,
    /// `None` on a read replica, `Weak` on a voter.
    Auto,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Options {
    /// The result format.
    pub output: Output,
    /// Run all statements in one transaction.
    pub transaction: bool,
    /// Queue the write, and respond before it runs.
    pub queue: bool,
    /// Respond once the queued write has been executed.
    pub wait: bool,
    /// Timeout of the entire request.
    pub timeout: Duration,
    /// Timeout of the request's statements.
    pub db_timeout: Option<Duration>,
    /// The maximum number of retries. By default, only the timeout limits them.
    pub retries: Option<u32>,
    /// Redirect to the leader instead of forwarding.
    pub redirect: bool,
    /// How fresh a read must be.
    pub level: Level,
    /// At level `none`, fail the read if this node last heard from the leader longer ago than this.
    pub freshness: Option<Duration>,
    /// With `freshness`: also require that this node has applied everything that it knows to be committed.
    pub freshness_strict: bool,
    /// Timeout for a quorum to confirm the leader.
    pub linearizable_timeout: Duration,
    /// Return a separate result for each statement of a plain-text body.
    pub split: bool,
    /// How many queued requests a node has merged into this one.
    pub merged: u16,
    pub database: String,
    /// Read the state at this point in time.
    pub at: Option<PointInTime>,
    /// With `at`: attach the state at this point in time as the schema `was`.
    pub against: Option<PointInTime>,
}

impl Default for Options {
    /// The options of a request without parameters.
    fn default() -> Options {
        Options {
            output: Output::default(),
            transaction: false,
            queue: false,
            wait: false,
            timeout: DEFAULT_TIMEOUT,
            db_timeout: None,
            retries: None,
            redirect: false,
            level: Level::Weak,
            freshness: None,
            freshness_strict: false,
            linearizable_timeout: LINEARIZABLE_TIMEOUT,
            split: false,
            merged: 1,
            database: "main".to_owned(),
            at: None,
            against: None,
        }
    }
}

impl Options {
    /// Parses the options; the error is for the client.
    pub(crate) fn new(params: &Params) -> Result<Options, ParamError> {
        let level = match params.get("level").map(str::to_lowercase).as_deref() {
            Some("none") => Level::None,
            Some("linearizable") => Level::Linearizable,
            Some("strong") => Level::Strong,
            Some("auto") => Level::Auto,
            _ => Level::Weak,
        };
        let freshness = params.duration("freshness")?;
        let freshness_strict = params.flag("freshness_strict");
        if freshness_strict && freshness.is_none() {
            return Err(ParamError::Requires {
                key: "freshness_strict",
                other: "freshness",
                example: "freshness=1s",
            });
        }
        let retries = match params.get("retries") {
            None | Some("") => None,
            Some(text) => Some(text.parse().map_err(|_| ParamError::Unexpected {
                key: "retries".into(),
                value: text.into(),
                expected: "a non-negative integer",
            })?),
        };
        let database = params.get("db").unwrap_or("main");
        quire_node_util::name::check(database).map_err(|why| ParamError::DatabaseName(why.to_string()))?;
        let parse_point = |key: &'static str| {
            params
                .get(key)
                .map(|text| {
                    text.parse::<PointInTime>()
                        .map_err(|why| ParamError::PointInTime { key, why: why.to_string() })
                })
                .transpose()
        };
        let (at, against) = (parse_point("at")?, parse_point("against")?);
        if at.is_none() && against.is_some() {
            return Err(ParamError::Requires { key: "against", other: "at", example: "at=-0s for now" });
        }
        Ok(Options {
            output: Output {
                pretty: params.flag("pretty"),
                timings: params.flag("timings"),
                associative: params.flag("associative"),
                blob_array: params.flag("blob_array"),
                exact: params.flag("exact"),
                qualify_columns: params.flag("qualify_columns"),
                raft_index: params.flag("raft_index"),
            },
            transaction: params.flag("transaction"),
            queue: params.flag("queue"),
            wait: params.flag("wait"),
            timeout: params.duration("timeout")?.unwrap_or(DEFAULT_TIMEOUT).min(MAX_TIMEOUT),
            db_timeout: params.duration("db_timeout")?.filter(|timeout| !timeout.is_zero()),
            retries,
            redirect: params.flag("redirect"),
            level,
            freshness,
            freshness_strict,
            linearizable_timeout: params.duration("linearizable_timeout")?.unwrap_or(LINEARIZABLE_TIMEOUT),
            split: params.flag("split"),
            merged: params.get("merged").and_then(|count| count.parse().ok()).unwrap_or(1).max(1),
            database: database.to_owned(),
            at,
            against,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(query: &str) -> Result<Options, ParamError> {
        Options::new(&Params::parse(query))
    }

    #[test]
    fn defaults() {
        let all = options("").unwrap();
        assert_eq!(all, Options::default());
        assert_eq!(all.output, Output::default());
        assert!(
            !(all.transaction || all.queue || all.wait || all.redirect || all.freshness_strict || all.split)
        );
        assert_eq!((all.timeout, all.db_timeout, all.retries), (Duration::from_secs(30), None, None));
        assert_eq!((all.level, all.freshness), (Level::Weak, None));
        assert_eq!(all.linearizable_timeout, Duration::from_secs(10));
        assert_eq!(all.database, "main");
    }

    #[test]
    fn every_option_is_parsed() {
        let all = options(
            "pretty&timings&associative&blob_array&exact&qualify_columns&raft_index&transaction&queue&wait&timeout=5s&db_timeout=20ms&\
             retries=2&redirect&level=none&freshness=1s&freshness_strict&linearizable_timeout=2s&db=other&\
             split&noparse&norwrandom&norwtime",
        );
        let all = all.unwrap();
        let output = Output {
            pretty: true,
            timings: true,
            associative: true,
            blob_array: true,
            exact: true,
            qualify_columns: true,
            raft_index: true,
        };
        assert_eq!(all.output, output);
        assert!(all.transaction && all.queue && all.wait && all.redirect && all.freshness_strict);
        assert_eq!((all.timeout, all.db_timeout), (Duration::from_secs(5), Some(Duration::from_millis(20))));
        assert_eq!((all.retries, all.level), (Some(2), Level::None));
        assert_eq!(
            (all.freshness, all.linearizable_timeout),
            (Some(Duration::from_secs(1)), Duration::from_secs(2))
        );
        assert!(all.split);
        assert_eq!(all.database, "other");
    }

    #[test]
    fn levels() {
        let level = |text: &str| options(&format!("level={text}")).unwrap().level;
        assert_eq!(level("STRONG"), Level::Strong);
        assert_eq!(level("linearizable"), Level::Linearizable);
        assert_eq!(level("auto"), Level::Auto);
        assert_eq!(level("weak"), Level::Weak);
        assert_eq!(level("nonsense"), Level::Weak);
        assert_eq!(level(""), Level::Weak);
    }

    #[test]
    fn invalid_options_are_rejected() {
        for bad in [
            "timeout=5",
            "timeout",
            "db_timeout=x",
            "freshness=-1s",
            "freshness_strict",
            "retries=x",
            "retries=-1",
            "linearizable_timeout=1",
            "db=",
            "db=..%2Fx",
        ] {
            assert!(options(bad).is_err(), "{bad}");
        }
    }
}
