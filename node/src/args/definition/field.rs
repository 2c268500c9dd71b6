//! The fields of an app's definition. Each flag of `quire service install` is one.
//!
//! clap knows a flag's name, variable and syntax. [`TRAITS`] adds what the file, the units and the invitation must know. A flag
//! without a row there is plain text that all machines share; a test demands a row for each path, address and secret.

use crate::args::{Cli, InstallArgs, NodeArgs, RunArgs};
use clap::{Arg, Args, Command, CommandFactory as _};
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_run::RunConfig;
use std::sync::LazyLock;

/// clap's id of a struct's field, which must exist.
macro_rules! id {
    ($args:ident.$field:ident) => {{
        let _ = std::mem::offset_of!($args, $field);
        stringify!($field)
    }};
}

const ONE_COMMAND: &str = "this is for one command; give it as a flag";
const SINGLE: &[&str] = &[id!(RunConfig.single)];
const LISTEN: &[&str] = &[id!(RunConfig.listen)];
const APP_ADDR: &[&str] = &[id!(RunConfig.app_addr)];

#[rustfmt::skip]
const TRAITS: &[(&str, FieldTraits)] = &[
    (id!(InstallArgs.chdir), PATH.refused("the app runs in the file's directory; move the file, or give --chdir")),
    (id!(InstallArgs.env_file), PATH),
    (id!(InstallArgs.print), TEXT.refused(ONE_COMMAND)),
    (id!(RunArgs.file), PATH.supplied().refused("a file can't name another one; the key for the app's directories is files")),
    (id!(RunArgs.sidecars), TEXT.supplied()),

    (id!(RunConfig.db), APP_PATH),
    (id!(RunConfig.dir), APP_PATH),
    (id!(RunConfig.ignore), TEXT.for_sidecars()),
    (id!(RunConfig.name), TEXT.needs(&[&[id!(RunConfig.db), id!(RunConfig.dir)]])),
    (id!(RunConfig.eject), TEXT.refused(ONE_COMMAND)),
    (id!(RunConfig.no_leader), TEXT.refused(ONE_COMMAND)),
    (id!(RunConfig.supervise), TEXT.for_sidecars()),
    (id!(RunConfig.restart_syscalls), TEXT.for_sidecars()),
    (id!(RunConfig.restart), TEXT.supplied().on_by_default()),
    (id!(RunConfig.app_name), TEXT.supplied()),
    (id!(RunConfig.health), TEXT.needs(&[APP_ADDR])),
    (id!(RunConfig.quiet), TEXT.for_sidecars()),
    (id!(RunConfig.stop_timeout), TEXT.for_sidecars()),
    (id!(RunConfig.single), TEXT.on_by_default()),
    (id!(RunConfig.with), TEXT.refused("add a table [workers.NAME] or [jobs.NAME] to the file of that app")),
    (id!(RunConfig.files), APP_PATH.needs(&[SINGLE])),
    (id!(RunConfig.release_command), COMMAND.needs(&[SINGLE])),
    (id!(RunConfig.on_active), TEXT.needs(&[SINGLE])),
    (id!(RunConfig.on_standby), TEXT.needs(&[SINGLE])),
    (id!(RunConfig.listen), ADDRESS.needs(&[SINGLE, APP_ADDR])),
    (id!(RunConfig.app_addr), ADDRESS.needs(&[&[id!(RunConfig.listen), id!(RunConfig.health)]])),
    (id!(RunConfig.client_address), TEXT.needs(&[LISTEN])),
    (id!(RunConfig.trusted_proxy), TEXT.needs(&[LISTEN])),
    (id!(RunConfig.forward), ADDRESS.needs(&[SINGLE])),
    (id!(RunConfig.extension), PATH),

    (id!(NodeArgs.config), PATH.essential()),
    (id!(NodeArgs.data_dir), PATH.in_service(InService::Fixed(SERVICE_DIR))),
    (id!(NodeArgs.node_id), TEXT.local()),
    (id!(NodeArgs.node_name), TEXT.local()),
    (id!(NodeArgs.http_addr), ADDRESS),
    (id!(NodeArgs.monitor_addr), ADDRESS),
    (id!(NodeArgs.notify), SECRET.refused("the file holds no secrets; set QUIRE_NOTIFY, as in the node's env_file")),
    (id!(NodeArgs.raft_addr), ADDRESS.local().essential()),
    (id!(NodeArgs.http_adv_addr), TEXT.local()),
    (id!(NodeArgs.raft_adv_addr), ADDRESS.local().essential()),
    (id!(NodeArgs.join), SECRET.local().supplied().refused("the file holds no secrets; use join_file, or give --join")),
    (id!(NodeArgs.join_file), PATH.local().supplied()),
    (id!(NodeArgs.bootstrap_expect), TEXT.local()),
    (id!(NodeArgs.cluster_key), PATH.local().essential()),
    (id!(NodeArgs.socket_group), TEXT.in_service(InService::Members)),
    (id!(NodeArgs.auth), INPUT_FILE.essential()),
    (id!(NodeArgs.local_auth), TEXT.on_by_default()),
    (id!(NodeArgs.http_cert), INPUT_FILE.essential().needs(&[&[id!(NodeArgs.http_key)]])),
    (id!(NodeArgs.http_key), INPUT_FILE.needs(&[&[id!(NodeArgs.http_cert)]])),
    (id!(NodeArgs.load_extension), LIBRARY),
    (id!(NodeArgs.archive), ARCHIVE.essential()),
    (id!(NodeArgs.archive_takeover), TEXT.local().refused(ONE_COMMAND)),
    (id!(NodeArgs.restore_from), ARCHIVE.local()),
    (id!(NodeArgs.archive_keep_days), TEXT.needs(&[&[id!(NodeArgs.archive)]])),
];

