//! The flags that name a node and a user.

use crate::local_node::{self, LOCAL_NODE};
use clap::Args;
use std::path::PathBuf;

/// Flags of every command that connects to a running node.
#[derive(Clone, Debug, Args)]
pub struct ClientArgs {
    /// HTTP address of a node; https://HOST:PORT if it uses HTTPS.
    #[arg(long, env = "QUIRE_HTTP_ADDR", value_name = "HOST:PORT")]
    #[arg(default_value = LOCAL_NODE, value_parser = local_node::resolve)]
    pub http_addr: String,
    /// The user, if the node has users. QUIRE_PASSWORD may hold the password.
    #[arg(long, env = "QUIRE_USER", value_name = "NAME[:PASSWORD]", hide_env_values = true)]
    pub user: Option<String>,
    /// The CA certificate for the node's HTTPS, in PEM.
    #[arg(long, env = "QUIRE_CACERT", value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

impl ClientArgs {
    /// Whether the user gave a node address other than the default.
    pub fn has_custom_address(&self) -> bool {
        self.http_addr != local_node::default_address()
    }
}
