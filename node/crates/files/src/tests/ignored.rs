//! Directories that match `--ignore`.

use super::*;

fn settle(pair: &mut Pair) {
    pair.flush();
    pair.follow();
    assert!(!pair.standby.aside().exists());
}

/// An app can depend on such a directory, for example for its logs.
#[test]
fn an_ignored_directory_exists_on_a_standby_without_its_content() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("active.app/env/old.ignored/deep")).unwrap();
    let mut pair = Pair::take_over(dir, true);
    fs::create_dir(pair.path("new.ignored")).unwrap();
    fs::set_permissions(pair.path("new.ignored"), Permissions::from_mode(0o750)).unwrap();
    fs::create_dir(pair.path("__pycache__")).unwrap();
    for name in ["new.ignored/log", "env/old.ignored/log", "file.ignored"] {
        fs::write(pair.path(name), "x").unwrap();
    }
    let names = |pair: &Pair| Vec::from_iter(listing(&pair.standby.path).into_keys());
    settle(&mut pair);
    assert_eq!(names(&pair), ["", "env", "env/old.ignored", "new.ignored"].map(PathBuf::from));
    assert_eq!(pair.standby.path.join("new.ignored").metadata().unwrap().mode() & 0o777, 0o750);

    fs::rename(pair.path("env"), pair.path("moved")).unwrap();
    fs::remove_dir_all(pair.path("new.ignored")).unwrap();
    settle(&mut pair);
    assert_eq!(names(&pair), ["", "moved", "moved/old.ignored"].map(PathBuf::from));

    // The full comparison of a takeover creates it again.
    fs::remove_dir(pair.standby.path.join("moved/old.ignored")).unwrap();
    pair.followed = None;
    settle(&mut pair);
    assert!(pair.standby.path.join("moved/old.ignored").is_dir());
}

#[test]
fn a_standby_keeps_what_it_has_under_an_ignored_name() {
    let mut pair = Pair::new();
    let own = pair.standby.path.clone();
    for name in ["used.ignored", "own.ignored"] {
        fs::create_dir(own.join(name)).unwrap();
    }
    fs::write(own.join("used.ignored/log"), "kept").unwrap();
    symlink("/nowhere", own.join("link.ignored")).unwrap();
    let state = || listing(&own).split_off(Path::new("link.ignored"));
    let before = state();
    for change in [fs::create_dir, fs::remove_dir] {
        for name in ["used.ignored", "link.ignored"] {
            change(pair.path(name)).unwrap();
        }
        settle(&mut pair);
        assert_eq!(state(), before);
    }
}

#[test]
fn an_ignored_directory_that_is_a_lock_stays_on_its_machine() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("db")).unwrap();
    let rules = Rules::new(&[], &["app.*".into()], None, dir.path()).unwrap();
    let is_stored = |name| rules.ignores_only_content(Path::new("/srv"), Path::new(name));
    assert_eq!(["app.cache", "app.lock"].map(is_stored), [true, false]);
}
