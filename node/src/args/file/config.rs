//! `--config`: a node's settings in TOML.

use super::document;
use crate::args::NodeArgs;
use clap::builder::Resettable::Reset;
use clap::builder::{OsStringValueParser, TypedValueParser as _};
use clap::{Arg, Args as _, Command, FromArgMatches as _};
use std::path::{Path, PathBuf};

/// Errors don't quote the file, as it may hold an invitation.
pub(crate) fn read_config(path: &Path) -> anyhow::Result<NodeArgs> {
    let definition = document::parse_config(&quire_node_util::text::read(path)?)?;
    // The flags and the variables are merged in later, and may have what a key requires. A list in the file is an array.
    let alone = |arg: Arg| arg.env(None::<&str>).requires(Reset).value_delimiter(None);
    let allow_empty = |arg: Arg| match document::takes_path(&arg) {
        true => arg.value_parser(OsStringValueParser::new().map(PathBuf::from)),
        false => arg,
    };
    let node =
        NodeArgs::augment_args(Command::new("").no_binary_name(true)).mut_args(alone).mut_args(allow_empty);
    Ok(NodeArgs::from_arg_matches(&node.try_get_matches_from(definition.words())?)?)
}
