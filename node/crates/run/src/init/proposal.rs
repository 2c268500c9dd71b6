//! Turns what the app did into the text of its file.

use super::processes::{AppPort, local_address};
use super::tree::WrittenFiles;
use glob::Pattern;
use quire_node_util::escape::line;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The names of directories, and the extensions of files, that belong to one machine.
const LOCAL_DIRECTORIES: [&str; 4] = ["log", "logs", "cache", ".cache"];
const LOCAL_EXTENSIONS: [&str; 2] = ["log", "pid"];
/// Further down, such a name may be that of an upload.
const LOCAL_DEPTH: usize = 2;
/// The first port that is proposed for the proxy.
const PROXY_PORT: u16 = 8080;
/// How many paths a comment names.
const MAX_NAMED: usize = 3;

/// What `quire init` has seen.
pub(super) struct WatchedApp {
    pub name: String,
    pub command: Vec<String>,
    pub user: String,
    pub files: WrittenFiles,
    pub ports: Vec<AppPort>,
    pub other_group: Option<String>,
    pub unhooked_driver: Option<String>,
    pub servers: BTreeSet<SocketAddr>,
}

/// The proposed file.
#[derive(Debug, Default)]
pub struct AppProposal {
    /// Its text, which also has the warnings.
    pub text: String,
    /// What the file doesn't protect.
    pub warnings: Vec<String>,
}

impl AppProposal {
    pub(super) fn new(seen: &WatchedApp) -> AppProposal {
        let mut file = AppProposal::default();
        file.comment("Proposed by `quire init`. It may be incomplete: it has only what the app did while it was watched.");
        file.comment(&format!(
            "Put no secrets here. A service has its variables in /etc/default/quire-{}.",
            seen.name
        ));
        file.key("The app's name in the cluster, after its directory.", "app", &string(&seen.name));
        file.key("The command that was watched.", "command", &list(&seen.command));
        file.key("The user that ran it, for `quire service install`.", "run_as", &string(&seen.user));
        let dir = file.add_databases(&seen.files.databases);
        file.add_files(&seen.files, dir);
        file.add_ports(&seen.ports);
        if let Some(group) = &seen.other_group {
            file.key("The app switched to a user of this group.", "socket_group", &string(group));
            file.key("That user can't reach root's home directory.", "data_dir", &string("/var/lib/quire"));
        }
        if let Some(driver) = &seen.unhooked_driver {
            file.key(
                &format!("{driver} had a database open, and can't load the extension."),
                "supervise",
                "true",
            );
        }
        file.add_warnings(seen);
        file
    }

