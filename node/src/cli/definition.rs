//! A hash of an app's definition, by which the status finds a machine that differs.
//!
//! It leaves out what properly differs between machines: the node's settings, the working directory, the addresses of the
//! app and its proxy, and the hooks of `--on-active` and `--on-standby`, which name devices. Machines with different versions
//! compare it, so a new flag may count only where it is given.

use crate::args::SidecarSpec;
use quire_node_run::RunConfig;
use quire_node_util::text::hex;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// `directory` is the working directory, and `sidecars` the result of [`hash_sidecars`].
pub(super) fn hash(config: &RunConfig, directory: &Path, sidecars: Option<&str>) -> String {
    let relative = |path: &Path| path.strip_prefix(directory).unwrap_or(path).display().to_string();
    let paths =
        |paths: &[PathBuf]| BTreeSet::from_iter(paths.iter().map(|path| relative(&directory.join(path))));
    let command = config.app.iter().map(|word| without_own_addresses(&relative(Path::new(word)), config));
    let definition = json!([
        Vec::from_iter(command),
        [paths(&config.db), paths(config.dir.as_slice()), paths(&config.files)],
        BTreeSet::from_iter(&config.ignore),
        config.name,
        [config.single.is_some(), config.supervise, config.restart_syscalls, config.listen.is_some()],
        config.stop_timeout,
        config.health.as_ref().map(|health| without_own_addresses(&health.to_string(), config)),
        config.client_address as u8,
        BTreeSet::from_iter(config.trusted_proxy.iter().map(ToString::to_string)),
        config.forward.len(),
        sidecars,
    ]);
    match &config.release_command {
        Some(command) => short_hash(&json!([definition, command.0])),
        None => short_hash(&definition),
    }
}

/// `None` for an app without workers or jobs, which is then the same as one that flags define.
pub(super) fn hash_sidecars(sidecars: &[SidecarSpec]) -> Option<String> {
    let fields = sidecars.iter().map(|it| json!([it.name, it.flags, it.command, it.schedule]));
    (!sidecars.is_empty()).then(|| short_hash(&fields.collect()))
}

/// Removes the hosts and ports at which the app listens, as in `--bind=10.0.0.1:8000`.
fn without_own_addresses(word: &str, config: &RunConfig) -> String {
    const SEPARATORS: [char; 6] = [':', '=', '/', ' ', '[', ']'];
    let addresses = config.app_addr.iter().chain(config.forward.iter().map(|route| &route.app));
    let own = Vec::from_iter(addresses.flat_map(|address| address.split(SEPARATORS)));
    word.split_inclusive(SEPARATORS)
        .filter(|part| !own.contains(&part.trim_end_matches(SEPARATORS)))
        .collect()
}

fn short_hash(value: &Value) -> String {
    hex(&digest(&SHA256, value.to_string().as_bytes()).as_ref()[..8])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, CliCommand};
    use clap::Parser as _;

    #[test]
    fn addresses_and_the_directory_may_differ() {
        let of = |line: &str, directory: &str, sidecars| {
            let CliCommand::Run(args) = Cli::parse_from(line.split(' ')).command else { panic!() };
            hash(&args.config, Path::new(directory), sidecars)
        };
        let line = "quire run --raft-addr 10.0.0.1:4002 --single --db /a/app.db --files media --listen 10.0.0.1:80 \
                    --app-addr 10.0.0.1:8000 --health /up -- /a/shop --bind=10.0.0.1:8000";
        let first = of(line, "/a", None);
        assert_eq!(of(&line.replace("10.0.0.1", "10.0.0.2").replace("/a/", "/b/"), "/b", None), first);
        for part in ["app.db", "media", "up", "shop", "bind"] {
            assert_ne!(of(&line.replace(part, "other"), "/a", None), first, "{part}");
        }
        assert_ne!(of(line, "/a", Some("a worker")), first);
        assert_eq!(of(&line.replace("--single", "--single --release 2"), "/a", None), first);
        assert_ne!(of(&line.replace("--single", "--single --release-command migrate"), "/a", None), first);
    }
}
