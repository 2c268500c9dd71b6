//! `/console/`: a web page to view the cluster, browse databases and run SQL. Its files are embedded in the binary. It
//! loads nothing from other sites, and uses this API like any client. `docs/reference/console.md` describes its
//! features, and `console/main.js` its structure.
//!
//! **The Content-Security-Policy** allows scripts, styles and images only from this node, and images also
//! from `blob:` URLs. It forbids inline scripts and styles, frames, forms, and parsing strings as HTML
//! (`trusted-types 'none'`).
//!
//! **When the node dies**, the page fails over to another node. It can't simply send its requests there, as
//! that is another origin: nodes would have to accept cross-origin requests with the user's password, and
//! anyone who obtained the address of a former member could use all databases. Instead, the page finds a live
//! member by requesting its `/console/`, without credentials and without access to the response. Then it
//! opens that node's own console, and passes the editor's contents in the URL fragment, which browsers don't
//! send. The other console only puts that text into its editor, and asks the user first unless the link came
//! from a member (`console/failover.js`).
//!
//! **A 401 response** to the page has no `WWW-Authenticate` header if the request had a password: the browser would
//! otherwise prompt for a new password whenever the user lacks a permission. `/console/session` tells the page what the
//! user may do.

use super::auth::Authorization;
use super::common::ApiState;
use super::credentials::Credentials;
use super::{Params, body, error};
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use quire_node_engine::node::Node;
use serde_json::json;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob:; base-uri 'none'; \
     form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'; connect-src 'self'";

macro_rules! files {
    ($($name:literal)*) => {
        /// The console's static files other than `index.html`, by name.
        const FILES: &[(&str, &str)] = &[$(($name, include_str!(concat!("../../../../console/", $name)))),*];
    };
}

files! {
    "api.js" "apps.js" "browse.js" "card.js" "cell.js" "chart.js" "cluster.js" "complete.js" "csv.js" "databases.js"
    "definition.js" "delete.js" "dialog.js" "differences.js" "dom.js" "editor.js" "edits.js" "events.js" "failover.js" "feed.js"
    "files.js" "filters.js" "grid.js" "history.js" "icon.svg" "main.js" "members.js" "output.js" "plan.js" "plots.js" "query.js"
    "references.js" "response.js" "restore.js" "result.js" "save.js" "schema.js" "search.js" "snapshot.js"
    "split.js" "spreadsheet.js" "sql.js" "store.js" "style.css" "table.js" "tree.js" "typing.js" "undo.js"
    "value.js" "watch.js"
}

/// Whether a request comes from the console and carries credentials.
pub(super) fn is_request_with_credentials(headers: &HeaderMap) -> bool {
    headers.contains_key("x-quire-console") && headers.contains_key(header::AUTHORIZATION)
}

pub(super) async fn page(State(api): ApiState) -> Response {
    let mut policy = POLICY.to_owned();
    for address in addresses(&api.node) {
        // A Content-Security-Policy can't name IPv6 addresses, so the browser won't contact such members.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':' | '/');
        if address.chars().all(is_plain) {
            policy += &format!(" {address}/console/");
        }
    }
    let mut response = static_file("text/html", include_str!("../../../../console/index.html"));
    if let Ok(policy) = HeaderValue::from_str(&policy) {
        response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    }
    response.headers_mut().insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    response
}

/// Serves a script, the style sheet or the icon.
pub(super) async fn file(Path(name): Path<String>) -> Response {
    let Some((name, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return error(StatusCode::NOT_FOUND, &format!("the console has no file {name}"));
    };
    let kind = match name.rsplit_once('.') {
        Some((_, "js")) => "text/javascript",
        Some((_, "css")) => "text/css",
        _ => "image/svg+xml",
    };
    static_file(kind, text)
}

fn static_file(kind: &str, text: &'static str) -> Response {
    let kind = format!("{kind}; charset=utf-8");
    // After an upgrade the page must not run with scripts of two versions.
    let headers = [(header::CONTENT_TYPE, kind.as_str()), (header::CACHE_CONTROL, "no-store")];
    let mut response = (headers, text).into_response();
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// The user of the page, their permissions, and the other nodes' addresses. `login` makes the browser ask for
/// a name and a password, even if the page needs no login.
pub(super) async fn session(State(api): ApiState, params: Params, request: Request) -> Response {
    let (node, auth) = (&api.node, &api.auth);
    let (user, permissions) = match Credentials::of(&request.into_parts().0).identify(&api).await {
        Ok(rights) => rights,
        Err(Authorization::RetryAfter(seconds)) => {
            let retry = [(header::RETRY_AFTER, seconds.to_string())];
            return (StatusCode::TOO_MANY_REQUESTS, retry).into_response();
        }
        Err(_) => return StatusCode::UNAUTHORIZED.into_response(),
    };
    if params.flag("login") && auth.is_some() && user.is_none() {
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"quire\"")];
        return (StatusCode::UNAUTHORIZED, challenge).into_response();
    }
    let session = json!({
        "node": node.id().to_string(),
        "name": node.config().node_name,
        "version": env!("CARGO_PKG_VERSION"),
        "has_users": auth.is_some(),
        "user": user,
        "permissions": permissions,
        "nodes": addresses(node),
        "has_archive": node.archive().url().is_some(),
    });
    body(&session, params.flag("pretty"))
}

/// The members' HTTP addresses.
fn addresses(node: &Node) -> Vec<String> {
    let scheme = node.config().http_scheme();
    node.raft_status().peers.values().map(|peer| format!("{scheme}://{}", peer.http_addr)).collect()
}

/// Redirects `/` and `/console` to `/console/`.
pub(super) async fn root() -> Response {
    Redirect::to("/console/").into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// A file that isn't listed would only be noticed as missing in a browser.
    #[test]
    fn all_files_are_listed() {
        // Tests run in their package's directory.
        let on_disk = std::fs::read_dir("../../console")
            .unwrap()
            .map(|file| file.unwrap().file_name().into_string().unwrap());
        let listed = FILES.iter().map(|(name, _)| (*name).to_owned()).chain(["index.html".into()]);
        assert_eq!(on_disk.collect::<BTreeSet<_>>(), listed.collect());
    }

    /// `tests/console/units.js` reads the same file.
    #[test]
    fn the_page_splits_texts_as_the_node_does() {
        let vectors = include_str!("../../../../../tests/console/statements.json");
        for vector in serde_json::from_str::<Vec<serde_json::Value>>(vectors).unwrap() {
            let text = vector["text"].as_str().unwrap();
            let found: Vec<&str> = crate::sql::splitter::split(text).collect();
            assert_eq!(json!(found), vector["statements"], "{text:?}");
        }
    }
}
