//! The results of a write request. They are structured values on the node that ran the request. Results from a remote
//! leader arrive as JSON text, as the protocol between nodes specifies.

use super::UNKNOWN_OUTCOME_CODE;
use super::json::Json;
use super::request::Output;
use super::run;
use bytes::Bytes;
use serde::Deserialize;
use std::time::Instant;

/// A placeholder for the log index in results that are sent to another node before the commit.
const INDEX_PLACEHOLDER: u64 = u64::MAX;

/// The results of a request that ran on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LocalResults {
    /// The JSON response so far: it ends after the last statement's result, with `results` still open.
    pub(super) json: Json,
    pub(super) output: Output,
    pub(super) began: Instant,
    /// The error of the request as a whole.
    pub(super) error: Option<RequestFailure>,
    /// The log index of the commit, if anything changed.
    pub(super) index: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteResults {
    Local(LocalResults),
    /// The complete response of a remote leader.
    Remote(Bytes),
}

/// Why a request, or one of its statements, did not succeed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RequestFailure {
    Error(String),
    /// The request may have committed.
    Unknown(String),
}

impl LocalResults {
    /// Completes the response.
    pub(super) fn encode(self) -> Bytes {
        let LocalResults { mut json, output, began, error, index } = self;
        let is_unknown = matches!(error, Some(RequestFailure::Unknown(_)));
        let error = error.map(|(RequestFailure::Error(why) | RequestFailure::Unknown(why))| why);
        if let Some(error) = &error {
            // Repeat the error in `results`, as some clients look only there.
            run::write_coded_error(&mut json, error, is_unknown.then_some(UNKNOWN_OUTCOME_CODE));
        }
        run::end(&mut json, &output, error.as_deref(), began, index);
        json.out.into()
    }

    /// Completes the response for another node, which fills in the index once it is known.
    pub(super) fn encode_uncommitted(self) -> Bytes {
        LocalResults { index: Some(INDEX_PLACEHOLDER), ..self }.encode()
    }
}

impl WriteResults {
    pub(super) fn encode(self) -> Bytes {
        match self {
            WriteResults::Local(results) => results.encode(),
            WriteResults::Remote(response) => response,
        }
    }

    /// Sets the log index of results that were produced before the commit.
    pub(super) fn with_index(self, index: u64) -> WriteResults {
        match self {
            WriteResults::Local(results) => {
                WriteResults::Local(LocalResults { index: Some(index), ..results })
            }
            WriteResults::Remote(response) => WriteResults::Remote(replace_placeholder(response, index)),
        }
    }

    /// The error of the request, or else of the first statement that failed.
    pub(super) fn failure(&self) -> Option<RequestFailure> {
        match self {
            WriteResults::Local(LocalResults { json, error, .. }) => {
                error.clone().or_else(|| json.first_error().map(|why| RequestFailure::Error(why.to_owned())))
            }
            WriteResults::Remote(response) => parse_failure(response),
        }
    }
}

fn replace_placeholder(response: Bytes, index: u64) -> Bytes {
    let text = String::from_utf8_lossy(&response);
    match text.rsplit_once(&INDEX_PLACEHOLDER.to_string()) {
        Some((before, after)) if before.trim_end().ends_with("\"raft_index\":") => {
            format!("{before}{index}{after}").into()
        }
        _ => response,
    }
}

fn parse_failure(response: &[u8]) -> Option<RequestFailure> {
    #[derive(Deserialize)]
    struct StatementResult {
        code: Option<String>,
        error: Option<String>,
    }
    #[derive(Deserialize)]
    struct Response {
        results: Vec<StatementResult>,
        error: Option<String>,
    }
    match serde_json::from_slice::<Response>(response) {
        Ok(Response { error: Some(why), results })
            if results.last().is_some_and(|last| last.code.as_deref() == Some(UNKNOWN_OUTCOME_CODE)) =>
        {
            Some(RequestFailure::Unknown(why))
        }
        Ok(Response { results, error }) => {
            error.or_else(|| results.into_iter().find_map(|result| result.error)).map(RequestFailure::Error)
        }
        Err(why) => Some(RequestFailure::Unknown(format!("malformed results: {why}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn local(write: impl FnOnce(&mut Json), error: Option<RequestFailure>) -> LocalResults {
        let output = Output { raft_index: true, ..Output::default() };
        let mut json = run::begin(&output);
        write(&mut json);
        LocalResults { json, output, began: Instant::now(), error, index: None }
    }

    #[test]
    fn remote_results_get_their_index() {
        let with = |text: &str| replace_placeholder(Bytes::copy_from_slice(text.as_bytes()), 17);
        let compact = r#"{"results":[{}],"raft_index":18446744073709551615}"#;
        assert_eq!(with(compact), r#"{"results":[{}],"raft_index":17}"#);
        assert_eq!(with("{\n    \"raft_index\": 18446744073709551615\n}"), "{\n    \"raft_index\": 17\n}");
        for other in [
            r#"{"results":[{"rows_affected":10}]}"#,
            r#"{"results":[{"error":"18446744073709551615"}]}"#,
            "{}",
        ] {
            assert_eq!(with(other), other);
        }
    }

    #[test]
    fn local_and_remote_results_agree() {
        let error = |why: &str| Some(RequestFailure::Error(why.into()));
        let unknown = Some(RequestFailure::Unknown("lost".into()));
        let discarded = |json: &mut Json| {
            let mark = json.mark();
            run::write_error(json, "discarded");
            json.reset(mark);
        };
        let several = |json: &mut Json| {
            run::write_error(json, "first");
            discarded(json);
            run::write_error(json, "second");
        };
        for (results, expected) in [
            (local(|_| (), None), None),
            (local(discarded, None), None),
            (local(several, None), error("first")),
            (local(several, error("request")), error("request")),
            (local(several, unknown.clone()), unknown),
        ] {
            let remote = WriteResults::Remote(results.clone().encode_uncommitted()).with_index(17);
            let local = WriteResults::Local(results).with_index(17);
            assert_eq!((local.failure(), remote.failure()), (expected.clone(), expected));
            let response = local.encode();
            assert!(response.ends_with(b"\"raft_index\":17}"), "{response:?}");
            assert_eq!(response, remote.encode());
        }
    }
}
