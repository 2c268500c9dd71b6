//! Simulates a slower disk for benchmarks. It works for any program, so Quire and its baselines get the same delay.

use crate::filter;
use crate::kernel::{self, Listener, SyscallReply};
use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

/// Delays each `fsync` and `fdatasync` of this thread, and of the threads and processes that it starts from now on. Once
/// this process has exited, those calls fail.
pub fn delay_syncs(delay: Duration) -> io::Result<()> {
    let listener = Listener::new(kernel::install(&filter::syncs())?.listener);
    std::thread::Builder::new().name("slow-disk".into()).spawn(move || serve(&listener, delay)).map(drop)
}

fn serve(listener: &Listener, delay: Duration) {
    // By default, a timer may be 50 µs late.
    let _ = nix::sys::prctl::set_timerslack(1);
    let mut delayed = VecDeque::<(Instant, u64)>::new();
    loop {
        let now = Instant::now();
        match delayed.front().copied() {
            Some((due, id)) if due <= now => {
                listener.reply(id, SyscallReply::Continue);
                delayed.pop_front();
            }
            next => {
                if listener.has_notification(next.map(|(due, _)| due - now)) {
                    let Some(notification) = listener.next() else { return };
                    delayed.push_back((Instant::now() + delay, notification.id));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_syncs_succeed_after_the_delay() {
        const DELAY: Duration = Duration::from_millis(30);
        let filtered = std::thread::spawn(|| {
            delay_syncs(DELAY).unwrap();
            let syncs = [std::fs::File::sync_all, std::fs::File::sync_data].map(|sync| {
                std::thread::spawn(move || {
                    let began = Instant::now();
                    sync(&std::fs::File::open(env!("CARGO_MANIFEST_DIR")).unwrap()).unwrap();
                    began.elapsed()
                })
            });
            syncs.map(|thread| thread.join().unwrap())
        });
        assert!(filtered.join().unwrap().iter().all(|took| *took >= DELAY));
    }
}