    /// Returns the directory of `dir`: the one with the most databases, if it has several.
    fn add_databases<'a>(&mut self, databases: &'a BTreeSet<PathBuf>) -> Option<&'a Path> {
        let mut counts = BTreeMap::<&Path, usize>::new();
        for parent in databases.iter().filter_map(|file| file.parent()) {
            *counts.entry(parent).or_default() += 1;
        }
        counts.retain(|parent, count| *count > 1 && parent.file_name().is_some());
        let dir = counts.into_iter().max_by_key(|(_, count)| *count).map(|(parent, _)| parent);
        let (below, others): (Vec<_>, Vec<_>) =
            databases.iter().partition(|file| dir.is_some_and(|dir| file.starts_with(dir)));
        if let Some(dir) = dir {
            let why = format!("The app opened several SQLite databases here: {}.", examples(below));
            self.key(&why, "dir", &string(dir));
        }
        if !others.is_empty() {
            self.key("SQLite databases that the app opened for writing.", "db", &list(others));
        }
        dir
    }

    /// Proposes whole children of the working directory: the next upload may go to another month's directory.
    fn add_files(&mut self, written: &WrittenFiles, dir: Option<&Path>) {
        let (mut roots, mut ignored, mut uncovered) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        for (file, real) in &written.others {
            if let Some(pattern) = local_pattern(file, real.as_deref()) {
                ignored.insert(pattern);
            } else if let Some(root) = top_directory(file).or(dir.filter(|dir| file.starts_with(dir))) {
                roots.entry(root).or_insert(file.as_path());
            } else {
                uncovered.push(file);
            }
        }
        if !roots.is_empty() {
            let why =
                format!("The app wrote {}. These directories must hold no code.", examples(roots.values()));
            self.key(&why, "files", &list(roots.keys()));
        } else {
            self.key(
                "The app wrote in no directory. If it stores uploads or keys, name theirs.",
                "# files",
                &list(["uploads"]),
            );
        }
        if !ignored.is_empty() {
            self.key(
                "By their names, these are logs or caches. They stay on each machine.",
                "ignore",
                &list(ignored),
            );
        }
        if !uncovered.is_empty() {
            let paths = examples(uncovered);
            self.warnings.push(format!(
                "the app wrote {paths}, which a failover loses. Keep data in a directory of `files`"
            ));
        }
    }

    fn add_ports(&mut self, ports: &[AppPort]) {
        let is_free = |port: &u16| ports.iter().all(|own| own.bound.port() != *port);
        let mut free = (PROXY_PORT..=u16::MAX).filter(is_free);
        let mut next_address = || format!("0.0.0.0:{}", free.next().unwrap_or_default());
        let http = ports.iter().find(|port| port.is_http).map(|port| port.bound);
        if let Some(bound) = http {
            self.key(
                &format!("The app served HTTP at {bound}."),
                "app_addr",
                &string(local_address(bound).to_string()),
            );
            self.key(
                "Every machine serves the app here, to all who can reach this port.",
                "listen",
                &string(next_address()),
            );
            self.key(
                "Name a URL that responds with a 2xx, so that a hung app is restarted and a broken release is left.",
                "# health",
                &string("https://example.com/up"),
            );
        }
        let (mut public, mut private) = (Vec::new(), Vec::new());
        for port in ports.iter().filter(|port| Some(port.bound) != http) {
            let routes = if port.bound.ip().is_loopback() { &mut private } else { &mut public };
            routes.push(format!("{}={}", next_address(), local_address(port.bound)));
        }
        if !public.is_empty() {
            self.key(
                "The app listened on the second port of each pair. Every machine forwards the first to it.",
                "forward",
                &list(public),
            );
        }
        if !private.is_empty() {
            self.key(
                "The app had these ports on loopback only. Forward those that its clients need.",
                "# forward",
                &list(private),
            );
        }
    }

    fn add_warnings(&mut self, seen: &WatchedApp) {
        let warnings = &mut self.warnings;
        if seen.files.databases.is_empty() {
            warnings
                .push("no SQLite database was seen. Add `db`, or repeat this and have the app write".into());
        }
        for server in &seen.servers {
            warnings.push(format!(
                "the app used the server at {server} on this machine. A failover loses what is there, such as a queue in Redis"
            ));
        }
        if !seen.files.temporary.is_empty() {
            let paths = examples(&seen.files.temporary);
            warnings.push(format!(
                "the app or another program left temporary files, which a failover loses: {paths}"
            ));
        }
        if seen.files.is_truncated {
            warnings.push("this directory has too many files to search them all".into());
        }
        for warning in &self.warnings {
            self.text += &format!("\n# Warning: {}.\n", line(warning));
        }
    }

    fn comment(&mut self, text: &str) {
        self.text += &format!("# {}\n", line(text));
    }

    fn key(&mut self, why: &str, key: &str, value: &str) {
        self.text.push('\n');
        self.comment(why);
        self.text += &format!("{key} = {value}\n");
    }
}

/// The child of the working directory that a file is below.
fn top_directory(file: &Path) -> Option<&Path> {
    file.parent().filter(|parent| parent.is_relative())?.iter().next().map(Path::new)
}

/// The pattern of `ignore` for a log or a cache. Patterns match canonical paths, so behind a link it is made of `real`.
fn local_pattern(file: &Path, real: Option<&Path>) -> Option<String> {
    let is_local = |path: &Path| match path == file {
        true => {
            LOCAL_EXTENSIONS.iter().any(|extension| path.extension().is_some_and(|own| own == *extension))
        }
        false => LOCAL_DIRECTORIES.iter().any(|name| path.ends_with(name)),
    };
    let levels = file.ancestors().position(|path| path.iter().count() <= LOCAL_DEPTH && is_local(path))?;
    let local = real.unwrap_or(file).ancestors().nth(levels)?;
    Some(Pattern::escape(&Path::new(".").join(local).to_string_lossy()))
}

fn examples(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    let mut paths = paths.into_iter().map(|path| path.as_ref().display().to_string());
    let named = Vec::from_iter(paths.by_ref().take(MAX_NAMED)).join(", ");
    match paths.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

/// TOML's basic strings are JSON's, except that DEL needs an escape too.
fn string(text: impl AsRef<Path>) -> String {
    serde_json::Value::from(text.as_ref().to_string_lossy()).to_string().replace('\x7f', "\\u007f")
}

fn list(texts: impl IntoIterator<Item = impl AsRef<Path>>) -> String {
    format!("[{}]", Vec::from_iter(texts.into_iter().map(string)).join(", "))
}
