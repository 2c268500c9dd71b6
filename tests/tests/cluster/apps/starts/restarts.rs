//! Starts of an app that has served before.

use super::*;

/// Regression: each start was stopped during its warm-up, which then began again on a standby.
#[test]
fn a_release_that_has_warmed_up_with_errors_may_do_so_again() {
    if !have_app() {
        return;
    }
    let mut site = Site::new(2);
    fs::write(site.file(1, "sick"), "").unwrap();
    site.start_web(1, &[]);
    site.expect("degraded", "status 500", json!({ "state": "unhealthy" }));
    fs::remove_file(site.file(1, "sick")).unwrap();
    site.wait("the pass", || site.test.node(1).dir.join("db/.web.warm-up").exists());

    // The machine remembers that beyond its command.
    site.end(1, Signal::SIGTERM);
    fs::write(site.file(1, "sick"), "").unwrap();
    site.start_web(1, &[]);
    site.wait("the second start", || site.starts_on(1) == 2);
    site.start_web(2, &[]);
    let app = site.expect("warning", "", json!({ "state": "starting", "node": "1", "ready": ["2"] }));
    fs::remove_file(site.file(1, "sick")).unwrap();
    site.expect("ok", "", json!({ "since": app["since"], "ready": ["2"] }));
    assert_eq!(site.starts_on(2), 0);
}
