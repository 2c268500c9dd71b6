//! The golden file of `APP.files`, as SQL: the bytes of a database depend on SQLite's version.

#[path = "../../../../../tests/golden/golden.rs"]
mod files;

use super::progress::WorkProgress;
use super::table::{FileTable, Owner};
use rusqlite::Connection;
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

/// Statements that create a database with the same version, schema and rows.
fn dump(db: &Connection) -> String {
    let lines = |sql: &str| -> Vec<String> {
        db.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    };
    let mut all = lines("SELECT 'PRAGMA user_version = ' || user_version FROM pragma_user_version");
    all.extend(lines("SELECT sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite%'"));
    for table in lines("SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite%'") {
        let values = lines(&format!("SELECT 'quote(' || name || ')' FROM pragma_table_info('{table}')"));
        let values = values.join(" || ', ' || ");
        all.extend(lines(&format!("SELECT 'INSERT INTO {table} VALUES (' || {values} || ')' FROM {table}")));
    }
    all.join(";\n") + ";\n"
}

#[test]
fn golden_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    std::fs::create_dir(path("directory")).unwrap();
    std::fs::write(path("file"), "content").unwrap();
    symlink("file", path("link")).unwrap();
    for name in ["directory", "file"] {
        std::fs::set_permissions(path(name), Permissions::from_mode(0o750)).unwrap();
    }
    let open = |name| Connection::open(path(name)).unwrap();
    let table = FileTable::new(open("written.db"), true).unwrap().unwrap();
    let write = |name: &str, like, content: &str| {
        let (metadata, progress) = (path(like).symlink_metadata().unwrap(), WorkProgress::default());
        table.write(("uploads", Path::new(name)), &metadata, content.as_bytes(), &progress).unwrap()
    };
    let mut versions = vec![("a", Some(write("a", "directory", "")))];
    table.record_takeover().unwrap();
    versions.push(("a/file", Some(write("a/file", "file", "content"))));
    versions.push(("a/link", Some(write("a/link", "link", "file"))));
    write("deleted", "file", "content");
    table.remove("uploads", Path::new("deleted")).unwrap();
    versions.push(("deleted", None));
    let owner = Owner { claim: 7, machine: "machine".into(), boot: "boot".into(), is_complete: true };
    table.set_owner("uploads", &owner).unwrap();
    // Times and tokens differ in each run.
    table.execute("UPDATE sqlar SET mtime = 1777630830; UPDATE takeovers SET token = 42").unwrap();
    let kept = files::golden("files-1.sql", dump(&open("written.db")).as_bytes());

    open("kept.db").execute_batch(str::from_utf8(&kept).unwrap()).unwrap();
    let table = FileTable::new(open("kept.db"), false).unwrap().unwrap();
    let versions = versions.into_iter().map(|(name, version)| (name.into(), version)).collect();
    assert_eq!(table.changes("uploads", 0).unwrap(), versions);
    assert_eq!(table.owners().unwrap()["uploads"], owner);
    assert!(table.descends_from(42, 2).unwrap());
    for (name, expected) in [("a/file", "content"), ("a/link", "file")] {
        let (modified, content) = table.read("uploads", Path::new(name)).unwrap();
        assert_eq!((modified, &*std::io::read_to_string(content).unwrap()), (1_777_630_830, expected));
    }
}
