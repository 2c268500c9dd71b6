//! Follows the HTTP/1 messages of one connection, without I/O. Bytes pass as they were sent, so interim responses, chunks
//! and trailers reach the other end. The proxy only needs to know where each message ends (RFC 9112, 6.3).
//!
//! With `--client-address headers`, each request's head is rewritten, so no byte may reach the app outside a request:
//! ambiguous framing is an error, and a pipelined request waits for the previous response. In the other modes, the
//! client's bytes are never delayed or changed, and a connection that can't be followed becomes [`Traffic::Opaque`].

use super::budget::{HeadBudget, HeadReservation};
use super::headers::{ClientHeaders, has_name, list, offers_upgrade, write_header};
use super::timer::ResponseTimer;
use httparse::{EMPTY_HEADER, Header, ParserConfig, Status};
use std::mem::{MaybeUninit, take};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of headers in a request or a response.
const MAX_HEADERS: usize = 1000;
/// Maximum size of a head, of a chunk's first line, or of the trailers.
const MAX_HEAD_BYTES: usize = 408 << 10;
/// A buffer grows by multiples of this. Doubling could take twice the memory that its reservation counts.
const BUFFER_STEP_BYTES: usize = 4 << 10;

/// The sender of some bytes.
#[derive(Clone, Copy)]
pub(super) enum HttpSide {
    Client,
    App,
}

/// What a connection carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    Requests,
    /// An event stream or a WebSocket, which may never end.
    Stream,
    /// Another protocol, such as TLS.
    Opaque,
}

/// Why a message can't be forwarded.
#[derive(Clone, Copy, Debug)]
pub(super) enum MessageError {
    Malformed,
    TooLarge,
    /// The unfinished heads of other connections leave no room for it.
    OverBudget,
}

impl From<httparse::Error> for MessageError {
    fn from(error: httparse::Error) -> Self {
        if error == httparse::Error::TooManyHeaders { Self::TooLarge } else { Self::Malformed }
    }
}

/// What a side sends next.
#[derive(Clone, Copy)]
enum Expected {
    Head,
    Body(u64),
    ChunkSize,
    Chunk(u64),
    ChunkEnd,
    Trailers,
    UntilClose,
}

/// A request whose response the client hasn't got in full.
#[derive(Clone, Copy)]
struct OpenRequest {
    sent_at: Instant,
    is_head: bool,
    offers_upgrade: bool,
    /// Whether the proxy ends the connection after the response, even if the app doesn't.
    closes: bool,
    /// Whether the final response has begun.
    has_response: bool,
}

pub(super) struct HttpTracker {
    rewriter: Option<ClientHeaders>,
    /// By [`HttpSide`].
    expected: [Expected; 2],
    /// By [`HttpSide`], the bytes that can't be parsed yet.
    buffered: [Vec<u8>; 2],
    /// For the client's buffer.
    reservation: HeadReservation,
    request: Option<OpenRequest>,
    /// Whether the connection ends after the current response.
    is_last: bool,
    /// When the last response ended; initially, when the client was connected.
    pub responded_at: Instant,
    /// How long the app has taken for a response that has just begun. Server errors don't count, as a web server sends
    /// those for an app that hangs.
    pub response_time: Option<Duration>,
    pub traffic: Traffic,
    /// Whether the next response should be the last.
    pub is_draining: bool,
    pub timer: ResponseTimer,
}

impl HttpTracker {
    pub(super) fn new(rewriter: Option<ClientHeaders>, budget: &HeadBudget) -> HttpTracker {
        HttpTracker {
            rewriter,
            expected: [Expected::Head; 2],
            buffered: Default::default(),
            reservation: budget.empty_reservation(),
            request: None,
            is_last: false,
            responded_at: Instant::now(),
            response_time: None,
            traffic: Traffic::Requests,
            is_draining: false,
            timer: ResponseTimer::default(),
        }
    }

    /// Passes all further bytes on unchanged.
    pub(super) fn tunnel(&mut self, traffic: Traffic) {
        (self.expected, self.traffic) = ([Expected::UntilClose; 2], traffic);
        self.timer.cancel();
    }

    pub(super) fn rewrites(&self) -> bool {
        self.rewriter.is_some()
    }