/// A flag, and all that is known of it.
#[derive(Debug)]
pub struct AppField {
    pub arg: Arg,
    pub owner: FieldOwner,
    pub traits: FieldTraits,
}

/// Who acts on a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldOwner {
    /// `quire service install` itself.
    Installer,
    /// `quire run`. A unit has it as a flag.
    App,
    /// The node. Its service gets it as a variable.
    Node,
}

#[derive(Clone, Copy, Debug)]
pub struct FieldTraits {
    pub kind: ValueKind,
    /// It identifies this machine, or says how its cluster began. So the next machine doesn't get it.
    pub is_local: bool,
    /// A node that loses it is unprotected, or cut off from its cluster.
    pub is_essential: bool,
    /// A worker or a job may have its own. It gets all else from its app.
    pub is_for_sidecars: bool,
    pub in_file: InFile,
    pub in_service: InService,
    /// The ids of the fields that clap requires with it: one of each list.
    pub needs: &'static [&'static [&'static str]],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueKind {
    /// A text, a number or a switch.
    Text,
    /// It is never shown.
    Secret,
    /// A line for the shell, or a JSON array of words. A file has such an array as a list.
    Command,
    /// It may have an address of this machine.
    Address,
    /// A path from the directory in which it was written.
    Path,
    /// The same, of a file that the node can't start without.
    InputFile,
    /// A path from the app's directory. It stays relative, as each release resolves it again.
    AppPath,
    /// A path, or a name that the dynamic linker searches for.
    Library,
    /// A URL or a path, possibly after `age+`.
    Archive,
}

/// How an app's file treats a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InFile {
    Allowed,
    /// A switch that is on unless the file turns it off.
    OnByDefault,
    Refused(&'static str),
}

/// How a service treats a field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InService {
    /// Its owner gets it.
    Passed,
    /// The installation decides what the units get in its place.
    Supplied,
    /// The units always have this path.
    Fixed(&'static str),
    /// The node's group is fixed, so the users of this one join that.
    Members,
}

const TEXT: FieldTraits = FieldTraits {
    kind: ValueKind::Text,
    is_local: false,
    is_essential: false,
    is_for_sidecars: false,
    in_file: InFile::Allowed,
    in_service: InService::Passed,
    needs: &[],
};
const SECRET: FieldTraits = FieldTraits { kind: ValueKind::Secret, ..TEXT };
const COMMAND: FieldTraits = FieldTraits { kind: ValueKind::Command, ..TEXT };
const ADDRESS: FieldTraits = FieldTraits { kind: ValueKind::Address, ..TEXT };
const PATH: FieldTraits = FieldTraits { kind: ValueKind::Path, ..TEXT };
const INPUT_FILE: FieldTraits = FieldTraits { kind: ValueKind::InputFile, ..TEXT };
const APP_PATH: FieldTraits = FieldTraits { kind: ValueKind::AppPath, ..TEXT };
const LIBRARY: FieldTraits = FieldTraits { kind: ValueKind::Library, ..TEXT };
const ARCHIVE: FieldTraits = FieldTraits { kind: ValueKind::Archive, ..TEXT };

impl FieldTraits {
    const fn local(self) -> FieldTraits {
        FieldTraits { is_local: true, ..self }
    }

