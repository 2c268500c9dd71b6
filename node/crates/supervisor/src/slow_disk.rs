//! Simulates a slower disk for benchmarks. It works for any program, so Quire and its baselines get the same delay.

use crate::filter;
use crate::kernel::{self, Listener, SyscallReply};
use std::io;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Delays each `fsync` and `fdatasync` of this thread, and of the threads and processes that it starts from now on. Once
/// this process has exited, those calls fail.
pub fn delay_syncs(delay: Duration) -> io::Result<()> {
    let listener = Arc::new(Listener::new(kernel::install(&filter::syncs())?.listener));
    let (sender, delayed) = mpsc::channel::<(Instant, u64)>();
    let receiver = listener.clone();
    // A receive can block even after a poll, if the caller was killed. So another thread replies.
    std::thread::Builder::new().name("slow-disk".into()).spawn(move || {
        while let Some(notification) = receiver.next()
            && sender.send((Instant::now() + delay, notification.id)).is_ok()
        {}
    })?;
    std::thread::Builder::new().name("slow-disk-reply".into()).spawn(move || {
        // By default, a timer may be 50 µs late.
        let _ = nix::sys::prctl::set_timerslack(1);
        for (due, id) in delayed {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            listener.reply(id, SyscallReply::Continue);
        }
    })?;
    Ok(())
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
                    sync(&std::fs::File::open(".").unwrap()).unwrap();
                    began.elapsed()
                })
            });
            syncs.map(|thread| thread.join().unwrap())
        });
        assert!(filtered.join().unwrap().iter().all(|took| *took >= DELAY));
    }
}