    /// Whether only the way in which the connection ends shows if this side's data is complete.
    pub(super) fn ends_at_close(&self, side: HttpSide) -> bool {
        matches!(self.expected[side as usize], Expected::UntilClose)
    }

    pub(super) fn is_uploading(&self) -> bool {
        !matches!(self.expected[HttpSide::Client as usize], Expected::Head | Expected::UntilClose)
    }

    pub(super) fn awaits_request(&self) -> bool {
        self.request.is_none() && matches!(self.expected, [Expected::Head, _])
    }

    pub(super) fn awaits_response(&self) -> bool {
        matches!(
            (self.request, self.expected),
            (Some(OpenRequest { has_response: false, .. }), [_, Expected::Head])
        )
    }

    pub(super) fn is_idle(&self) -> bool {
        self.awaits_request() && self.buffered[HttpSide::Client as usize].is_empty()
    }

    /// Whether bytes of the client wait for the current response, which may be a 101. Feed an empty input after it.
    pub(super) fn is_pipelined(&self) -> bool {
        matches!((self.request, self.expected), (Some(_), [Expected::Head | Expected::UntilClose, _]))
            && !self.buffered[HttpSide::Client as usize].is_empty()
    }

    /// The incomplete end of what the app has sent.
    pub(super) fn take_remainder(&mut self) -> Vec<u8> {
        take(&mut self.buffered[HttpSide::App as usize])
    }

    /// Records that the client has got all output so far. Returns whether the connection has to end.
    pub(super) fn record_delivery(&mut self) -> bool {
        if let (Some(OpenRequest { has_response: true, .. }), [_, Expected::Head]) =
            (self.request, self.expected)
        {
            (self.request, self.responded_at) = (None, Instant::now());
            return self.is_last;
        }
        false
    }

    /// Appends to `output` what the other side should get. After an error, that is what came before the error.
    pub(super) fn feed(
        &mut self,
        side: HttpSide,
        input: &[u8],
        output: &mut Vec<u8>,
    ) -> Result<(), MessageError> {
        let only_observes = match side {
            HttpSide::Client if self.is_last => return Ok(()),
            HttpSide::Client => !self.rewrites(),
            HttpSide::App => false,
        };
        let mut buffered = take(&mut self.buffered[side as usize]);
        // Parsing a long line again for each of its bytes would take quadratic time.
        let may_advance =
            buffered.is_empty() || input.is_empty() || self.ends_at_close(side) || input.contains(&b'\n');
        let mut rest = input;
        if !buffered.is_empty() {
            buffered.reserve_exact(
                (buffered.len() + input.len()).next_multiple_of(BUFFER_STEP_BYTES) - buffered.len(),
            );
            buffered.extend_from_slice(input);
            rest = &buffered;
        }
        if only_observes {
            output.extend_from_slice(input);
        }
        while !rest.is_empty() {
            let before = output.len();
            let parsed = if may_advance || rest.len() > MAX_HEAD_BYTES {
                self.parse(side, rest, output)
            } else {
                Ok(0)
            };
            match parsed {
                Ok(0) if rest.len() <= MAX_HEAD_BYTES => break,
                Ok(0) | Err(_) if !self.rewrites() => self.tunnel(Traffic::Opaque),
                Ok(0) => return Err(MessageError::TooLarge),
                Err(error) => return Err(error),
                Ok(length) => {
                    if !only_observes && output.len() == before {
                        output.extend_from_slice(&rest[..length]);
                    }
                    rest = &rest[length..];
                }
            }
        }
        if !rest.is_empty() {
            self.buffered[side as usize] =
                if rest.len() == buffered.len() { buffered } else { rest.to_vec() };
        }
        match side {
            HttpSide::Client => self.reserve_buffer(),
            HttpSide::App => Ok(()),
        }
    }

    /// Counts the client's buffer against the budget. Without room, the connection can't be followed any longer.
    fn reserve_buffer(&mut self) -> Result<(), MessageError> {
        // Such bytes are from one read, and a refusal would pass for the response to the previous request.
        if self.rewrites() && self.is_pipelined() {
            return Ok(());
        }
        if self.reservation.resize(self.buffered[HttpSide::Client as usize].len()) {
            return Ok(());
        }
        if self.rewrites() {
            return Err(MessageError::OverBudget);
        }
        // The app has got these bytes already.
        self.buffered[HttpSide::Client as usize] = Vec::new();
        self.reservation.resize(0);
        self.tunnel(Traffic::Opaque);
        Ok(())
    }

