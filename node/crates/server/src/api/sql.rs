//! `/db/execute`, `/db/query` and `/db/request`, as rqlite v10 has them. [`crate::sql`] handles the requests.

use super::common::ApiState;
use crate::sql::MAX_BODY;
use crate::sql::reader::Truncated;
use crate::sql::request::Kind;
use crate::sql::service::{Call, InvalidCall, Reply, Served};
use crate::sql::slow_client::{CLIENT_STALL_TIMEOUT, wait_for_client};
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use quire_node_engine::db::memory::budget::Reservation;
use std::time::Duration;
use tokio::sync::mpsc;

/// A body must be complete within this time.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer results are sent in chunks of this size, so that a client that stops reading can't keep them in memory.
const CHUNK_BYTES: usize = 128 << 10;

pub(super) async fn serve(State(api): ApiState, kind: Kind, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default().to_owned();
    // The body counts against the memory budget until the response is built.
    let mut memory = Reservation::default();
    let (text, body) = if parts.method == Method::GET {
        let bad = |why| failed(StatusCode::BAD_REQUEST, why, false);
        match super::Params::parse(&query).get("q").filter(|sql| !sql.trim().is_empty()) {
            Some(sql) if was_valid_utf8(sql, &query) => (true, Bytes::copy_from_slice(sql.as_bytes())),
            Some(_) => return bad("the SQL is not UTF-8"),
            None => return bad("bad query GET request: the parameter q is missing"),
        }
    } else {
        let text = is_text(&parts.headers);
        match read_body(&parts.headers, body, &mut memory).await {
            Ok(body) => (text, body),
            Err(response) => return response,
        }
    };
    let path = parts.uri.path().to_owned();
    let point = parts.extensions.get().cloned().unwrap_or_default();
    let call = Call { kind, query, text, body, point };
    let query = call.query.clone();
    let Served { reply, by, .. } = api.sql.serve(&api.node, call).await;
    let mut response = respond(reply, api.node.config().http_scheme(), &path, &query);
    if let Some(by) = by.and_then(|by| HeaderValue::from_str(&by).ok()) {
        response.headers_mut().insert("x-rqlite-served-by", by);
    }
    response
}

/// Whether SQL from a URL is valid UTF-8. Decoding replaces invalid bytes with U+FFFD, so that character is
/// accepted only if the raw query contains it.
fn was_valid_utf8(sql: &str, query: &str) -> bool {
    const REPLACEMENT: char = '\u{fffd}';
    !sql.contains(REPLACEMENT)
        || query.contains(REPLACEMENT)
        || query.to_ascii_uppercase().contains("%EF%BF%BD")
}

/// Whether a body is plain SQL.
pub(super) fn is_text(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    kind.is_some_and(|kind| kind.trim_start().to_ascii_lowercase().starts_with("text/plain"))
}

/// Receives a body, within the limits for its size and time, and reserves `memory` for it as it arrives.
pub(super) async fn read_body(
    headers: &HeaderMap,
    body: Body,
    memory: &mut Reservation,
) -> Result<Bytes, Response> {
    let declared = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    let too_large = || {
        let message = format!("the body exceeds {} MiB; load large databases with /db/load", MAX_BODY >> 20);
        failed(StatusCode::PAYLOAD_TOO_LARGE, &message, false)
    };
    if declared.is_some_and(|declared: usize| declared > MAX_BODY) {
        return Err(too_large());
    }
    let mut frames = body.into_data_stream();
    // `None` once the budget has no room, or others need it. The rest is then discarded, so that the client gets to
    // read the refusal.
    let mut all = Some(Vec::new());
    let (mut len, mut waited) = (0, Duration::ZERO);
    loop {
        let timeout = BODY_TIMEOUT.saturating_sub(waited);
        let holds_memory = all.is_some() && len > 0;
        let Some(next) = wait_for_client(frames.next(), &mut waited, timeout, holds_memory).await else {
            if waited < BODY_TIMEOUT {
                (all, *memory) = (None, Reservation::default());
                continue;
            }
            return Err(failed(
                StatusCode::REQUEST_TIMEOUT,
                "the request body took too long to arrive",
                false,
            ));
        };
        let Some(frame) = next else { break };
        let frame = frame.map_err(|why| {
            failed(StatusCode::BAD_REQUEST, &format!("the body can't be read: {why}"), false)
        })?;
        len += frame.len();
        if len > MAX_BODY {
            return Err(too_large());
        }
        match &mut all {
            // Twice, as the buffer is copied when it grows.
            Some(all) if memory.resize(2 * len).is_ok() => all.extend_from_slice(&frame),
            _ => (all, *memory) = (None, Reservation::default()),
        }
    }
    let all = all.ok_or_else(|| respond(InvalidCall::Memory(2 * len).into(), "", "", ""))?;
    let _ = memory.resize(len);
    Ok(all.into())
}

/// Sends buffered results from a task of their own, which frees them if the client stalls. The connection can't, as it
/// doesn't poll a body while it can't write.
fn send_in_chunks(results: Bytes) -> Body {
    let (chunks, received) = mpsc::channel(1);
    let length = results.len();
    tokio::spawn(async move {
        let (_memory, mut waited) = (Reservation::existing(length), Duration::ZERO);
        for chunk in results.chunks(CHUNK_BYTES) {
            match wait_for_client(chunks.reserve(), &mut waited, CLIENT_STALL_TIMEOUT, true).await {
                Some(Ok(slot)) => slot.send(Bytes::copy_from_slice(chunk)),
                _ => return,
            }
        }
    });
    Body::from_stream(futures_util::stream::unfold((received, length), |(mut received, left)| async move {
        match received.recv().await {
            Some(chunk) => {
                let left = left - chunk.len();
                Some((Ok(chunk), (received, left)))
            }
            None => (left > 0).then_some((Err(Truncated), (received, 0))),
        }
    }))
}

/// An error response in rqlite's form: the message as plain text.
fn failed(status: StatusCode, message: &str, retry: bool) -> Response {
    let mut response = (status, format!("{message}\n")).into_response();
    if retry && status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

pub(super) fn respond(reply: Reply, scheme: &str, path: &str, query: &str) -> Response {
    const JSON: [(header::HeaderName, &str); 1] = [(header::CONTENT_TYPE, "application/json; charset=utf-8")];
    match reply {
        Reply::Results(body) if body.len() > CHUNK_BYTES => {
            (JSON, [(header::CONTENT_LENGTH, body.len())], send_in_chunks(body)).into_response()
        }
        Reply::Results(body) => (JSON, body).into_response(),
        Reply::Stream(first, reading) => {
            let rest = futures_util::stream::unfold(reading, |mut reading| async {
                reading.next().await.map(|chunk| (chunk, reading))
            });
            // An error ends the connection: the client sees that the response is incomplete.
            (JSON, Body::from_stream(futures_util::stream::once(async { Ok(first) }).chain(rest)))
                .into_response()
        }
        Reply::Failed { status, message, retry } => {
            failed(StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), &message, retry)
        }
        Reply::Redirect(address) => {
            let query = if query.is_empty() { String::new() } else { format!("?{query}") };
            let location = format!("{scheme}://{address}{path}{query}");
            (StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, location)]).into_response()
        }
    }
}
