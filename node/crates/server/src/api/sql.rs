//! `/db/execute`, `/db/query` and `/db/request`, as rqlite v10 has them. [`crate::sql`] handles the requests.

use super::common::ApiState;
use crate::sql::MAX_BODY;
use crate::sql::request::Kind;
use crate::sql::service::{Call, Reply, Served};
use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A body must be complete within this time.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The memory budget for all bodies that are being received or handled, in KiB.
const MAX_BODIES_KIB: usize = 256 << 10;
static BODY_MEMORY: Semaphore = Semaphore::const_new(MAX_BODIES_KIB);

pub(super) async fn serve(State(api): ApiState, kind: Kind, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let query = parts.uri.query().unwrap_or_default().to_owned();
    // The body counts against the memory budget until the response is built.
    let mut permit = None;
    let (text, body) = if parts.method == Method::GET {
        let bad = |why| failed(StatusCode::BAD_REQUEST, why, false);
        match super::Params::parse(&query).get("q").filter(|sql| !sql.trim().is_empty()) {
            Some(sql) if was_valid_utf8(sql, &query) => (true, Bytes::copy_from_slice(sql.as_bytes())),
            Some(_) => return bad("the SQL is not UTF-8"),
            None => return bad("bad query GET request: the parameter q is missing"),
        }
    } else {
        let text = is_text(&parts.headers);
        match read_body(&parts.headers, body, &mut permit).await {
            Ok(body) => (text, body),
            Err(response) => return response,
        }
    };
    let path = parts.uri.path().to_owned();
    let call = Call { kind, query, text, body };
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

/// A body's share of the memory budget. Dropping the permit releases the share.
pub(super) type BodyPermit = Option<tokio::sync::SemaphorePermit<'static>>;

/// Receives a body, with a timeout.
pub(super) async fn read_body(
    headers: &HeaderMap,
    body: Body,
    permit: &mut BodyPermit,
) -> Result<Bytes, Response> {
    let declared = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    match tokio::time::timeout(BODY_TIMEOUT, receive(body, declared.unwrap_or(0), permit)).await {
        Ok(received) => received,
        Err(_) => Err(failed(StatusCode::REQUEST_TIMEOUT, "the request body took too long to arrive", false)),
    }
}

/// Receives a body, within the size limit and the shared memory budget.
async fn receive(body: Body, declared: usize, permit: &mut BodyPermit) -> Result<Bytes, Response> {
    let too_large = || {
        let message = format!("the body exceeds {} MiB; load large databases with /db/load", MAX_BODY >> 20);
        failed(StatusCode::PAYLOAD_TOO_LARGE, &message, false)
    };
    if declared > MAX_BODY {
        return Err(too_large());
    }
    let mut frames = body.into_data_stream();
    let mut all: Vec<Bytes> = Vec::new();
    let (mut len, mut reserved) = (0, 0);
    while let Some(frame) = frames.next().await {
        let frame = frame.map_err(|why| {
            failed(StatusCode::BAD_REQUEST, &format!("the body can't be read: {why}"), false)
        })?;
        len += frame.len();
        if len > MAX_BODY {
            return Err(too_large());
        }
        let kib = (len >> 10) + 1;
        if kib > reserved {
            let more = BODY_MEMORY.try_acquire_many((kib - reserved) as u32).map_err(|_| {
                failed(StatusCode::SERVICE_UNAVAILABLE, "too many large requests at once", true)
            })?;
            reserved = kib;
            match permit {
                Some(held) => held.merge(more),
                None => *permit = Some(more),
            }
        }
        all.push(frame);
    }
    Ok(match all.len() {
        1 => all.swap_remove(0),
        _ => all.concat().into(),
    })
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
