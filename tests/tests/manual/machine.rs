//! A machine of the production cluster, without root or systemd: a directory, a loopback address and a process group.
//!
//! Commands run as printed, but with the system's paths below the machine's directory, `localhost` as its address, and
//! the bucket in a directory. `machine.bash` stands in for `systemctl`, `apt-get`, `runuser`, `install -o`
//! and `quire service install`.

use crate::markdown::Page;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use quire_tests::{package_file, programs, wait};
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The directories that the guides use.
const SYSTEM_DIRS: [&str; 8] = [
    "/data",
    "/etc/cron.d",
    "/etc/default",
    "/etc/quire",
    "/srv/shop",
    "/usr/lib/quire",
    "/var/backups",
    "/var/lib/quire",
];

/// Replaces Gunicorn in the app's file.
const SERVER: &str = r#""python3", "shop.py", "serve", "localhost""#;

const INSTALL_AGAIN: &str = "quire service install --file /srv/shop/current/quire.toml";

/// A replacement for `127.0.0.`, so that tests can run concurrently.
pub(crate) fn random_subnet() -> String {
    let [x, y, ..] = RandomState::new().hash_one(std::process::id()).to_le_bytes();
    // Test clusters use the odd values of the second byte.
    format!("127.{}.{y}.", x.max(2) & !1)
}

/// Dropping it kills its processes, like a power cut.
pub(crate) struct Machine {
    pub(crate) name: String,
    ip: String,
    root: PathBuf,
    bucket: PathBuf,
    /// Keeps the process group in existence.
    leader: Child,
}

