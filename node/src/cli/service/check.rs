//! Checks this machine before `quire service install` changes it.
//!
//! The checks of `quire run` need the service's user, directory and `PATH`. So a child process, `quire service check`,
//! runs them for each unit, and prints the mistakes as JSON.

use super::plan::{SETTINGS_FILE, ServicePlan};
use super::systemd::{main_process, systemctl};
use super::unit::variables_file;
use super::{
    ARCHIVE_DROP_IN, NODE_UNIT, NODE_USER, START_DROP_IN, UNIT_DIR, app_units, check_not_foreign, is_foreign,
    mounts, new_settings, readers, sidecars, syntax, unit_name, variables,
};
use crate::args::{AppField, ServiceCheckArgs, ValueKind};
use crate::cli::display::quoted;
use anyhow::{Context as _, ensure};
use nix::unistd::{Group, User, getgrouplist, setgid, setgroups, setuid};
use quire_node_archive::key::{ArchiveKeys, KEY_VARIABLE};
use quire_node_archive::url::{directory_of, is_encrypted};
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_engine::config::args::parse_listen_addr;
use quire_node_run::RunConfig;
use quire_node_run::preflight::{self, Mistakes, PortCheck};
use quire_node_terminal::print_line;
use quire_node_util::files::exists;
use std::ffi::CString;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

const HIDDEN_FROM_NODE: &str = "the node's service can't see";

/// Finds what would keep the node or the app from starting.
pub(super) fn find_mistakes(plan: &ServicePlan, mistakes: &mut Mistakes) -> anyhow::Result<()> {
    mistakes.check(check_own_program(&plan.quire));
    let user = &plan.user;
    if User::from_name(user)?.is_none() {
        mistakes.add(format!("--run-as: there is no such user; create it with `useradd --system {user}`"));
    }
    if !Path::new(&plan.directory).is_dir() {
        mistakes.add(format!("--chdir {}: there is no such directory; put the app there", plan.directory));
    }
    for file in &plan.files {
        mistakes.check(file.check());
    }
    warn_of_lost_variables(plan)?;
    check_node(plan, mistakes)?;
    check_unit(plan, &plan.app, &plan.run_flags, mistakes)?;
    check_separate_workers(plan, mistakes)?;
    for sidecar in &plan.sidecars {
        check_unit(plan, &sidecar.name, &sidecar.run_flags, mistakes)?;
        mistakes.check(sidecar.check_schedule());
        for unit in sidecar.units() {
            mistakes.check(check_not_foreign(&unit.name));
        }
    }
    Ok(())
}

/// The units may work without them, so these are no mistakes.
fn warn_of_lost_variables(plan: &ServicePlan) -> anyhow::Result<()> {
    let names = plan.primary.iter().chain([&plan.app]).chain(plan.sidecars.iter().map(|it| &it.name));
    for file in names.map(|name| variables_file(name)).chain([SETTINGS_FILE.into()]) {
        for lost in variables::lost_lines(&variables::content(plan, &file)?) {
            eprintln!("quire: warning: {file}: {lost}");
        }
    }
    Ok(())
}

/// Finds a worker of the file that was already installed by flags, and so would run twice.
fn check_separate_workers(plan: &ServicePlan, mistakes: &mut Mistakes) -> anyhow::Result<()> {
    let listed = sidecars::installed(&plan.app)?.unwrap_or_default();
    let workers = Vec::from_iter(plan.sidecars.iter().filter(|sidecar| sidecar.schedule.is_none()));
    for unit in app_units()?.iter().filter(|unit| unit.primary() == Some(&plan.app)) {
        let name = unit.app();
        let is_managed = listed.iter().any(|spec| spec.full_name(&plan.app) == name)
            || plan.sidecars.iter().any(|sidecar| sidecar.name == name);
        if is_managed || workers.is_empty() {
            continue;
        }
        let mut remedy = format!(
            "run `quire service remove {name}`, and after the last machine `quire app remove {name}`"
        );
        let variables = variables_file(name);
        if exists(Path::new(&variables))? {
            remedy +=
                &format!(". Also rename {variables} to {}", variables_file(&format!("{}.WORKER", plan.app)));
        }
        match workers
            .iter()
            .find(|worker| syntax::app_command(&worker.service.text) == syntax::app_command(&unit.text))
        {
            Some(worker) => mistakes.add(format!(
                "the worker {name} has the same command as {}, and would run beside it: {remedy}",
                worker.name
            )),
            None => eprintln!(
                "quire: warning: the worker {name} stays beside those of the file. If they replace it, {remedy}"
            ),
        }
    }
    Ok(())
}

