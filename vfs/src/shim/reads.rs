//! Decides how fresh a read has to be, and what the node must confirm before a read transaction begins.
//!
//! | level | a read transaction sees |
//! |---|---|
//! | `local` | a committed state of the local replica, without contacting the node |
//! | `session` | at least the log index in the session's token, and what this connection has committed |
//! | `bounded:T` | everything that was committed longer ago than T |
//! | `linearizable` | everything that was committed before it began |
//!
//! A confirmation stays valid, as a replica never goes backwards. So a token is confirmed once, `bounded` is
//! reconfirmed only when the last confirmation is too old, and `linearizable` every time. Sans-io: [`Reads`] returns
//! the goals to confirm, and the caller passes in the results and the time.

use crate::gate::proto::ReadGoal;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

/// How fresh a read has to be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadLevel {
    /// Whatever the local replica has.
    #[default]
    Local,
    /// Everything that the session has seen elsewhere.
    Session,
    /// A state that is at most this old.
    Bounded(Duration),
    /// Everything that was committed before the read.
    Linearizable,
}

/// An invalid value for `reads` or `session`, in a URI or a pragma.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The text is not a [`ReadLevel`].
    #[error(
        "{0:?} is not a valid read level: use local, session, linearizable or bounded:TIME (bounded:500ms, bounded:2s)"
    )]
    Level(String),
    /// The text is not a session token.
    #[error("{0:?} is not a valid session token: use the number that PRAGMA quire_index returned")]
    Token(String),
    /// The text is not a boolean.
    #[error("{0:?} is not valid: use on or off")]
    Switch(String),
}

impl FromStr for ReadLevel {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<ReadLevel, ParseError> {
        let lower = text.trim().to_ascii_lowercase();
        let bound = || {
            let time = lower.strip_prefix("bounded:")?.trim();
            let (digits, unit) = match (time.strip_suffix("ms"), time.strip_suffix('s')) {
                (Some(digits), _) => (digits, 1),
                (None, digits) => (digits?, 1000),
            };
            let ms = digits.trim_end().parse::<u32>().ok()?.checked_mul(unit)?;
            (ms > 0).then(|| ReadLevel::Bounded(Duration::from_millis(ms.into())))
        };
        match lower.as_str() {
            "local" => Ok(ReadLevel::Local),
            "session" => Ok(ReadLevel::Session),
            "linearizable" => Ok(ReadLevel::Linearizable),
            _ => bound().ok_or_else(|| ParseError::Level(text.to_owned())),
        }
    }
}

impl fmt::Display for ReadLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadLevel::Local => f.write_str("local"),
            ReadLevel::Session => f.write_str("session"),
            ReadLevel::Linearizable => f.write_str("linearizable"),
            ReadLevel::Bounded(bound) => write!(f, "bounded:{}ms", bound.as_millis()),
        }
    }
}

/// Parses a session token, as returned by `PRAGMA quire_index`.
pub fn parse_token(text: &str) -> Result<u64, ParseError> {
    text.trim().parse().map_err(|_| ParseError::Token(text.to_owned()))
}

/// Parses a boolean, in the spellings that SQLite accepts.
pub fn parse_switch(text: &str) -> Result<bool, ParseError> {
    match text.trim().to_ascii_lowercase().as_str() {
        "on" | "1" | "true" | "yes" => Ok(true),
        "off" | "0" | "false" | "no" => Ok(false),
        _ => Err(ParseError::Switch(text.to_owned())),
    }
}

/// How fresh one connection's reads must be, and what the node has confirmed.
#[derive(Debug, Default)]
pub struct Reads {
    level: ReadLevel,
    /// The highest log index that the session has seen.
    token: u64,
    /// The local replica is known to have applied the log up to this index.
    confirmed: u64,
    /// When the last confirmation becomes too old for the bound.
    fresh_until: Option<Instant>,
}

impl Reads {
    /// Starts at `level`, with a session token from another connection (0 for none).
    pub fn new(level: ReadLevel, token: u64) -> Reads {
        let mut reads = Reads { level, ..Reads::default() };
        reads.join_session(token);
        reads
    }

    /// The level.
    pub fn level(&self) -> ReadLevel {
        self.level
    }

    /// Sets the level, for transactions that begin from now on.
    pub fn set_level(&mut self, level: ReadLevel) {
        self.level = level;
        self.fresh_until = None;
    }

    /// The highest log index that the session has seen or written.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Adopts a session's token, and raises the level to `session` if it is lower.
    pub fn join_session(&mut self, token: u64) {
        self.token = self.token.max(token);
        if token > 0 && self.level == ReadLevel::Local {
            self.level = ReadLevel::Session;
        }
    }

