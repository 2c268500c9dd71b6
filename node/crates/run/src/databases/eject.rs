//! Replaces the link at an app's path with an ordinary file. It succeeds only if the path then has the database's
//! current content, whoever has written the file, or if an earlier eject has written that content to the same file.
//!
//! A lease would only delay a writer, whose commit would then miss the file. So the eject fails if it finds one.

use super::POLL_INTERVAL;
use super::import::{EJECTED_ATTRIBUTE, check_import_not_lost, keep_original, move_to_link, roll_back};
use super::source::{are_same, check_unused, has_content, journal, set_journal};
use anyhow::{Context as _, bail, ensure};
use quire_node_engine::db::storage::creation;
use quire_node_engine::db::storage::side_file::side_path;
use quire_node_load::Stop;
use quire_node_local::databases::Databases;
use quire_node_local::paths::{AppPath, EJECT_SUFFIX, EJECTED_INFIX, follow, name_of, recorded_names};
use quire_node_local::{inode, note};
use quire_node_util::escape::quoted;
use quire_node_util::files::{beside, exists};
use quire_node_util::header::has_sqlite_header;
use quire_node_util::name::FILES_SUFFIX;
use quire_node_util::user_files::{self, ORIGINAL_SUFFIX};
use quire_vfs::shim::reads::ReadLevel;
use rusqlite::backup::Backup;
use rusqlite::{Connection, OpenFlags};
use rustix::fs::{XattrFlags, fsetxattr};
use std::os::unix::fs::{MetadataExt, fchown, symlink};
use std::path::{Path, PathBuf};

/// SQLite's error code if the node can't currently guarantee a read's consistency level (`SQLITE_IOERR_SHMLOCK`).
const READ_UNCONFIRMED: i32 = 5130;

/// How to eject.
#[derive(Clone, Copy)]
pub(crate) struct Eject<'a> {
    /// The database's name, if the user has given it.
    pub name: Option<&'a str>,
    /// Whether to use this node's replica, however old.
    pub is_local: bool,
    /// Whether a catalog of this cluster lists the link.
    pub is_listed: bool,
    pub stop: &'a Stop,
}

/// Warns that an eject leaves replicated files as they are: a stopped standby has old ones.
pub(crate) fn warn_of_files(databases: &Databases) -> std::io::Result<()> {
    for entry in databases.directory().read_dir()? {
        let name = entry?.file_name();
        if let Some(app) = name.to_str().and_then(|name| name.strip_suffix(".db")?.strip_suffix(FILES_SUFFIX))
        {
            note!(
                "warning: the files of {app} are current only on the machine that ran it last; on another, get them \
                 with `quire db extract DIR --app {app} --at now --output NEW`"
            );
        }
    }
    Ok(())
}

/// Opens a database for a linearizable read, waiting until a majority of nodes is up, unless the replica will do.
fn open_current(
    databases: &Databases,
    database: &Path,
    Eject { is_local, stop, .. }: Eject<'_>,
) -> anyhow::Result<Connection> {
    if is_local {
        return databases.open(database, None, ReadLevel::Local);
    }
    let mut is_reported = false;
    loop {
        let found = databases.open(database, None, ReadLevel::Linearizable)?;
        match has_content(&found) {
            Ok(_) => return Ok(found),
            Err(error) if error.sqlite_extended_error_code() == Some(READ_UNCONFIRMED) => {
                if !std::mem::replace(&mut is_reported, true) {
                    note!("{}", super::no_majority_to_eject());
                }
            }
            Err(error) => return Err(error.into()),
        }
        if let Some(why) = stop.reason() {
            bail!("{}; {why}", super::NO_MAJORITY);
        }
    }
}

/// Whether a path is an ordinary file with the content of a database, as after `--eject`.
pub(super) fn is_copy(
    databases: &Databases,
    file: &Path,
    name: &str,
    how: Eject<'_>,
) -> anyhow::Result<bool> {
    // SQLite would delete a WAL beside an empty file.
    if !has_sqlite_header(file) {
        return Ok(false);
    }
    let database = open_current(databases, &databases.path(name), how)?;
    Ok(are_same(&Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?, &database))
}

/// The link which records that a state of a database was ejected to a file. The file's inode and time of creation tell
/// it from another at its path.
fn eject_record(databases: &Databases, name: &str, checksum: &str, file: &Path) -> std::io::Result<PathBuf> {
    let file = inode::identity(&file.metadata()?, '-');
    Ok(databases.directory().join(format!(".{name}{EJECTED_INFIX}{checksum}-{file}")))
}

/// Fails if an ordinary file may lack commits of a database that it was, or would be, linked to.
fn check_current(databases: &Databases, file: &Path, how: Eject<'_>) -> anyhow::Result<()> {
    let mut names = match how.name {
        Some(name) => vec![name.to_owned()],
        None => recorded_names(databases.directory(), file)?,
    };
    if names.is_empty() {
        names.extend(name_of(file));
    }
    for name in names {
        let database = databases.path(&name);
        if !databases.exists_in_cluster(&database)? {
            continue;
        }
        let current = open_current(databases, &database, how)?;
        ensure!(
            !has_content(&current)?
                || has_sqlite_header(file)
                    && eject_record(databases, &name, &checksum(&current)?, file)?.is_symlink()
                || is_copy(databases, file, &name, how)?,
            "this is an ordinary file, and differs from the cluster's database {name}. If the app has used the file \
             since an eject, keep it. To compare them, get the database with: quire backup {} --db {name}",
            quoted(&format!("{}.cluster", file.display()))
        );
    }
    Ok(())
}

