//! `quire archive-key`, which generates the key of an encrypted archive, and what other commands say about that key.

use quire_node_apps::printable;
use quire_node_archive::key::{ArchiveKeys, KEY_VARIABLE, abbreviate, generate};
use quire_node_archive::url::is_encrypted;
use quire_node_client::Client;
use quire_node_engine::node::archived::{ArchiveStatus, ROTATE_KEY, describe_kept_key};
use serde::Deserialize as _;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::ExitCode;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// How long a switch of archives waits for the node to read the new one.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Prints a new key as a line for an environment file. Scripts take the whole standard output for that line.
pub fn run() -> anyhow::Result<ExitCode> {
    let key = generate();
    let fingerprint = abbreviate(ArchiveKeys::parse(&key)?.first().fingerprint());
    let separator = if has_unfinished_line() { "\n" } else { "" };
    println!("{separator}{KEY_VARIABLE}={key}");
    eprintln!(
        "This key has the fingerprint {fingerprint}, which `quire status` shows once the archive has this key."
    );
    eprintln!(
        "Keep a copy of this key outside the cluster and its bucket: without it, nobody can restore the archive."
    );
    Ok(ExitCode::SUCCESS)
}

/// Whether the standard output is a file whose last line may lack its newline.
fn has_unfinished_line() -> bool {
    // The shell opens the file only for writing, so it must be opened again.
    const STDOUT: &str = "/proc/self/fd/1";
    let Ok(output) = std::fs::metadata(STDOUT) else { return false };
    if !output.is_file() || output.len() == 0 {
        return false;
    }
    let mut last = [0];
    let read = File::open(STDOUT).and_then(|file| file.read_exact_at(&mut last, output.len() - 1));
    // In a file that can't be read, an empty line does less harm than a joined one.
    read.is_err() || last != *b"\n"
}

/// The line that names an archive's key.
pub(super) fn describe(fingerprint: &str) -> String {
    format!("the archive's key has the fingerprint {}", printable(&abbreviate(fingerprint)))
}

/// The node's archive; `None` if it has none, or doesn't respond.
pub(super) fn current_archive(client: &Client) -> Option<ArchiveStatus> {
    ArchiveStatus::deserialize(client.get("/status?key=store.archive").ok()?).ok()
}

/// After a switch from `former` to the archive at `url`: names the new archive's key, and warns if it is the former's.
pub(super) fn report_switch(client: &Client, former: &ArchiveStatus, url: &str) {
    if former.url == url || !is_encrypted(&former.url) || !is_encrypted(url) {
        return;
    }
    let Some(fingerprint) = wait_for_fingerprint(client, url) else {
        return eprintln!(
            "quire: warning: the new archive's key isn't known yet: check it with `quire status`"
        );
    };
    if former.key_fingerprint.as_ref() == Some(&fingerprint) {
        eprintln!(
            "quire: warning: {}. {ROTATE_KEY}",
            printable(&describe_kept_key(&former.url, &fingerprint))
        );
    } else {
        eprintln!("quire: {}", describe(&fingerprint));
    }
}

fn wait_for_fingerprint(client: &Client, url: &str) -> Option<String> {
    let deadline = Instant::now() + SWITCH_TIMEOUT;
    while Instant::now() < deadline {
        let archive = current_archive(client)?;
        if archive.url == url && archive.key_fingerprint.is_some() {
            return archive.key_fingerprint;
        }
        sleep(POLL_INTERVAL);
    }
    None
}