fn check_own_program(quire: &str) -> anyhow::Result<()> {
    let fix = format!("install it with `install {} /usr/local/bin/`, and run that", quoted(quire));
    ensure!(!is_hidden_from_node(Path::new(quire)), "{HIDDEN_FROM_NODE} {quire}: {fix}");
    // Root runs it after each start of the node.
    let is_roots = |path: &Path| path.metadata().is_ok_and(|it| it.uid() == 0 && it.mode() & 0o002 == 0);
    ensure!(Path::new(quire).ancestors().all(is_roots), "another user could replace {quire}: {fix}");
    Ok(())
}

/// The node's unit has `ProtectHome=` and `PrivateTmp=`.
fn is_hidden_from_node(path: &Path) -> bool {
    let real = path.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
    ["/root", "/home", "/tmp", "/var/tmp", "/run/user"]
        .iter()
        .any(|dir| path.starts_with(dir) || real.starts_with(dir))
}

/// Whether the administrator has replaced or changed the node's unit, which may then see other paths.
fn is_node_unit_changed() -> anyhow::Result<bool> {
    let drop_ins = systemctl(&["show", "--value", "--property=DropInPaths", NODE_UNIT])?;
    let is_own = |path: &str| [ARCHIVE_DROP_IN, START_DROP_IN].iter().any(|own| path.ends_with(own));
    Ok(is_foreign(NODE_UNIT)? || !drop_ins.split_whitespace().all(is_own))
}

/// A member runs without its archive, and a mount may come later. So the caller only warns.
fn check_archive_directory(directory: &Path, is_written: bool) -> anyhow::Result<()> {
    let (shown, is_in_data_dir) = (directory.to_string_lossy(), directory.starts_with(SERVICE_DIR));
    let shown = quoted(&shown);
    ensure!(!is_hidden_from_node(directory), "{HIDDEN_FROM_NODE} {shown}; move it to a place such as /srv");
    if !exists(directory)? {
        ensure!(is_in_data_dir, "{shown} is missing. Mount it, or run: install -d -o {NODE_USER} {shown}");
    } else if is_written {
        let can_write = readers::can_create_in(User::from_name(NODE_USER)?.as_ref(), directory);
        ensure!(
            can_write.with_context(|| shown.to_string())?,
            "{NODE_USER} may not write {shown}. Run: chown -R {NODE_USER} {shown}"
        );
    }
    Ok(())
}

/// Checks the addresses and the files that the command gives the node.
fn check_node(plan: &ServicePlan, mistakes: &mut Mistakes) -> anyhow::Result<()> {
    let setting = |name: &str| plan.settings.iter().rfind(|it| it.name == name).map(|it| it.value.as_str());
    let values = |kind| {
        AppField::all().filter(move |it| it.traits.kind == kind).filter_map(|it| setting(it.variable()?))
    };
    let address = |name: &str| setting(name).map(|it| parse_listen_addr(it).context(name.to_owned()));
    let mut ports = PortCheck::new(main_process(NODE_UNIT)?.as_slice());
    for (flag, name) in [("--http-addr", "QUIRE_HTTP_ADDR"), ("--monitor-addr", "QUIRE_MONITOR_ADDR")] {
        if let Some(address) = address(name) {
            mistakes.check(address.and_then(|address| ports.tcp(flag, address)));
        }
    }
    if let Some(address) = address("QUIRE_RAFT_ADDR") {
        mistakes.check(address.and_then(|address| ports.udp("--raft-addr", address)));
    }
    for path in values(ValueKind::InputFile) {
        if !exists(&Path::new("/").join(path))? {
            mistakes.add(format!("{path}: the node's settings name this file, but it is missing. Create it"));
        }
    }
    // Root doesn't run the libraries. SQLite adds a missing suffix, and searches for a bare name.
    for path in values(ValueKind::Library).flat_map(|list| list.split(',')).filter(|it| it.starts_with('/')) {
        if !exists(Path::new(path))? && !exists(Path::new(&format!("{path}.so")))? {
            mistakes.add(format!("--load-extension {path}: this file is missing. Install it"));
        }
    }
    let libraries = values(ValueKind::Library).flat_map(|list| list.split(','));
    for path in values(ValueKind::InputFile).chain(libraries).filter(|it| it.starts_with('/')) {
        if is_hidden_from_node(Path::new(path)) && !is_node_unit_changed()? {
            mistakes.add(format!(
                "{HIDDEN_FROM_NODE} {path}; move it to a place such as /usr/local/lib or /etc/quire"
            ));
        }
    }
    for url in values(ValueKind::Archive) {
        let is_written = setting("QUIRE_ARCHIVE") == Some(url);
        if let Some(Err(why)) = directory_of(url).map(|it| check_archive_directory(&it, is_written)) {
            eprintln!("quire: warning: the archive may fail: {why:#}");
        }
    }
    if values(ValueKind::Archive).any(is_encrypted) {
        // It may be in a line that somebody has added to the node's settings.
        let keys = syntax::value(new_settings(plan)?, KEY_VARIABLE).unwrap_or_default();
        mistakes.check(ArchiveKeys::parse(&keys).context("--env-file"));
    }
    Ok(())
}

