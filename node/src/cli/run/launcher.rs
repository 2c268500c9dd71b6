//! Starts the app's process, with the extension's hooks or a supervisor.

use super::super::node::PARENT;
use super::diagnosis::Diagnosis;
use super::hooks::{self, Way};
use super::paths::{AppPath, follow};
use crate::cli::local::find_extension;
use crate::config::Config;
use crate::config::args::RunArgs;
use crate::db::sql;
use crate::supervisor::{self, Launch, SupervisorSettings};
use anyhow::Context as _;
use quire_vfs::gate::client::CLAIM_VARIABLE;
use quire_vfs::shim::report;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use tokio::process::{Child, Command};

pub(super) struct Launcher<'a> {
    command: &'a [OsString],
    program: PathBuf,
    /// How the app's writes reach the node.
    way: Way,
    /// The links to its databases.
    links: Vec<PathBuf>,
    environment: Vec<(&'static str, OsString)>,
    /// The directory of the node's databases.
    databases: PathBuf,
    extension: PathBuf,
}

impl<'a> Launcher<'a> {
    /// Unpacks the extension and the hooks.
    pub(super) fn new(
        args: &'a RunArgs,
        config: &Config,
        program: PathBuf,
        way: Way,
    ) -> anyhow::Result<Launcher<'a>> {
        let unpacked = hooks::unpack(&config.data_dir, hooks::libc(&program))
            .with_context(|| program.display().to_string())?;
        let extension = match &args.extension {
            Some(given) => find_extension(Some(given))?,
            None => unpacked.clone(),
        };
        let directory = unpacked.parent().context("the extension has no directory")?;
        let environment = hooks::environment(&extension, directory)?;
        let links = args.db.iter().filter_map(|file| match follow(file) {
            Ok(AppPath::Replicated { link, .. }) => link,
            _ => None,
        });
        if let Way::Extension(why) = &way
            && hooks::is_out_of_reach(&program)
        {
            note!(
                "{} has a SQLite that only the app itself can load the extension into: {why}. {}",
                program.display(),
                how_to_load(&extension)
            );
        }
        let (links, databases) = (links.collect(), config.data_dir.join("db").canonicalize()?);
        Ok(Launcher { command: &args.app, program, way, links, environment, databases, extension })
    }

    /// Adds a variable to the app's environment.
    pub(super) fn set_variable(&mut self, variable: (&'static str, OsString)) {
        self.environment.push(variable);
    }

    /// Starts the app, by way of [`super::become_app`].
    pub(super) fn spawn(&self, claim: Option<u64>) -> anyhow::Result<Child> {
        let mut command = Command::new("/proc/self/exe");
        command.args(["app", "--"]).args(self.command).envs(self.environment.iter().cloned());
        // Only the node may see the invitation.
        command.env_remove("QUIRE_JOIN").env(PARENT, std::process::id().to_string());
        // The claim of an outer `quire run` isn't this app's.
        command.env_remove(CLAIM_VARIABLE).envs(claim.map(|claim| (CLAIM_VARIABLE, claim.to_string())));
        if self.way != Way::Supervisor {
            command.env_remove(supervisor::VARIABLE);
            return command.spawn().context("can't start the app");
        }
        let offer = Launch::new(command.as_std_mut()).context("can't start the app")?;
        let child = command.spawn().context("can't start the app")?;
        // Database drivers often hide the reason of an error, so the extension prints it.
        report::begin_with(Some(std::env::var_os(report::VARIABLE).unwrap_or_else(|| "stderr".into())));
        let settings = SupervisorSettings {
            api: sql::api(),
            claim,
            links: self.links.clone(),
            tell: |text| note!("{text}"),
        };
        let (program, way_out) = (self.program.display().to_string(), how_to_load(&self.extension));
        offer.supervise(settings, move |why| {
            note!("{program} can read databases, and not write them: {why}. {way_out}");
        });
        Ok(child)
    }

    /// Watches one run of the app for databases that it opens in a way that can't write.
    pub(super) fn diagnosis(&self) -> Diagnosis {
        Diagnosis::new(self.way != Way::Supervisor, &self.databases, &self.extension)
    }
}

pub(super) fn how_to_load(extension: &Path) -> String {
    format!(
        "Before the app opens a database, have it load {}, as docs/hosts.md shows for each language; QUIRE_EXTENSION in its \
         environment has that path",
        extension.display()
    )
}
