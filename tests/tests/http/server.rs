//! A single node inside the test's process.

use quire_node::cli::in_process;
use quire_tests::cluster::unique_loopback_address;
use quire_tests::http::request;
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::thread::{self, JoinHandle};
use tempfile::TempDir;
use tokio::sync::oneshot;

/// A node with a data directory and a loopback address of its own. It stops when it is dropped.
pub(crate) struct Server {
    pub(crate) address: String,
    running: Option<(oneshot::Sender<()>, JoinHandle<anyhow::Result<()>>)>,
    dir: TempDir,
}

impl Server {
    /// Starts a node with these further flags, and waits until it is ready.
    pub(crate) fn start(flags: &[&str]) -> Server {
        // Both calls have an effect only the first time.
        let _ =
            tracing_subscriber::fmt().with_env_filter("info,openraft=error").with_test_writer().try_init();
        // A node replaces the allocator of an uninitialized SQLite, which isn't thread-safe. So this node doesn't
        // limit SQLite's memory; `cluster/http/memory.rs` tests that on a process.
        rusqlite::Connection::open_in_memory().unwrap();

        let dir = tempfile::Builder::new().prefix("quire-test-").tempdir().unwrap();
        let ip = unique_loopback_address();
        let address = TcpListener::bind((ip, 0)).unwrap().local_addr().unwrap().to_string();
        let raft = UdpSocket::bind((ip, 0)).unwrap().local_addr().unwrap().to_string();
        let data = dir.path().join("node");
        let location = ["--data-dir", data.to_str().unwrap(), "--http-addr", &address, "--raft-addr", &raft];
        let flags: Vec<_> = location.iter().chain(flags).map(|&flag| flag.to_owned()).collect();
        let (stop, stopped) = oneshot::channel();
        let node = thread::spawn(move || in_process::run(&flags, stopped));

        let is_ready =
            || request(&address, "GET", "/readyz", &[], b"").is_ok_and(|response| response.status == 200);
        quire_tests::wait("the node to be ready", || node.is_finished() || is_ready()).unwrap();
        assert!(!node.is_finished(), "the node did not start: {:?}", node.join());
        Server { address, running: Some((stop, node)), dir }
    }

    /// A directory for the test's own files.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let Some((stop, node)) = self.running.take() else { return };
        drop(stop);
        let result = node.join();
        assert!(thread::panicking() || matches!(result, Ok(Ok(()))), "the node failed: {result:?}");
    }
}
