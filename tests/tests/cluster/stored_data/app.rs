//! An app that was killed with its cluster. It has run on machine 1, machine 2 has stood by, and machine 3 has only a node.

use super::frozen::Frozen;
use nix::sys::signal::{Signal, kill};
use quire_tests::admin::quire;
use quire_tests::hosts::rows;
use quire_tests::http::request;
use quire_tests::standby::{Standby, files_state};
use quire_tests::{package_file, programs, retry};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// The `quire run` of one machine.
struct Machine {
    command: Standby,
    address: String,
}

impl Machine {
    fn start(frozen: &Frozen, id: u64) -> Machine {
        let node = frozen.fixture.test.node(id);
        let address = format!("{}:{}", node.http.rsplit_once(':').unwrap().0, 16000 + id);
        let flags = Vec::from_iter(frozen.record.app.flags.iter().map(String::as_str));
        let script = package_file("apps/python/gallery.py");
        let app = ["/usr/bin/python3", script.to_str().unwrap(), &address];
        fs::create_dir_all(node.dir.with_extension("app").join("data")).unwrap();
        Machine { command: Standby::with_flags(&programs().quire, node, &flags, &app), address }
    }

    /// Waits for the app. Returns the name of each row, and the content of its file.
    fn uploads(&self) -> BTreeMap<String, Option<String>> {
        let uploads =
            retry(|| Ok(serde_json::from_str(&request(&self.address, "GET", "/", &[], b"")?.body)?));
        uploads.unwrap_or_else(|why| panic!("{why}\n{}", self.command.stderr_text()))
    }

    fn upload(&self, name: &str) {
        let response = request(&self.address, "POST", &format!("/{name}"), &[], name.as_bytes());
        assert!(response.is_ok_and(|it| it.status == 200), "{}", self.command.stderr_text());
    }

    fn stop(mut self) {
        kill(self.command.pid(), Signal::SIGTERM).unwrap();
        self.command.child.wait().unwrap();
    }
}

/// The app starts where it ran, then on its standby, and then on a machine that gets everything from the cluster.
pub(super) fn app_runs(commit: &str) {
    let mut frozen = Frozen::unpack(commit, "app");
    frozen.start();
    let files = &frozen.record.app.files;
    let mut uploads = frozen.record.app.uploads.clone();
    assert!(!uploads.is_empty());
    for id in 1..=3 {
        let machine = Machine::start(&frozen, id);
        let served = machine.uploads();
        assert!(served.keys().eq(uploads.keys()), "machine {id} has {:?}", served.keys());
        assert_eq!(rows(&machine.command.dir.join("notes.db"), "SELECT text FROM notes"), ["imported"]);
        if !files.is_empty() {
            for (name, content) in &uploads {
                assert_eq!(served[name].as_ref(), Some(content), "{name} on machine {id}");
            }
            check_files(&machine.command, files);
        }
        let name = format!("on-machine-{id}");
        machine.upload(&name);
        uploads.insert(name.clone(), name);
        machine.stop();
    }
}

fn check_files(command: &Standby, files: &BTreeMap<String, String>) {
    let data = command.dir.join("data");
    for (name, content) in files {
        let is_intact = fs::read_to_string(data.join(name)).is_ok_and(|found| found == *content);
        assert!(is_intact, "{name} on machine {}\n{}", command.node, command.stderr_text());
    }
    assert_eq!(fs::metadata(data.join("run.sh")).unwrap().permissions().mode() & 0o777, 0o750);
    assert_eq!(fs::read_link(data.join("link")).unwrap(), Path::new("a/b"));
    let aside = files_state(command.database.parent().unwrap()).unwrap().join("aside");
    let set_aside = Vec::from_iter(aside.read_dir().into_iter().flatten());
    assert!(set_aside.is_empty(), "{set_aside:?}\n{}", command.stderr_text());
}

/// Version 0.3.0 skipped `*.lock` and `*.pid`, and its apps may fail if they find those of another machine. This one has
/// `--ignore '!yarn.lock'`.
pub(super) fn lock_files_stay_on_their_machine(commit: &str) {
    let mut frozen = Frozen::unpack(commit, "app");
    frozen.start();
    for start in ["converting", "converted"] {
        let machine = Machine::start(&frozen, 1);
        machine.uploads();
        let data = machine.command.dir.join("data");
        assert_eq!(fs::read_to_string(data.join("server.lock")).unwrap(), "old");
        fs::write(data.join("server.pid"), start).unwrap();
        fs::write(data.join("yarn.lock"), start).unwrap();
        machine.upload(start);
        frozen.fixture.test.wait("the status to list both", || {
            let status = quire(&["status", "--http-addr", &frozen.fixture.test.node(1).http]);
            String::from_utf8_lossy(&status.stdout).matches(": excluded by its name").count() == 2
        });
        machine.stop();
    }
    let machine = Machine::start(&frozen, 3);
    machine.uploads();
    let found = ["server.lock", "server.pid", "yarn.lock"]
        .map(|name| fs::read_to_string(machine.command.dir.join("data").join(name)).ok());
    assert_eq!(found, [None, None, Some("converted".into())]);
}
