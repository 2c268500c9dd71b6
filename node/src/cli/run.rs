//! `quire run`: passes its flags to [`quire_node_run`].

use crate::args::RunArgs;
use quire_node_run::RunConfig;
use std::process::ExitCode;

pub fn run(args: RunArgs) -> anyhow::Result<ExitCode> {
    args.config.check()?;
    let node = super::configure::configure_for_app(args.node.clone())?;
    super::temp_dir::fall_back_to(&node.data_dir);
    let config = RunConfig {
        archive: args.node.archive,
        node_flags: args.raw.flags,
        node_env: args.raw.env,
        ..args.config
    };
    quire_node_run::run(&config, &node)
}
