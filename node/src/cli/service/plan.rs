//! Checks the flags of `quire service install`, and works out what is to be installed. Changes nothing.

use super::attachment::{self, AttachedFile, ServiceAttachment};
use super::flags::{HIDDEN, ServiceFlags, absolute_text, utf8};
use super::sidecars::{self, SidecarPlan};
use super::syntax::{self, MARK, NEXT_MACHINE, SIDECARS, Variable, path_word};
use super::unit::{UnitTemplate, paths};
use super::{NODE_USER, mounts, shell_syntax};
use crate::args::{AppField, InService, InstallArgs, NodeArgs, ValueKind};
use crate::cli::configure::configure;
use crate::cli::definition;
use crate::cli::display::quoted;
use anyhow::{Context as _, bail, ensure};
use quire_node_archive::url::directory_of;
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_engine::config::Config;
use quire_node_util::files::may_exist;
use quire_node_util::text;
use std::io::{Read as _, stdin};
use std::path::{Path, PathBuf};

pub(super) const SETTINGS_FILE: &str = "/etc/default/quire";
pub(super) const JOIN_FILE: &str = "/etc/quire/join";

/// What is to be installed.
#[derive(Clone, Debug)]
pub(super) struct ServicePlan {
    /// The app's name.
    pub app: String,
    pub app_unit: String,
    pub sidecars: Vec<SidecarPlan>,
    /// Whether this command, or the one behind its invitation, has `--file`.
    pub is_from_file: bool,
    /// Whether the command has settings for the node. If not, the node keeps those that it has.
    pub has_settings: bool,
    /// Whether the node keeps its Raft addresses unless they are given. Neither an invitation nor a file for all machines has them.
    pub keeps_addresses: bool,
    /// The variables of `--env-file`, then the node's flags.
    pub settings: Vec<Variable>,
    /// The flags that give the next machine's node those settings, each after a space.
    pub next_node_flags: String,
    /// The same, without secrets.
    pub public_node_flags: String,
    /// The invitation or the addresses to join.
    pub join: Option<String>,
    /// The files that came with the invitation.
    pub files: Vec<AttachedFile>,
    /// The node's configuration, as far as the flags decide it.
    pub config: Config,
    /// How many of the settings are from `--env-file`.
    secrets: usize,
    /// The path of this program.
    pub quire: String,
    pub user: String,
    pub directory: String,
    /// The app that this is a worker of.
    pub primary: Option<String>,
    /// The arguments of the unit's `quire run`, without the node's directory.
    pub run_flags: Vec<String>,
    /// The working directory, and the paths of the app's data.
    pub paths: Vec<PathBuf>,
    /// The paths of `--db` and `--dir`.
    databases: Vec<PathBuf>,
}