impl Machine {
    /// A machine with the app and the production recipe's `node.env` and `quire.toml`, on which nothing runs yet.
    pub(crate) fn prepare(site: &Path, name: &str, ip: String) -> Machine {
        let leader = Command::new("cat").stdin(Stdio::piped()).process_group(0).spawn().unwrap();
        let (root, bucket) = (site.join(name), site.join("shop-archive"));
        let machine = Machine { name: name.into(), ip, root, bucket, leader };
        std::fs::create_dir_all(machine.root.join("root")).unwrap();
        let recipe = Page::read("docs/guides/production.md").blocks;
        let file = |language: &str| &recipe.iter().find(|block| block.language == language).unwrap().text;
        let app_file = file("toml")
            .replace(r#""gunicorn", "--bind", "127.0.0.1:8000", "shop:app""#, SERVER)
            .replace("127.0.0.1", "localhost")
            .replace("0.0.0.0", "localhost");
        machine.run(&format!(
            "umask 077; mkdir -p {} /data/pictures /srv/shop/releases/1 new
            ln -s releases/1 /srv/shop/current
            cp {} /srv/shop/current/
            sed 's/\"v1\"/\"v2\"/' /srv/shop/current/shop.py > new/shop.py
            echo '{}' > node.env
            echo '{app_file}' | sed \"s|/root/node.env|$HOME/node.env|\" > /srv/shop/current/quire.toml",
            SYSTEM_DIRS.join(" "),
            package_file("apps/python/shop.py").display(),
            file("ini"),
        ));
        machine
    }

    /// Has the machine use an earlier `quire` until `apt-get` runs.
    pub(crate) fn with_release(self, quire: &Path) -> Machine {
        self.run(&format!("mkdir $ROOT/released; ln -s {} $ROOT/released/quire", quire.display()));
        self
    }

    /// Does the work of `quire service install`. Without an invitation, that starts a new cluster.
    pub(crate) fn install(&self, invitation: Option<&str>) {
        let Machine { name, ip, .. } = self;
        self.run(&format!(
            "umask 077; echo {invitation} > /etc/quire/join
            printf '%s\\n' QUIRE_NODE_NAME={name} QUIRE_HTTP_ADDR={ip}:4001 QUIRE_RAFT_ADDR={ip}:4002 \\
                {join} > $ROOT/flags.env
            write_settings
            systemctl start quire quire-shop",
            join = invitation.map_or("", |_| "QUIRE_JOIN_FILE=/etc/quire/join"),
            invitation = invitation.unwrap_or_default(),
        ));
    }

    pub(crate) fn copy_settings_from(&self, other: &Machine) {
        std::fs::copy(other.root.join("root/node.env"), self.root.join("root/node.env")).unwrap();
    }

    /// The command line that a `quire service install` would give the service `unit`.
    pub(crate) fn command_of(&self, unit: &str, install: &str) -> String {
        let (_, flags) = install.split_once("quire service install ").unwrap();
        let files = self.run(&format!("quire service install --print {flags}"));
        let (_, file) = files.split_once(&format!("/{unit}.service\n")).unwrap();
        let command = file.lines().find_map(|line| line.strip_prefix("ExecStart=")).unwrap();
        // Running it adds the machine's directory again.
        command.replace(&self.root.display().to_string(), "")
    }

    /// Starts the service `unit` of a `quire service install`.
    pub(crate) fn install_worker(&self, unit: &str, install: &str) {
        let command = self.command_of(unit, install);
        self.run(&format!("echo '{command}' > $ROOT/{unit}.command; systemctl start {unit}"));
    }

    /// Runs commands that must succeed, and returns their standard output.
    pub(crate) fn run(&self, commands: &str) -> String {
        self.try_run(commands).unwrap_or_else(|output| panic!("on {}:\n{commands}\n{output}", self.name))
    }

    /// Returns the standard output, or after a failure all output.
    pub(crate) fn try_run(&self, commands: &str) -> Result<String, String> {
        let root = self.root.display().to_string();
        let local = commands.replace(INSTALL_AGAIN, "install_again");
        let local = SYSTEM_DIRS.iter().fold(local, |it, dir| it.replace(dir, &(root.clone() + dir)));
        let local = local
            .replace("localhost", &self.ip)
            .replace("s3://shop-archive", &self.bucket.display().to_string());
        let [stdout, stderr] = ["stdout", "stderr"].map(|name| self.root.join(name));
        let mut bash = Command::new("bash")
            .args(["-e", "-o", "pipefail", "-c", &local])
            .current_dir(self.root.join("root"))
            .env_clear()
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("BASH_ENV", package_file("tests/manual/machine.bash"))
            .env(
                "PATH",
                format!("{root}/released:{}:/usr/bin:/bin", programs().quire.parent().unwrap().display()),
            )
            .env("HOME", self.root.join("root"))
            .env("ROOT", &self.root)
            .env("HOSTNAME", &self.name)
            .env("IP", &self.ip)
            .env("SHOP_DATA", self.root.join("data"))
            .env("QUIRE_DATA_DIR", self.root.join("var/lib/quire"))
            // Keeps a busy machine from causing elections of its own.
            .env("QUIRE_ELECTION_TIMEOUT_MS", "3000")
            .stdin(Stdio::null())
            .stdout(File::create(&stdout).unwrap())
            .stderr(File::create(&stderr).unwrap())
            .process_group(self.leader.id() as i32)
            .spawn()
            .unwrap();
        wait(commands, || bash.try_wait().unwrap().is_some()).unwrap();
        let [stdout, stderr] = [stdout, stderr].map(|path| std::fs::read_to_string(path).unwrap());
        if bash.wait().unwrap().success() { Ok(stdout) } else { Err(stdout + &stderr) }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = killpg(Pid::from_raw(self.leader.id() as i32), Signal::SIGKILL);
        let _ = self.leader.wait();
        if std::thread::panicking() {
            for file in ["quire.log", "quire-shop.log", "quire-checksums.log", "stdout", "stderr"] {
                let text = std::fs::read_to_string(self.root.join(file)).unwrap_or_default();
                let lines = Vec::from_iter(text.lines().filter(|line| !line.contains("\"GET / ")));
                eprintln!("{} {file}:\n{}", self.name, lines[lines.len().saturating_sub(25)..].join("\n"));
            }
        }
    }
}
