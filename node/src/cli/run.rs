//! `quire run`: passes its flags to [`quire_node_run`].

use crate::args::{ClientAddressArg, RunArgs};
use quire_node_run::{ClientAddress, RunConfig};
use std::process::ExitCode;

pub fn run(args: RunArgs) -> anyhow::Result<ExitCode> {
    args.check()?;
    let node = super::configure::configure_for_app(args.node.clone())?;
    super::temp_dir::fall_back_to(&node.data_dir);
    let config = RunConfig {
        app: args.app,
        db: args.db,
        dir: args.dir,
        ignore: args.ignore,
        name: args.name,
        eject: args.undo,
        no_leader: args.no_leader,
        supervise: args.supervise,
        restart_syscalls: args.restart_syscalls,
        restart: args.restart,
        quiet: args.quiet,
        stop_timeout: args.stop_timeout,
        single: args.single,
        with: args.with,
        app_name: args.app_name,
        health: args.health,
        files: args.files,
        on_active: args.on_active,
        on_standby: args.on_standby,
        listen: args.listen,
        app_addr: args.app_addr,
        client_address: match args.client_address {
            ClientAddressArg::None => ClientAddress::None,
            ClientAddressArg::Headers => ClientAddress::Headers,
            ClientAddressArg::ProxyProtocol => ClientAddress::ProxyProtocol,
        },
        trusted_proxy: args.trusted_proxy,
        forward: args.forward,
        extension: args.extension,
        archive: args.node.archive,
        node_flags: args.raw.flags,
        node_env: args.raw.env,
    };
    quire_node_run::run(&config, &node)
}
