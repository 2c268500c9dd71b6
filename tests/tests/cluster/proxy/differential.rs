//! Plays random conversations directly and through proxies, and compares what the client and the app receive. Each
//! message must arrive before the next one is sent, so a proxy that holds data back fails too.
//!
//! The intended differences:
//!
//! - `--client-address` adds its headers, or the PROXY header.
//! - With `headers`, `Connection: close` ends the connection even if the app keeps it open.
//! - An event stream gets `Connection: close`.
//! - An app's reset arrives as an ordinary close, unless the data would then look complete.
//!
//! Invalid messages differ too; the proxy's unit tests have those.

use super::{Proxies, accept, connect, read_until};
use nix::sys::socket::{setsockopt, sockopt::Linger};
use quire_raft::rng::{Rng, seed};
use quire_tests::{is_long, programs};
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};

const CLIENT: usize = 0;
const APP: usize = 1;

/// What one side does, while the other reads.
enum Step {
    Head(String),
    Data(Vec<u8>),
    /// Sends heads that the other side reads only at [`Step::NextHead`].
    Pipeline(String),
    NextHead,
    HalfClose,
    /// Sends a head, and closes while the other side is sending.
    Refuse(String),
    Reset {
        must_arrive: bool,
    },
}

type Script = Vec<(usize, Step)>;

fn data(rng: &mut Rng) -> Vec<u8> {
    let most = if rng.chance(15) { 3 << 20 } else { rng.pick(&[3, 100, 5000, 150_000]) };
    let (length, text) = (1 + rng.index(most), format!("0\r\n\r\nGET /{} HTTP/1.1\r\n\r\n\0", rng.number()));
    text.repeat(length / text.len() + 1).as_bytes()[..length].to_vec()
}

/// A framing header, and the parts of a body.
fn body(rng: &mut Rng, side: usize) -> (String, Script) {
    let mut parts = Vec::from_iter((0..=rng.below(3)).map(|_| data(rng)));
    let mut header = format!("content-LENGTH: {}\r\n", parts.concat().len());
    if rng.chance(500) {
        header = format!("Transfer-Encoding: {}\r\n", rng.pick(&["chunked", "gzip, Chunked"]));
        for part in &mut parts {
            *part = [format!("{:X}{}\r\n", part.len(), rng.pick(&["", ";a=b"])).as_bytes(), part, b"\r\n"]
                .concat();
        }
        parts.push(format!("0\r\n{}\r\n", rng.pick(&["", "Digest: 1\r\n"])).into());
    }
    (header, parts.into_iter().map(|part| (side, Step::Data(part))).collect())
}

fn request(rng: &mut Rng, method: &str, headers: &str) -> String {
    let cookie = "é".repeat(rng.pick(&[1, 1, 40, 5000]));
    format!(
        "{method} /a%20b?{} HTTP/1.1\r\nHost: a\r\ncookie: {cookie}\r\n{headers}Cookie: b\r\n\r\n",
        rng.number()
    )
}

fn response(status: &str, headers: &str) -> (usize, Step) {
    (APP, Step::Head(format!("HTTP/1.1 {status}\r\nSet-Cookie: a\r\n{headers}set-cookie: b\r\n\r\n")))
}

/// An exchange after which the connection stays open.
fn exchange(rng: &mut Rng, script: &mut Script) {
    let method = rng.pick(&["GET", "HEAD", "POST", "PUT"]);
    let (framing, mut upload) = if method.starts_with('P') { body(rng, CLIENT) } else { Default::default() };
    let extra =
        rng.pick(&["", "", "Expect: 100-continue\r\n", "Connection: upgrade\r\nUpgrade: refused\r\n"]);
    script.push((CLIENT, Step::Head(request(rng, method, &(framing + extra)))));
    if extra.starts_with("Expect") && rng.chance(800) {
        script.push(response("100 Continue", ""));
    }
    // The app may respond before it has all of the request.
    let late = upload.split_off(if rng.chance(300) { rng.index(upload.len() + 1) } else { upload.len() });
    script.extend(upload);
    script.extend((0..rng.pick(&[0, 0, 1, 2])).map(|_| response("103 Early Hints", "Link: </a>\r\n")));
    let (status, (framing, download)) =
        (rng.pick(&["200 OK", "200 Fine", "500 ", "204 None", "304 Same"]), body(rng, APP));
    script.push(response(status, &framing));
    if method != "HEAD" && !status.contains("04") {
        script.extend(download);
    }
    script.extend(late);
}