    /// Returns the length of the next part of a message, or 0 if it has to wait. If that part must change, appends its
    /// replacement to `output`.
    fn parse(&mut self, side: HttpSide, bytes: &[u8], output: &mut Vec<u8>) -> Result<usize, MessageError> {
        let available = bytes.len() as u64;
        let (length, next) = match self.expected[side as usize] {
            Expected::Head if matches!(side, HttpSide::Client) => return self.parse_request(bytes, output),
            Expected::Head => return self.parse_response(bytes, output),
            Expected::UntilClose => return Ok(bytes.len()),
            Expected::Body(left) if left > available => (bytes.len(), Expected::Body(left - available)),
            Expected::Body(left) => (left as usize, Expected::Head),
            Expected::Chunk(left) if left > available => (bytes.len(), Expected::Chunk(left - available)),
            Expected::Chunk(left) => (left as usize, Expected::ChunkEnd),
            Expected::ChunkEnd => match bytes {
                [b'\r'] => return Ok(0),
                [b'\r', b'\n', ..] => (2, Expected::ChunkSize),
                _ => return Err(MessageError::Malformed),
            },
            Expected::ChunkSize => {
                // Parsers disagree on a bare line feed in an extension, and on an empty size.
                let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else { return Ok(0) };
                match httparse::parse_chunk_size(&bytes[..=end]) {
                    Ok(Status::Complete((length, size))) if bytes[0].is_ascii_hexdigit() => {
                        (length, if size == 0 { Expected::Trailers } else { Expected::Chunk(size) })
                    }
                    _ => return Err(MessageError::Malformed),
                }
            }
            Expected::Trailers if bytes.starts_with(b"\r\n") => (2, Expected::Head),
            Expected::Trailers => {
                let mut trailers = vec![EMPTY_HEADER; MAX_HEADERS];
                let Status::Complete((length, trailers)) = httparse::parse_headers(bytes, &mut trailers)?
                else {
                    return Ok(0);
                };
                if matches!(side, HttpSide::Client) && self.rewrites() {
                    ClientHeaders::write_trailers(trailers, output);
                }
                (length, Expected::Head)
            }
        };
        self.expected[side as usize] = next;
        Ok(length)
    }

    fn parse_request(&mut self, bytes: &[u8], output: &mut Vec<u8>) -> Result<usize, MessageError> {
        if self.request.is_some() {
            return if self.rewrites() { Ok(0) } else { Err(MessageError::Malformed) };
        }
        // A client may send an empty line before a request. Any number of them would be parsed again and again.
        if bytes.first_chunk::<8>().is_some_and(|start| start.trim_ascii_start().is_empty()) {
            return Err(MessageError::Malformed);
        }
        let (mut head, mut headers) = (httparse::Request::new(&mut []), header_slots(bytes));
        let (Status::Complete(length), Some(method), Some(path), Some(version)) =
            (head.parse_with_uninit_headers(bytes, &mut headers)?, head.method, head.path, head.version)
        else {
            return Ok(0);
        };
        let body = body_of(head.headers)?.unwrap_or(Expected::Head);
        // An app might read a list of equal lengths as no length.
        if head.headers.iter().any(|it| has_name(it, "content-length") && it.value.contains(&b',')) {
            return Err(MessageError::Malformed);
        }
        // An app that responds with 200 to every method would turn CONNECT into a tunnel for unchecked requests.
        if method == "CONNECT"
            || matches!((body, version), (Expected::UntilClose, _) | (Expected::ChunkSize, 0))
        {
            return Err(MessageError::Malformed);
        }
        if let Some(rewriter) = &self.rewriter {
            output.reserve(bytes.len() + 256);
            for part in [method, " ", path, if version == 0 { " HTTP/1.0\r\n" } else { " HTTP/1.1\r\n" }] {
                output.extend_from_slice(part.as_bytes());
            }
            rewriter.write(head.headers, matches!(body, Expected::ChunkSize), output);
        }
        let (is_head, offers_upgrade) = (method == "HEAD", offers_upgrade(head.headers));
        let closes = self.rewrites()
            && (has_option(head.headers, "close") || version == 0 && !has_option(head.headers, "keep-alive"));
        self.request = Some(OpenRequest {
            sent_at: Instant::now(),
            is_head,
            offers_upgrade,
            closes,
            has_response: false,
        });
        self.timer.record_request();
        self.expected[HttpSide::Client as usize] = body;
        Ok(length)
    }

