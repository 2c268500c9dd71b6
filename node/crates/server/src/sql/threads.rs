//! The threads that serve HTTP, each with its own single-threaded runtime. A connection stays on one thread.
//!
//! A multi-threaded runtime would be slower: a response from Raft or a writer wakes one thread, which wakes
//! another one to look for work. That hand-off costs about as much as a read.

use std::io;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

/// The maximum number of HTTP threads. Each uses four file descriptors; slow SQL runs on separate threads.
const MAX_THREADS: usize = 32;

/// The threads, which run until the process ends.
#[derive(Debug)]
pub(crate) struct HttpThreads {
    first: Handle,
    others: Vec<Handle>,
}

/// Keeps a short timer pending at all times, so that a request's timeout is rarely the earliest timer. Tokio
/// makes two system calls whenever a new timer is the earliest.
async fn keep_timer_pending() {
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

fn start_thread() -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().thread_name(super::THREAD).enable_all().build()?;
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name(super::THREAD.into())
        .spawn(move || runtime.block_on(keep_timer_pending()))?;
    Ok(handle)
}

impl HttpThreads {
    /// Starts `count` threads: at least one, and at most [`MAX_THREADS`].
    pub(crate) fn start(count: usize) -> io::Result<HttpThreads> {
        let others = (1..count.min(MAX_THREADS)).map(|_| start_thread()).collect::<io::Result<_>>()?;
        Ok(HttpThreads { first: start_thread()?, others })
    }

    /// The runtime for work that belongs to no connection.
    pub(crate) fn first(&self) -> &Handle {
        &self.first
    }

    /// Starts a task on the thread that has the fewest tasks.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let all = self.others.iter().chain([&self.first]);
        all.min_by_key(|runtime| runtime.metrics().num_alive_tasks()).unwrap_or(&self.first).spawn(task)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;
    use std::future::pending;
    use std::sync::mpsc::channel;

    #[test]
    fn long_lived_tasks_are_spread_evenly() {
        let (threads, (sender, receiver)) = (HttpThreads::start(3).unwrap(), channel());
        for _ in 0..12 {
            let sender = sender.clone();
            threads.spawn(async move {
                sender.send(std::thread::current().id()).unwrap();
                pending::<()>().await;
            });
        }
        let mut tasks = HashMap::new();
        receiver.iter().take(12).for_each(|thread| *tasks.entry(thread).or_insert(0) += 1);
        assert_eq!(tasks.into_values().collect::<Vec<_>>(), [4, 4, 4]);
    }
}
