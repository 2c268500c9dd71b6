//! `quire service`: runs a node and its apps under systemd. Each has a unit of its own, so that a failing app never takes
//! down a voter.
//!
//! | file | what it holds |
//! |---|---|
//! | `quire-NAME.service` | the `quire run` of an app, a worker or a job |
//! | `quire-NAME.timer` | the schedule of a job |
//! | `quire.service` | the node, unless a package or the administrator has provided that unit |
//! | `quire.service.d/archive.conf` | the right to write an archive in a directory, and its mounts |
//! | `quire.service.d/start.conf` | what follows a start of the node, or a failed one |
//! | `/etc/default/quire` | the node's flags and credentials, in a marked block. Other lines stay |
//! | `/etc/default/quire-NAME` | the app's variables. The user writes it, or an invitation brings it |
//! | `/etc/quire/join` | the invitation; on the first machine, only its own address |
//!
//! The last is outside the data directory, so a node that has lost that never starts a second cluster. Units begin with
//! [`syntax::MARK`]; no other is overwritten or removed.

mod attachment;
mod check;
#[cfg(test)]
mod definition_tests;
mod flags;
mod invite;
mod key_filter;
mod mounts;
mod plan;
mod readers;
mod shell_syntax;
mod sidecars;
mod syntax;
mod systemd;
#[cfg(test)]
mod tests;
mod unit;
mod variables;

pub(super) use invite::commands_for_next_machine;

use super::configure::configure;
use crate::args::{AppField, InstallArgs, NodeArgs, ServiceAction, ValueKind};
use anyhow::{Context as _, bail, ensure};
use nix::unistd::{Group, User, geteuid};
use plan::{JOIN_FILE, SETTINGS_FILE, ServicePlan};
use quire_node_archive::key::KEY_VARIABLE;
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_engine::node::access::AccessError;
use quire_node_engine::node::identity::Identity;
use quire_node_run::preflight::Mistakes;
use quire_node_run::system::env_file::syntax::entries;
use quire_node_server::health::{CLOSE_API, OPEN_API_RISK};
use quire_node_terminal::print_line;
use quire_node_util::user_files;
use sidecars::{SidecarPlan, UnitFile};
use std::fs::Permissions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use syntax::{MARK, Variable};
use systemd::{Starting, execute, systemctl};

const UNIT_DIR: &str = "/etc/systemd/system";
const NODE_UNIT: &str = "quire.service";
const ARCHIVE_DROP_IN: &str = "quire.service.d/archive.conf";
const START_DROP_IN: &str = "quire.service.d/start.conf";
/// The node's user, and the group of its apps.
const NODE_USER: &str = "quire";

