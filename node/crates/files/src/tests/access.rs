//! Owners and ACLs.

use super::{Pair, assert_equal, dump, golden, open_root};
use crate::acl::{self, AclEntry};
use rusqlite::Connection;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Sets an ACL that lets one other user read and write, and keeps the file's group out.
fn share_with(user: u32, path: &Path, kind: &str) {
    let entries = [
        (1, acl::NO_ID, 7),
        (acl::USER, user, 6),
        (4, acl::NO_ID, 0),
        (16, acl::NO_ID, 6),
        (32, acl::NO_ID, 0),
    ];
    assert!(
        acl::write(path, kind, &entries.map(|(tag, id, permissions)| AclEntry { tag, id, permissions }))
            .unwrap()
    );
}

#[test]
fn a_standby_has_the_acls_of_the_active_machine_and_no_others() {
    let mut pair = Pair::new();
    share_with(61_001, &pair.standby.path, "default");
    fs::create_dir(pair.path("d")).unwrap();
    ["plain", "shared"].iter().for_each(|name| fs::write(pair.path(name), name).unwrap());
    share_with(61_002, &pair.path("shared"), "access");
    share_with(61_003, &pair.path("d"), "default");
    fs::write(pair.path("d/inherited"), "").unwrap();
    pair.check(&"the first files");
    assert_eq!(acl::read(&pair.standby.path.join("shared"), "access").unwrap()[1].id, 61_002);
    share_with(61_004, &pair.path("shared"), "access");
    assert!(acl::write(&pair.path("d"), "default", &[]).unwrap());
    pair.check(&"changes of only the ACLs");
    share_with(61_001, &pair.standby.path.join("plain"), "access");
    pair.followed = None;
    pair.check(&"a change on the standby");
    pair.standby = open_root(pair.dir.path(), "standby");
    assert_eq!(
        pair.standby.index.get(Path::new("shared")).unwrap().file,
        pair.table.files("uploads").unwrap()[Path::new("shared")]
    );

    // Version 0.4.0 changes rows without their ACLs. A standby then keeps its own, and the next start stores them.
    pair.table.execute("UPDATE nodes SET seq = seq + 100").unwrap();
    pair.follow();
    assert_equal(&pair.active[0].path, &pair.standby.path, &"rows without ACLs");
    let is_known =
        |pair: &Pair| pair.table.files("uploads").unwrap()[Path::new("shared")].attributes.acl.is_some();
    assert!(!is_known(&pair));
    assert!(is_known(&Pair::open(pair.dir)));
}

/// During a rolling upgrade, a standby can have the only copy of the ACLs.
#[test]
fn a_machine_without_acls_does_not_erase_those_that_were_never_stored() {
    let mut pair = Pair::new();
    fs::create_dir(pair.path("d")).unwrap();
    fs::write(pair.path("shared"), "").unwrap();
    fs::set_permissions(pair.path("shared"), Permissions::from_mode(0o760)).unwrap();
    pair.check(&"the first files");
    // As under version 0.4.0, only one machine has the ACLs.
    pair.table.execute("DROP TABLE acls; UPDATE nodes SET seq = seq + 100").unwrap();
    share_with(61_001, &pair.standby.path.join("shared"), "access");
    share_with(61_002, &pair.standby.path.join("d"), "default");
    let mut pair = Pair::open(pair.dir);
    fs::write(pair.path("d/new"), "").unwrap();
    pair.flush();
    pair.follow();
    assert!(pair.standby.path.join("d/new").exists());
    for (name, kind) in [("shared", "access"), ("d", "default")] {
        assert!(!acl::read(&pair.standby.path.join(name), kind).unwrap().is_empty(), "{name}");
    }
}

#[test]
fn golden_acls() {
    let mut pair = Pair::new();
    share_with(61_001, &pair.path(""), "default");
    fs::write(pair.path("file"), "").unwrap();
    pair.flush();
    let rows = dump(&pair.table.db);
    let rows = Vec::from_iter(rows.split_inclusive(";\n").filter(|it| it.contains(" acls"))).concat();
    golden::golden("files-2-acls.sql", rows.as_bytes());
}

/// Runs `work` as a user that can't give files away.
fn without_capabilities<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    // Capabilities belong to a thread.
    let thread = std::thread::spawn(|| {
        // Version 3 of the call, for this thread; twice the effective, permitted and inheritable ones.
        let (header, none) = ([0x2008_0522_u32, 0], [0_u32; 6]);
        // SAFETY: both arrays have the layout that the call expects.
        assert_eq!(unsafe { nix::libc::syscall(nix::libc::SYS_capset, header.as_ptr(), none.as_ptr()) }, 0);
        work()
    });
    thread.join().unwrap()
}