    /// Records a commit of this connection. The local replica already has it, so it needs no confirmation.
    pub fn record_commit(&mut self, index: u64) {
        self.token = self.token.max(index);
        self.confirmed = self.confirmed.max(index);
    }

    /// The goals that the node must confirm before a read transaction begins.
    pub fn goals(&self, now: Instant) -> impl Iterator<Item = ReadGoal> + use<> {
        let token = (self.token > self.confirmed).then_some(ReadGoal::Index(self.token));
        let goals = match self.level {
            ReadLevel::Local => [None, None],
            ReadLevel::Session => [token, None],
            // `Newest` also satisfies the session token, which only names committed entries.
            ReadLevel::Linearizable => [Some(ReadGoal::Newest), None],
            ReadLevel::Bounded(bound) => {
                let is_fresh = self.fresh_until.is_some_and(|until| now < until);
                [token, (!is_fresh).then_some(ReadGoal::Age(bound.as_millis() as u32))]
            }
        };
        goals.into_iter().flatten()
    }

    /// Records the confirmation of a goal that was requested at `requested_at`: the replica has everything up to
    /// `index`, and everything that was committed `age` before the response.
    pub fn record_confirmation(&mut self, goal: ReadGoal, requested_at: Instant, index: u64, age: Duration) {
        self.confirmed = self.confirmed.max(index);
        // Measure from the request, not the response, so that the age is never underestimated.
        if let (ReadGoal::Age(_), ReadLevel::Bounded(bound)) = (goal, self.level) {
            self.fresh_until = bound.checked_sub(age).map(|left| requested_at + left);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn goals(reads: &Reads, now: Instant) -> Vec<ReadGoal> {
        reads.goals(now).collect()
    }

    #[test]
    fn levels_parse_and_display() {
        for (text, shown) in [
            ("local", "local"),
            (" Session", "session"),
            ("LINEARIZABLE", "linearizable"),
            ("bounded:500ms", "bounded:500ms"),
            ("bounded: 2 s", "bounded:2000ms"),
        ] {
            assert_eq!(text.parse::<ReadLevel>().unwrap().to_string(), shown);
        }
        for text in [
            "",
            "strong",
            "bounded",
            "bounded:",
            "bounded:5",
            "bounded:0ms",
            "bounded:-1s",
            "bounded:4294968s",
        ] {
            let why = text.parse::<ReadLevel>().unwrap_err().to_string();
            assert!(why.contains("bounded:500ms"), "{why}");
        }
    }

    #[test]
    fn a_token_is_confirmed_once_and_own_commits_need_no_confirmation() {
        let now = Instant::now();
        let mut reads = Reads::new(ReadLevel::Local, 0);
        reads.record_commit(5);
        assert_eq!(goals(&reads, now), []);
        reads.join_session(9);
        assert_eq!(reads.level(), ReadLevel::Session);
        assert_eq!(goals(&reads, now), [ReadGoal::Index(9)]);
        reads.record_confirmation(ReadGoal::Index(9), now, 12, Duration::ZERO);
        assert_eq!(goals(&reads, now), []);
        reads.join_session(11);
        assert_eq!((goals(&reads, now), reads.token()), (vec![], 11));
        reads.record_commit(20);
        assert_eq!((goals(&reads, now), reads.token()), (vec![], 20));
        reads.join_session(21);
        reads.set_level(ReadLevel::Local);
        assert_eq!(goals(&reads, now), []);
    }

    #[test]
    fn linearizable_always_confirms_and_bounded_only_after_expiry() {
        let now = Instant::now();
        let ms = Duration::from_millis;
        let mut reads = Reads::new(ReadLevel::Linearizable, 7);
        for _ in 0..2 {
            assert_eq!(goals(&reads, now), [ReadGoal::Newest]);
            reads.record_confirmation(ReadGoal::Newest, now, 3, Duration::ZERO);
        }
        reads.set_level(ReadLevel::Bounded(ms(500)));
        assert_eq!(goals(&reads, now), [ReadGoal::Index(7), ReadGoal::Age(500)]);
        reads.record_confirmation(ReadGoal::Index(7), now, 7, Duration::ZERO);
        reads.record_confirmation(ReadGoal::Age(500), now, 7, ms(200));
        assert_eq!(goals(&reads, now + ms(299)), []);
        assert_eq!(goals(&reads, now + ms(300)), [ReadGoal::Age(500)]);
        // A confirmation that is already too old doesn't count.
        reads.record_confirmation(ReadGoal::Age(500), now, 7, ms(501));
        assert_eq!(goals(&reads, now), [ReadGoal::Age(500)]);
        // Changing the bound discards the confirmation.
        reads.record_confirmation(ReadGoal::Age(500), now, 7, ms(0));
        reads.set_level(ReadLevel::Bounded(ms(5)));
        assert_eq!(goals(&reads, now), [ReadGoal::Age(5)]);
    }
}
