//! Every route of the HTTP API requires its permission, and password guessing is rate-limited. The routes are extracted
//! from the sources, so a new route without a rule fails this test.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests")]

use quire_node::PERMISSIONS;
use quire_tests::admin::quire;
use quire_tests::cluster::{NodeState as _, TestCluster};
use quire_tests::http::{Response, request};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// The method, path and required permissions of each route.
const RULES: &[(&str, &str, &[&str])] = &[
    ("POST", "/db/execute", &["execute"]),
    ("GET", "/db/query", &["query"]),
    ("POST", "/db/query", &["query"]),
    ("POST", "/db/request", &["query", "execute"]),
    ("GET", "/db/backup", &["backup"]),
    ("GET", "/apps/logs", &["backup"]),
    ("GET", "/apps/files", &["backup"]),
    ("GET", "/apps/files/download", &["backup"]),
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
    ("GET", "/db/list", &["query or leader-ops or backup or load"]),
    ("POST", "/db/create", &["execute"]),
    ("POST", "/db/drop", &["execute"]),
    ("POST", "/tx", &["query", "execute"]),
    ("POST", "/tx/{id}/{what}", &["query", "execute"]),
    ("GET", "/readyz", &["ready"]),
    ("GET", "/status", &["status"]),
    ("GET", "/nodes", &["status or leader-ops"]),
    ("GET", "/events", &["status"]),
    ("POST", "/notify", &["all"]),
    ("GET", "/metrics", &["status"]),
    ("GET", "/metrics/history", &["status"]),
    ("GET", "/debug/vars", &["status"]),
    ("GET", "/outcome", &["query"]),
    ("GET", "/verify", &["status or leader-ops"]),
    ("POST", "/verify", &["leader-ops"]),
    ("GET", "/leader", &["status or leader-ops"]),
    ("POST", "/leader", &["leader-ops"]),
    ("DELETE", "/remove", &["remove"]),
    ("POST", "/apps/move", &["leader-ops"]),
    ("POST", "/apps/remove", &["remove"]),
    ("POST", "/apps/revert", &["backup", "load"]),
    ("GET", "/config", &["status"]),
    ("POST", "/config", &["all"]),
    ("POST", "/rotate-key", &["all"]),
];

/// Methods and paths of all `.route("PATH", get(…).post(…))` in the sources of the API.
pub(crate) fn routes() -> BTreeSet<(String, String)> {
    let mut found = BTreeSet::new();
    let sources = quire_tests::package_file("../node/crates/server/src/api");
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

/// Returns a minimal permission set that satisfies a rule (using the last of any alternatives), and for each
/// requirement the largest set that lacks it.
fn permission_sets(needed: &[&'static str]) -> (BTreeSet<&'static str>, Vec<BTreeSet<&'static str>>) {
    let all_but = |lacks: &str| {
        let lacks: Vec<_> = lacks.split(" or ").chain(["all"]).collect();
        PERMISSIONS.into_iter().filter(|perm| !lacks.contains(perm)).collect()
    };
    let sufficient = needed.iter().filter_map(|perms| perms.split(" or ").last());
    (sufficient.collect(), needed.iter().map(|lacks| all_but(lacks)).collect())
}

#[test]
fn every_route_requires_its_permission() {
    let rules: BTreeSet<_> =
        RULES.iter().map(|(method, path, _)| ((*method).to_owned(), (*path).to_owned())).collect();
    assert_eq!(routes(), rules, "a route without a rule: see auth::needed, and add it to RULES");

    let mut users = BTreeSet::new();
    for (_, _, needed) in RULES {
        let (sufficient, insufficient) = permission_sets(needed);
        users.insert(sufficient);
        users.extend(insufficient);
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
    let send = |method: &str, path: &str, login: Option<(&str, &str)>| -> Option<Response> {
        let path = path.replace("{id}", "none").replace("{what}", "rollback").replace("{file}", "main.js");
        let header = login.map(|(name, password)| format!("Authorization: Basic {}", base64(name, password)));
        let headers: Vec<&str> = header.as_deref().into_iter().collect();
        request(&address, method, &path, &headers, b"").ok()
    };
    let status = |method: &str, path: &str, login: Option<(&str, &str)>| {
        send(method, path, login).map(|response| response.status)
    };
    test.wait("the node to respond", || status("GET", "/status", None) == Some(401));

    for (method, path, needed) in RULES {
        let (sufficient, insufficient) = permission_sets(needed);
        assert_eq!(status(method, path, None), Some(401), "{method} {path} without a user");
        for perms in insufficient {
            let login = name(&perms);
            assert_eq!(
                status(method, path, Some((&login, "secret"))),
                Some(401),
                "{method} {path} with {login}"
            );
        }
        let login = name(&sufficient);
        let found = status(method, path, Some((&login, "secret")));
        assert!(!matches!(found, None | Some(401 | 429)), "{method} {path} with {login}: {found:?}");
    }
    // The command needs only this permission, and not those for listing nodes and databases.
    let verified = quire(&["verify", "--http-addr", &address, "--user", "leader-ops:secret"]);
    assert!(verified.status.success(), "{verified:?}");
    for path in ["/", "/nothing", "/db/nothing", "//status", "/status/", "/STATUS", "/db/../status"] {
        let found = send("GET", path, None).unwrap();
        assert_eq!((found.status, found.body.as_str()), (401, ""), "{path}");
    }

    // Wrong passwords get 401 at first, and then 429 without being checked.
    let guesses: Vec<_> =
        (0..40).map(|n| send("GET", "/status", Some(("victim", &format!("guess {n}")))).unwrap()).collect();
    assert_eq!(guesses[0].status, 401);
    let throttled =
        guesses.iter().find(|response| response.status == 429).expect("password guessing is rate-limited");
    assert!(
        throttled.header("retry-after").is_some_and(|seconds| seconds.parse::<u64>().is_ok()),
        "{throttled:?}"
    );
    assert!(guesses.iter().all(|response| matches!(response.status, 401 | 429)));
    assert_eq!(
        status("GET", "/status", Some(("status", "secret"))),
        Some(200),
        "other users are not throttled"
    );
    let is_admitted = || status("GET", "/status", Some(("victim", "secret"))) == Some(200);
    test.wait("the rate limit to expire", is_admitted);
    test.stop(1);
}

pub(crate) fn base64(name: &str, password: &str) -> String {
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
