//! Reads and writes POSIX ACLs, which Linux keeps in extended attributes.
//!
//! Such an attribute has a version, and then entries of eight bytes: a tag, permissions and an id, all little-endian.
//! With an access ACL, the group's bits of a mode are the ACL's mask. Alone, they would open the file to its group.

use rustix::fs::{XattrFlags, getxattr, removexattr, setxattr};
use rustix::io::Errno;
use std::fs::Metadata;
use std::io;
use std::path::Path;

/// The kinds of ACL: a file's own, and the one that a directory gives to new files.
pub(super) const ACCESS: &str = "access";
pub(super) const DEFAULT: &str = "default";
/// The tags of the entries that name a user, and a group. The others have [`NO_ID`].
pub(super) const USER: u16 = 2;
pub(super) const GROUP: u16 = 8;
pub(super) const NO_ID: u32 = u32::MAX;
const VERSION: u32 = 2;
/// The largest extended attribute that Linux allows.
const MAX_BYTES: usize = 64 << 10;

/// An ACL's entries are in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AclEntry {
    pub tag: u16,
    pub id: u32,
    pub permissions: u16,
}

/// The kinds of ACL that a file can have.
pub(super) fn kinds(file: &Metadata) -> &'static [&'static str] {
    match file.file_type() {
        kind if kind.is_dir() => &[ACCESS, DEFAULT],
        kind if kind.is_file() => &[ACCESS],
        _ => &[],
    }
}

fn attribute(kind: &str) -> String {
    format!("system.posix_acl_{kind}")
}

/// The entries of an ACL; none if the file has no such ACL.
pub(super) fn read(path: &Path, kind: &str) -> io::Result<Vec<AclEntry>> {
    let get = |size| {
        let mut bytes = vec![0; size];
        getxattr(path, attribute(kind), &mut bytes[..]).map(|size| (bytes, size))
    };
    // Few files have one, so the first call allocates nothing.
    let (bytes, size) = match get(0).and_then(|_| get(MAX_BYTES)) {
        Err(Errno::NODATA | Errno::NOTSUP) => return Ok(Vec::new()),
        found => found?,
    };
    let entries = bytes.get(size_of_val(&VERSION)..size).unwrap_or_default().as_chunks().0.iter();
    let mut entries = Vec::from_iter(entries.map(|&[a, b, c, d, id @ ..]: &[u8; 8]| AclEntry {
        tag: u16::from_le_bytes([a, b]),
        permissions: u16::from_le_bytes([c, d]),
        id: u32::from_le_bytes(id),
    }));
    entries.sort();
    Ok(entries)
}

/// Replaces an ACL, or removes it. Returns false if this user or this file system can't.
pub(super) fn write(path: &Path, kind: &str, entries: &[AclEntry]) -> io::Result<bool> {
    let words = entries.iter().flat_map(|it| [u32::from(it.tag) | u32::from(it.permissions) << 16, it.id]);
    let bytes = Vec::from_iter([VERSION].into_iter().chain(words).flat_map(u32::to_le_bytes));
    let written = match entries {
        [] => removexattr(path, attribute(kind)),
        _ => setxattr(path, attribute(kind), &bytes, XattrFlags::empty()),
    };
    match written {
        // An id that a user namespace doesn't map is invalid.
        Err(Errno::PERM | Errno::INVAL | Errno::NOTSUP | Errno::TOOBIG) => Ok(false),
        written => Ok(written.map(|()| true)?),
    }
}