pub(super) fn run(action: &ServiceAction) -> anyhow::Result<ExitCode> {
    match action {
        ServiceAction::Install(args) if args.print => print(&ServicePlan::new(args)?)?,
        ServiceAction::Install(args) => check_machine().and_then(|()| install(args))?,
        ServiceAction::Remove { app } => check_machine().and_then(|()| remove(app.as_deref()))?,
        ServiceAction::Check(args) => check::run(args)?,
        ServiceAction::Mounted { for_empty_node, paths } => {
            // An empty node would take a missing archive for an empty one, and start a new cluster.
            let is_member =
                ["manifest", "archive"].iter().any(|it| Path::new(SERVICE_DIR).join(it).is_file());
            match mounts::check(paths) {
                Err(why) if *for_empty_node && is_member => eprintln!("quire: warning: {why:#}"),
                checked => checked?,
            }
        }
        ServiceAction::Started(args) => {
            finish_founding(|| Ok(configure(NodeArgs::clone(args))?.raft_adv_addr))?
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn check_machine() -> anyhow::Result<()> {
    ensure!(
        Path::new("/run/systemd/system").is_dir(),
        "this machine doesn't run systemd: have its service manager start `quire run --restart` instead"
    );
    ensure!(geteuid().is_root(), "only root may change services: run this with sudo");
    Ok(())
}

fn print(plan: &ServicePlan) -> anyhow::Result<()> {
    if plan.has_settings {
        print_line!(
            "### {SETTINGS_FILE}\n{}",
            syntax::with_block("", &plan.public_settings(), &plan.public_node_flags)
        );
    }
    if plan.join.is_some() {
        print_line!("### {JOIN_FILE}\n(hidden)\n");
    }
    for file in &plan.files {
        print_line!("### {}, unless it exists\n(hidden)\n", file.path.display());
    }
    let archive = syntax::value(syntax::with_block("", &plan.settings, ""), "QUIRE_ARCHIVE");
    for (name, text) in [
        (ARCHIVE_DROP_IN, archive.as_deref().and_then(|it| plan.archive_drop_in(it))),
        (START_DROP_IN, Some(plan.start_drop_in())),
        (NODE_UNIT, node_unit(plan)?),
    ] {
        if let Some(text) = text {
            print_line!("### {UNIT_DIR}/{name}\n{text}");
        }
    }
    print_line!("### {UNIT_DIR}/{}\n{}", unit_name(&plan.app), plan.app_unit.trim_end());
    for UnitFile { name, text } in plan.sidecars.iter().flat_map(SidecarPlan::units) {
        print_line!("\n### {UNIT_DIR}/{name}\n{}", text.trim_end());
    }
    Ok(())
}

fn install(args: &InstallArgs) -> anyhow::Result<()> {
    let plan = ServicePlan::new(args)?;
    let unit = unit_name(&plan.app);
    let mut mistakes = Mistakes::default();
    check::find_mistakes(&plan, &mut mistakes)?;
    for name in [&unit, ARCHIVE_DROP_IN, START_DROP_IN] {
        mistakes.check(check_not_foreign(name));
    }
    mistakes.check(check_cluster(&plan));
    let notices = mistakes.check(check_settings(&plan, &args.exported)).unwrap_or_default();
    let users = mistakes.check(database_users(args)).unwrap_or_default();
    mistakes.into_result()?;

    if User::from_name(NODE_USER)?.is_none() {
        let account = ["--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin"];
        execute("useradd", &[&account[..], &["--home-dir", SERVICE_DIR, NODE_USER]].concat())?;
    }
    for user in &users {
        execute("usermod", &["--append", "--groups", NODE_USER, "--", user])?;
    }
    for file in &plan.files {
        file.install()?;
    }
    let mut has_changed = plan.join.as_deref().map_or(Ok(false), store_join)?;
    if read(Path::new(JOIN_FILE))?.is_some() {
        // A purge of the package gives it to root.
        execute("chown", &["--no-dereference", NODE_USER, JOIN_FILE])?;
    }
    for path in plan.missing_databases() {
        eprintln!(
            "quire: warning: {} doesn't exist; a database of the app at another path isn't replicated",
            path.display()
        );
    }
    notices.iter().for_each(|name| eprintln!("quire: the node no longer has the setting {name}"));
    let settings = new_settings(&plan)?;
    has_changed |= write_settings(settings.lines())?;
    let archive = syntax::value(&settings, "QUIRE_ARCHIVE");
    has_changed |= set_unit(ARCHIVE_DROP_IN, archive.as_deref().and_then(|it| plan.archive_drop_in(it)))?;
    has_changed |= set_unit(START_DROP_IN, Some(plan.start_drop_in()))?;
    if !is_foreign(NODE_UNIT)? {
        has_changed |= set_unit(NODE_UNIT, node_unit(&plan)?)?;
    }
    sidecars::remove_others(&plan.app, &plan.sidecars)?;
    sidecars::forget_changed_timers(&plan.sidecars)?;
    set_unit(&unit, Some(plan.app_unit.clone()))?;
    for UnitFile { name, text } in plan.sidecars.iter().flat_map(SidecarPlan::units) {
        set_unit(name, Some(text.clone()))?;
    }
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--quiet", NODE_UNIT, &unit])?;
    for sidecar in &plan.sidecars {
        systemctl(&["enable", "--quiet", sidecar.enabled_unit()])?;
    }
    start(args, &plan, has_changed)
}

/// Starts the units, and waits until all work. The app and its workers are always restarted, as nothing shows whether their
/// code has changed.
fn start(args: &InstallArgs, plan: &ServicePlan, has_node_changed: bool) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(args.timeout.into());
    let starting = Starting::begin(&unit_name(&plan.app), has_node_changed)?;
    for timer in plan.sidecars.iter().flat_map(|sidecar| &sidecar.timer) {
        systemctl(&["start", "--no-block", &timer.name])?;
    }
    let mut sidecars = Vec::new();
    for sidecar in &plan.sidecars {
        let worker = sidecar.timer.is_none().then(|| starting.begin_worker(&sidecar.service.name));
        sidecars.push((sidecar, worker.transpose()?));
    }
    starting.wait_for_node(deadline)?;
    finish_founding(|| Ok(plan.config.raft_adv_addr.clone()))?;
    print_line!("the node runs as the service quire");
    let state = starting.wait_for_app(&plan.app, args.run.config.app_addr.as_deref(), deadline)?;
    starting.print_warnings();
    let summary = quire_node_run::app_startup(Path::new(SERVICE_DIR), &plan.app);
    if summary.as_ref().is_some_and(|node| !node.auth && !node.local_auth) {
        eprintln!("quire: warning: the node's HTTP API is open: {OPEN_API_RISK}. {CLOSE_API}");
    }
    print_line!("{0} {state}, as the service quire-{0}", plan.app);
    for (SidecarPlan { name, schedule, .. }, worker) in sidecars {
        if let Some(schedule) = schedule {
            print_line!("{name} is scheduled for {schedule}, by quire-{name}.timer");
        }
        if let Some(worker) = worker {
            let state = worker.wait_for_app(name, None, deadline)?;
            print_line!("{name} {state}, as the service quire-{name}");
        }
    }
    if starting.wait_for_witness(&plan.app, deadline)? {
        print_line!("the witness is ready: either machine continues if the other fails");
    } else if summary.is_some_and(|node| node.has_witness && node.voters < 3) {
        print_line!(
            "there is no failover yet: the witness needs exactly two machines (see `quire manual pair`)"
        );
    }
    print_line!("`quire status` shows whether its data is replicated and archived");
    if args.run.config.single.is_some() {
        print_line!("to try this command on each machine: quire app move {} --to NODE", plan.app);
    }
    Ok(())
}

/// The users that need the node's group: the app's, and those of `--socket-group`.
fn database_users(args: &InstallArgs) -> anyhow::Result<Vec<String>> {
    let mut users = vec![args.run_as.clone()];
    let Some(name) = &args.run.node.socket_group else { return Ok(users) };
    let group = Group::from_name(name)?.ok_or_else(|| AccessError::Group(name.clone()))?;
    // A group doesn't list the users whose primary group it is.
    for line in execute("getent", &["passwd"])?.lines() {
        if let [user, _, _, gid, ..] = Vec::from_iter(line.split(':'))[..]
            && gid == group.gid.to_string()
        {
            users.push(user.into());
        }
    }
    users.extend(group.mem);
    Ok(users)
}

/// Refuses settings that wouldn't reach the node, and the loss of an essential one. Returns the others that it loses.
fn check_settings(plan: &ServicePlan, exported: &[String]) -> anyhow::Result<Vec<String>> {
    ensure!(
        !systemd::exists(NODE_UNIT)?
            || systemctl(&["show", "--property=EnvironmentFiles", NODE_UNIT])?.contains(SETTINGS_FILE),
        "{NODE_UNIT} doesn't read {SETTINGS_FILE}: move its flags there, and add EnvironmentFile={SETTINGS_FILE} to it"
    );
    let (old, new) = (read(Path::new(SETTINGS_FILE))?.unwrap_or_default(), new_settings(plan)?);
    let value = |name: &str| syntax::value(&new, name);
    ensure!(
        value("QUIRE_DATA_DIR").is_none_or(|it| Path::new(&it) == Path::new(SERVICE_DIR)),
        "{SETTINGS_FILE} gives the node another QUIRE_DATA_DIR: move or mount that directory to {SERVICE_DIR}, and remove \
         that line"
    );
    if let Some(name) = exported.iter().find(|name| value(name) != std::env::var(name).ok()) {
        bail!(
            "{name} is set, but the shell's variables don't reach the node: give it as a flag or in --env-file, or unset it"
        );
    }
    let names = entries(old.as_bytes()).filter_map(|entry| entry.name().map(String::from));
    let lost = Vec::from_iter(names.filter(|name| value(name).is_none()));
    let is_essential = |name: &str| {
        name == KEY_VARIABLE || AppField::of_variable(name).is_some_and(|it| it.traits.is_essential)
    };
    if let Some(name) = lost.iter().find(|name| is_essential(name)) {
        bail!(
            "the node's flags replace its earlier ones, so it would lose {name}. Give all of them again, or delete that \
             line from {SETTINGS_FILE}"
        );
    }
    // A file has no secrets, so its author may not think of the node's.
    if let Some(env_file) = syntax::next_flags(&old).and_then(syntax::env_file)
        && let Some(name) = lost.first()
        && plan.is_from_file
        && syntax::env_file(&plan.next_node_flags).is_none()
    {
        bail!(
            "the file's settings replace the node's earlier ones, so it would lose {name} and all of {env_file}. Add the key \
             env_file to the file, or delete those lines from {SETTINGS_FILE}"
        );
    }
    Ok(lost)
}

/// Refuses what would start a second cluster, or stop a working node.
fn check_cluster(plan: &ServicePlan) -> anyhow::Result<()> {
    let Some(identity) = read(&Path::new(SERVICE_DIR).join("identity"))? else {
        ensure!(
            plan.join.is_some() || read(Path::new(JOIN_FILE))?.is_none(),
            "this machine has been in a cluster, but {SERVICE_DIR} has no node. Mount its disk, or join again with the \
             output of `quire invite --service` on a member. To start a new cluster instead, delete {JOIN_FILE}"
        );
        return Ok(());
    };
    let cluster = Identity::decode(&identity).with_context(|| format!("{SERVICE_DIR}/identity"))?.cluster;
    ensure!(
        plan.config.invitation_key.as_ref().is_none_or(|key| key.cluster_id() == cluster),
        "the node in {SERVICE_DIR} belongs to another cluster than the invitation. To join, run `systemctl stop quire`, \
         and move that directory away"
    );
    Ok(())
}

/// Once a node is in its cluster, no later start may begin another one, or take an archive over.
fn finish_founding(own_address: impl FnOnce() -> anyhow::Result<String>) -> anyhow::Result<()> {
    let settings = read(Path::new(SETTINGS_FILE))?.unwrap_or_default();
    if ["QUIRE_JOIN", "QUIRE_JOIN_FILE"].iter().all(|name| syntax::value(&settings, name).is_none()) {
        store_join(&own_address()?)?;
    }
    write_settings(settings.lines().filter(|line| !line.starts_with("QUIRE_ARCHIVE_TAKEOVER="))).map(drop)
}

fn remove(app: Option<&str>) -> anyhow::Result<()> {
    let is_meant = |unit: &AppUnit| app.is_none_or(|app| unit.belongs_to(app));
    for unit in app_units()?.iter().filter(|unit| is_meant(unit)) {
        if let Some(primary) = unit.primary().filter(|_| app == Some(unit.app())) {
            let listed = sidecars::installed(primary)?.unwrap_or_default();
            let is_listed = listed.iter().any(|spec| spec.full_name(primary) == unit.app());
            ensure!(
                !is_listed,
                "{} is part of {primary}: delete it from that app's file, and install the file again",
                unit.app()
            );
        }
        sidecars::remove_others(unit.app(), &[])?;
    }
    let mut units = Vec::from_iter(app_units()?.into_iter().rev().filter(is_meant).map(|unit| unit.name));
    if let Some(app) = app {
        ensure!(!units.is_empty(), "`quire service install` has installed no app {app} on this machine");
    } else if units.is_empty() && read(Path::new(JOIN_FILE))?.is_none() {
        bail!("`quire service install` has installed nothing on this machine");
    } else if systemd::exists(NODE_UNIT)? {
        units.push(NODE_UNIT.into());
    }
    // Apps first: they need the node to hand over.
    for unit in &units {
        systemctl(&["disable", "--quiet", "--now", unit])?;
        if !is_foreign(unit)? {
            set_unit(unit, None)?;
        }
    }
    for name in [ARCHIVE_DROP_IN, START_DROP_IN] {
        if app.is_none() && !is_foreign(name)? {
            set_unit(name, None)?;
        }
    }
    systemctl(&["daemon-reload"])?;
    let (what, command) =
        app.map_or(("this node", "remove NODE".into()), |app| (app, format!("app remove {app}")));
    print_line!(
        "removed; the data in {SERVICE_DIR} and the settings stay. The cluster expects {what} back until you run \
         `quire {command}` on a member"
    );
    Ok(())
}

fn unit_name(app: &str) -> String {
    format!("quire-{app}.service")
}

/// A unit that `quire service install` has written for an app.
struct AppUnit {
    name: String,
    text: String,
}

impl AppUnit {
    /// The name of its app, worker or job.
    fn app(&self) -> &str {
        self.name.strip_prefix("quire-").and_then(|it| it.strip_suffix(".service")).unwrap_or_default()
    }

    /// Whether this is the unit of an app, or of one of its workers.
    fn belongs_to(&self, app: &str) -> bool {
        self.name == unit_name(app) || self.primary() == Some(app)
    }

    /// The user that it runs as.
    fn user(&self) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix("User="))
    }

    /// The app that this is a worker of.
    fn primary(&self) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix(syntax::AFTER_APP)?.strip_suffix(".service"))
    }
}

