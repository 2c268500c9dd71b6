//! Finds out who can use a file in effect. Its mode doesn't tell, as a directory above it or an ACL may say otherwise. So
//! root takes on each identity in question, and tries.

use anyhow::{Context as _, ensure};
use nix::unistd::{Gid, Group, Uid, User, getgrouplist, getgroups, setfsgid, setfsuid, setgroups};
use std::ffi::CString;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// An id that neither Debian nor systemd gives to any user or group.
const UNUSED_ID: u32 = 65533;
const NOT_ROOT: &str = "only root can check the rights of other users";

/// The owner, group and mode of a file. They go by name, as ids differ between machines.
#[derive(Debug, PartialEq)]
pub(super) struct FileAccess {
    pub owner: String,
    pub group: String,
    pub mode: u32,
}

impl FileAccess {
    pub(super) fn only_root() -> FileAccess {
        FileAccess { owner: "root".into(), group: "root".into(), mode: 0o600 }
    }

    /// What a copy in an open directory needs so that it gains no reader, and doesn't lose `user` as one.
    pub(super) fn in_effect(path: &Path, user: Option<&User>) -> anyhow::Result<FileAccess> {
        // A reader needn't follow the links, so only the directories of the real path protect it.
        let path = &path.canonicalize()?;
        let found = path.metadata()?;
        let mut access = FileAccess { mode: found.mode() & 0o600, ..FileAccess::only_root() };
        if let Some(owner) = User::from_uid(found.uid().into())?
            && user_can_read(&owner, path)?
        {
            access.owner = owner.name;
        }

        let is_public = all_can_read(path)?;
        if is_public {
            access.mode |= found.mode() & 0o006;
        }
        if let Some(group) = Group::from_gid(found.gid().into())?
            && group_can_read(group.gid, path)?
        {
            access.group = group.name;
            access.mode |= found.mode() & 0o060;
        }

        let Some(user) = user else { return Ok(access) };
        let has_group = access.mode & 0o040 != 0;
        let is_member = has_group && groups_of(user)?.contains(&found.gid().into());
        if is_public || is_member || access.owner == user.name || !user_can_read(user, path)? {
            return Ok(access);
        }
        match Group::from_gid(user.gid)? {
            Some(group) if !has_group && group_can_read(group.gid, path)? => {
                Ok(FileAccess { group: group.name, mode: access.mode | 0o040, ..access })
            }
            _ => Ok(FileAccess { owner: user.name.clone(), mode: access.mode & 0o060 | 0o400, ..access }),
        }
    }
}

/// A mode may give a group less than all others.
fn all_can_read(path: &Path) -> anyhow::Result<bool> {
    for part in path.ancestors() {
        if !group_can_read(part.metadata()?.gid().into(), path)? {
            return Ok(false);
        }
    }
    group_can_read(UNUSED_ID.into(), path)
}

fn group_can_read(group: Gid, path: &Path) -> anyhow::Result<bool> {
    can_read(UNUSED_ID.into(), &[group], path)
}

fn user_can_read(user: &User, path: &Path) -> anyhow::Result<bool> {
    can_read(user.uid, &groups_of(user)?, path)
}

fn groups_of(user: &User) -> anyhow::Result<Vec<Gid>> {
    Ok(getgrouplist(&CString::new(user.name.as_str())?, user.gid)?)
}

fn can_read(user: Uid, groups: &[Gid], path: &Path) -> anyhow::Result<bool> {
    is_permitted(user, groups, || File::open(path))
}

/// Whether a user can create files in a directory. `None` stands for a user who doesn't exist yet.
pub(super) fn can_create_in(user: Option<&User>, directory: &Path) -> anyhow::Result<bool> {
    let groups = user.map(groups_of).transpose()?.unwrap_or_default();
    is_permitted(user.map_or(UNUSED_ID.into(), |user| user.uid), &groups, || tempfile::tempfile_in(directory))
}

fn is_permitted(
    user: Uid,
    groups: &[Gid],
    open: impl FnOnce() -> std::io::Result<File>,
) -> anyhow::Result<bool> {
    let own_groups = getgroups()?;
    setgroups(groups).context(NOT_ROOT)?;
    let (own_group, own_user) = (setfsgid(UNUSED_ID.into()), setfsuid(user));
    let opened = open();
    // These calls report no errors, only the earlier ids.
    let used = (setfsuid(own_user), setfsgid(own_group));
    setgroups(&own_groups)?;
    ensure!(used == (user, UNUSED_ID.into()), NOT_ROOT);
    match opened {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(false),
        Err(error) => Err(error.into()),
    }
}
