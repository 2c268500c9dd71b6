//! Runs operations over HTTP, and classifies responses as docs/reference/http.md specifies.

use super::clients::{Endpoint, HANG_TIMEOUT, rows_of};
use super::history::Outcome;
use super::workload::{Level, Request};
use crate::http::{self, Response};
use serde_json::Value;

/// The `timeout` parameter of each request.
const REQUEST_TIMEOUT_S: u64 = 8;

/// Runs an operation as one request, or as an interactive transaction.
pub fn run(endpoint: &Endpoint, request: &Request, is_interactive: bool) -> Outcome {
    let body = Value::from(request.statements.clone()).to_string();
    let (path, options) = match request.reads {
        None if is_interactive => {
            return transaction(endpoint, request.database, &body).unwrap_or_else(|end| end);
        }
        None => ("request", "transaction"),
        Some(Level::Linearizable) => ("query", "level=linearizable"),
        Some(Level::Local) => ("query", "level=none"),
    };
    let path = format!("/db/{path}?db={}&timeout={REQUEST_TIMEOUT_S}s&{options}", request.database);
    match post(endpoint, &path, &body) {
        Ok(response) => classify(response.status, &response.body),
        Err(outcome) => outcome,
    }
}

/// Begins a transaction, runs the statements, and commits. Any failure before the commit is sent is definite.
fn transaction(endpoint: &Endpoint, database: &str, body: &str) -> Result<Outcome, Outcome> {
    let definite = |outcome: Outcome| match outcome {
        Outcome::Unknown(why) => Outcome::Refused(format!("before COMMIT: {why}")),
        other => other,
    };
    let begun =
        post(endpoint, &format!("/tx?db={database}&timeout={REQUEST_TIMEOUT_S}s"), "").map_err(definite)?;
    let id = serde_json::from_str::<Value>(&begun.body)
        .ok()
        .and_then(|value| value["id"].as_str().map(str::to_owned));
    let Some(id) = id.filter(|_| begun.status == 200) else {
        return Err(Outcome::Refused(format!("/tx: {}: {}", begun.status, begun.body.trim_end())));
    };
    let response = post(endpoint, &format!("/tx/{id}/request"), body).map_err(definite)?;
    let done = definite(classify(response.status, &response.body));
    if !matches!(done, Outcome::Done(_)) {
        // If this fails, the transaction is rolled back when it times out.
        let _ = post(endpoint, &format!("/tx/{id}/rollback"), "");
        return Err(done);
    }
    let ended = post(endpoint, &format!("/tx/{id}/commit"), "")?;
    match ended.status {
        200 => Ok(done),
        400..500 | 503 => {
            Err(Outcome::Refused(format!("commit: {}: {}", ended.status, ended.body.trim_end())))
        }
        _ => Err(Outcome::Unknown(format!("commit: {}: {}", ended.status, ended.body.trim_end()))),
    }
}

/// Sends one request. A failure to connect is a refusal; any later failure leaves the outcome unknown.
pub(super) fn post(endpoint: &Endpoint, path: &str, body: &str) -> Result<Response, Outcome> {
    let mut stream = http::connect(&endpoint.http, HANG_TIMEOUT)
        .map_err(|error| Outcome::Refused(format!("no connection: {error}")))?;
    http::send(&mut stream, "POST", path, &[], body.as_bytes())
        .and_then(|()| http::read(&mut stream))
        .map_err(|error| Outcome::Unknown(format!("{path}: the connection broke: {error}")))
}

/// Maps a response to an outcome.
fn classify(status: u16, body: &str) -> Outcome {
    match status {
        200 => {}
        400..500 | 503 => return Outcome::Refused(format!("{status}: {}", body.trim_end())),
        _ => return Outcome::Unknown(format!("{status}: {}", body.trim_end())),
    }
    let Ok(value) = serde_json::from_str::<Value>(body) else {
        return Outcome::Unknown(format!("invalid JSON: {body}"));
    };
    let failed = |why: &str| match why.contains("outcome unknown") {
        true => Outcome::Unknown(why.into()),
        false => Outcome::Refused(why.into()),
    };
    if let Some(why) = value["error"].as_str() {
        return failed(why);
    }
    let Some(results) = value["results"].as_array() else {
        return Outcome::Unknown(format!("no results: {body}"));
    };
    if let Some(why) = results.iter().find_map(|result| result["error"].as_str()) {
        return failed(why);
    }
    // A missing `values` means no rows. Keep a malformed value as it is, so that the checkers reject it.
    let rows = |values: &Value| match values {
        Value::Null => Vec::new(),
        values => rows_of(values).unwrap_or_else(|| vec![vec![values.clone()]]),
    };
    Outcome::Done(results.iter().map(|result| rows(&result["values"])).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn responses_are_classified_as_documented() {
        let done = r#"{"results":[{"values":[[1]]},{}]}"#;
        assert_eq!(classify(200, done), Outcome::Done(vec![vec![vec![json!(1)]], vec![]]));
        let garbage = r#"{"results":[{"values":"x"}]}"#;
        assert_eq!(
            classify(200, garbage),
            Outcome::Done(vec![vec![vec![json!("x")]]]),
            "not an empty result"
        );
        for (status, body, name) in [
            (200, r#"{"results":[{"error":"UNIQUE constraint failed"}]}"#, "refused"),
            (200, r#"{"results":[],"error":"outcome unknown: gone; check"}"#, "unknown"),
            (200, r#"{"results":[{}],"error":"stale read"}"#, "refused"),
            (200, r#"{"results":["#, "unknown"),
            (408, "time", "refused"),
            (503, "leader not found", "refused"),
            (500, "?", "unknown"),
        ] {
            assert_eq!(classify(status, body).name(), name, "{status} {body}");
        }
    }
}