/// Workers come last, as they wait for their apps.
fn app_units() -> anyhow::Result<Vec<AppUnit>> {
    let mut units = Vec::new();
    for entry in std::fs::read_dir(UNIT_DIR).context(UNIT_DIR)? {
        let name = entry.context(UNIT_DIR)?.file_name().display().to_string();
        if name.starts_with("quire-") && name.ends_with(".service") {
            let text = read(&Path::new(UNIT_DIR).join(&name))?.filter(|text| text.starts_with(MARK));
            units.extend(text.map(|text| AppUnit { name, text }));
        }
    }
    units.sort_by_key(|unit| (unit.primary().is_some(), unit.name.clone()));
    Ok(units)
}

/// The node's unit, unless the machine has another.
fn node_unit(plan: &ServicePlan) -> anyhow::Result<Option<String>> {
    let is_packaged =
        ["/usr/lib", "/lib"].iter().any(|dir| Path::new(dir).join("systemd/system").join(NODE_UNIT).exists());
    Ok((!is_packaged && !is_foreign(NODE_UNIT)?).then(|| plan.node_unit()))
}

/// Whether somebody else has written this unit.
fn is_foreign(unit: &str) -> anyhow::Result<bool> {
    Ok(read(&Path::new(UNIT_DIR).join(unit))?.is_some_and(|text| !text.starts_with(MARK)))
}

