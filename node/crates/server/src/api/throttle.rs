//! Slows down clients that send wrong passwords. Sans-io: the time is an argument.
//!
//! Failed logins are limited by token buckets (allowances): one for each pair of address and user name, and one for
//! each address. While a bucket is empty, no password is checked until the bucket permits another failure. A pair's
//! bucket doesn't affect other users at the same address, or the same user elsewhere.
//!
//! An address is an IPv4 address or an IPv6 /64 network. Memory is bounded: if there are too many buckets, the full
//! ones are removed, and if that is not enough, all of them.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The failures allowed for one user at one address.
const PER_USER: Allowance = Allowance { burst: 10, refill_interval: Duration::from_secs(1) };
/// The failures allowed for all users at one address together.
const PER_ADDRESS: Allowance = Allowance { burst: 100, refill_interval: Duration::from_millis(100) };
const MAX_ENTRIES: usize = 16_384;

#[derive(Clone, Copy, Debug)]
struct Allowance {
    burst: u32,
    refill_interval: Duration,
}

/// An address, and the digest of a user name, or `None` for all names at that address.
type Key = (u64, Option<[u8; 32]>);

/// Recent failures.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// When each allowance has fully recovered.
    refilled_at: HashMap<Key, Instant>,
}

fn network(address: IpAddr) -> u64 {
    match address.to_canonical() {
        IpAddr::V4(v4) => u64::from(u32::from(v4)),
        // The /64 prefix. Allocated prefixes exceed 32 bits, so they can't collide with an IPv4 address.
        IpAddr::V6(v6) => (u128::from(v6) >> 64) as u64,
    }
}

impl Throttle {
    /// The seconds after which a client with this name may try again, if it has to wait.
    pub(crate) fn retry_after(&self, from: IpAddr, name_digest: [u8; 32], now: Instant) -> Option<u64> {
        let network = network(from);
        [((network, Some(name_digest)), PER_USER), ((network, None), PER_ADDRESS)]
            .into_iter()
            .filter_map(|(key, allowance)| {
                let used = self.refilled_at.get(&key)?.saturating_duration_since(now);
                let over = (used + allowance.refill_interval)
                    .checked_sub(allowance.refill_interval * allowance.burst)?;
                (!over.is_zero()).then_some(over.as_millis().div_ceil(1000) as u64)
            })
            .max()
    }

    /// Records a failed login.
    pub(crate) fn record_failure(&mut self, from: IpAddr, name_digest: [u8; 32], now: Instant) {
        if self.refilled_at.len() >= MAX_ENTRIES {
            self.refilled_at.retain(|_, refilled_at| *refilled_at > now);
        }
        if self.refilled_at.len() >= MAX_ENTRIES {
            self.refilled_at.clear();
        }
        let network = network(from);
        for (key, allowance) in [((network, Some(name_digest)), PER_USER), ((network, None), PER_ADDRESS)] {
            let refilled_at = self.refilled_at.entry(key).or_insert(now);
            // Cap the penalty: checks that were already running when the allowance ran out don't extend the wait.
            let limit = now + allowance.refill_interval * allowance.burst;
            *refilled_at = ((*refilled_at).max(now) + allowance.refill_interval).min(limit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn a_user_is_throttled_only_at_the_failing_address() {
        let (mut throttle, start) = (Throttle::default(), Instant::now());
        let (bob, ann) = ([1; 32], [2; 32]);
        for n in 0..PER_USER.burst {
            assert_eq!(throttle.retry_after(LOCALHOST, bob, start), None, "failure {n}");
            throttle.record_failure(LOCALHOST, bob, start);
        }
        assert_eq!(throttle.retry_after(LOCALHOST, bob, start), Some(1));
        assert_eq!(throttle.retry_after(LOCALHOST, ann, start), None);
        assert_eq!(throttle.retry_after("10.0.0.1".parse().unwrap(), bob, start), None);
        let later = start + PER_USER.refill_interval;
        assert_eq!(throttle.retry_after(LOCALHOST, bob, later), None, "one more");
        throttle.record_failure(LOCALHOST, bob, later);
        assert_eq!(throttle.retry_after(LOCALHOST, bob, later), Some(1));
        let refilled_at = later + PER_USER.refill_interval * PER_USER.burst;
        for _ in 0..PER_USER.burst {
            assert_eq!(throttle.retry_after(LOCALHOST, bob, refilled_at), None);
            throttle.record_failure(LOCALHOST, bob, refilled_at);
        }
    }

    #[test]
    fn an_address_that_tries_many_names_is_throttled() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        let from = |n: u32| format!("2001:db8:0:1::{n:x}").parse::<IpAddr>().unwrap();
        for n in 0..PER_ADDRESS.burst {
            assert_eq!(throttle.retry_after(from(n), [n as u8; 32], now), None);
            throttle.record_failure(from(n), [n as u8; 32], now);
        }
        assert_eq!(throttle.retry_after(from(7777), [255; 32], now), Some(1), "the network counts");
        assert_eq!(throttle.retry_after("2001:db8:0:2::1".parse().unwrap(), [255; 32], now), None);
        let mapped = "::ffff:127.0.0.1".parse().unwrap();
        (0..PER_USER.burst).for_each(|_| throttle.record_failure(mapped, [9; 32], now));
        assert!(throttle.retry_after(LOCALHOST, [9; 32], now).is_some(), "one machine");
    }

    #[test]
    fn memory_is_bounded() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        for n in 0..2 * MAX_ENTRIES as u32 {
            throttle.record_failure(IpAddr::V4(n.into()), [0; 32], now);
        }
        assert!(throttle.refilled_at.len() <= MAX_ENTRIES + 2);
    }
}
