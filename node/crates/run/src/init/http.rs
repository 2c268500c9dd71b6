//! Finds out whether a port serves HTTP, and which URL can be its health check.
//!
//! The check is a URL, as that needs a 2xx, where a mere path passes with the 400 that Django gives before it runs any of the app.
//! The home page comes first, as it fails with most errors, which a dedicated endpoint may not. The search is repeated until the
//! app stops, since a setup wizard is gone once it has been used.
//!
//! A page that stores something, such as a visit or a session, would do so every 2 s for ever. So the app's files are compared
//! before and after a request. As its user and its timers write too, a page counts as writing only if each of several requests
//! has changed them, and no pause between those has.

use super::events::{FileEvents, WriteState};
use crate::config::HealthCheck;
use httparse::{EMPTY_HEADER, ParserConfig, Status};
use quire_node_apps::printable;
use quire_node_apps::probe::PROBE_TIMEOUT;
use quire_node_local::note;
use quire_node_util::backoff::doubled;
use quire_node_util::lock::lock;
use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use url::Url;

/// What is tried if the home page doesn't pass.
const HEALTH_PATHS: [&str; 4] = ["/healthz", "/health", "/api/health", "/up"];
/// The statuses with which servers refuse a host.
const WRONG_HOST: [u16; 3] = [400, 403, 421];
const MAX_REDIRECTS: usize = 4;
const MAX_HEADERS: usize = 256;
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// A server may listen long before it responds. Its exit ends the wait.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval between searches doubles from the first to the second. Each leaves lines in the app's log.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const MAX_INTERVAL: Duration = Duration::from_secs(4);
/// How long after its response a page may still write, and how many requests must show that it does.
const WRITE_DELAY: Duration = Duration::from_millis(100);
const WRITE_TRIALS: usize = 3;

/// What a port has served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PortService {
    Other,
    /// HTTP, but no page has passed. The home page has had this status, if it has responded in time.
    Http(Option<u16>),
    /// This URL has passed in the last search. It writes only if all that have passed do.
    Healthy(Url, PageWrites),
}

/// Whether a request for a page changes the app's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageWrites {
    No,
    /// The data has also changed without a request.
    Unknown,
    Yes,
}

/// Finds that out for the pages of one port.
struct WriteCheck<F> {
    address: SocketAddr,
    state: F,
    known: HashMap<Url, PageWrites>,
}

impl<F: FnMut() -> WriteState> WriteCheck<F> {
    fn check(&mut self, url: &Url) -> io::Result<PageWrites> {
        let known = self.known.get(url).copied().unwrap_or(PageWrites::Unknown);
        if known == PageWrites::Yes {
            return Ok(known);
        }
        let found = self.measure(url)?;
        let writes = if found == PageWrites::Unknown { known } else { found };
        self.known.insert(url.clone(), writes);
        Ok(writes)
    }

    fn measure(&mut self, url: &Url) -> io::Result<PageWrites> {
        let mut writes = PageWrites::Yes;
        for _ in 0..WRITE_TRIALS {
            let before = (self.state)();
            follow(self.address, url)?;
            std::thread::sleep(WRITE_DELAY);
            let after = (self.state)();
            if after == before {
                return Ok(PageWrites::No);
            }
            std::thread::sleep(WRITE_DELAY);
            if (self.state)() != after {
                writes = PageWrites::Unknown;
            }
        }
        Ok(writes)
    }
}

/// The requests to one port.
pub(super) struct HttpSurvey {
    /// Dropping it ends them.
    running: Option<Sender<()>>,
    thread: JoinHandle<PortService>,
}

impl HttpSurvey {
    pub(super) fn start(address: SocketAddr, events: Arc<Mutex<FileEvents>>) -> HttpSurvey {
        let (running, stop) = channel();
        let thread = std::thread::spawn(move || survey(address, &events, &stop));
        HttpSurvey { running: Some(running), thread }
    }