fn check_not_foreign(unit: &str) -> anyhow::Result<()> {
    ensure!(!is_foreign(unit)?, "{UNIT_DIR}/{unit} wasn't written by this command: move it away first");
    Ok(())
}

/// Writes a unit, or removes it. Like the following functions, returns whether that was a change.
fn set_unit(name: &str, text: Option<String>) -> anyhow::Result<bool> {
    let path = Path::new(UNIT_DIR).join(name);
    match text {
        Some(text) => store(&path, &text, 0o644, None),
        None if read(&path)?.is_none() => Ok(false),
        None => user_files::remove(&path).map(|()| true).with_context(|| path.display().to_string()),
    }
}

fn store_join(join: &str) -> anyhow::Result<bool> {
    let owner = User::from_name(NODE_USER)?.context("the user quire is missing")?;
    store(Path::new(JOIN_FILE), &format!("{join}\n"), 0o600, Some(owner))
}

/// The text of the settings file after the installation.
fn new_settings(plan: &ServicePlan) -> anyhow::Result<String> {
    let old = read(Path::new(SETTINGS_FILE))?.unwrap_or_default();
    let keep = |name: &str| Some(Variable { name: name.into(), value: syntax::value(&old, name)? });
    let is_kept = |field: &&AppField| {
        plan.keeps_addresses && field.traits.is_local && field.traits.kind == ValueKind::Address
    };
    let addresses = AppField::all().filter(is_kept).filter_map(AppField::variable);
    let is_missing = |name: &&str| plan.settings.iter().all(|setting| setting.name != *name);
    let settings =
        Vec::from_iter(plan.settings.iter().cloned().chain(addresses.filter(is_missing).filter_map(keep)));
    Ok(if plan.has_settings { syntax::with_block(&old, &settings, &plan.next_node_flags) } else { old })
}

