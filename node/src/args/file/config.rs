//! `--config`: a node's settings in TOML.

use super::document;
use crate::args::NodeArgs;
use clap::builder::Resettable::Reset;
use clap::{Arg, Args as _, Command, FromArgMatches as _};
use std::path::Path;

/// Errors don't quote the file, as it may hold an invitation.
pub(crate) fn read_config(path: &Path) -> anyhow::Result<NodeArgs> {
    let definition = document::parse_config(&quire_node_util::text::read(path)?)?;
    // The flags and the variables are merged in later, and may have what a key requires. A list in the file is an array.
    let alone = |arg: Arg| arg.env(None::<&str>).requires(Reset).value_delimiter(None);
    let node = NodeArgs::augment_args(Command::new("").no_binary_name(true)).mut_args(alone);
    Ok(NodeArgs::from_arg_matches(&node.try_get_matches_from(definition.words())?)?)
}
