//! One-row inserts or reads over HTTP, from C concurrent closed-loop clients. Rounds alternate with the same
//! statement in plain SQLite with `synchronous=FULL` on this machine, and with another server if one is named. It
//! drives any server that speaks rqlite's API, and PostgreSQL for comparison.
//!
//! One thread serves all clients with `poll(2)`, so that the benchmark takes little CPU from servers on the same
//! machine.

use super::postgres::Postgres;
use super::stream::{ServerAddress, Stream};
use super::{Round, Testbed, WARM_UP, directory, median_of, plain, print_line_unless};
use crate::args::BenchHttpArgs;
use anyhow::{Context as _, bail, ensure};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use quire_node_client::{authorization, token_authorization, unauthorized_message};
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
/// Timeout for the server's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// An upper bound on the size of the response to a one-row statement.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Measures inserts (`None`) or reads at a level, on the server at `--url` or a temporary cluster.
pub(super) fn measure(args: &BenchHttpArgs, kinds: &[Option<&str>]) -> anyhow::Result<Value> {
    let testbed = match args.url {
        Some(_) => None,
        None => Some(Testbed::start(None, args.nodes, &[])?),
    };
    let url = match &testbed {
        Some(testbed) => Some(&testbed.cluster.node(testbed.leader)?.http),
        None => args.url.as_ref(),
    };
    let user = args.user.as_deref().map(authorization);
    let connect = |url: &String| {
        let may_have_token = user.is_none() && !url.starts_with("https://");
        let login = may_have_token.then(|| quire_node_client::Client::new(url).login().ok()?).flatten();
        let url = login.as_ref().map_or(url, |login| &login.base);
        let target = ServerAddress::new(url, args.cacert.as_deref(), args.insecure)?;
        let server = Server { target, user: login.as_ref().map(token_authorization).or(user.clone()) };
        server.execute(&json!([CREATE, [INSERT, BODY]]))?;
        anyhow::Ok(server)
    };
    let server = connect(url.context("no server")?)?;
    let other = args.beside.as_ref().map(|url| match Postgres::is_postgres_url(url) {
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
        print_line_unless!(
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

/// The server that `--beside` selects for comparison.
enum Other {
    Http(Server),
    /// `Postgres` drops its own table.
    Postgres(Postgres),
}

/// Runs all rounds for one number of clients.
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
    let measure_http = |server: &Server, length| {
        measure_requests(server, &server.post(&path, &statement.to_string()), clients, length)
    };
    let measure_plain = |length| measure_statements(plain, read.is_some(), length);
    let measure_other = |other: &Other, length| match other {
        Other::Http(other) => Ok(measure_http(other, length)?.per_second),
        Other::Postgres(other) => other.measure(read.is_some(), clients, length),
    };
    measure_plain(WARM_UP)?;
    measure_http(server, WARM_UP)?;
    other.map(|other| measure_other(other, WARM_UP)).transpose()?;
    let mut rows = Vec::new();
    let (mut ratios, mut to_other) = (Vec::new(), Vec::new());
    for _ in 0..args.turns {
        let (a, b) = (measure_plain(length)?, measure_http(server, length)?);
        let c = other.map(|other| measure_other(other, length)).transpose()?;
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
        print_line_unless!(
            args.json,
            "C {clients:>3}   plain SQLite {:>6.0}/s   HTTP {:>6.0}/s   ratio {ratio:.2}   p50 {:?} p95 {:?} p99 {:?}{beside}",
            a.per_second,
            b.per_second,
            b.quantile(0.5),
            b.quantile(0.95),
            b.quantile(0.99),
        );
        ratios.push(ratio);
        rows.push(row);
    }
    let median = median_of(ratios.into_iter());
    let mut report = json!({ "read": read, "clients": clients, "median_ratio": median, "turns": rows });
    let mut beside = String::new();
    if other.is_some() {
        let median = median_of(to_other.into_iter());
        beside = format!(", {median:.2} times the other server's");
        report["median_ratio_to_beside"] = json!(median);
    }
    print_line_unless!(
        args.json,
        "C {clients:>3}   median ratio {median:.2}{beside} (of {} turns)",
        args.turns
    );
    Ok(report)
}

/// The same statement in plain SQLite, by one connection.
fn measure_statements(plain: &Connection, reads: bool, length: Duration) -> anyhow::Result<Round> {
    let mut statement = plain.prepare(if reads { READ } else { INSERT })?;
    Round::measure(length, || {
        match reads {
            true => statement.query_row([1], |row| row.get::<_, String>(0)).map(drop)?,
            false => statement.execute([BODY]).map(drop)?,
        }
        Ok(())
    })
}

/// The server under test, and the credentials for its requests.
struct Server {
    target: ServerAddress,
    /// The value of the `Authorization` header.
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

/// Sends requests from this many clients for this long.
fn measure_requests(
    server: &Server,
    request: &[u8],
    clients: usize,
    length: Duration,
) -> anyhow::Result<Round> {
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
        if poll(&mut fds, PollTimeout::try_from(RESPONSE_TIMEOUT).unwrap_or(PollTimeout::MAX))? == 0 {
            bail!("{} did not respond for {RESPONSE_TIMEOUT:?}", server.target.url);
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
    Ok(Round::new(latencies, began.elapsed()))
}

struct Client {
    stream: Stream,
    address: String,
    response: Vec<u8>,
    sent: Option<Instant>,
}

impl Client {
    fn connect(server: &Server) -> anyhow::Result<Client> {
        let stream = server.target.connect(RESPONSE_TIMEOUT)?;
        Ok(Client { stream, address: server.target.url.clone(), response: Vec::new(), sent: None })
    }

    fn send(&mut self, request: &[u8]) -> anyhow::Result<()> {
        self.sent = Some(Instant::now());
        self.stream.send(request).with_context(|| self.address.clone())
    }

    /// Reads the available bytes; returns the latency once the response is complete.
    fn receive(&mut self) -> anyhow::Result<Option<Duration>> {
        match self.stream.receive(&mut self.response) {
            Ok(true) => {}
            Ok(false) => bail!("{} closed the connection", self.address),
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(None),
            Err(error) => return Err(error).with_context(|| self.address.clone()),
        }
        ensure!(
            self.response.len() <= MAX_RESPONSE_BYTES,
            "{} sent an unexpectedly large response",
            self.address
        );
        let malformed = || {
            format!("the response of {} is malformed; if it uses HTTPS, give https://HOST:PORT", self.address)
        };
        let Some(status) = status_if_complete(&self.response).with_context(malformed)? else {
            return Ok(None);
        };
        if status == 401 {
            bail!(unauthorized_message(&self.address));
        }
        let text = String::from_utf8_lossy(&self.response);
        if status != 200 || text.contains("\"error\"") {
            bail!("{} responded: {text}", self.address);
        }
        self.response.clear();
        Ok(self.sent.take().map(|sent| sent.elapsed()))
    }
}

/// The status of a response with a length, or in chunks, once all of it has arrived.
fn status_if_complete(response: &[u8]) -> anyhow::Result<Option<u16>> {
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut head = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head_bytes) = head.parse(response)? else { return Ok(None) };
    let body = &response[head_bytes..];
    let header = |name| head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name)).map(|it| it.value);
    let is_complete =
        if header("transfer-encoding").is_some_and(|value| value.eq_ignore_ascii_case(b"chunked")) {
            body.ends_with(b"0\r\n\r\n")
        } else {
            let length = header("content-length").context("a response without a length")?;
            body.len() >= str::from_utf8(length)?.parse()?
        };
    Ok(head.code.filter(|_| is_complete))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_response_is_detected() {
        let is_complete = |response: &[u8]| status_if_complete(response).map(|status| status == Some(200));
        let complete = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
        assert!((0..complete.len()).all(|n| !is_complete(&complete[..n]).unwrap()));
        assert!(is_complete(complete).unwrap());
        assert!(
            is_complete(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n0\r\n\r\n")
                .unwrap()
        );
        assert!(is_complete(b"HTTP/1.1 200 OK\r\n\r\n").is_err());
    }
}