/// Writes these lines, and one for the join file if that exists.
fn write_settings<'a>(lines: impl Iterator<Item = &'a str>) -> anyhow::Result<bool> {
    let join_line = format!("QUIRE_JOIN_FILE={JOIN_FILE}");
    let has_join = read(Path::new(JOIN_FILE))?.is_some();
    let mut text: String = lines.filter(|line| *line != join_line).flat_map(|line| [line, "\n"]).collect();
    text.extend(has_join.then(|| join_line + "\n"));
    store(Path::new(SETTINGS_FILE), &text, 0o600, None)
}

fn store(path: &Path, text: &str, mode: u32, owner: Option<User>) -> anyhow::Result<bool> {
    if read(path)?.is_some_and(|old| old == text) {
        return Ok(false);
    }
    write_file(path, text.as_bytes(), mode, owner, None).map(|()| true)
}

/// Replaces a file atomically. Nobody else can read it before it has its mode.
fn write_file(
    path: &Path,
    content: &[u8],
    mode: u32,
    owner: Option<User>,
    group: Option<Group>,
) -> anyhow::Result<()> {
    let write = || {
        // Whatever the umask, the node must be able to enter the directory.
        if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
            std::fs::create_dir_all(parent)?;
            std::fs::File::open(parent)?.set_permissions(Permissions::from_mode(0o755))?;
        }
        let partial = user_files::partial(path);
        let mut file = user_files::create_temporary(&partial)?;
        file.write_all(content)?;
        fchown(&file, owner.map(|owner| owner.uid.as_raw()), group.map(|group| group.gid.as_raw()))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()?;
        user_files::rename(&partial, path)?;
        user_files::sync_parent(path)
    };
    write().with_context(|| path.display().to_string())
}

fn read(path: &Path) -> anyhow::Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| path.display().to_string()),
    }
}
