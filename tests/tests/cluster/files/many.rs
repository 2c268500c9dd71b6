//! What must not depend on the number of files.

use super::{Site, listing};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use quire_tests::admin::{quire, quire_json};
use quire_tests::hosts::skip;
use quire_tests::http::post;
use quire_tests::programs;
use quire_tests::toolchains::require_with_args;
use std::fs;
use std::process::Command;

/// The limit of the caller's user namespace.
const WATCH_LIMIT: &str = "/proc/sys/user/max_inotify_watches";

/// The app keeps serving requests beyond the limit on inotify watches.
#[test]
fn an_app_outgrows_its_watches_with_a_warning_and_loses_nothing() {
    if let Err(why) = require_with_args("unshare", &["--user", "--map-root-user", "true"]) {
        return skip(&format!("no user namespaces: {why}"));
    }
    let mut site = Site::new(2, &[]);
    for node in [1, 2] {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "sh", "-ec"]);
        command.arg(format!(r#"echo 40 >{WATCH_LIMIT}; exec "$0" "$@""#)).arg(&programs().quire);
        site.launch_command(command, node);
        site.wait_active(1);
    }
    let http = site.test.node(1).http.clone();
    let upload = |site: &Site, node, range: &str| {
        let code = format!("for n in {range}: os.mkdir(str(n)); put(f'{{n}}/f', 'old')");
        assert_eq!(post(&site.addresses(node)[1], "/", &code).body, "");
    };
    upload(&site, 1, "range(30)");
    let wait_reported = |site: &Site, text: &str| {
        for node in ["on node 1", "on node 2"] {
            site.wait(text, || site.status().lines().any(|line| line.contains(node) && line.contains(text)));
        }
    };
    wait_reported(&site, "70 % of its user's 40 inotify watches");
    site.wait("a good verdict", || site.status().lines().next().is_some_and(|it| it.contains("healthy")));
    assert!(site.status().contains("sysctl -w user.max_inotify_watches=1048576"));

    upload(&site, 1, "range(30, 80)");
    wait_reported(&site, "watches don't suffice");
    assert!(quire(&["status", "--http-addr", &http]).status.success());
    for n in (0..80).step_by(9) {
        site.run(1, &format!("put('{n}/f', 'new'); commit()"));
        assert_eq!(site.stored(&format!("{n}/f")), "new");
    }
    site.wait("the standby", || listing(&site.data(2)) == listing(&site.data(1)));
    (0..80).for_each(|n| site.put(2, &format!("{n}/stray"), "stray"));
    site.stop(1);
    site.wait_active(2);
    assert!(listing(&site.data(2)) == listing(&site.data(1)));
    assert_eq!(site.set_aside(2), ["stray"; 80]);

    // The app is in the namespace of its command.
    site.run(2, &format!("put('{WATCH_LIMIT}', '1000')"));
    site.wait("the end of the warning", || !site.status().contains("inotify watches"));
}

/// The app is down meanwhile, so no machine may scan all directories.
#[test]
fn moves_and_failovers_read_only_what_has_changed() {
    let mut site = Site::new(3, &[]);
    site.start_active(1);
    site.run(1, "os.makedirs('old/deep'); put('old/deep/f', 'f'); put('edited', 'right'); commit()");
    [2, 3].into_iter().for_each(|node| site.start_standby(node));
    let http = site.test.node(1).http.clone();
    let move_to = |site: &Site, node: u64| {
        quire_json(&["app", "move", "counter", "--to", &node.to_string(), "--http-addr", &http]);
        site.run(node, &format!("put('new{node}', 'new'); commit()"));
        for other in 1..=3 {
            site.wait("the new file", || site.data(other).join(format!("new{node}")).exists());
        }
        site.wait("the standbys", || site.status().matches("ready to take over").count() == 2);
    };
    // The first machine may still have to check what it has written last.
    move_to(&site, 2);

    let inotify = Inotify::init(InitFlags::IN_NONBLOCK).unwrap();
    for node in 1..=3 {
        inotify.add_watch(&site.data(node).join("old"), AddWatchFlags::IN_OPEN).unwrap();
    }
    site.put(3, "edited", "wrong");
    move_to(&site, 3);
    fs::remove_file(site.data(1).join("edited")).unwrap();
    fs::remove_file(site.data(2).join("edited")).unwrap();
    site.commands.remove(&3);
    site.test.kill(3);
    site.wait("both directories", || [1, 2].iter().all(|node| site.data(*node).join("edited").exists()));
    assert!(inotify.read_events().is_err());
    assert_eq!(fs::read_to_string(site.data(1).join("edited")).unwrap(), "right");
    assert_eq!(site.set_aside(3), ["wrong"]);
}
