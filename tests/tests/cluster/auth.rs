//! Every path of the HTTP API asks for its permission: the routes are taken from the sources, so that a new one which nobody
//! made a rule for is found here. And who guesses passwords is put off.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::PERMISSIONS;
use quire_tests::admin::quire;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::{Answer, request};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// What each route needs.
const RULES: &[(&str, &str, &[&str])] = &[
    ("POST", "/db/execute", &["execute"]),
    ("GET", "/db/query", &["query"]),
    ("POST", "/db/query", &["query"]),
    ("POST", "/db/request", &["query", "execute"]),
    ("GET", "/db/backup", &["backup"]),
    ("GET", "/db/diff", &["query"]),
    ("POST", "/db/diff", &["query"]),
    ("GET", "/db/changes", &["query"]),
    ("POST", "/db/changes", &["query"]),
    ("POST", "/db/load", &["load"]),
    ("POST", "/db/load/rows", &["execute"]),
    ("POST", "/db/revert", &["load"]),
    ("POST", "/db/revert/tables", &["load"]),
    ("POST", "/db/revert/tables/preview", &["load"]),
    ("POST", "/db/revert/rows", &["query", "execute"]),
    ("POST", "/boot", &["load"]),
    ("POST", "/snapshot", &["snapshot"]),
    ("POST", "/reap", &["snapshot"]),
    ("GET", "/", &["ui"]),
    ("GET", "/console", &["ui"]),
    ("GET", "/console/", &["ui"]),
    ("GET", "/console/session", &["ui"]),
    ("GET", "/console/{file}", &["ui"]),
    ("GET", "/db/list", &["query or leader-ops"]),
    ("POST", "/db/create", &["execute"]),
    ("POST", "/db/drop", &["execute"]),
    ("POST", "/tx", &["query", "execute"]),
    ("POST", "/tx/{id}/{what}", &["query", "execute"]),
    ("GET", "/readyz", &["ready"]),
    ("GET", "/status", &["status"]),
    ("GET", "/nodes", &["status or leader-ops"]),
    ("GET", "/metrics", &["status"]),
    ("GET", "/debug/vars", &["status"]),
    ("GET", "/outcome", &["query"]),
    ("GET", "/verify", &["status or leader-ops"]),
    ("POST", "/verify", &["leader-ops"]),
    ("GET", "/leader", &["status or leader-ops"]),
    ("POST", "/leader", &["leader-ops"]),
    ("DELETE", "/remove", &["remove"]),
    ("GET", "/config", &["status"]),
    ("POST", "/config", &["all"]),
    ("POST", "/rotate-key", &["all"]),
];

/// Methods and paths of all `.route("PATH", get(…).post(…))` in the sources of the API.
fn routes() -> BTreeSet<(String, String)> {
    let mut found = BTreeSet::new();
    let sources = quire_tests::package_file("../node/src/api");
    let files = std::fs::read_dir(sources).unwrap().map(|file| file.unwrap().path());
    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "rs")) {
        let source = std::fs::read_to_string(file).unwrap();
        for route in source.split(".route(\"").skip(1) {
            let (path, rest) = route.split_once('"').unwrap();
            // Up to the parenthesis that closes `.route(`.
            let mut depth = 1;
            let end = rest.find(|c| {
                depth += i32::from(c == '(') - i32::from(c == ')');
                depth == 0
            });
            let handlers = &rest[..end.unwrap()];
            for method in ["get", "post", "put", "delete", "patch", "head", "any", "on"] {
                let is_there = handlers.match_indices(&format!("{method}(")).any(|(at, _)| {
                    !handlers[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == ':')
                });
                if is_there {
                    found.insert((method.to_uppercase(), path.to_owned()));
                }
            }
        }
    }
    found
}

fn name(perms: &BTreeSet<&str>) -> String {
    perms.iter().copied().collect::<Vec<_>>().join("+")
}

