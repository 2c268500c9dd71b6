//! The checks that need only this machine. They precede a join, an import and a restart of services, and change nothing.
//!
//! A node that has joined counts towards the quorum. So two new machines that fail on one mistake after their join would
//! stop the app on the first. The later steps keep their own checks, as the machine may change meanwhile.

mod data_dir;
mod paths;
mod ports;

pub(crate) use paths::resolve;
pub use ports::PortCheck;

use crate::cluster::node_process::NodeProcess;
use crate::config::RunConfig;
use crate::process::workers::WorkerCommand;
use crate::process::{hooks, program};
use anyhow::{Context as _, bail};
use quire_node_engine::config::Config;
use quire_node_engine::db::sql;
use quire_node_local::{ignore, note, procfs};
use quire_node_util::files::may_exist;
use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;

/// The failed checks of a runner, each with its fix.
#[derive(Debug, Default)]
pub struct Mistakes(pub Vec<String>);

impl Mistakes {
    /// Records a check's failure, or returns its value.
    pub fn check<T>(&mut self, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.add(format!("{error:#}"))).ok()
    }

    /// Records a mistake, unless another check has found it.
    pub fn add(&mut self, mistake: String) {
        if !self.0.contains(&mistake) {
            self.0.push(mistake);
        }
    }

    /// Fails with all of them.
    pub fn into_result(self) -> anyhow::Result<()> {
        match &self.0[..] {
            [] => Ok(()),
            [only] => bail!("{only}"),
            all => bail!("{} things to fix first:\n  - {}", all.len(), all.join("\n  - ")),
        }
    }
}

/// All checks of `quire run`.
pub(crate) fn check(args: &RunConfig, workers: &[WorkerCommand], config: &Config) -> anyhow::Result<()> {
    let mut mistakes = Mistakes::default();
    for command in [args].into_iter().chain(workers.iter().map(|worker| &worker.config)) {
        check_access(command, &config.data_dir, &mut mistakes);
    }
    if args.eject || args.with.is_some() {
        return mistakes.into_result();
    }
    mistakes.check(sql::register_with_extensions(&config.extensions).map_err(Into::into));
    let is_member = may_exist(&config.data_dir.join("identity"));
    // A standby imports a new path only once the app has left it.
    if !is_member || args.single.is_none() {
        paths::check_unused(args, &[], &mut mistakes);
    }
    PortCheck::new(&[]).check_proxy(args, &mut mistakes);
    if mistakes.check(NodeProcess::would_start(&config.data_dir)) != Some(true) {
        return mistakes.into_result();
    }
    data_dir::check_group(config, is_member, &mut mistakes);
    ports::check_distinct(args, config, &mut mistakes);
    // The node binds its ports before it joins, and a trial could take them from another runner's node.
    if !mistakes.0.is_empty() {
        let mut ports = PortCheck::new(&[]);
        mistakes.check(ports.tcp("--http-addr", config.http_addr));
        mistakes.check(ports.udp("--raft-addr", config.raft_addr));
    }
    mistakes.into_result()
}

/// Checks the flags, and that this user can use the program and the paths.
pub fn check_access(args: &RunConfig, data_dir: &Path, mistakes: &mut Mistakes) {
    check_flags(args, mistakes);
    if let Some(program) = args.app.first() {
        mistakes.check(check_program(args, program));
    }
    if args.eject {
        return;
    }
    if let Some(extension) = &args.extension {
        mistakes.check(File::open(extension).with_context(|| format!("--extension {}", extension.display())));
    }
    paths::check(args, data_dir, mistakes);
}

/// Checks that no process has the runner's ports or databases, other than those in `replaced` and their descendants.
pub fn check_unused(args: &RunConfig, replaced: &[u32], mistakes: &mut Mistakes) {
    paths::check_unused(args, &procfs::with_descendants(replaced), mistakes);
    PortCheck::new(replaced).check_proxy(args, mistakes);
}

/// Creates the directories that a new machine lacks, once the checks have passed.
pub(crate) fn create_directories(args: &RunConfig, config: &Config) -> anyhow::Result<()> {
    if args.eject || args.with.is_some() {
        return Ok(());
    }
    let parents = args.db.iter().filter_map(|file| file.parent());
    for directory in args.files.iter().chain(&args.dir).map(|it| it.as_path()).chain(parents) {
        std::fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    }
    for directory in args.ignore.iter().filter_map(|pattern| ignore::named_directory(pattern)) {
        // In a replicated directory, it and its parents come from the machine that runs the app.
        if !args.files.iter().any(|files| resolve(directory).starts_with(resolve(files)))
            && let Err(error) = std::fs::create_dir_all(directory)
        {
            note!("warning: can't create the ignored directory {}: {error}", directory.display());
        }
    }
    data_dir::create_parents(config)
}

fn check_flags(args: &RunConfig, mistakes: &mut Mistakes) {
    mistakes.check(args.check());
    mistakes.check(ignore::Ignored::new(&args.ignore));
    if args.name.is_some() && args.db.len() > 1 {
        mistakes.add("--name can't be used with more than one --db".into());
    }
    if let (Some(name), Some(single)) = (&args.app_name, &args.single)
        && !single.is_empty()
        && name != single
    {
        mistakes.add("--app and --single give different names; give only one".into());
    }
    if args.with.is_some() && args.with == args.app_name {
        mistakes.add("with --with, --app names the worker; give it a name of its own".into());
    }
}

fn check_program(args: &RunConfig, program: &OsStr) -> anyhow::Result<()> {
    let path = program::check(program)?;
    match program::check_interpreter(&path) {
        Err(why) if args.may_follow_hook() => note!("warning: unless --on-active provides it: {why:#}"),
        checked => checked?,
    }
    hooks::choose_write_mode(args, &path).map(drop)
}

/// Refuses an app's file with this mistake. Flags only get a warning, as a command line may work despite it.
fn refuse_or_warn(args: &RunConfig, mistake: String, mistakes: &mut Mistakes) {
    if args.is_from_file {
        mistakes.add(mistake);
    } else {
        note!("warning: {mistake}");
    }
}
