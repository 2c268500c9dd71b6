//! `quire console`: prints the link that opens a node's console. With `local-auth`, the link contains the token.

use crate::args::ClientArgs;
use quire_node_client::{Client, print};
use quire_node_server::api::token::TOKEN_USER;
use serde_json::json;
use std::process::ExitCode;

pub fn run(args: &ClientArgs) -> anyhow::Result<ExitCode> {
    let client = Client::with(args)?;
    let url = match client.login()? {
        Some(login) => {
            eprintln!(
                "quire: this link is a secret: it gives all permissions until the next `quire rotate-key`"
            );
            // A browser sends a password unasked only below the path at which it has first used it.
            format!("{}/", login.base.replacen("://", &format!("://{TOKEN_USER}:{}@", login.token), 1))
        }
        None => {
            client.get("/console/session")?;
            format!("{}/console/", client.address())
        }
    };
    print(args.json, &json!({ "url": url }), format_args!("{url}"));
    Ok(ExitCode::SUCCESS)
}