    /// The errors of an app that is stopping say nothing about its pages.
    pub(super) fn stop(&mut self) {
        self.running = None;
    }

    /// The app must have exited.
    pub(super) fn finish(mut self) -> PortService {
        self.stop();
        self.thread.join().unwrap_or(PortService::Other)
    }
}

fn survey(address: SocketAddr, events: &Mutex<FileEvents>, stop: &Receiver<()>) -> PortService {
    // Redis logs a Host header as an attack, and HTTP/1.0 needs none. Trac closes the connection at OPTIONS.
    if request(address, "GET / HTTP/1.0\r\nUser-Agent: quire\r\n\r\n", FIRST_RESPONSE_TIMEOUT).is_err() {
        return PortService::Other;
    }
    let (mut service, mut interval) = (PortService::Http(None), MIN_INTERVAL);
    let mut writes = WriteCheck { address, state: || lock(events).write_state(), known: HashMap::new() };
    loop {
        // Without a response the last result stands: the app may be busy with its user's upload.
        if let Ok(found) = search(address, |url| writes.check(url))
            && stop.try_recv() == Err(TryRecvError::Empty)
            && found != service
        {
            match &found {
                PortService::Healthy(url, PageWrites::Yes) => {
                    note!("{} is no health check, as each request writes", printable(url.as_str()));
                }
                PortService::Healthy(url, _) => note!("{} passes as a health check", printable(url.as_str())),
                _ => {}
            }
            service = found;
        }
        if stop.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
            return service;
        }
        interval = doubled(interval, MAX_INTERVAL);
    }
}

fn search(
    address: SocketAddr,
    mut writes: impl FnMut(&Url) -> io::Result<PageWrites>,
) -> io::Result<PortService> {
    let home_at = |host: &str| Url::parse(&format!("http://{host}/")).map_err(io::Error::other);
    let mut home = home_at(&address.to_string())?;
    let mut page = follow(address, &home)?;
    if WRONG_HOST.contains(&page.status) {
        let local = home_at(&format!("localhost:{}", address.port()))?;
        let other = follow(address, &local)?;
        if other.status != page.status {
            (home, page) = (local, other);
        }
    }
    let (status, mut first) = (page.status, None);
    // What passes while the home page fails would also pass for a broken release.
    let mut paths = HEALTH_PATHS.iter().filter(|_| status < 500);
    loop {
        if page.passes() {
            match writes(&page.url)? {
                PageWrites::Yes => first = first.or(Some(page.url)),
                other => return Ok(PortService::Healthy(page.url, other)),
            }
        }
        let Some(path) = paths.next() else { break };
        home.set_path(path);
        page = follow(address, &home)?;
    }
    Ok(first.map_or(PortService::Http(Some(status)), |url| PortService::Healthy(url, PageWrites::Yes)))
}

/// Where redirects have ended.
struct Page {
    url: Url,
    status: u16,
}

