//! A webhook receiver whose responses a test controls.

use crate::cluster::unique_loopback_address;
use serde_json::Value;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

/// A request.
#[derive(Clone, Debug)]
pub struct Request {
    /// Its first line and headers, in lower case.
    pub head: String,
    /// The body.
    pub body: Value,
    /// The response status; `None` if the connection was closed instead.
    pub status: Option<u16>,
}

/// A running receiver, which records all requests.
#[derive(Debug)]
pub struct Receiver {
    /// Where it listens.
    pub url: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Receiver {
    /// Starts a receiver. `status_of` maps a request's number, from 0, to its status; `None` closes the connection.
    pub fn start(status_of: impl Fn(usize) -> Option<u16> + Send + 'static) -> Receiver {
        let listener = TcpListener::bind((unique_loopback_address(), 0)).unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let requests: Arc<Mutex<Vec<Request>>> = Arc::default();
        let all = requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                // The sender may be killed at any time.
                let Some((head, body)) = read(&stream) else { continue };
                let mut all = all.lock().unwrap();
                let status = status_of(all.len());
                all.push(Request { head, body, status });
                if let Some(status) = status {
                    let response =
                        format!("HTTP/1.1 {status} So\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
                    let _ = (&stream).write_all(response.as_bytes());
                }
            }
        });
        Receiver { url, requests }
    }

    /// The requests so far.
    pub fn requests(&self) -> MutexGuard<'_, Vec<Request>> {
        self.requests.lock().unwrap()
    }

    /// The transactions that were received, in order.
    pub fn transactions(&self) -> Vec<Value> {
        let requests = self.requests();
        let received = requests.iter().filter(|request| matches!(request.status, Some(200..300)));
        received.flat_map(|request| request.body["payload"].as_array().unwrap().clone()).collect()
    }
}

fn read(stream: &TcpStream) -> Option<(String, Value)> {
    let (mut lines, mut head) = (BufReader::new(stream), String::new());
    while !head.ends_with("\r\n\r\n") {
        lines.read_line(&mut head).ok().filter(|length| *length > 0)?;
    }
    let head = head.to_lowercase();
    let length = head.split("content-length: ").nth(1)?.lines().next()?.parse().ok()?;
    let mut body = vec![0; length];
    lines.read_exact(&mut body).ok()?;
    Some((head, serde_json::from_slice(&body).ok()?))
}