/// Exactly what a rule needs, the last of those that it takes for another, and all that lacks one thing of it.
fn enough_and_too_little(needed: &[&'static str]) -> (BTreeSet<&'static str>, Vec<BTreeSet<&'static str>>) {
    let all_but = |lacks: &str| {
        let lacks: Vec<_> = lacks.split(" or ").chain(["all"]).collect();
        PERMISSIONS.into_iter().filter(|perm| !lacks.contains(perm)).collect()
    };
    let enough = needed.iter().filter_map(|perms| perms.split(" or ").last());
    (enough.collect(), needed.iter().map(|lacks| all_but(lacks)).collect())
}

#[test]
fn every_route_requires_its_permission() {
    let rules: BTreeSet<_> =
        RULES.iter().map(|(method, path, _)| ((*method).to_owned(), (*path).to_owned())).collect();
    assert_eq!(routes(), rules, "a route without a rule: see auth::needed, and add it to RULES");

    let mut users = BTreeSet::new();
    for (_, _, needed) in RULES {
        let (enough, too_little) = enough_and_too_little(needed);
        users.insert(enough);
        users.extend(too_little);
    }
    let user =
        |perms: &BTreeSet<&str>| json!({ "username": name(perms), "password": "secret", "perms": perms });
    let mut list: Vec<Value> = users.iter().map(user).collect();
    list.push(json!({ "username": "victim", "password": "secret", "perms": ["all"] }));
    let mut test = TestCluster::prepare(1, &[]);
    let file = test.dir.path().join("auth.json");
    std::fs::write(&file, json!(list).to_string()).unwrap();
    test.node_mut(1).set_flags(&["--auth", file.to_str().unwrap()]);
    test.start_node(1);
    let address = test.cluster.nodes[0].http.clone();
    let ask = |method: &str, path: &str, who: Option<(&str, &str)>| -> Option<Answer> {
        let path = path.replace("{id}", "none").replace("{what}", "rollback").replace("{file}", "main.js");
        let header = who.map(|(name, password)| format!("Authorization: Basic {}", base64(name, password)));
        let headers: Vec<&str> = header.as_deref().into_iter().collect();
        request(&address, method, &path, &headers, b"").ok()
    };
    let status = |method: &str, path: &str, who: Option<(&str, &str)>| {
        ask(method, path, who).map(|answer| answer.status)
    };
    test.wait("the node to answer", || status("GET", "/status", None) == Some(401));

    for (method, path, needed) in RULES {
        let (enough, too_little) = enough_and_too_little(needed);
        assert_eq!(status(method, path, None), Some(401), "{method} {path} without a user");
        for perms in too_little {
            let who = name(&perms);
            assert_eq!(status(method, path, Some((&who, "secret"))), Some(401), "{method} {path} with {who}");
        }
        let who = name(&enough);
        let found = status(method, path, Some((&who, "secret")));
        assert!(!matches!(found, None | Some(401 | 429)), "{method} {path} with {who}: {found:?}");
    }
    // The command read the list of nodes and of databases, too, with permissions of their own.
    let verified = quire(&["verify", "--http-addr", &address, "--user", "leader-ops:secret"]);
    assert!(verified.status.success(), "{verified:?}");
    for path in ["/", "/nothing", "/db/nothing", "//status", "/status/", "/STATUS", "/db/../status"] {
        let found = ask("GET", path, None).unwrap();
        assert_eq!((found.status, found.body.as_str()), (401, ""), "{path}");
    }

    // Guesses: at first each is answered, then none is even looked at.
    let guesses: Vec<_> =
        (0..40).map(|n| ask("GET", "/status", Some(("victim", &format!("guess {n}")))).unwrap()).collect();
    assert_eq!(guesses[0].status, 401);
    let put_off =
        guesses.iter().find(|answer| answer.status == 429).expect("somebody who guesses is put off");
    assert!(
        put_off.header("retry-after").is_some_and(|seconds| seconds.parse::<u64>().is_ok()),
        "{put_off:?}"
    );
    assert!(guesses.iter().all(|answer| matches!(answer.status, 401 | 429)));
    assert_eq!(
        status("GET", "/status", Some(("status", "secret"))),
        Some(200),
        "another user is not held up"
    );
    let is_admitted = || status("GET", "/status", Some(("victim", "secret"))) == Some(200);
    test.wait("the user to be let in again", is_admitted);
    test.stop(1);
}

fn base64(name: &str, password: &str) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut out = String::new();
    for chunk in format!("{name}:{password}").as_bytes().chunks(3) {
        let byte = |n: usize| u32::from(chunk.get(n).copied().unwrap_or(0));
        let word = byte(0) << 16 | byte(1) << 8 | byte(2);
        for n in 0..4 {
            let digit = DIGITS[(word >> (18 - 6 * n)) as usize & 63] as char;
            out.push(if n <= chunk.len() { digit } else { '=' });
        }
    }
    out
}