impl Page {
    fn passes(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// Requests a URL as `--health` would. Whatever host a redirect names, the request goes to `address`.
fn follow(address: SocketAddr, url: &Url) -> io::Result<Page> {
    let (mut url, mut redirects) = (url.clone(), 0);
    loop {
        let check: HealthCheck = url.as_str().parse().map_err(io::Error::other)?;
        let (status, location) = request(address, &check.request_head(&address.to_string()), PROBE_TIMEOUT)?;
        let next = location.filter(|_| (300..400).contains(&status)).and_then(|to| redirect(&url, &to));
        match next {
            Some(next) if redirects < MAX_REDIRECTS => (url, redirects) = (next, redirects + 1),
            _ => return Ok(Page { url, status }),
        }
    }
}

/// The target of a redirect, if that is another of the app's pages, or the same page under its public name.
fn redirect(from: &Url, location: &str) -> Option<Url> {
    let mut to = from.join(location).ok()?;
    // A query may have a token, which would expire, and doesn't belong in the file.
    to.set_query(None);
    to.set_fragment(None);
    let is_own = to.host() == from.host() || to.path() == from.path();
    (is_own && to != *from && to.as_str().parse::<HealthCheck>().is_ok()).then_some(to)
}

/// Returns the response's status and `Location`.
fn request(address: SocketAddr, head: &str, timeout: Duration) -> io::Result<(u16, Option<String>)> {
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(head.as_bytes())?;
    let mut response = BufReader::new(stream.take(MAX_RESPONSE_BYTES));
    loop {
        let (status, location) = read_head(&mut response)?;
        if status >= 200 {
            // Only spares the server an error about a closed connection.
            std::thread::spawn(move || io::copy(&mut response, &mut io::sink()));
            return Ok((status, location));
        }
    }
}

fn read_head(response: &mut BufReader<impl io::Read>) -> io::Result<(u16, Option<String>)> {
    let mut parser = ParserConfig::default();
    parser
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true);
    let mut bytes = Vec::new();
    loop {
        let consumed = bytes.len();
        bytes.extend_from_slice(response.fill_buf()?);
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Response::new(&mut headers);
        match parser.parse_response(&mut head, &bytes).map_err(io::Error::other)? {
            Status::Complete(length) => {
                response.consume(length - consumed);
                let location =
                    head.headers.iter().find(|header| header.name.eq_ignore_ascii_case("location"));
                let location = location.map(|header| String::from_utf8_lossy(header.value).into_owned());
                return Ok((head.code.ok_or(io::ErrorKind::InvalidData)?, location));
            }
            Status::Partial if bytes.len() == consumed => return Err(io::ErrorKind::UnexpectedEof.into()),
            Status::Partial => response.consume(bytes.len() - consumed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    /// The result for a server that maps each request's head to the rest of a status line, and further headers.
    fn search_in(respond: fn(&str) -> &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let head = Vec::from_iter(lines.take_while(|line| !line.is_empty())).join("\n");
                (&stream).write_all(format!("HTTP/1.1 {}\r\n\r\n", respond(&head)).as_bytes()).unwrap();
            }
        });
        match search(address, |_| Ok(PageWrites::No)).unwrap() {
            PortService::Healthy(url, _) => url.as_str().replace(&address.port().to_string(), "PORT"),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn the_check_is_the_page_that_the_home_page_leads_to() {
        assert_eq!(search_in(|_| "103 Early Hints\r\n\r\nHTTP/1.1 200 OK"), "http://127.0.0.1:PORT/");
        let login =
            |head: &str| if head.starts_with("GET /login ") { "200" } else { "302\r\nlocation: /login?t=1" };
        assert_eq!(search_in(login), "http://127.0.0.1:PORT/login");
        let secure = |head: &str| match head.contains("Host: shop.example\nX-Forwarded-Proto: https") {
            true => "200",
            false => "301\r\nLocation: https://shop.example/",
        };
        assert_eq!(search_in(secure), "https://shop.example/");
        let local = |head: &str| if head.contains("Host: localhost") { "200" } else { "400" };
        assert_eq!(search_in(local), "http://localhost:PORT/");
    }

    #[test]
    fn an_endpoint_counts_only_if_the_home_page_has_no_error() {
        let private = |head: &str| if head.starts_with("GET /up ") { "204" } else { "401" };
        assert_eq!(search_in(private), "http://127.0.0.1:PORT/up");
        assert_eq!(
            search_in(|head| if head.starts_with("GET / ") { "500" } else { "200" }),
            "Http(Some(500))"
        );
    }

    #[test]
    fn nothing_is_proposed_that_has_not_passed() {
        assert_eq!(search_in(|_| "400"), "Http(Some(400))");
        assert_eq!(search_in(|_| "302\r\nLocation: deeper/"), "Http(Some(302))");
        let foreign = |head: &str| match head.contains("Host: id.example") {
            true => "200",
            false => "302\r\nLocation: https://id.example/authorize",
        };
        assert_eq!(search_in(foreign), "Http(Some(302))");
    }
}