    fn parse_response(&mut self, bytes: &[u8], output: &mut Vec<u8>) -> Result<usize, MessageError> {
        let Some(request @ OpenRequest { has_response: false, .. }) = self.request else {
            return Err(MessageError::Malformed);
        };
        let (mut head, mut headers) = (httparse::Response::new(&mut []), header_slots(bytes));
        let parsed = ParserConfig::default()
            .allow_obsolete_multiline_headers_in_responses(true)
            .allow_spaces_after_header_name_in_responses(true)
            .parse_response_with_uninit_headers(&mut head, bytes, &mut headers)?;
        let (Status::Complete(length), Some(status)) = (parsed, head.code) else { return Ok(0) };
        let body = match status {
            101 if request.offers_upgrade => {
                self.timer.record_status(status);
                self.tunnel(Traffic::Stream);
                return Ok(length);
            }
            ..100 | 101 => return Err(MessageError::Malformed),
            100..200 => return Ok(length),
            204 | 304 => Expected::Head,
            _ if request.is_head => Expected::Head,
            _ => body_of(head.headers)?.unwrap_or(Expected::UntilClose),
        };
        self.request = Some(OpenRequest { has_response: true, ..request });
        self.response_time = (status < 500).then(|| request.sent_at.elapsed());
        self.timer.record_status(status);
        self.expected[HttpSide::App as usize] = body;
        let is_stream = head
            .headers
            .iter()
            .any(|it| has_name(it, "content-type") && it.value.starts_with(b"text/event-stream"));
        self.is_last =
            !self.is_uploading() && (request.closes || self.rewrites() && has_option(head.headers, "close"));
        // A drain doesn't wait for a stream's connection, so no request may follow on it.
        if (is_stream || self.is_draining) && !self.is_uploading() {
            (self.is_last, self.traffic) =
                (true, if is_stream { Traffic::Stream } else { Traffic::Requests });
            output.extend(bytes.trim_ascii_start().split_inclusive(|byte| *byte == b'\n').take(1).flatten());
            for header in head.headers.iter().filter(|it| !has_name(it, "connection")) {
                write_header(header.name, header.value, output);
            }
            output.extend_from_slice(b"Connection: close\r\n\r\n");
        }
        Ok(length)
    }
}

fn has_option(headers: &[Header<'_>], option: &str) -> bool {
    headers
        .iter()
        .any(|it| has_name(it, "connection") && list(it).any(|token| token.eq_ignore_ascii_case(option)))
}

/// Room for the headers in these bytes. Each takes at least three.
fn header_slots(bytes: &[u8]) -> Box<[MaybeUninit<Header<'_>>]> {
    Box::new_uninit_slice(MAX_HEADERS.min(bytes.len() / 3))
}

/// What follows a head, if its headers say so.
fn body_of(headers: &[Header<'_>]) -> Result<Option<Expected>, MessageError> {
    let (mut length, mut encoded) = (None, None);
    for header in headers {
        if has_name(header, "transfer-encoding") {
            let is_chunked =
                list(header).next_back().is_some_and(|last| last.eq_ignore_ascii_case("chunked"));
            encoded = Some(if is_chunked { Expected::ChunkSize } else { Expected::UntilClose });
        } else if has_name(header, "content-length") {
            for text in list(header) {
                let value: u64 = text.parse().map_err(|_| MessageError::Malformed)?;
                if text.starts_with('+') || length.replace(value).is_some_and(|other| other != value) {
                    return Err(MessageError::Malformed);
                }
            }
        }
    }
    Ok(encoded.or(length.map(|length| if length == 0 { Expected::Head } else { Expected::Body(length) })))
}
