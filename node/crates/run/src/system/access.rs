//! What this process may do with a path.

use nix::unistd::{Uid, User, geteuid};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;
use std::path::Path;

/// Counts this process's capabilities. Another error may only mean that a sandbox forbids the call.
pub(crate) fn is_denied(path: &Path, needs: Access) -> bool {
    matches!(accessat(CWD, path, needs, AtFlags::EACCESS), Err(Errno::ACCESS | Errno::ROFS))
}

/// This process's user.
pub(crate) fn user_name() -> String {
    name_of(geteuid())
}

pub(crate) fn name_of(user: Uid) -> String {
    User::from_uid(user).ok().flatten().map_or_else(|| user.to_string(), |user| user.name)
}
