//! Ctrl-C while a statement runs closes its connection. The node then cancels the statement, and the shell continues.
//! One thread waits for the signal, which all other threads block. At the prompt, Ctrl-C is an ordinary key.

use nix::sys::signal::{SigSet, Signal};
use quire_node_client::Client;
use quire_node_util::lock::lock;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

/// Whether Ctrl-C was pressed, and the client whose requests it aborts.
#[derive(Debug, Default)]
pub(super) struct Interrupt {
    was_pressed: AtomicBool,
    active_client: Mutex<Option<Client>>,
}

impl Interrupt {
    /// Starts to handle SIGINT. Call it before other threads start, as they inherit the signal mask.
    pub(super) fn catch() -> anyhow::Result<Arc<Interrupt>> {
        let interrupt: Arc<Interrupt> = Arc::default();
        let mut signals = SigSet::empty();
        signals.add(Signal::SIGINT);
        signals.thread_block()?;
        let handler = interrupt.clone();
        std::thread::Builder::new().name("interrupt".into()).spawn(move || {
            while signals.wait().is_ok() {
                handler.press();
            }
        })?;
        Ok(interrupt)
    }

    fn press(&self) {
        let active_client = lock(&self.active_client);
        self.was_pressed.store(true, SeqCst);
        if let Some(client) = &*active_client {
            client.shutdown();
        }
    }

    /// Makes Ctrl-C abort the requests of this client from now on.
    pub(super) fn arm(&self, client: &Client) {
        let mut active_client = lock(&self.active_client);
        if self.was_pressed.load(SeqCst) {
            client.shutdown();
        }
        *active_client = Some(client.clone());
    }

    /// Whether Ctrl-C was pressed since the last `clear`.
    pub(super) fn was_pressed(&self) -> bool {
        self.was_pressed.load(SeqCst)
    }

    pub(super) fn clear(&self) {
        self.was_pressed.store(false, SeqCst);
    }
}
