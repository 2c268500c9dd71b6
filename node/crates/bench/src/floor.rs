//! The floor of `quire bench`: the minimum cost of a quorum commit on this machine. An app sends a request to a
//! leader over a Unix socket. The leader and its followers, on loopback UDP, each write one entry of 8 KiB to a
//! preallocated file and sync it. The entry is committed once the leader and enough followers have synced. No
//! SQLite, no Raft, no encryption.

use anyhow::Context as _;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::FileExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

/// Two full blocks: to write part of a block, the file system first reads it from disk.
const ENTRY_BYTES: usize = 8 << 10;
const LOG_BYTES: u64 = 32 << 20;
/// Timeout for a member's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The app's connection to a simulated leader. Dropping it stops the leader and its followers.
pub(super) struct Floor(UnixStream);

struct Log {
    file: File,
    end: u64,
}

impl Log {
    fn create(dir: &Path) -> io::Result<Log> {
        let file = tempfile::tempfile_in(dir)?;
        let zeros = vec![0; 1 << 20];
        for at in (0..LOG_BYTES).step_by(zeros.len()) {
            file.write_all_at(&zeros, at)?;
        }
        file.sync_all()?;
        Ok(Log { file, end: 0 })
    }

    fn append(&mut self, entry: &[u8]) -> io::Result<()> {
        if self.end + entry.len() as u64 > LOG_BYTES {
            self.end = 0;
        }
        self.file.write_all_at(entry, self.end)?;
        self.end += entry.len() as u64;
        self.file.sync_data()
    }
}

fn socket() -> io::Result<(UdpSocket, SocketAddr)> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = socket.local_addr()?;
    Ok((socket, address))
}

/// Runs a follower: syncs each entry, and acknowledges it by number. An empty message stops the follower.
fn run_follower(socket: &UdpSocket, mut log: Log) -> io::Result<()> {
    let mut entry = vec![0; ENTRY_BYTES];
    loop {
        let (len, leader) = socket.recv_from(&mut entry)?;
        if len == 0 {
            return Ok(());
        }
        log.append(&entry[..len])?;
        socket.send_to(&entry[..8], leader)?;
    }
}

/// Appends to the leader's own log, and acknowledges like a follower.
fn run_leader_log(entries: &Receiver<u64>, mut log: Log, leader: SocketAddr) -> io::Result<()> {
    let (socket, entry) = (socket()?.0, vec![7; ENTRY_BYTES]);
    while let Ok(number) = entries.recv() {
        log.append(&entry)?;
        socket.send_to(&number.to_le_bytes(), leader)?;
    }
    Ok(())
}

/// Commits the app's requests until the app disconnects.
fn run_leader(
    app: &mut UnixStream,
    socket: &UdpSocket,
    followers: &[SocketAddr],
    own: &Sender<u64>,
) -> io::Result<()> {
    let (mut entry, mut ack) = (vec![0; ENTRY_BYTES], [0; 8]);
    let needed = followers.len().div_ceil(2);
    for number in 1u64.. {
        app.read_exact(&mut entry)?;
        entry[..8].copy_from_slice(&number.to_le_bytes());
        own.send(number).map_err(io::Error::other)?;
        for follower in followers {
            socket.send_to(&entry, follower)?;
        }
        let (mut is_synced, mut others) = (false, 0);
        while !is_synced || others < needed {
            let (_, from) = socket.recv_from(&mut ack)?;
            let is_follower = followers.contains(&from);
            // A late acknowledgement of an earlier entry doesn't count.
            if u64::from_le_bytes(ack) == number {
                others += usize::from(is_follower);
                is_synced |= !is_follower;
            }
        }
        app.write_all(&[1])?;
    }
    Ok(())
}

impl Floor {
    /// Starts the members, whose files are in `dir`.
    pub(super) fn start(dir: &Path, members: u32) -> anyhow::Result<Floor> {
        let why = || format!("can't create the quorum baseline's files in {}", dir.display());
        let (app, mut theirs) = UnixStream::pair()?;
        app.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let (leader, address) = socket()?;
        leader.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let mut followers = Vec::new();
        for _ in 1..members {
            let (socket, address) = socket()?;
            followers.push(address);
            let log = Log::create(dir).with_context(why)?;
            std::thread::spawn(move || run_follower(&socket, log));
        }
        let log = Log::create(dir).with_context(why)?;
        let (own, entries) = channel();
        std::thread::spawn(move || run_leader_log(&entries, log, address));
        std::thread::spawn(move || {
            // The result is always an error: the app is gone, or a member has failed.
            let _ = run_leader(&mut theirs, &leader, &followers, &own);
            followers.iter().for_each(|follower| drop(leader.send_to(&[], follower)));
        });
        Ok(Floor(app))
    }

    pub(super) fn commit(&mut self) -> anyhow::Result<()> {
        const ENTRIES: [u8; ENTRY_BYTES] = [7; ENTRY_BYTES];
        self.0.write_all(&ENTRIES)?;
        self.0.read_exact(&mut [0]).context("a simulated node of the quorum baseline has failed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_commits_with_any_number_of_members() {
        let dir = tempfile::tempdir().unwrap();
        for members in [1, 2, 3, 5] {
            let mut floor = Floor::start(dir.path(), members).unwrap();
            (0..20).for_each(|_| floor.commit().unwrap());
        }
    }
}
