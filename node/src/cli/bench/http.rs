//! One-row inserts or reads over HTTP, from C clients at the same time, each of which sends its next request when it has the
//! answer to the last; in turns with the same statement in plain SQLite with `synchronous=FULL` on this machine, and with
//! another server if one is named. It drives any server that speaks rqlite's API, and PostgreSQL beside it.
//!
//! The clients are connections of one thread, which waits for all of them with `poll(2)`: a benchmark that shares its
//! machine with the servers shouldn't take more of it than it must.

use super::client::{authorization, wants_user};
use super::postgres::Postgres;
use super::stream::{ServerAddress, Stream};
use super::{Scene, Turn, WARM_UP, directory, middle, plain, tell};
use crate::config::args::BenchHttpArgs;
use anyhow::{Context as _, bail, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rusqlite::Connection;
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

const CREATE: &str = "CREATE TABLE IF NOT EXISTS quire_bench(id INTEGER PRIMARY KEY, body TEXT)";
const INSERT: &str = "INSERT INTO quire_bench(body) VALUES(?)";
const READ: &str = "SELECT body FROM quire_bench WHERE id = ?";
const DROP: &str = "DROP TABLE quire_bench";
/// Content of a row.
const BODY: &str =
    "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef0123";
/// Timeout of the server.
const SILENCE: Duration = Duration::from_secs(30);
/// An answer to a one-row insert is never longer.
const MAX_ANSWER: usize = 64 << 10;

/// Measures inserts (`None`) or reads at a level, on the server at `--url` or a temporary cluster.
pub(super) fn measure(args: &BenchHttpArgs, kinds: &[Option<&str>]) -> anyhow::Result<Value> {
    let scene = match args.url {
        Some(_) => None,
        None => Some(Scene::start(None, args.nodes, &[])?),
    };
    let url = match &scene {
        Some(scene) => Some(&scene.cluster.node(scene.leader)?.http),
        None => args.url.as_ref(),
    };
    let user = args.user.as_deref().map(authorization);
    let connect = |url: &String| {
        let target = ServerAddress::new(url, args.cacert.as_deref(), args.insecure)?;
        let server = Server { target, user: user.clone() };
        server.execute(&json!([CREATE, [INSERT, BODY]]))?;
        anyhow::Ok(server)
    };
    let server = connect(url.context("no server")?)?;
    let other = args.beside.as_ref().map(|url| match Postgres::is_named_by(url) {
        true => Postgres::connect(url).map(Other::Postgres),
        false => connect(url).map(Other::Http),
    });
    let other = other.transpose()?;
    let dir = directory()?;
    let plain = plain(dir.path())?;
    plain.execute_batch(CREATE)?;
    plain.execute(INSERT, [BODY])?;
    let mut runs = Vec::new();
    for &read in kinds {
        tell!(
            args.json,
            "{}",
            read.map_or("one-row inserts".into(), |level| format!("reads of a row at level {level}"))
        );
        for &clients in &args.concurrency {
            runs.push(run(args, read, clients.into(), (&server, other.as_ref()), &plain)?);
        }
    }
    server.execute(&json!([DROP]))?;
    if let Some(Other::Http(other)) = &other {
        other.execute(&json!([DROP]))?;
    }
    Ok(json!({ "url": server.target.url, "runs": runs }))
}

/// What `--beside` names.
enum Other {
    Http(Server),
    /// `Postgres` drops its own table.
    Postgres(Postgres),
}

/// The turns of so many clients.
fn run(
    args: &BenchHttpArgs,
    read: Option<&str>,
    clients: usize,
    (server, other): (&Server, Option<&Other>),
    plain: &Connection,
) -> anyhow::Result<Value> {
    let length = Duration::from_secs(args.seconds);
    // The first row has the id 1.
    let (path, statement) = match read {
        Some(level) => (format!("query?level={level}"), json!([[READ, 1]])),
        None => ("execute".into(), json!([[INSERT, BODY]])),
    };
    let ask = |server: &Server, length| {
        requests(server, &server.post(&path, &statement.to_string()), clients, length)
    };
    let alone = |length| statements(plain, read.is_some(), length);
    let ask_other = |other: &Other, length| match other {
        Other::Http(other) => Ok(ask(other, length)?.per_second),
        Other::Postgres(other) => other.ask(read.is_some(), clients, length),
    };
    alone(WARM_UP)?;
    ask(server, WARM_UP)?;
    other.map(|other| ask_other(other, WARM_UP)).transpose()?;
    let mut rows = Vec::new();
    let (mut ratios, mut to_other) = (Vec::new(), Vec::new());
    for _ in 0..args.turns {
        let (a, b) = (alone(length)?, ask(server, length)?);
        let c = other.map(|other| ask_other(other, length)).transpose()?;
        let ratio = b.per_second / a.per_second;
        let mut row = json!({
            "plain_per_second": a.per_second, "http_per_second": b.per_second, "ratio": ratio,
            "p50_us": b.micros(0.5), "p95_us": b.micros(0.95), "p99_us": b.micros(0.99), "max_us": b.micros(1.0),
        });
        let mut beside = String::new();
        if let Some(c) = c {
            let ratio = b.per_second / c;
            beside = format!("   the other server {:>6.0}/s: {ratio:.2} times", c);
            row["beside_per_second"] = json!(c);
            row["ratio_to_beside"] = json!(ratio);
            to_other.push(ratio);
        }
        tell!(
            args.json,
            "C {clients:>3}   plain SQLite {:>6.0}/s   HTTP {:>6.0}/s   ratio {ratio:.2}   p50 {:?} p95 {:?} p99 {:?}{beside}",
            a.per_second,
            b.per_second,
            b.at(0.5),
            b.at(0.95),
            b.at(0.99),
        );
        ratios.push(ratio);
        rows.push(row);
    }
    let median = middle(ratios.into_iter());
    let mut report = json!({ "read": read, "clients": clients, "median_ratio": median, "turns": rows });
    let mut beside = String::new();
    if other.is_some() {
        let median = middle(to_other.into_iter());
        beside = format!(", {median:.2} times the other server's");
        report["median_ratio_to_beside"] = json!(median);
    }
    tell!(args.json, "C {clients:>3}   median ratio {median:.2}{beside} (of {} turns)", args.turns);
    Ok(report)
}

/// The same statement in plain SQLite, by one connection.
fn statements(plain: &Connection, reads: bool, length: Duration) -> anyhow::Result<Turn> {
    let mut statement = plain.prepare(if reads { READ } else { INSERT })?;
    Turn::take(length, || {
        match reads {
            true => statement.query_row([1], |row| row.get::<_, String>(0)).map(drop)?,
            false => statement.execute([BODY]).map(drop)?,
        }
        Ok(())
    })
}

/// The server, and the user of the requests.
struct Server {
    target: ServerAddress,
    /// The value of the header.
    user: Option<String>,
}

impl Server {
    fn post(&self, path: &str, body: &str) -> Vec<u8> {
        let (address, length) = (&self.target.address, body.len());
        let user = self.user.as_ref().map(|user| format!("Authorization: {user}\r\n")).unwrap_or_default();
        format!(
            "POST /db/{path} HTTP/1.1\r\nHost: {address}\r\nContent-Type: application/json\r\n{user}\
             Content-Length: {length}\r\n\r\n{body}"
        )
        .into_bytes()
    }

    /// Runs statements outside a measurement.
    fn execute(&self, statements: &Value) -> anyhow::Result<()> {
        let mut client = Client::connect(self)?;
        client.send(&self.post("execute", &statements.to_string()))?;
        while client.receive()?.is_none() {}
        Ok(())
    }
}

/// So many clients for so long.
fn requests(server: &Server, request: &[u8], clients: usize, length: Duration) -> anyhow::Result<Turn> {
    let mut all = (0..clients).map(|_| Client::connect(server)).collect::<anyhow::Result<Vec<_>>>()?;
    let mut latencies = Vec::new();
    let began = Instant::now();
    for client in &mut all {
        client.send(request)?;
    }
    let mut running = clients;
    while running > 0 {
        let waiting: Vec<usize> = (0..all.len()).filter(|&i| all[i].sent.is_some()).collect();
        let mut fds: Vec<_> =
            waiting.iter().map(|&i| PollFd::new(all[i].stream.as_fd(), PollFlags::POLLIN)).collect();
        if poll(&mut fds, PollTimeout::try_from(SILENCE).unwrap_or(PollTimeout::MAX))? == 0 {
            bail!("{} did not answer for {SILENCE:?}", server.target.url);
        }
        let ready: Vec<usize> =
            fds.iter().zip(&waiting).filter(|(fd, _)| fd.any() == Some(true)).map(|(_, &i)| i).collect();
        for i in ready {
            if let Some(latency) = all[i].receive()? {
                latencies.push(latency);
                if began.elapsed() < length {
                    all[i].send(request)?;
                } else {
                    running -= 1;
                }
            }
        }
    }
    Ok(Turn::new(latencies, began.elapsed()))
}

struct Client {
    stream: Stream,
    address: String,
    answer: Vec<u8>,
    sent: Option<Instant>,
}

impl Client {
    fn connect(server: &Server) -> anyhow::Result<Client> {
        let stream = server.target.connect(SILENCE)?;
        Ok(Client { stream, address: server.target.url.clone(), answer: Vec::new(), sent: None })
    }

    fn send(&mut self, request: &[u8]) -> anyhow::Result<()> {
        self.sent = Some(Instant::now());
        self.stream.send(request).with_context(|| self.address.clone())
    }

    /// Reads what has come; the latency, if the answer is complete.
    fn receive(&mut self) -> anyhow::Result<Option<Duration>> {
        match self.stream.receive(&mut self.answer) {
            Ok(true) => {}
            Ok(false) => bail!("{} closed the connection", self.address),
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(None),
            Err(error) => return Err(error).with_context(|| self.address.clone()),
        }
        ensure!(self.answer.len() <= MAX_ANSWER, "{} sends more than an answer to an insert", self.address);
        if !is_complete(&self.answer)? {
            return Ok(None);
        }
        let text = String::from_utf8_lossy(&self.answer);
        if text.starts_with("HTTP/1.1 401") {
            bail!(wants_user(&self.address));
        }
        if !text.starts_with("HTTP/1.1 200") || text.contains("\"error\"") {
            bail!("{} answered: {text}", self.address);
        }
        self.answer.clear();
        Ok(self.sent.take().map(|sent| sent.elapsed()))
    }
}

/// Whether a response with a length, or in chunks, is all there.
fn is_complete(answer: &[u8]) -> anyhow::Result<bool> {
    const END: &[u8] = b"\r\n\r\n";
    let Some(at) = answer.windows(END.len()).position(|window| window == END) else { return Ok(false) };
    let (head, body) = answer.split_at(at + END.len());
    let head = String::from_utf8_lossy(head).to_lowercase();
    let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    if header("transfer-encoding:") == Some("chunked") {
        return Ok(body.ends_with(b"0\r\n\r\n"));
    }
    let length: usize = header("content-length:").context("an answer without a length")?.parse()?;
    Ok(body.len() >= length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_end_where_they_end() {
        let whole = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
        assert!((0..whole.len()).all(|n| !is_complete(&whole[..n]).unwrap()));
        assert!(is_complete(whole).unwrap());
        assert!(
            is_complete(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n")
                .unwrap()
        );
        assert!(is_complete(b"HTTP/1.1 200 OK\r\n\r\n").is_err());
    }
}
