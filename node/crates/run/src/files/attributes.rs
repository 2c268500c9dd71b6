//! Reads and sets a file's mode, owner and modification time. Users and groups are matched by name, or else by number.

use super::tree::path_of;
use super::version::{FileAttributes, FileOwner, Fingerprint, NANOS_PER_SECOND, replicated_mode};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::sys::stat::{FchmodatFlags, Mode, UtimensatFlags, fchmodat, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Group, Uid, User, fchownat, getegid, geteuid};
use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt as _;

/// The users, or the groups, of this machine.
struct AccountTable {
    own: u32,
    find_name: fn(u32) -> nix::Result<Option<String>>,
    find_id: fn(&str) -> nix::Result<Option<u32>>,
    names: HashMap<u32, String>,
    ids: HashMap<String, u32>,
}

/// A container may lack the files that list accounts.
fn if_listed<T>(found: nix::Result<Option<T>>) -> io::Result<Option<T>> {
    if matches!(found, Err(Errno::ENOENT)) { Ok(None) } else { Ok(found?) }
}

impl AccountTable {
    fn describe(&mut self, id: u32) -> io::Result<String> {
        if id != self.own && !self.names.contains_key(&id) {
            self.names.insert(id, format!("{}:{id}", if_listed((self.find_name)(id))?.unwrap_or_default()));
        }
        Ok(self.names.get(&id).cloned().unwrap_or_default())
    }

    fn resolve(&mut self, account: &str) -> io::Result<u32> {
        let Some((name, number)) = account.rsplit_once(':') else { return Ok(self.own) };
        if let Some(id) = self.ids.get(account) {
            return Ok(*id);
        }
        let id =
            if_listed((self.find_id)(name))?.map_or_else(|| number.parse(), Ok).map_err(io::Error::other)?;
        self.ids.insert(account.to_owned(), id);
        Ok(id)
    }
}

/// Caches names, so it serves one pass over the files.
pub(super) struct Accounts {
    users: AccountTable,
    groups: AccountTable,
}

/// Whether a call has succeeded; false if this user may not make it.
fn is_permitted(result: nix::Result<()>) -> io::Result<bool> {
    // An id that a user namespace doesn't map is invalid.
    if matches!(result, Err(Errno::EPERM | Errno::EINVAL)) { Ok(false) } else { Ok(result.map(|()| true)?) }
}

impl Accounts {
    pub(super) fn new() -> Accounts {
        let table = |own, find_name, find_id| AccountTable {
            own,
            find_name,
            find_id,
            names: [].into(),
            ids: [].into(),
        };
        Accounts {
            users: table(
                geteuid().as_raw(),
                |id| Ok(User::from_uid(id.into())?.map(|user| user.name)),
                |name| Ok(User::from_name(name)?.map(|user| user.uid.as_raw())),
            ),
            groups: table(
                getegid().as_raw(),
                |id| Ok(Group::from_gid(id.into())?.map(|group| group.name)),
                |name| Ok(Group::from_name(name)?.map(|group| group.gid.as_raw())),
            ),
        }
    }

    pub(super) fn attributes(&mut self, file: &Metadata) -> io::Result<FileAttributes> {
        let owner =
            FileOwner { user: self.users.describe(file.uid())?, group: self.groups.describe(file.gid())? };
        let (mode, modified) = (replicated_mode(file.mode()), Fingerprint::of(file).modified);
        Ok(FileAttributes { mode, owner: Some(owner), modified })
    }

    fn resolve(&mut self, owner: &FileOwner) -> io::Result<(u32, u32)> {
        Ok((self.users.resolve(&owner.user)?, self.groups.resolve(&owner.group)?))
    }

    /// Whether a file has these attributes, so that storing it would tell nothing new.
    pub(super) fn has(&mut self, file: &Metadata, attributes: &FileAttributes) -> io::Result<bool> {
        Ok(replicated_mode(file.mode()) == attributes.mode
            && Fingerprint::of(file).modified == attributes.modified
            && self.resolve(attributes.owner.as_ref().unwrap_or(&FileOwner::default()))?
                == (file.uid(), file.gid()))
    }

    /// Gives attributes to a file, which may be open with `O_PATH`. Returns false if this user may not set all.
    pub(super) fn set(&mut self, file: &File, attributes: &FileAttributes) -> io::Result<bool> {
        let (found, path, mut has_all) = (file.metadata()?, path_of(file), true);
        if let Some((user, group)) = attributes.owner.as_ref().map(|owner| self.resolve(owner)).transpose()? {
            let chown = |user, group| is_permitted(fchownat(file, "", user, group, AtFlags::AT_EMPTY_PATH));
            has_all &= found.gid() == group || chown(None, Some(Gid::from_raw(group)))?;
            has_all &= found.uid() == user || chown(Some(Uid::from_raw(user)), None)?;
        }
        let mode = replicated_mode(attributes.mode);
        if !found.is_symlink() && replicated_mode(found.mode()) != mode {
            let mode = Mode::from_bits_truncate(mode);
            has_all &= is_permitted(fchmodat(AT_FDCWD, &path, mode, FchmodatFlags::FollowSymlink))?;
        }
        if Fingerprint::of(&found).modified != attributes.modified {
            let time = attributes.modified;
            let time = TimeSpec::new(time.div_euclid(NANOS_PER_SECOND), time.rem_euclid(NANOS_PER_SECOND));
            // That path leads to a link itself.
            let set = utimensat(AT_FDCWD, &path, &TimeSpec::UTIME_OMIT, &time, UtimensatFlags::FollowSymlink);
            // A volume's top directory may be root's.
            has_all &= is_permitted(set)? || found.is_dir();
        }
        Ok(has_all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_is_matched_by_name_or_else_by_number() {
        let mut users = AccountTable { own: 7, ..Accounts::new().users };
        assert_eq!([7, 0, 61_234].map(|id| users.describe(id).unwrap()), ["", "root:0", ":61234"]);
        assert_eq!(["", "root:5", "unknown-user:5", ":6"].map(|it| users.resolve(it).unwrap()), [7, 0, 5, 6]);
    }
}