#[test]
fn a_standby_reports_a_wrong_owner_only_while_the_file_exists() {
    without_capabilities(|| {
        let mut pair = Pair::new();
        ["removed", "renamed"].iter().for_each(|name| fs::write(pair.path(name), name).unwrap());
        pair.flush();
        pair.table.execute("UPDATE nodes SET grp = ':61234' WHERE parent NOT NULL").unwrap();
        pair.follow();
        assert_eq!(pair.standby.rules.skipped().0.len(), 2);
        fs::remove_file(pair.path("removed")).unwrap();
        fs::rename(pair.path("renamed"), pair.path("new")).unwrap();
        fs::set_permissions(pair.path("new"), Permissions::from_mode(0o600)).unwrap();
        pair.check(&"the removal");
        assert_eq!(pair.standby.rules.skipped().0.len(), 0);
    });
}

/// The machine's own group must not get the access of the stored group, and the report outlasts a takeover.
#[test]
fn a_file_whose_group_can_not_be_set_is_narrowed_and_reported() {
    let mut pair = Pair::new();
    fs::write(pair.path("file"), "x").unwrap();
    fs::set_permissions(pair.path("file"), Permissions::from_mode(0o664)).unwrap();
    pair.flush();
    pair.table.execute("UPDATE nodes SET grp = ':61234' WHERE parent NOT NULL").unwrap();
    fs::remove_file(pair.path("file")).unwrap();
    let mut pair = without_capabilities(|| Pair::open(pair.dir));
    let reported = |pair: &Pair| {
        Vec::from_iter(pair.active[0].rules.skipped().0.into_iter().map(|it| PathBuf::from(it.path)))
    };
    assert_eq!(pair.path("file").metadata().unwrap().mode() & 0o777, 0o644);
    assert_eq!(reported(&pair), [pair.path("file")]);
    fs::rename(pair.path("file"), pair.path("renamed")).unwrap();
    pair.flush();
    assert_eq!(reported(&pair), [pair.path("renamed")]);
    assert_eq!(pair.number("SELECT mode FROM nodes WHERE grp = ':61234'"), 0o100_664);
    fs::set_permissions(pair.path("renamed"), Permissions::from_mode(0o600)).unwrap();
    pair.flush();
    assert!(reported(&pair).is_empty());
    // Once the fault has ended, a change to the mode is stored even if it equals the narrowed one.
    fs::set_permissions(pair.path("renamed"), Permissions::from_mode(0o644)).unwrap();
    pair.check(&"the same mode as during the fault");
    assert!(reported(&pair).is_empty());
}

/// The stored mode and group stay as they are, and the files are still reported.
#[test]
fn a_restart_does_not_store_narrowed_attributes() {
    without_capabilities(|| {
        let (mut pair, names) = (Pair::new(), ["unchanged", "written", "deleted"]);
        names.iter().for_each(|name| fs::write(pair.path(name), name).unwrap());
        pair.flush();
        pair.table.execute("UPDATE nodes SET grp = ':61234', mode = 33204 WHERE parent NOT NULL").unwrap();
        let pair = Pair::open(pair.dir);
        fs::write(pair.path("written"), "while the app was stopped").unwrap();
        let mut pair = Pair::take_over(pair.dir, true);
        assert_eq!(pair.number("SELECT count(*) FROM nodes WHERE grp = ':61234' AND mode = 33204"), 3);
        assert_eq!(pair.active[0].rules.skipped().0.len(), 3);

        fs::remove_file(pair.path("deleted")).unwrap();
        pair.flush();
        let index = Connection::open(pair.active[0].aside().with_file_name("index")).unwrap();
        assert_eq!(index.query_one("SELECT count(*) FROM unrestored", [], |row| row.get(0)), Ok(2));
    });
}

#[test]
fn a_file_is_reported_while_its_writers_can_not_be_known() {
    if !nix::unistd::geteuid().is_root() {
        return eprintln!("SKIPPED: only root can create another user's file");
    }
    let mut pair = Pair::new();
    fs::write(pair.path("foreign"), "data").unwrap();
    std::os::unix::fs::lchown(pair.path("foreign"), Some(61_234), None).unwrap();
    without_capabilities(move || {
        pair.flush();
        assert!(pair.is_unverified(""));
        fs::remove_file(pair.path("foreign")).unwrap();
        pair.flush();
        assert!(!pair.is_unverified(""));
    });
}
