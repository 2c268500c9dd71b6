//! `PRAGMA foreign_keys` in each kind of request: it works, or is refused with the reason.

use super::Server;
use quire_tests::http::{ok, request};
use serde_json::{Value, json};

fn json_of(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|why| panic!("{why}: {text}"))
}

#[test]
fn off_by_default() {
    foreign_keys_are_set_or_refused(false);
}

#[test]
fn on_by_flag() {
    foreign_keys_are_set_or_refused(true);
}

#[test]
fn enforced_for_one_transaction() {
    let server = Server::start(&[]);
    let at = &server.address;
    let setup = json!([
        "CREATE TABLE p(x PRIMARY KEY)",
        "CREATE TABLE c(x REFERENCES p ON DELETE CASCADE)",
        "INSERT INTO p VALUES(1), (2)",
        "INSERT INTO c VALUES(1), (2)",
    ]);
    ok(at, "/db/execute", &setup.to_string());
    let transact = |path: &str, sql: &str| {
        let id = json_of(&ok(at, path, ""))["id"].as_str().unwrap().to_owned();
        let response = json_of(&ok(at, &format!("/tx/{id}/execute"), &json!([sql]).to_string()));
        ok(at, &format!("/tx/{id}/commit"), "");
        response["results"][0]["error"].clone()
    };
    assert_eq!(transact("/tx?foreign_keys", "INSERT INTO c VALUES(9)"), "FOREIGN KEY constraint failed");
    assert_eq!(transact("/tx?foreign_keys", "DELETE FROM p WHERE x = 1"), Value::Null);
    assert_eq!(transact("/tx", "DELETE FROM p WHERE x = 2"), Value::Null);
    let children = json_of(&ok(at, "/db/query", r#"["SELECT x FROM c"]"#));
    assert_eq!(children["results"][0]["values"], json!([[2]]), "only the first delete cascades");
}

fn foreign_keys_are_set_or_refused(enforced: bool) {
    let flags: &[&str] = if enforced { &["--foreign-keys"] } else { &[] };
    let server = Server::start(flags);
    let at = server.address.clone();
    let make = ["CREATE TABLE p(x PRIMARY KEY)", "CREATE TABLE c(x REFERENCES p ON DELETE CASCADE)"];
    ok(&at, "/db/execute", &json!(make).to_string());
    let errors = |path: &str, statements: &[&str]| -> Vec<String> {
        let reply = json_of(&ok(&at, path, &json!(statements).to_string()));
        let results = reply["results"].as_array().unwrap().iter();
        results.map(|result| result["error"].as_str().unwrap_or_default().to_owned()).collect()
    };
    let count = |table: &str| {
        let body = json!([format!("SELECT count(*) FROM {table}")]).to_string();
        json_of(&ok(&at, "/db/query", &body))["results"][0]["values"][0][0].clone()
    };
    let (turn, same) = if enforced { ("OFF", "ON") } else { ("ON", "OFF") };
    let (turn, same) = (format!("PRAGMA foreign_keys={turn}"), format!("PRAGMA foreign_keys={same}"));

    // On its own, the setting would end before any statement could use it.
    for path in ["/db/execute", "/db/request"] {
        let reply = errors(path, &[&turn]);
        assert!(reply[0].starts_with("PRAGMA foreign_keys ends with its request"), "{reply:?}");
        assert_eq!(reply[0].contains("--foreign-keys"), !enforced, "{reply:?}");
        assert_eq!(errors(path, &[&same]), [""], "nothing changes");
    }
    assert!(errors("/db/query", &[&turn])[0].contains("can't be set here"));
    // Apps send it when they connect.
    assert_eq!(errors("/db/query", &[&same]), [""]);
    // In a transaction, SQLite would silently ignore it.
    let orphan = "INSERT INTO c VALUES(9)";
    let returning = format!("{turn}; {orphan} RETURNING x");
    let in_transactions =
        [("/db/execute?transaction", vec![&*turn, orphan]), ("/db/request", vec![&*returning])];
    for (path, statements) in in_transactions {
        let reply = errors(path, &statements).concat();
        let is_refused = reply.starts_with("FOREIGN KEY constraint failed");
        assert_eq!((is_refused, reply.is_empty()), (!enforced, enforced), "{path}: {reply}");
        errors("/db/execute", &["DELETE FROM c"]);
    }
    let within = ["BEGIN", &*turn, "COMMIT"];
    assert!(errors("/db/execute", &within)[1].contains("no effect within a transaction"));
    let id = json_of(&ok(&at, "/tx", ""))["id"].as_str().unwrap().to_owned();
    let reply = errors(&format!("/tx/{id}/execute"), &[&turn, orphan]).concat();
    assert_eq!(reply.is_empty(), enforced, "{reply}");
    assert_eq!(request(&at, "POST", &format!("/tx/{id}/rollback"), &[], b"").unwrap().status, 200);
    assert_eq!(count("c"), 0);

    // Where it is accepted, it takes effect.
    if enforced {
        assert_eq!(errors("/db/execute", &["INSERT INTO p VALUES(1)", "INSERT INTO c VALUES(1)"]), ["", ""]);
        assert_eq!(errors("/db/execute", &[&turn, "DROP TABLE p"]), ["", ""]);
        assert_eq!(count("c"), 1, "children stay");
    } else {
        assert_eq!(errors("/db/execute", &[&turn, orphan]), ["", "FOREIGN KEY constraint failed"]);
        assert_eq!(count("c"), 0);
    }
}
