//! What one probe of an app has found, and whether that is a failure.

use std::time::Duration;

/// A probe without a response after this long has failed.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The facts of one probe. [`crate::health`] judges a series of them.
#[derive(Clone, Debug)]
pub struct AppProbe {
    /// For how long the app has run.
    pub uptime: Duration,
    /// The status with which the app has passed `--health`; `None` without that flag.
    pub response: Result<Option<u16>, HealthFailure>,
    /// Who listens at the app's addresses. After the start, only strict ones are checked.
    pub addresses: Vec<AddressCheck>,
    /// Whether something has listened at each address that `--health` doesn't cover.
    pub has_listened: bool,
    /// Whether a proxy withholds the app's responses, as its files can't be stored.
    pub are_responses_withheld: bool,
    /// What the app may be waiting for.
    pub waits: AppWaits,
}

/// Why a probe has failed. The texts are for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthFailure {
    /// No connection could be made.
    Closed(String),
    /// No response in HTTP has come in time.
    NoResponse(String),
    /// The response has a status that doesn't pass.
    Status(u16),
    /// See [`AppProbe::are_responses_withheld`].
    Withheld,
    /// Another program listens at a strict address.
    AddressTaken(String),
}

/// One of the app's addresses.
#[derive(Clone, Debug)]
pub struct AddressCheck {
    /// Whether the app has to listen there itself, rather than a web server or a port forwarder in front of it.
    pub is_strict: bool,
    /// Who does.
    pub owner: AddressOwner,
}

/// Who gets the connections to an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressOwner {
    /// No socket listens there.
    Nobody,
    /// One of the app's processes.
    App,
    /// The address is another machine's, or the socket may belong to a worker, or to a process of the app that can't be
    /// inspected.
    Unknown,
    /// Another program, as described by this text.
    Other(String),
}

/// What can keep a sound app from responding.
#[derive(Clone, Copy, Debug, Default)]
pub struct AppWaits {
    /// Whether the cluster has no leader.
    pub lacks_leader: bool,
    /// The time since the app last read a part of an unfinished upload.
    pub upload_idle_time: Option<Duration>,
    /// The time since it last responded to a request that had waited for [`PROBE_TIMEOUT`] or longer.
    pub backlog_idle_time: Option<Duration>,
    /// The long transaction that holds one of its databases.
    pub transaction: Option<BlockingTransaction>,
}

/// A long transaction on one of the app's databases.
#[derive(Clone, Copy, Debug)]
pub struct BlockingTransaction {
    /// Whether it is on this machine, and has been open for too long.
    pub is_overdue: bool,
    /// Whether its process is provably none of the app's.
    pub is_foreign: bool,
    /// Whether one of the app's processes is stopped by a signal, or frozen.
    pub is_app_frozen: bool,
}

impl AppProbe {
    /// The status with which it has passed, if there is a health check.
    pub fn outcome(&self) -> Result<Option<u16>, HealthFailure> {
        if let Some(program) = self.other_listener(true) {
            return Err(HealthFailure::AddressTaken(program.to_owned()));
        }
        match &self.response {
            Ok(Some(_)) if self.are_responses_withheld => Err(HealthFailure::Withheld),
            response => response.clone(),
        }
    }

    /// Describes another program at an address that is, or isn't, strict.
    pub fn other_listener(&self, is_strict: bool) -> Option<&str> {
        self.addresses.iter().find_map(|address| match &address.owner {
            AddressOwner::Other(program) if address.is_strict == is_strict => Some(program.as_str()),
            _ => None,
        })
    }

    /// Whether all the app's ports are open. Whatever has responded at a strict address, the app must listen there.
    pub(crate) fn are_ports_open(&self) -> bool {
        let is_missing = |address: &AddressCheck| address.is_strict && address.owner == AddressOwner::Nobody;
        self.has_listened && !self.addresses.iter().any(is_missing)
    }
}

impl AppWaits {
    /// Whether a restart can't help an app that fails its probe, or would interrupt work.
    pub(crate) fn is_excuse(&self) -> bool {
        if self.lacks_leader {
            return true;
        }
        // An app that serves one request at a time can't respond during an upload.
        if self.upload_idle_time.is_some_and(|idle| idle < PROBE_TIMEOUT) {
            return true;
        }
        let Some(transaction) = self.transaction else { return false };
        // An app that is frozen, or hangs within a transaction, holds the database itself.
        let hangs_in_it = transaction.is_overdue && !transaction.is_foreign;
        !hangs_in_it && !transaction.is_app_frozen
    }
}

#[cfg(test)]
impl AppProbe {
    /// A probe that finds nothing but this response.
    pub(crate) fn at(seconds: u64, response: Result<Option<u16>, HealthFailure>) -> AppProbe {
        AppProbe {
            uptime: Duration::from_secs(seconds),
            response,
            addresses: Vec::new(),
            has_listened: true,
            are_responses_withheld: false,
            waits: AppWaits::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_an_excuse_unless_the_app_is_stuck_in_it() {
        let is_excuse = |is_overdue, is_foreign, is_app_frozen| {
            let transaction = Some(BlockingTransaction { is_overdue, is_foreign, is_app_frozen });
            AppWaits { transaction, ..AppWaits::default() }.is_excuse()
        };
        assert!(is_excuse(false, false, false) && is_excuse(true, true, false));
        assert!(!is_excuse(true, false, false) && !is_excuse(false, false, true));
    }

    #[test]
    fn an_upload_is_an_excuse_while_the_app_reads_it() {
        let is_excuse = |upload_idle_time| AppWaits { upload_idle_time, ..AppWaits::default() }.is_excuse();
        assert_eq!([None, Some(Duration::ZERO), Some(PROBE_TIMEOUT)].map(is_excuse), [false, true, false]);
    }
}
