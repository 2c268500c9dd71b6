//! Checks that the members of `--socket-group` can reach the node's directory.

use super::Mistakes;
use super::paths::resolve;
use crate::system::extension::make_readable;
use anyhow::Context as _;
use nix::unistd::{Group, geteuid};
use quire_node_engine::config::Config;
use quire_node_engine::node::access::AccessError;
use quire_node_local::note;
use quire_node_util::files::may_exist;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// A member only gets a warning: its app may not need the group, and its cluster needs its vote.
pub(super) fn check_group(config: &Config, is_member: bool, mistakes: &mut Mistakes) {
    let Some(name) = &config.socket_group else { return };
    let Some(group) = mistakes.check(find_group(name)) else { return };
    // Only root's app can switch to another user.
    if !geteuid().is_root() || group.gid.as_raw() == 0 {
        return;
    }
    let data_dir = resolve(&config.data_dir);
    let Some(closed) = data_dir.ancestors().skip(1).filter(|it| admits_only_root(it)).last() else { return };
    let (closed, data_dir) = (closed.display(), data_dir.display());
    let problem =
        format!("--socket-group {name}: that group can't enter {closed}, and so can't reach {data_dir}");
    if is_member {
        note!("warning: {problem}. Let it pass each directory on the way, with chmod o+x");
    } else {
        mistakes
            .add(format!("{problem}. Give a directory that it can reach, such as --data-dir /var/lib/quire"));
    }
}

/// Creates the directories above the node's, so that the group can pass them. The node would make them private.
pub(super) fn create_parents(config: &Config) -> anyhow::Result<()> {
    if config.socket_group.is_none() {
        return Ok(());
    }
    let data_dir = std::path::absolute(&config.data_dir)?;
    let missing = Vec::from_iter(data_dir.ancestors().skip(1).take_while(|path| !may_exist(path)));
    for directory in missing.into_iter().rev() {
        make_readable(directory)
            .with_context(|| format!("--data-dir: can't create {}", directory.display()))?;
    }
    Ok(())
}

fn find_group(name: &str) -> anyhow::Result<Group> {
    Ok(Group::from_name(name)?.ok_or_else(|| AccessError::Group(name.to_owned()))?)
}

fn admits_only_root(directory: &Path) -> bool {
    let Ok(found) = directory.metadata() else { return false };
    let has_acl = rustix::fs::getxattr(directory, "system.posix_acl_access", &mut [0_u8; 0][..]).is_ok();
    let admits_group = found.mode() & 0o010 != 0 && (found.gid() != 0 || has_acl);
    let admits_others = found.mode() & 0o001 != 0;
    found.uid() == 0 && !admits_group && !admits_others
}