/// Checks the `quire run` of one unit.
fn check_unit(
    plan: &ServicePlan,
    app: &str,
    flags: &[String],
    mistakes: &mut Mistakes,
) -> anyhow::Result<()> {
    let mut check = Command::new(&plan.quire);
    check.args(["service", "check", &format!("--run-as={}", plan.user), "--chdir", &plan.directory]);
    for unit in app_units()?.iter().filter(|unit| unit.belongs_to(app)) {
        check.args(main_process(&unit.name)?.map(|pid| format!("--replaced={pid}")));
    }
    check.args(plan.is_from_file.then_some("--from-file"));
    check.args(flags).current_dir("/").env_clear().envs(search_path(plan, app)?.map(|it| ("PATH", it)));
    let output = check.stderr(Stdio::inherit()).output().context("can't check the app")?;
    ensure!(output.status.success(), "can't check the app ({})", output.status);
    let found: Vec<String> = serde_json::from_slice(&output.stdout)?;

    // A drop-in may give the unit other rights or paths, and so may a mount that its start brings up.
    let has_drop_in = exists(&Path::new(UNIT_DIR).join(unit_name(app) + ".d"))?;
    let is_certain = !has_drop_in && mounts::check_mounted(&plan.paths).is_ok();
    for mistake in found {
        if is_certain {
            mistakes.add(mistake);
        } else {
            eprintln!("quire: warning: {}", quire_node_apps::printable(&mistake));
        }
    }
    Ok(())
}

/// The `PATH` of a unit: that of its own variables, of its app's, or of systemd.
fn search_path(plan: &ServicePlan, app: &str) -> anyhow::Result<Option<String>> {
    for file in [app, plan.primary.as_ref().unwrap_or(&plan.app)].map(variables_file) {
        if let Some(path) = syntax::value(variables::content(plan, &file)?, "PATH") {
            return Ok(Some(path));
        }
    }
    Ok(syntax::value(systemctl(&["show-environment"])?, "PATH"))
}

/// `quire service check`. Its caller reports a missing user or directory.
pub(super) fn run(args: &ServiceCheckArgs) -> anyhow::Result<()> {
    let (mut mistakes, directory) = (Mistakes::default(), &args.chdir);
    let config = RunConfig { is_from_file: args.from_file, ..args.config.clone() };
    let has_directory = std::env::set_current_dir(directory).is_ok();
    // Only root sees all processes.
    preflight::check_unused(&config, &args.replaced, &mut mistakes);
    if let Some(user) = User::from_name(&args.run_as)? {
        switch_to(&user).with_context(|| format!("can't switch to the user {}", user.name))?;
    }
    match std::env::set_current_dir(directory) {
        Ok(()) => preflight::check_access(&config, Path::new(SERVICE_DIR), &mut mistakes),
        Err(error) if has_directory => mistakes.add(format!(
            "--chdir {}: {error}. Let {} enter it, or move the app to a place such as /srv",
            directory.display(),
            args.run_as
        )),
        Err(_) => {}
    }
    print_line!("{}", serde_json::to_string(&mistakes.0)?);
    Ok(())
}

/// Takes the rights that the user has after the installation.
fn switch_to(user: &User) -> anyhow::Result<()> {
    let mut groups = getgrouplist(&CString::new(user.name.as_str())?, user.gid)?;
    groups.extend(Group::from_name(NODE_USER)?.map(|group| group.gid));
    setgroups(&groups)?;
    setgid(user.gid)?;
    Ok(setuid(user.uid)?)
}
