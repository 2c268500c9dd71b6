//! The archive's store under chaos: a directory or an S3 server (`tests/src/s3.py`), depending on the seed. Either
//! can be unavailable, and the server has further failure modes.

use super::net::{Network, address};
use crate::cluster::unique_loopback_address;
use crate::{KillOnDrop, http};
use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The last byte of the server's address in the virtual network.
pub const HOST_NUMBER: u8 = 253;
const PORT: u16 = 9000;

/// A store that accepts faults.
#[derive(Debug)]
pub enum Store {
    /// A directory inside the run's directory.
    Directory(PathBuf),
    /// The server, and where it listens.
    Server(String, KillOnDrop),
}

impl Store {
    /// Starts the store that `seed` selects.
    pub fn start(dir: &Path, seed: u64, network: Option<&mut Network>) -> anyhow::Result<Store> {
        if seed.is_multiple_of(2) {
            return Ok(Store::Directory(dir.join("archive")));
        }
        Store::server(network)
    }

    /// Starts the S3 server, in this network or on loopback.
    pub fn server(network: Option<&mut Network>) -> anyhow::Result<Store> {
        let mut command = Command::new("/usr/bin/python3");
        command.arg(crate::package_file("src/s3.py")).stdout(Stdio::piped()).stderr(Stdio::null());
        let (at, server) = match network {
            Some(network) => {
                let at = format!("{}:{PORT}", address(HOST_NUMBER));
                command.args([&at, "key", "secret", "{}", "1000"]);
                (at, network.add(HOST_NUMBER)?.run_inside(|| command.spawn()))
            }
            None => {
                let at = format!("{}:{PORT}", unique_loopback_address());
                command.args([&at, "key", "secret", "{}", "1000"]);
                (at, command.spawn())
            }
        };
        let mut server = KillOnDrop(server?);
        server.0.stdout.take().context("its output")?.read_exact(&mut [0; b"ready\n".len()])?;
        Ok(Store::Server(at, server))
    }

    /// Its URL.
    pub fn url(&self) -> String {
        match self {
            Store::Directory(directory) => {
                crate::archive::location(format!("file://{}", directory.display()))
            }
            Store::Server(..) => crate::archive::location("s3://bucket/archive"),
        }
    }

    /// The environment variables that its clients need.
    pub fn environment(&self) -> Vec<(String, String)> {
        let Store::Server(at, _) = self else { return Vec::new() };
        let endpoint = format!("http://{at}");
        let all = [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_METADATA_ENDPOINT", endpoint.as_str()),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
            ("AWS_REGION", "us-east-1"),
            // Bounds the wait for an unresponsive server.
            ("AWS_READ_TIMEOUT", "3"),
        ];
        all.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// Has the server allow one write per second to each object, from now on.
    pub fn limit_rate(&self) -> anyhow::Result<()> {
        let Store::Server(at, _) = self else { anyhow::bail!("a directory has no rate limit") };
        let response = http::request(at, "PUT", "/rate-limit", &[], b"")?;
        ensure!(response.status == 200, "{response:?}");
        Ok(())
    }

    fn moved_path(directory: &Path) -> PathBuf {
        directory.with_extension("away")
    }

    /// Makes the directory inaccessible, or puts the server into the failure mode that `pick` selects.
    pub fn fail(&self, pick: u64) -> anyhow::Result<()> {
        match self {
            Store::Directory(directory) => {
                std::fs::rename(directory, Store::moved_path(directory))?;
                std::fs::write(directory, "")?;
            }
            Store::Server(at, _) => {
                let modes = [
                    json!({ "refuse": 1 }),
                    json!({ "refuse": 2, "cut": 3 }),
                    json!({ "drop": 3, "deaf": 4 }),
                    json!({ "silence": 4 }),
                    json!({ "pages": 1 }),
                    json!({ "slow": 1, "cut": 4, "deaf": 5 }),
                    json!({ "put-latency": 1500 }),
                ];
                set_faults(at, &modes[pick as usize % modes.len()])?;
            }
        }
        Ok(())
    }

    /// Clears the fault.
    pub fn heal(&self) -> anyhow::Result<()> {
        match self {
            Store::Directory(directory) if Store::moved_path(directory).exists() => {
                std::fs::remove_file(directory)?;
                std::fs::rename(Store::moved_path(directory), directory)?;
            }
            Store::Directory(_) => {}
            Store::Server(at, _) => set_faults(at, &json!({}))?,
        }
        Ok(())
    }
}

/// Sets the server's faults.
pub fn set_faults(at: &str, faults: &Value) -> anyhow::Result<()> {
    let response = http::request(at, "PUT", "/faults", &[], faults.to_string().as_bytes())?;
    ensure!(response.status == 200, "{response:?}");
    Ok(())
}
