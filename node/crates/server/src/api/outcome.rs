//! `/outcome`: finds the outcome of a transaction by its id. Any node can serve the request.

use super::common::ApiState;
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use axum::extract::State;
use axum::http::StatusCode;
use quire_node_engine::cluster::outcome::{self, Absent, TxnOutcome};
use quire_vfs::format::transaction::TxnId;
use serde_json::{Value, json};

const WITHOUT_EFFECT: &str =
    "it is in the log without effect: another transaction came first, or the leader had changed";

pub(super) async fn get(State(api): ApiState, params: Params) -> HttpResult {
    let node = &api.node;
    let id = params.get("id").and_then(TxnId::parse);
    let id =
        id.ok_or("id=ID is missing, or is not 32 hexadecimal digits: the id is in the app's log line")?;
    let base = params.get("base").map(str::parse::<u64>).transpose();
    let base = base.map_err(|_| "base=N is not a number: it is in the app's log line")?;
    let all = node.registry().ids();
    let only = match params.get("db") {
        None => all.first().copied().filter(|_| all.len() == 1),
        Some(name) => Some(node.registry().id_of(name).ok_or_else(|| {
            let why = format!("there is no database {name}: `quire db list` lists them");
            Refused(StatusCode::NOT_FOUND, why)
        })?),
    };
    Ok(body(&json(id, outcome::find(node, only, id, base).await), params.flag("pretty")))
}

fn json(id: TxnId, outcome: TxnOutcome) -> Value {
    let id = id.to_string();
    match outcome {
        TxnOutcome::Logged { db, index, is_committed } => {
            let outcome = if is_committed { "committed" } else { "refused" };
            let why = (!is_committed).then_some(WITHOUT_EFFECT);
            json!({ "id": id, "outcome": outcome, "db": db, "index": index, "why": why })
        }
        TxnOutcome::Absent(Absent { seen, doubt }) => {
            let outcome = if doubt.is_some() { "unknown" } else { "not in the log" };
            let seen = seen.into_iter().map(|(name, since)| json!({ "db": name, "since": since }));
            json!({ "id": id, "outcome": outcome, "why": doubt, "databases": seen.collect::<Vec<_>>() })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_node_core::heads::Fate;
    use quire_node_engine::cluster::outcome::{Evidence, combine};

    fn response(fate: Option<Fate>) -> Value {
        response_with(None, fate)
    }

    fn response_with(reaches: Option<bool>, fate: Option<Fate>) -> Value {
        let other = Evidence { db: "other".into(), fate: Some(Fate::Absent(Some(3))), reaches: Some(true) };
        let seen = [other, Evidence { db: "a".into(), fate, reaches }];
        json(TxnId::default(), combine(seen.into_iter()))
    }

    #[test]
    fn a_known_outcome_is_reported() {
        for (fate, outcome) in [(Fate::Committed(7), "committed"), (Fate::Refused(7), "refused")] {
            let response = response(Some(fate));
            assert_eq!(
                (&response["outcome"], &response["index"], &response["db"]),
                (&json!(outcome), &json!(7), &json!("a"))
            );
        }
        let response = response(Some(Fate::Absent(Some(5))));
        assert_eq!(response["outcome"], "not in the log");
        assert_eq!(response["databases"], json!([{ "db": "other", "since": 3 }, { "db": "a", "since": 5 }]));
    }

    #[test]
    fn a_node_without_history_reports_unknown() {
        let response = response(Some(Fate::Absent(None)));
        assert_eq!(response["outcome"], "unknown", "{response}");
        assert!(response["why"].as_str().unwrap().contains("since its start"), "{response}");
    }

    #[test]
    fn the_base_decides_whether_the_history_is_long_enough() {
        for since in [None, Some(8)] {
            let outcome =
                |reaches| response_with(Some(reaches), Some(Fate::Absent(since)))["outcome"].clone();
            assert_eq!((outcome(true), outcome(false)), (json!("not in the log"), json!("unknown")));
        }
    }

    #[test]
    fn an_entry_that_cannot_be_evaluated_is_unknown() {
        let response = response(None);
        assert_eq!(response["outcome"], "unknown", "{response}");
        assert!(response["why"].as_str().unwrap().contains("try another node"), "{response}");
    }
}