impl ServicePlan {
    pub(super) fn new(args: &InstallArgs) -> anyhow::Result<ServicePlan> {
        args.run.config.check()?;
        let app = app_name(args)?;
        let (user, file) = (&args.run_as, args.run.app_file.as_ref());
        let is_plain = user.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        ensure!(is_plain && !user.is_empty(), "--run-as: give the name of a user");
        ensure!(
            user != NODE_USER,
            "--run-as: the user quire can read the cluster's key; give the app its own"
        );
        ensure!(!args.run.config.eject, "--eject is no service: use `quire run --eject`");
        let here = quire_node_run::working_directory().unwrap_or_default();
        let directory = absolute_text(&here.join(args.chdir.as_deref().unwrap_or(Path::new("."))))?;
        // systemd has no quotes for this setting.
        let is_literal =
            !directory.contains(|c: char| c.is_control() || c == '\\') && directory.trim() == directory;
        ensure!(is_literal, "--chdir: systemd can't name this directory; rename it");

        let (join, attachment) = read_invitation(&args.run.node)?;
        let flags = ServiceFlags::new(&args.definition)?;
        let mut env_file_flag = String::new();
        let mut settings = Vec::new();
        if let Some(path) = &args.env_file {
            let flag = || format!("--env-file {}", path.display());
            let text = match attachment.files.iter().find(|file| file.path == *path) {
                Some(file) if !may_exist(path) => String::from_utf8(file.content.clone())?,
                _ => text::read(path).with_context(flag)?,
            };
            settings = syntax::literal_variables(&text).with_context(flag)?;
            let installed = std::fs::read_to_string(SETTINGS_FILE).unwrap_or_default();
            for warning in shell_syntax::check(&text, &installed).with_context(flag)? {
                eprintln!("quire: warning: {}: {warning}", flag());
            }
            env_file_flag = format!(" --env-file {}", quoted(&absolute_text(path)?));
        }
        let secrets = settings.len();
        settings.extend(flags.node);
        check_not_fixed(&settings)?;
        let mut run =
            [vec!["--restart".into(), "--app".into(), app.clone()], flags.app, vec!["--".into()]].concat();
        let mut next = format!(
            "--app {app} --run-as {user} --chdir {}{} --join-file - --",
            quoted(&directory),
            flags.next_app
        );
        for word in &args.run.config.app {
            run.push(utf8(word)?);
            next += &format!(" {}", quoted(&utf8(word)?));
        }

        let (data_dir, join_file) = (Some(SERVICE_DIR.into()), None);
        let config =
            configure(NodeArgs { data_dir, join: join.clone(), join_file, ..args.run.node.clone() })?;
        let quire = absolute_text(&std::env::current_exe()?)?;
        let template = UnitTemplate { quire: &quire, user, directory: &directory };
        let mut app_unit = format!("{MARK}{NEXT_MACHINE}{next}\n");
        let mut sidecars = Vec::new();
        let is_from_file = file.is_some() || attachment.sidecars.is_some();
        let specs = match file {
            Some(file) => Some(file.sidecars.clone()),
            None if attachment.sidecars.is_some() => attachment.sidecars,
            None => sidecars::installed(&app)?,
        };
        if let Some(specs) = &specs {
            let is_single = args.run.config.single.is_some();
            ensure!(
                is_single || specs.is_empty(),
                "{app} has workers or jobs from its file, which need --single"
            );
            app_unit += &format!("{SIDECARS}{}\n", serde_json::to_string(specs)?);
            for spec in specs {
                sidecars.push(SidecarPlan::new(&app, spec, template)?);
            }
        }
        let hash = definition::hash_sidecars(&specs.unwrap_or_default());
        let words = Vec::from_iter(hash.iter().map(|hash| format!("--sidecars={hash}")).chain(run.clone()));
        app_unit += &template.service(&app, &args.run.config, &words);

        // A mere default of the file doesn't replace the settings of a node.
        let has_node = may_exist(&Path::new(SERVICE_DIR).join("identity"));
        let has_only_default = settings.len() == 1 && file.is_some_and(|file| file.implies_local_auth);
        let keeps_settings = settings.is_empty() || has_node && has_only_default;
        let join = (!join.is_empty()).then(|| join.join("\n"));
        Ok(ServicePlan {
            app,
            app_unit,
            sidecars,
            is_from_file,
            has_settings: !keeps_settings,
            keeps_addresses: join.is_some() || file.is_some(),
            settings,
            next_node_flags: format!("{env_file_flag}{}", flags.next_node),
            public_node_flags: format!("{env_file_flag}{}", flags.public_next_node),
            join,
            files: attachment.files,
            config,
            secrets,
            quire,
            user: user.clone(),
            primary: args.run.config.with.clone(),
            run_flags: run,
            paths: paths(&args.run.config, &directory),
            directory,
            databases: args.run.config.db.iter().chain(&args.run.config.dir).cloned().collect(),
        })
    }

    /// The paths of `--db` and `--dir` that don't exist, unless the cluster will provide them.
    pub(super) fn missing_databases(&self) -> impl Iterator<Item = PathBuf> {
        let paths = self.databases.iter().map(|path| Path::new(&self.directory).join(path));
        let is_restore = self.settings.iter().any(|it| match it.name.as_str() {
            "QUIRE_ARCHIVE_TAKEOVER" => it.value == "true",
            name => name == "QUIRE_RESTORE_FROM",
        });
        paths.filter(move |path| self.join.is_none() && !is_restore && path.symlink_metadata().is_err())
    }

