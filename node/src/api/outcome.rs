//! `/outcome`: finds the outcome of a transaction by its id. Any node may be asked.

use super::common::ApiState;
use super::refused::{HttpResult, Refused};
use super::{Params, body};
use crate::cluster::outcome::{self, Absent, TxnOutcome};
use axum::extract::State;
use axum::http::StatusCode;
use quire_vfs::format::transaction::TxnId;
use serde_json::{Value, json};

const WITHOUT_EFFECT: &str =
    "it is in the log without effect: another transaction came first, or the leader had changed";

pub(super) async fn get(State(api): ApiState, params: Params) -> HttpResult {
    let node = &api.node;
    let id = params.get("id").and_then(TxnId::parse);
    let id =
        id.ok_or("id=ID is missing, or is not 32 hexadecimal digits: the id stands in the app's log line")?;
    let base = params.get("base").map(str::parse::<u64>).transpose();
    let base = base.map_err(|_| "base=N is no number: it stands in the app's log line")?;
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
    use crate::cluster::outcome::{Evidence, look_up};
    use crate::core::heads::Fate;

    fn told(fate: Option<Fate>) -> Value {
        told_with(None, fate)
    }

    fn told_with(reaches: Option<bool>, fate: Option<Fate>) -> Value {
        let other = Evidence { db: "other".into(), fate: Some(Fate::Absent(Some(3))), reaches: Some(true) };
        let seen = [other, Evidence { db: "a".into(), fate, reaches }];
        json(TxnId::default(), look_up(seen.into_iter()))
    }

    #[test]
    fn what_is_found_is_told() {
        for (fate, outcome) in [(Fate::Committed(7), "committed"), (Fate::Refused(7), "refused")] {
            let told = told(Some(fate));
            assert_eq!(
                (&told["outcome"], &told["index"], &told["db"]),
                (&json!(outcome), &json!(7), &json!("a"))
            );
        }
        let told = told(Some(Fate::Absent(Some(5))));
        assert_eq!(told["outcome"], "not in the log");
        assert_eq!(told["databases"], json!([{ "db": "other", "since": 3 }, { "db": "a", "since": 5 }]));
    }

    #[test]
    fn a_node_that_remembers_nothing_does_not_call_it_absent() {
        let told = told(Some(Fate::Absent(None)));
        assert_eq!(told["outcome"], "unknown", "{told}");
        assert!(told["why"].as_str().unwrap().contains("since its start"), "{told}");
    }

    #[test]
    fn the_base_tells_whether_the_memory_reaches_far_enough() {
        for since in [None, Some(8)] {
            let outcome = |reaches| told_with(Some(reaches), Some(Fate::Absent(since)))["outcome"].clone();
            assert_eq!((outcome(true), outcome(false)), (json!("not in the log"), json!("unknown")));
        }
    }

    #[test]
    fn an_entry_that_cannot_be_judged_here_is_not_called_absent() {
        let told = told(None);
        assert_eq!(told["outcome"], "unknown", "{told}");
        assert!(told["why"].as_str().unwrap().contains("ask another node"), "{told}");
    }
}
