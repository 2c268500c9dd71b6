//! Format 1 of the database, as version 0.3.0 wrote it. A revert or a backup can bring it back.
//!
//! ```sql
//! CREATE TABLE sqlar(name TEXT PRIMARY KEY, mode INT, mtime INT, sz INT, data BLOB);
//! CREATE TABLE changes(seq INTEGER PRIMARY KEY AUTOINCREMENT, name BLOB UNIQUE, mode INT, hash BLOB);
//! CREATE TABLE directories(label TEXT PRIMARY KEY, claim INT, machine TEXT, boot TEXT, complete INT);
//! CREATE TABLE takeovers(id INTEGER PRIMARY KEY, token INT, seq INT);
//! ```
//!
//! `sqlar` has whole files, named by a label, `/` and a path. `changes` has the last change of each name, with the SHA-256
//! of its content; a deletion has no hash. The number of that change serves as the file's id.

use super::chunks::FileExtent;
use super::table::{FileChanges, FileTable, SCHEMA, join};
use super::version::{FileAttributes, FileContent, NANOS_PER_SECOND, StoredFile};
use anyhow::Context as _;
use quire_node_util::header::has_sqlite_header;
use quire_node_util::user_files;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// Format 1 has no larger file.
pub(super) const MAX_FILE_BYTES: u64 = 100 << 20;

/// The name of a file in `sqlar`.
pub(super) fn member_name(label: &str, name: &Path) -> Vec<u8> {
    [label.as_bytes(), b"/", name.as_os_str().as_bytes()].concat()
}

/// Whether version 0.3.0 skipped a file by default. Its only copy is then on the machine where it was written.
pub(super) fn was_skipped(root: &Path, name: &Path, size: u64) -> bool {
    let is_excluded = |part: &OsStr| {
        let part = part.to_string_lossy();
        // Rotated logs have a number.
        let stem = part.trim_end_matches(|c: char| c.is_ascii_digit());
        ["node_modules", "lost+found"].contains(&&*part)
            || [".log", ".pid", ".lock"].iter().any(|suffix| part.ends_with(suffix))
            || stem.ends_with(".log.")
    };
    let path = root.join(name);
    size > MAX_FILE_BYTES
        || name.iter().any(is_excluded)
        || has_sqlite_header(&path)
        || user_files::is_journal(&path)
}

impl FileTable {
    /// Whether the database is in format 1, or is marked as converted from it.
    pub(super) fn began_as_legacy(&self) -> anyhow::Result<bool> {
        Ok(self.is_legacy()?
            || self.number("SELECT count(*) FROM sqlite_schema WHERE name = 'converted'")? == 1)
    }

    pub(super) fn legacy_changes(&self, label: &str, seq: i64) -> anyhow::Result<FileChanges> {
        let mut rows = self.db.prepare_cached(
            "SELECT changes.name, seq, changes.mode, mtime, ifnull(length(data), 0), hash
             FROM changes LEFT JOIN sqlar ON sqlar.name = CAST(changes.name AS TEXT) WHERE seq > ?",
        )?;
        let (mut rows, mut changes) = (rows.query([seq])?, FileChanges::new());
        let prefix = member_name(label, Path::new(""));
        while let Some(row) = rows.next()? {
            let Some(name) = row.get_ref(0)?.as_blob()?.strip_prefix(&*prefix) else { continue };
            let mut parts = name.split(|byte| *byte == b'/').map(OsStr::from_bytes);
            let name = parts.try_fold(PathBuf::new(), |path, part| join(&path, part))?;
            let file = row.get::<_, Option<_>>(5)?.map(|hash| {
                let modified = row.get::<_, i64>(3)?.saturating_mul(NANOS_PER_SECOND);
                let attributes = FileAttributes { mode: row.get(2)?, owner: None, acl: None, modified };
                let content = FileContent { size: row.get::<_, i64>(4)?.cast_unsigned(), hash };
                anyhow::Ok(StoredFile { id: row.get(1)?, seq: row.get(1)?, attributes, content })
            });
            changes.insert(name, file.transpose()?);
        }
        Ok(changes)
    }

    /// Converts the metadata to format 2, in the open transaction. `tops` has the attributes of each directory, whose
    /// new rows are returned.
    pub(super) fn convert(&self, tops: &[(&str, FileAttributes)]) -> anyhow::Result<Vec<StoredFile>> {
        let seq = self.last_change()?;
        let all = tops.iter().map(|(label, _)| self.files(label)).collect::<Result<Vec<_>, _>>()?;
        self.db.execute_batch(&format!("DROP TABLE directories; DROP TABLE changes; {SCHEMA}"))?;
        self.db.execute_batch("CREATE TABLE converted(format INT); INSERT INTO converted VALUES (1)")?;
        self.change("INSERT INTO removed VALUES (?, 0)", [seq])?;
        let mut rows = Vec::new();
        for (id, ((label, attributes), files)) in (seq + 1..).zip(tops.iter().zip(all)) {
            let top =
                StoredFile { id, seq, attributes: attributes.clone(), content: FileContent::new(0, &[]) };
            let mut ids = HashMap::from([(Path::new(""), self.set_node(None, OsStr::new(label), &top)?)]);
            for (name, file) in &files {
                let parent = name.parent().and_then(|parent| ids.get(parent).copied());
                let parent =
                    parent.with_context(|| format!("the stored file {name:?} is in no directory"))?;
                ids.insert(name, self.set_node(Some(parent), name.file_name().unwrap_or_default(), file)?);
                self.add_member(file.id, file.content, &member_name(label, name), file.seq)?;
            }
            rows.push(top);
        }
        Ok(rows)
    }

    /// Makes a row of `sqlar` the content of a node that has no extents.
    pub(super) fn add_member(
        &self,
        node: i64,
        content: FileContent,
        name: &[u8],
        seq: i64,
    ) -> anyhow::Result<()> {
        let FileContent { size, hash } = content;
        if size == 0 {
            return Ok(());
        }
        self.change("REPLACE INTO members VALUES (?, CAST(? AS TEXT))", (hash, name))?;
        self.set_extents(node, &[FileExtent { start: 0, size, hash }], seq)
    }
}