fn conversation(rng: &mut Rng) -> Script {
    let mut script = Script::new();
    for _ in 0..rng.below(4) {
        exchange(rng, &mut script);
    }
    let get = (CLIENT, Step::Head(request(rng, "GET", "")));
    let end = |rng: &mut Rng, must_arrive| {
        if rng.chance(500) { Step::HalfClose } else { Step::Reset { must_arrive } }
    };
    let (framing, mut download) = body(rng, APP);
    match rng.below(8) {
        0 => {
            script.extend([get, (CLIENT, Step::HalfClose), response("200 OK", &framing)]);
            script.extend(download);
            script.push((APP, Step::HalfClose));
        }
        1 | 2 => {
            let (side, header) = (rng.index(2), rng.pick(&["", "Content-Type: text/event-stream\r\n"]));
            script.extend([
                get,
                response("200 OK", header),
                (APP, Step::Data(data(rng))),
                (side, end(rng, true)),
            ]);
        }
        3 => {
            download.truncate(rng.index(download.len() + 1));
            script.extend([get, response("200 OK", &framing)]);
            script.extend(download);
            script.push((APP, end(rng, false)));
        }
        4 => {
            let (side, headers) = (rng.index(2), "Connection: Upgrade\r\nUpgrade: websocket\r\n");
            script.extend([
                (CLIENT, Step::Head(request(rng, "GET", headers))),
                response("101 Switching", headers),
            ]);
            script.extend((0..rng.below(5)).map(|_| (rng.index(2), Step::Data(data(rng)))));
            match end(rng, true) {
                Step::HalfClose => script.extend([
                    (side, Step::HalfClose),
                    (1 - side, Step::Data(data(rng))),
                    (1 - side, Step::HalfClose),
                ]),
                reset => script.push((side, reset)),
            }
        }
        5 => {
            let headers =
                format!("Content-Length: 9000000\r\n{}", rng.pick(&["", "Expect: 100-continue\r\n"]));
            script.push((CLIENT, Step::Head(request(rng, "POST", &headers))));
            script.push((APP, Step::Refuse("HTTP/1.1 413 Large\r\nContent-Length: 0\r\n\r\n".into())));
        }
        6 => {
            script.push((CLIENT, Step::Pipeline("HEAD / HTTP/1.1\r\n\r\n".repeat(3))));
            script.extend((0..3).flat_map(|_| [(CLIENT, Step::NextHead), response("200 OK", &framing)]));
        }
        _ => {
            let side = rng.index(2);
            script.extend([get, (side, end(rng, side == CLIENT))]);
        }
    }
    script
}

/// Sends bytes in pieces, which often end inside a line.
fn send(mut stream: &TcpStream, mut bytes: &[u8], rng: &mut Rng) -> io::Result<()> {
    while !bytes.is_empty() {
        let length =
            [1 + rng.index(4), 1 + rng.index(bytes.len()), bytes.len() - 1, bytes.len()][rng.index(4)];
        bytes = &bytes[stream.write(&bytes[..length.min(bytes.len())])?..];
        std::thread::sleep(rng.micros(1, 200));
    }
    Ok(())
}

fn receive(mut stream: &TcpStream, step: &Step) -> io::Result<String> {
    match step {
        Step::Pipeline(_) => Ok(String::new()),
        Step::Head(_) | Step::NextHead | Step::Refuse(_) => {
            let head = read_until(stream, "\r\n\r\n")?;
            let is_added = |line: &str| {
                ["PROXY ", "Forwarded: ", "X-Forwarded-For: ", "X-Real-Ip: "]
                    .iter()
                    .any(|it| line.starts_with(it))
                    || line == "Connection: close\r\n" && head.contains("text/event-stream")
            };
            Ok(head.split_inclusive('\n').filter(|line| !is_added(line)).collect())
        }
        Step::Data(sent) => {
            let mut bytes = vec![0; sent.len()];
            stream.read_exact(&mut bytes)?;
            Ok(format!("data, intact: {}", bytes == *sent))
        }
        Step::HalfClose | Step::Reset { .. } => match (stream.read(&mut [0]).map_err(|it| it.kind()), step) {
            (Ok(0) | Err(io::ErrorKind::ConnectionReset), Step::Reset { must_arrive: false }) => {
                Ok("ended".into())
            }
            (end, _) => Ok(format!("{end:?}")),
        },
    }
}

/// What is received at each step.
fn play(script: &Script, address: &str, app: &TcpListener, mut rng: Rng) -> impl Iterator<Item = String> {
    let mut ends = [Some(connect(address)), None];
    script.iter().map(move |(side, step)| {
        let (own, other) = (ends[*side].take().unwrap(), ends[1 - side].take());
        std::thread::scope(|scope| {
            if let (Step::Refuse(_), Some(mut client)) = (step, other.as_ref()) {
                client.write_all(&[0; 10_000]).unwrap();
            }
            let sender = scope.spawn(|| {
                match step {
                    Step::Head(text) | Step::Pipeline(text) | Step::Refuse(text) => {
                        send(&own, text.as_bytes(), &mut rng).unwrap()
                    }
                    Step::Data(bytes) => send(&own, bytes, &mut rng).unwrap(),
                    Step::NextHead => {}
                    Step::HalfClose => own.shutdown(Shutdown::Write).unwrap(),
                    Step::Reset { .. } => {
                        setsockopt(&own, Linger, &nix::libc::linger { l_onoff: 1, l_linger: 0 }).unwrap()
                    }
                }
                (!matches!(step, Step::Reset { .. } | Step::Refuse(_))).then_some(own)
            });
            let other = other.unwrap_or_else(|| accept(app));
            let received = receive(&other, step).unwrap_or_else(|error| error.to_string());
            (ends[*side], ends[1 - side]) = (sender.join().unwrap(), Some(other));
            received
        })
    })
}

fn compare(flags: &[&str]) {
    let (site, mut rng) = (Proxies::start([&programs().quire; 2], flags, true), Rng::new(seed()));
    for round in 0..if is_long("QUIRE_PROXY") { 3000 } else { 50 } {
        let script = conversation(&mut rng);
        let direct = Vec::from_iter(play(&script, &site.address(8000), &site.app, rng.clone()));
        for (port, app) in [(9001, &site.app), (9002, &site.app), (7001 + round % 2, &site.second_app)] {
            for (at, received) in play(&script, &site.address(port), app, rng.clone()).enumerate() {
                assert_eq!(received, direct[at], "round {round}, port {port}, after {:?}", &direct[..at]);
            }
        }
    }
}

#[test]
fn headers() {
    compare(&["--client-address", "headers"]);
}

#[test]
fn headers_with_files() {
    compare(&["--client-address", "headers", "--files", "data"]);
}

#[test]
fn unchanged_bytes_with_files() {
    compare(&["--files", "data"]);
}

#[test]
fn proxy_protocol() {
    compare(&["--client-address", "proxy-protocol"]);
}