    /// The settings without the values of `--env-file` and other secrets.
    pub(super) fn public_settings(&self) -> Vec<Variable> {
        let mut settings = self.settings.clone();
        for (at, setting) in settings.iter_mut().enumerate() {
            let kind = AppField::of_variable(&setting.name).map(|field| field.traits.kind);
            if at < self.secrets || kind == Some(ValueKind::Secret) {
                setting.value = HIDDEN.into();
            }
        }
        settings
    }

    /// The Debian package's unit, for this program.
    pub(super) fn node_unit(&self) -> String {
        MARK.to_owned() + &include_str!("quire.service").replace("/usr/bin/quire", &path_word(&self.quire))
    }

    /// Has the node's unit retry for ever, as an address or a disk may be late, and finish the founding even if
    /// `quire service install` has ended by then.
    pub(super) fn start_drop_in(&self) -> String {
        let quire = path_word(&format!("-+{}", self.quire));
        format!("{MARK}[Unit]\nStartLimitIntervalSec=0\n\n[Service]\nExecStartPost={quire} service started\n")
    }

    /// What the node's unit needs for this archive, if that is a directory. A later mount there is writable as it is.
    pub(super) fn archive_drop_in(&self, archive: &str) -> Option<String> {
        let directory = directory_of(archive)?;
        let writable = path_word(&format!("-{}", directory.to_str()?));
        let mounts = mounts::unit_lines(&self.quire, "--for-empty-node ", &[directory]);
        Some(format!("{MARK}[Unit]\n{mounts}ReadWritePaths={writable}\n"))
    }
}

/// A derived name would change with the flags, and so leave a second unit.
fn app_name(args: &InstallArgs) -> anyhow::Result<String> {
    if let Some(primary) = args.run.config.with.as_deref() {
        let name = args.run.config.app_name.clone().unwrap_or_else(|| format!("{primary}.worker"));
        ensure!(name != primary, "with --with, --app names the worker; give it a name of its own");
        quire_node_util::name::check(primary).and(quire_node_util::name::check(&name)).context("--with")?;
        return Ok(name);
    }
    let single = args.run.config.single.as_ref().filter(|name| !name.is_empty());
    match (&args.run.config.app_name, single) {
        (Some(one), Some(other)) if one != other => {
            bail!("--app and --single give different names; give only one")
        }
        (Some(name), _) | (None, Some(name)) if quire_node_util::name::check(name).is_ok() => {
            Ok(name.clone())
        }
        _ => bail!(
            "name the app with --app NAME. If it runs in a cluster already, use the name in `quire status`"
        ),
    }
}

fn check_not_fixed(settings: &[Variable]) -> anyhow::Result<()> {
    for Variable { name, .. } in settings {
        if let Some(field) = AppField::of_variable(name)
            && matches!(field.traits.in_service, InService::Fixed(_) | InService::Members)
        {
            bail!(
                "--{} and {name} don't apply: the service uses {SERVICE_DIR}, so mount its disk there, and the group quire",
                field.flag()
            );
        }
    }
    Ok(())
}

/// The values of `--join` and `--join-file`, and what is attached to the latter.
fn read_invitation(node: &NodeArgs) -> anyhow::Result<(Vec<String>, ServiceAttachment)> {
    let Some(path) = &node.join_file else { return Ok((node.join.clone(), ServiceAttachment::default())) };
    let read = match path == Path::new("-") {
        true => std::io::read_to_string(stdin().take(attachment::MAX_BYTES)),
        false => text::read(path),
    };
    let flag = || format!("--join-file {}", path.display());
    let read = read.with_context(flag)?;
    let (read, attachment) = ServiceAttachment::split(&read).with_context(flag)?;
    let words = Vec::from_iter(read.split([',', '\n']).map(text::unquote).filter(|word| !word.is_empty()));
    ensure!(!words.is_empty(), "--join-file {}: it has no invitation", path.display());
    Ok((words.into_iter().map(str::to_owned).chain(node.join.clone()).collect(), attachment))
}
