//! The text of the units for an app, its workers and its jobs.

use super::mounts;
use super::plan::SETTINGS_FILE;
use super::syntax::{AFTER_APP, MARK, exec_word, path_word};
use quire_node_client::local_node::SERVICE_DIR;
use quire_node_run::RunConfig;
use quire_node_run::system::env_file::VARIABLE as ENV_FILES_VARIABLE;
use std::path::{Path, PathBuf};

/// What stopping an app may take for its files. Its drains, its exit and its hook take one `--stop-timeout` each.
const STOP_MARGIN_S: u64 = 90;

/// What all units of an app have in common.
#[derive(Clone, Copy)]
pub(super) struct UnitTemplate<'a> {
    /// The path of this program.
    pub quire: &'a str,
    pub user: &'a str,
    pub directory: &'a str,
}

impl UnitTemplate<'_> {
    /// The unit of an app or a worker. `run` has the arguments of `quire run`, and `flags` their meaning.
    pub(super) fn service(self, name: &str, flags: &RunConfig, run: &[String]) -> String {
        format!(
            "[Unit]\nDescription={name}, run by Quire\nWants=quire.service\n{}Type=exec\n\
             ExecReload=/bin/sh -c \"kill -HUP $$MAINPID\"\nSuccessExitStatus=143\nRestart=always\nRestartSec=2\n\n\
             [Install]\nWantedBy=multi-user.target\n",
            self.common_lines(name, flags, run)
        )
    }

    /// The unit of a job. It doesn't want the node, as its timer would then start one that was stopped on purpose.
    pub(super) fn job(self, name: &str, flags: &RunConfig, run: &[String]) -> String {
        format!(
            "[Unit]\nDescription={name}, run by Quire\n{}Type=oneshot\n",
            self.common_lines(name, flags, run)
        )
    }

    /// The end of the section `[Unit]`, and the beginning of `[Service]`.
    fn common_lines(self, name: &str, flags: &RunConfig, run: &[String]) -> String {
        let UnitTemplate { quire, user, directory } = self;
        let mounts = mounts::unit_lines(quire, "", &paths(flags, directory));
        let primary = flags.with.as_deref();
        let env_files = Vec::from_iter(primary.into_iter().chain([name]).map(variables_file));
        let after = primary.map_or(String::new(), |primary| format!("{AFTER_APP}{primary}.service\n"));
        // Without its `-`, WorkingDirectory would imply RequiresMountsFor. PWD keeps the links in its path.
        format!(
            "After=quire.service\nStartLimitIntervalSec=0\n\
             {after}{mounts}User={user}\n{capability}WorkingDirectory=-{literal}\nEnvironment={pwd}\n\
             CacheDirectory=quire-{name}\nEnvironment=XDG_CACHE_HOME=/var/cache/quire-{name}\n\
             EnvironmentFile=-{read}\nEnvironment={ENV_FILES_VARIABLE}={reread}\n\
             ExecStart={quire} run --data-dir {SERVICE_DIR} {command}\n\
             KillMode=mixed\nTimeoutStopSec={timeout}\nLimitNOFILE=65536\n",
            capability =
                if has_privileged_port(flags) { "AmbientCapabilities=CAP_NET_BIND_SERVICE\n" } else { "" },
            literal = directory.replace('%', "%%"),
            pwd = path_word(&format!("PWD={directory}")),
            read = env_files.join("\nEnvironmentFile=-"),
            reread = env_files.join(":"),
            quire = path_word(quire),
            command = Vec::from_iter(run.iter().map(|word| exec_word(word))).join(" "),
            timeout = flags.stop_timeout.min(u32::MAX.into()) * 3 + STOP_MARGIN_S,
        )
    }
}

/// A job's timer. By default, the machines would fire up to a minute apart, and a move meanwhile would repeat the job.
pub(super) fn timer(name: &str, schedule: &str) -> String {
    format!(
        "{MARK}[Unit]\nDescription=Schedule of {name}\n\n[Timer]\nOnCalendar={schedule}\nAccuracySec=1s\n\n\
         [Install]\nWantedBy=timers.target\n"
    )
}

fn has_privileged_port(flags: &RunConfig) -> bool {
    let own = flags.listen.iter().chain(flags.forward.iter().map(|route| &route.listen)).map(|it| it.port());
    let targets = flags.app_addr.iter().chain(flags.forward.iter().map(|route| &route.app));
    let mut ports = own.chain(targets.filter_map(|it| it.rsplit_once(':')?.1.parse::<u16>().ok()));
    ports.any(|port| port < 1024)
}

/// The working directory, and the paths of the app's data.
pub(super) fn paths(flags: &RunConfig, directory: &str) -> Vec<PathBuf> {
    let data = flags.db.iter().chain(&flags.dir).chain(&flags.files);
    [directory.into()].into_iter().chain(data.map(|path| Path::new(directory).join(path))).collect()
}

/// The environment file of an app, a worker or a job.
pub(super) fn variables_file(name: &str) -> String {
    format!("{SETTINGS_FILE}-{name}")
}