/// Replaces the link at an app's path with an ordinary file that has the database's content.
pub(crate) fn eject_file(databases: &Databases, file: &Path, how: Eject<'_>) -> anyhow::Result<()> {
    let (link, database) = match follow(file)? {
        AppPath::Ordinary(file) if !exists(&file)? => {
            bail!("there is no such link; to write a database to this path, use quire backup")
        }
        AppPath::Ordinary(file) => {
            check_current(databases, &file, how)?;
            note!("{} is not a replicated database; nothing to eject", file.display());
            return Ok(());
        }
        AppPath::Interrupted { link, name } => {
            roll_back(&link)?;
            return check_current(databases, &link, Eject { name: Some(&name), ..how });
        }
        AppPath::Replicated { link: Some(link), database } => (link, database),
        AppPath::Replicated { .. } => {
            bail!("this is the replicated database itself; copy it with quire backup")
        }
    };
    databases.check_same_node(&database)?;
    keep_original(&link)?;
    if !databases.exists_in_cluster(&database)? {
        return eject_missing(databases, &link, &database, how);
    }
    let from = open_current(databases, &database, how)?;
    check_import_not_lost(&link, Some(&from))?;
    let read_index = || from.pragma_query_value(None, "quire_index", |row| row.get::<_, String>(0));
    let (index, checksum) = (read_index()?, checksum(&from)?);
    // In this order: a writer either still has the database open, or has committed already.
    let check_unchanged = || {
        check_unused(&database.metadata()?, Some(&databases.lock_file().metadata()?))?;
        // A read waits for the newest commits.
        has_content(&from)?;
        ensure!(
            read_index()? == index,
            "the database was written during the eject; stop its apps on all machines"
        );
        Ok(())
    };
    check_unchanged()?;
    let (new, original_path) = (beside(&link, EJECT_SUFFIX), beside(&link, ORIGINAL_SUFFIX));
    export_to_file(&from, &new, &link).with_context(|| format!("can't write {}", new.display()))?;
    check_unchanged().inspect_err(|_| drop(user_files::remove(&new)))?;
    user_files::install(&new, &link)?;
    // Only now can no app reach the database through the link.
    check_unchanged().context(
        "this is an ordinary file now, but may lack commits. Move it away, start and stop the app under \
         quire run, and eject again",
    )?;
    let name = database.file_stem().unwrap_or_default().to_string_lossy();
    // Without the record, another eject only compares the content.
    #[expect(clippy::disallowed_methods, reason = "Quire's own file")]
    let _ = eject_record(databases, &name, &checksum, &link).and_then(|record| symlink(&link, record));
    if exists(&original_path)? {
        user_files::remove_database(&original_path)?;
        note!("removed {}, the file as it was before its import", original_path.display());
    } else {
        note!("only the owner of {} may read it; chmod it if other users need it", link.display());
    }
    note!(
        "{} is an ordinary file with the content of {name} now. The cluster still has that database; \
         quire db drop {name} --force removes it",
        link.display()
    );
    Ok(())
}

/// Ejects a link to a database that the cluster doesn't have.
fn eject_missing(databases: &Databases, link: &Path, database: &Path, how: Eject<'_>) -> anyhow::Result<()> {
    let name = database.file_stem().unwrap_or_default().to_string_lossy().into_owned();
    if user_files::find(database)?.is_some_and(|found| found.len() > 0)
        && !side_path(database).try_exists()?
    {
        move_to_link(database, link)?;
        note!("{} was never replicated, and is an ordinary file now", link.display());
        return Ok(());
    }
    check_import_not_lost(link, None)?;
    // A guard proves little: each start puts one into a data directory that has replaced a lost one.
    ensure!(
        creation::is_guarded(database)
            && (how.is_listed || recorded_names(databases.directory(), link)?.contains(&name)),
        "the cluster has no database {name}: its data directory may be lost, or not mounted. If the database was \
         dropped or never created, remove this link"
    );
    user_files::remove(link)?;
    creation::remove_guard(database)?;
    note!("{} linked to a database that was never created, or was dropped; removed the link", link.display());
    Ok(())
}

fn checksum(database: &Connection) -> rusqlite::Result<String> {
    database.pragma_query_value(None, "quire_checksum", |row| row.get(0))
}

/// Writes the content of a database to a new file, with the permissions and the journal mode of the original. Without
/// an original, it is private, like the node's directory.
fn export_to_file(from: &Connection, file: &Path, link: &Path) -> anyhow::Result<()> {
    let original = &beside(link, ORIGINAL_SUFFIX);
    let new = user_files::create_temporary(file)?;
    let mut to = Connection::open(file)?;
    Backup::new(from, &mut to)?.run_to_completion(i32::MAX, POLL_INTERVAL, None)?;
    to.pragma_update(None, "journal_mode", "DELETE")?;
    drop(to);
    // Not all file systems have such attributes.
    let _ = fsetxattr(&new, EJECTED_ATTRIBUTE, &[], XattrFlags::empty());
    if exists(original)? {
        set_journal(file, &journal(&Connection::open(original)?)?)?;
    } else {
        // The app may be another user than root: the one that made the link, or else the owner of its directory.
        let mut owner = link.symlink_metadata()?;
        if owner.uid() == 0 {
            owner = link.with_file_name(".").metadata()?;
        }
        // Only root can give a file to another user.
        let _ = fchown(&new, Some(owner.uid()), Some(owner.gid()));
    }
    Ok(user_files::seal(&new, original)?)
}
