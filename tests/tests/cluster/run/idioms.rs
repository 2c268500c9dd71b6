//! What apps do around their database file works in every mode, or `quire run` says why not.

use super::{Machine, printed, refused};
use nix::unistd::{Gid, Group, geteuid};
use quire_tests::hosts::{Program, skip, stock};
use quire_tests::{KillOnDrop, http, programs, wait};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const PRELUDE: &str = "
import os, pathlib, sqlite3, subprocess, sys
path = sys.argv[1]
def connect(options=''):
    return sqlite3.connect(f'file:{path}?{options}', uri=True, isolation_level=None, timeout=60)
def fill(db):
    db.executescript('CREATE TABLE t(a); INSERT INTO t VALUES (7)')
";

/// When an idiom can't work, and what `quire run` then prints.
type Refusal = Option<(fn(&Mode, bool) -> bool, &'static str)>;

/// Each idiom begins without a file, and ends with one row in the database.
const IDIOMS: &[(&str, &str, Refusal)] = &[
    ("touch", "pathlib.Path(path).touch(); db = connect(); db.execute('PRAGMA journal_mode = WAL'); fill(db); db.close()
pathlib.Path(path).touch()", None),
    (
        "touch-command",
        "subprocess.run(['touch', path], check=True); assert os.path.getsize(path) == 0; fill(connect('mode=rw'))",
        None,
    ),
    (
        "create-if-missing",
        "assert not os.path.exists(path); open(path, 'w').close(); assert os.path.getsize(path) == 0; fill(connect())",
        None,
    ),
    (
        "size-after-open",
        "first, second = connect(), connect(); assert os.path.getsize(path) == 0
fill(second); first.execute('UPDATE t SET a = 7'); assert os.path.getsize(path) > 0",
        None,
    ),
    (
        "roundcube",
        "open(path, 'w').close(); os.chmod(path, 0o640); db = connect(); assert os.path.getsize(path) == 0; fill(db)",
        None,
    ),
    (
        "chmod",
        "fill(connect()); os.chmod(path, 0o600); connect().execute('UPDATE t SET a = 7')",
        Some((
            |mode, is_foreign| is_foreign && !mode.is_supervised,
            "belongs to the node's user. Add --supervise",
        )),
    ),
    (
        "journal-mode",
        "db = connect(); db.execute('PRAGMA journal_mode = TRUNCATE'); fill(db)",
        Some((|mode, _| mode.is_supervised, "Set the app's journal mode to WAL")),
    ),
    (
        "locking-mode",
        "db = connect(); db.execute('PRAGMA busy_timeout = 0'); db.execute('PRAGMA locking_mode = EXCLUSIVE')
db.execute('PRAGMA schema_version'); db.execute('PRAGMA busy_timeout = 60000'); fill(db)",
        Some((|mode, _| mode.is_supervised, "locking mode to NORMAL")),
    ),
    (
        "backup",
        "source = sqlite3.connect(':memory:'); fill(source)
for table in 'monday', 'tuesday':
    source.execute(f'CREATE TABLE {table}(a)')
    target = connect(); source.backup(target); target.close()
    assert table.encode() in open(path, 'rb').read()",
        None,
    ),
];

struct Mode {
    flags: &'static [&'static str],
    is_supervised: bool,
}

const MODES: [Mode; 4] = [
    Mode { flags: &["--db", "app.db"], is_supervised: false },
    Mode { flags: &["--db", "app.db", "--supervise"], is_supervised: true },
    Mode { flags: &["--dir", "."], is_supervised: true },
    Mode { flags: &["--dir", ".", "--supervise"], is_supervised: true },
];

const NODE_USER: u32 = 61001;
const APP_USER: u32 = 61002;
const GROUP: u32 = 65534;

/// A machine with a running node.
struct Site {
    _node: KillOnDrop,
    machine: Machine,
    quire: PathBuf,
    /// Whether node and app have users of their own, as with the Debian package.
    is_foreign: bool,
}

impl Site {
    fn start(is_foreign: bool) -> Site {
        let (machine, mut quire) = (Machine::new(), programs().quire.clone());
        let mut node = machine.quire(machine.dir.path(), &["node"]);
        if is_foreign {
            // The build may be in a directory that others can't enter.
            quire = machine.dir.path().join("quire");
            std::fs::copy(&programs().quire, &quire).unwrap();
            chown(machine.app_dir("cache"), Some(APP_USER), None).unwrap();
            for dir in ["data", "data/db"] {
                chown(machine.app_dir(dir), Some(NODE_USER), Some(GROUP)).unwrap();
            }
            // The node must start despite an empty file that root's `touch` has left.
            std::fs::write(machine.data().join("db/touched.db"), "").unwrap();
            std::fs::set_permissions(machine.data().join("db/touched.db"), PermissionsExt::from_mode(0o600))
                .unwrap();
            let group = Group::from_gid(Gid::from_raw(GROUP)).unwrap().unwrap().name;
            node = as_user(&machine, NODE_USER, &quire, machine.dir.path());
            node.args(["node", "--socket-group", &group]);
        }
        let node = KillOnDrop(node.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
        let is_ready =
            || http::request(&machine.http(), "GET", "/readyz", &[], b"").is_ok_and(|it| it.status == 200);
        wait("the node", is_ready).unwrap();
        Site { _node: node, machine, quire, is_foreign }
    }

    /// Runs an idiom, and returns what is wrong.
    fn check(&self, name: &str, mode: &Mode, script: &str, refusal: Refusal) -> Option<String> {
        let (home, dir) = (self.machine.app_dir(name), self.machine.app_dir(&format!("{name}/app")));
        let mut run = self.machine.command(&self.quire, &dir, &[]);
        if self.is_foreign {
            [&home, &dir].iter().for_each(|dir| chown(dir, Some(APP_USER), None).unwrap());
            run = as_user(&self.machine, APP_USER, &self.quire, &dir);
        }
        run.args(["run", "--quiet", "--name", name]).args(mode.flags);
        let output = run
            .args(["--", "/usr/bin/python3", "-c", &format!("{PRELUDE}{script}"), "app.db"])
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_right = match refusal.filter(|(applies, _)| applies(mode, self.is_foreign)) {
            Some((_, reason)) => !output.status.success() && errors.contains(reason),
            None => {
                let is_expected =
                    |line: &str| line.contains("links to the") || line.contains("flags have no effect");
                let file = dir.join("app.db");
                output.status.success()
                    && errors.lines().all(is_expected)
                    && file.is_symlink()
                    && file.metadata().unwrap().uid() == self.machine.data().metadata().unwrap().uid()
                    && stock(&file, "SELECT a FROM t").is_ok_and(|row| row == "7")
            }
        };
        (!is_right).then(|| {
            format!("{name} {:?}, other user: {}: {}\n{errors}", mode.flags, self.is_foreign, output.status)
        })
    }
}

fn as_user(machine: &Machine, user: u32, quire: &Path, dir: &Path) -> Command {
    let (user, group) = (user.to_string(), GROUP.to_string());
    let ids = ["--reuid", &user, "--regid", &user, "--groups", &group];
    let mut command = machine.command(Path::new("setpriv"), dir, &ids);
    command.arg(quire).env("HOME", dir);
    command
}

/// The idioms come from real apps, such as Roundcube's `touch` and its test for size 0, and pgAdmin's `chmod`.
#[test]
fn idioms_work_in_every_mode_or_are_explained() {
    if !Program::Python.is_available() || !Program::Cli.is_available() {
        return;
    }
    let mut sites = vec![Site::start(false)];
    if geteuid().is_root() {
        sites.push(Site::start(true));
    } else {
        skip("an app and a node of different users: the tests don't run as root");
    }
    let failures: Vec<String> = std::thread::scope(|scope| {
        let columns = sites.iter().flat_map(|site| MODES.iter().enumerate().map(move |mode| (site, mode)));
        let threads = columns.map(|(site, (number, mode))| {
            let check = move |&(name, script, refusal): &(&str, &str, Refusal)| {
                site.check(&format!("{name}-{number}"), mode, script, refusal)
            };
            scope.spawn(move || IDIOMS.iter().filter_map(check).collect::<Vec<_>>())
        });
        threads.collect::<Vec<_>>().into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_failed_migration_gets_no_advice_about_chmod() {
    if !Program::Python.is_available() || !Program::Cli.is_available() || !geteuid().is_root() {
        return skip("an app and a node of different users");
    }
    let site = Site::start(true);
    assert_eq!(site.check("shop", &MODES[0], "fill(connect())", None), None);
    let failure = site.check("shop", &MODES[0], "fill(connect())", None).unwrap();
    assert!(failure.contains("table t already exists") && !failure.contains("chmod"), "{failure}");
}

/// Many frameworks ask the user to create the file.
#[test]
fn an_empty_file_stays_empty_until_the_app_uses_it() {
    if !Program::Python.is_available() || !Program::Cli.is_available() {
        return;
    }
    let machine = Machine::new();
    let dir = machine.app_dir("app");
    std::fs::write(dir.join("app.db"), "").unwrap();
    for script in ["", "fill(connect('mode=rw'))"] {
        let mut app = Command::new("/usr/bin/python3");
        app.args(["-c", &format!("{PRELUDE}assert os.path.getsize(path) == 0\n{script}"), "app.db"]);
        machine.run(&dir, &["--db", "app.db"], &app);
    }
    assert_eq!(stock(&machine.data().join("db/app.db"), "SELECT a FROM t").unwrap(), "7");
}

/// A second app must not get the first one's databases just because it can't read that app's directory.
#[test]
fn an_app_in_a_private_directory_keeps_its_names() {
    if !geteuid().is_root() {
        return skip("apps of different users: the tests don't run as root");
    }
    let site = Site::start(true);
    let run = |user: u32, path: &str, flags: &str| {
        let (home, dir) =
            (site.machine.app_dir(&user.to_string()), site.machine.app_dir(&format!("{user}/{path}")));
        [&home, &dir].iter().for_each(|dir| chown(dir, Some(user), Some(user)).unwrap());
        std::fs::set_permissions(&home, PermissionsExt::from_mode(0o700)).unwrap();
        let mut command = as_user(&site.machine, user, &site.quire, &dir);
        command.env("XDG_CACHE_HOME", home.join("cache")).arg("run").args(flags.split(' '));
        command.args(["--", "true"]).output().unwrap()
    };
    let (shop, blog, worker) = (61_011, 61_012, 61_013);
    for (number, flags) in
        ["--db db.sqlite3", "--dir data", "--single --files uploads"].into_iter().enumerate()
    {
        printed(&run(shop, &number.to_string(), flags));
        let text = refused(&run(blog, &number.to_string(), flags));
        assert!(
            text.contains(&format!("/{shop}/{number}/")) && text.contains("can't read"),
            "{flags}: {text}"
        );
    }
    printed(&run(blog, "0", "--db db.sqlite3 --name blog"));

    // Another user's command of the same app runs, and so does that user's next release.
    std::fs::remove_file(site.machine.app_dir(&format!("{shop}/0")).join("db.sqlite3")).unwrap();
    printed(&run(shop, "0", "--app shop --db db.sqlite3"));
    let output = run(worker, "1", "--app shop --db db.sqlite3");
    printed(&output);
    assert!(String::from_utf8_lossy(&output.stderr).contains("on purpose"), "{output:?}");
    std::fs::remove_dir_all(site.machine.app_dir(&format!("{worker}/1"))).unwrap();
    printed(&run(worker, "2", "--db db.sqlite3"));
    printed(&run(blog, "shared", "--db db.sqlite3 --name db"));
}

/// The name becomes free although the second user can't read the first user's path.
#[test]
fn another_user_gets_the_name_of_a_database_that_was_ejected_and_dropped() {
    if !geteuid().is_root() || !Program::Cli.is_available() {
        return skip("apps of two users: that needs root and sqlite3");
    }
    let site = Site::start(true);
    let run = |user: u32, words: &[&[&str]]| {
        let home = site.machine.app_dir(&user.to_string());
        chown(&home, Some(user), None).unwrap();
        std::fs::set_permissions(&home, PermissionsExt::from_mode(0o700)).unwrap();
        let mut command = as_user(&site.machine, user, &site.quire, &home);
        command.env("XDG_CACHE_HOME", &home).arg("run").args(words.concat()).output().unwrap()
    };
    let (first, second) = (APP_USER, APP_USER + 10);
    for (flags, file, names) in [
        (["--db", "app.db"], "app.db", &["app"][..]),
        (["--dir", "data"], "data/a.db", &["data.dir", "data.a"]),
    ] {
        let app = ["--", "sqlite3", file, "CREATE TABLE IF NOT EXISTS t(a)"];
        for _ in 0..2 {
            super::printed(&run(first, &[&flags, &app]));
            assert!(super::refused(&run(second, &[&flags, &app])).contains("already used by"));
            super::printed(&run(first, &[&flags, &["--eject"]]));
        }
        for name in names {
            quire_tests::admin::quire_json(&[
                "db",
                "drop",
                name,
                "--force",
                "--http-addr",
                &site.machine.http(),
            ]);
        }
        super::printed(&run(second, &[&flags, &app]));
    }
}