    const fn essential(self) -> FieldTraits {
        FieldTraits { is_essential: true, ..self }
    }

    const fn for_sidecars(self) -> FieldTraits {
        FieldTraits { is_for_sidecars: true, ..self }
    }

    const fn on_by_default(self) -> FieldTraits {
        FieldTraits { in_file: InFile::OnByDefault, ..self }
    }

    const fn refused(self, why: &'static str) -> FieldTraits {
        FieldTraits { in_file: InFile::Refused(why), ..self }
    }

    const fn in_service(self, in_service: InService) -> FieldTraits {
        FieldTraits { in_service, ..self }
    }

    const fn supplied(self) -> FieldTraits {
        self.in_service(InService::Supplied)
    }

    const fn needs(self, needs: &'static [&'static [&'static str]]) -> FieldTraits {
        FieldTraits { needs, ..self }
    }
}

static FIELDS: LazyLock<Vec<AppField>> = LazyLock::new(|| {
    fn flags_of<A: Args>() -> Command {
        A::augment_args(Command::new(""))
    }
    let (install, run, node) = (flags_of::<InstallArgs>(), flags_of::<RunArgs>(), flags_of::<NodeArgs>());
    let mut fields = Vec::new();
    for arg in
        install.get_arguments().chain(Cli::command().get_arguments()).filter(|arg| !arg.is_positional())
    {
        let is_in = |command: &Command| command.get_arguments().any(|it| it.get_id() == arg.get_id());
        let owner = if arg.is_global_set() || is_in(&node) {
            FieldOwner::Node
        } else if is_in(&run) {
            FieldOwner::App
        } else {
            FieldOwner::Installer
        };
        let traits = TRAITS.iter().find(|(id, _)| arg.get_id() == id).map_or(TEXT, |(_, traits)| *traits);
        fields.push(AppField { arg: arg.clone(), owner, traits });
    }
    fields
});

impl AppField {
    pub const APP_NAME: &str = id!(RunConfig.app_name);
    pub const CHDIR: &str = id!(InstallArgs.chdir);
    pub const CONFIG: &str = id!(NodeArgs.config);
    pub const LOCAL_AUTH: &str = id!(NodeArgs.local_auth);
    pub const RUN_AS: &str = id!(InstallArgs.run_as);
    pub const SINGLE: &str = id!(RunConfig.single);

    /// In the order of their declaration, which is also that in a unit.
    pub fn all() -> impl Iterator<Item = &'static AppField> + Clone {
        FIELDS.iter()
    }

    /// The node's field that a variable sets.
    pub fn of_variable(name: &str) -> Option<&'static AppField> {
        AppField::all().find(|field| field.variable() == Some(name))
    }

    /// Its name in its struct.
    pub fn id(&self) -> &str {
        self.arg.get_id().as_str()
    }

    /// Its flag, without the dashes.
    pub fn flag(&self) -> &str {
        self.arg.get_long().unwrap_or_default()
    }

    /// Its key in a file.
    pub fn key(&self) -> String {
        self.flag().replace('-', "_")
    }

    /// Its variable, if it is a field of the node.
    pub fn variable(&self) -> Option<&str> {
        self.arg.get_env().filter(|_| self.owner == FieldOwner::Node)?.to_str()
    }

    /// Whether it can be given without a value.
    pub fn is_switch(&self) -> bool {
        !self.arg.get_action().takes_values()
            || self.arg.get_num_args().is_some_and(|it| it.min_values() == 0)
    }
}

impl PartialEq for AppField {
    fn eq(&self, other: &AppField) -> bool {
        self.id() == other.id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::any::TypeId;

    #[test]
    fn each_path_address_and_secret_is_declared() {
        for AppField { arg, traits, .. } in AppField::all() {
            let value = arg.get_value_parser().type_id();
            let is_path = value == TypeId::of::<std::path::PathBuf>();
            let is_address = value == TypeId::of::<std::net::SocketAddr>();
            assert!(
                traits.kind != ValueKind::Text || !is_path && !is_address,
                "{} needs a row in TRAITS",
                arg.get_id()
            );
            let is_secret = traits.kind == ValueKind::Secret;
            assert_eq!(is_secret, arg.is_hide_env_values_set(), "{}", arg.get_id());
            assert!(!is_secret || matches!(traits.in_file, InFile::Refused(_)), "{}", arg.get_id());
        }
    }
}
