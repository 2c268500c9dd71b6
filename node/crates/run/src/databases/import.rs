//! Imports an app's database file as a replicated database, and undoes that.
//!
//! | step of an import | `FILE` is then | the app's content is in |
//! |---|---|---|
//! | | an ordinary file | `FILE` |
//! | 1 | unchanged | `FILE`, which has a hard link: `FILE.quire-import` |
//! | 2 | a link to `FILE.quire-import/NAME`, which no app can open (`ENOTDIR`) | `FILE.quire-import` |
//! | 3 | unchanged | `FILE.quire-import`, and the replicated database |
//! | 4 | a link to `DIR/db/NAME.db` | unchanged |
//! | 5 | unchanged | the replicated database, and `FILE.before-quire` until `--eject` |
//!
//! Each step is one directory change or one transaction, so a kill between two steps loses nothing. If the next start
//! finds an import that stopped before step 4, it rolls the import back and retries; the database may then already have
//! the file's content. Step 2 precedes the copy so that no app can open the old file any more, and the import can
//! detect apps that still have it open.
//!
//! SQLite names the WAL and the journal after a link's target. So an app that opens `FILE` uses the replicated
//! database's WAL.
//!
//! Many apps create their tables only if `FILE` is missing, and treat an empty database as corrupt. So if the database
//! doesn't exist yet, the link dangles, or its target is empty, until the app first uses it. Until then, a guard
//! ([`creation::guard`]) keeps a SQLite without the extension from using an ordinary file there. If a program copies a
//! database file there, the next start imports that file.
//!
//! A new database still differs from an ordinary file. `O_EXCL` fails on the link unless the app is supervised. The
//! size is 0 only until the first statement, even a read. A supervised app that opens the empty file read-only gets
//! I/O errors until another connection has run a statement.

use super::advice::{conflict, shell_word};
use super::source::{ImportSource, are_same, check_unused, has_content, page_size, set_journal};
use super::{ImportConflict, POLL_INTERVAL};
use anyhow::{Context as _, bail};
use quire_node_engine::db::sql;
use quire_node_engine::db::storage::creation;
use quire_node_engine::db::storage::side_file::side_path;
use quire_node_load::{LoadError, Overwrite, Stop};
use quire_node_local::databases::Databases;
use quire_node_local::faults::Remediable;
use quire_node_local::note;
use quire_node_local::paths::{AppPath, IMPORT_SUFFIX, LinkTarget, follow, name_of};
use quire_node_util::files::{beside, exists, stat};
use quire_node_util::name;
use quire_node_util::user_files::{self, LINK_SUFFIX, ORIGINAL_SUFFIX};
use quire_vfs::format::PageSize;
use quire_vfs::gate::client::ClientError;
use quire_vfs::gate::proto::Cause;
use quire_vfs::shim::reads::ReadLevel;
use quire_vfs::shim::vfs::{OpenRequest, reserve};
use rusqlite::Connection;
use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long an import waits for the checkpoint that puts its content into the database file.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// The extended attribute of a file that `--eject` has written. Unlike a record, it outlasts the node's directory.
pub(super) const EJECTED_ATTRIBUTE: &str = "user.quire.ejected";

/// Waits while the node replicates offline changes to a database file, which takes as long as a transaction of that
/// size.
fn await_offline_changes(databases: &Databases, database: &Path, stop: &Stop) -> anyhow::Result<()> {
    let mut is_reported = false;
    while let Err(ClientError::Refused(refusal)) = databases.gate(database, true)
        && refusal.cause == Cause::Comparing
    {
        if let Some(why) = stop.reason() {
            bail!("{refusal}; stopped waiting: {why}");
        }
        if !std::mem::replace(&mut is_reported, true) {
            note!(
                "{} was changed while no node ran; the app starts once all nodes have the change",
                database.display()
            );
        }
    }
    Ok(())
}

/// Warns if `file` links to a database other than `name`. Without `name`, warns if another file links to the same
/// database: once, unless that file is unreadable, which earlier versions have overlooked.
fn warn_if_shared(
    databases: &Databases,
    file: &Path,
    database: &Path,
    name: Option<&str>,
    app: Option<&str>,
) -> std::io::Result<()> {
    let Some(found) = database.file_stem().and_then(OsStr::to_str) else { return Ok(()) };
    let target = LinkTarget { directory: databases.directory(), name: found, file, app };
    let (is_new, shown) = (target.record(), file.display());
    match name {
        Some(name) if name != found => note!(
            "{shown} links to the database {found}, not to {name}. To use {name}, remove this link first"
        ),
        Some(_) => {}
        None => {
            if let Some(other) = target.other_linked_path()?
                && (is_new || other.unverified.is_some())
                && !target.is_in_other_release(&other.path)
            {
                target.warn_of(&other);
            }
        }
    }
    Ok(())
}

/// Links an app's path to a replicated database with the file's content, unless it is linked already.
/// `app` is the app's name, if a flag gives it. `has_extension` means that the app can create the database itself.
pub(crate) fn adopt(
    databases: &Databases,
    file: &Path,
    name: Option<&str>,
    app: Option<&str>,
    has_extension: bool,
    stop: &Stop,
) -> anyhow::Result<()> {
    let (file, previous_name) = match follow(file)? {
        AppPath::Ordinary(file) => (file, None),
        AppPath::Interrupted { link, name } => {
            roll_back(&link)?;
            (link, Some(name))
        }
        AppPath::Replicated { link, database } => {
            let Some(link) = link else { return databases.check_same_node(&database) };
            resume(databases, &link, &database, stop)?;
            // Stat the file before asking the node: if another app creates the database in between, the node knows
            // of it.
            let found = stat(&database)?;
            let is_in_cluster = databases.exists_in_cluster(&database)?;
            // For a missing database, a record tells `--eject` that the link was made in this data directory.
            if is_in_cluster {
                warn_if_shared(databases, &link, &database, name, app)?;
            }
            let is_new = has_extension && !is_in_cluster && !exists(&side_path(&database))?;
            match found {
                Some(found) if is_new && found.len() > 0 => {
                    move_to_link(&database, &link)?;
                    (link, Some(name_of(&database)?))
                }
                _ if is_new => {
                    check_import_not_lost(&link, None)?;
                    return guard(databases, &database);
                }
                _ => {
                    let found = databases.open_or_create(&database, PageSize::DEFAULT)?;
                    return check_import_not_lost(&link, Some(&found));
                }
            }
        }
    };
    let may_share = name.is_some();
    let name = name.map(str::to_owned).or(previous_name).map_or_else(|| name_of(&file), Ok)?;
    name::check(&name)?;
    let target = LinkTarget { directory: databases.directory(), name: &name, file: &file, app };
    if !may_share {
        target.check_not_shared()?;
    }
    let shown = file.display();
    match stat(&file)? {
        Some(found) if found.is_dir() => bail!("this is a directory"),
        // A missing file counts as an empty database.
        Some(found) if found.len() > 0 => {
            ImportSource::with(&file, |source| import(databases, source, target, may_share, stop))?;
            let original_path = beside(&file, ORIGINAL_SUFFIX);
            let original_path = original_path.display();
            note!("imported {shown} as \"{name}\". Original kept as {original_path}.");
        }
        found => {
            let database = target.database();
            // An empty file stays empty.
            let app_creates_it = has_extension
                && !databases.exists_in_cluster(&database)?
                && (found.is_none() || reserve(&OpenRequest::of(&database))?);
            let found = (!app_creates_it)
                .then(|| databases.open_or_create(&database, PageSize::DEFAULT))
                .transpose()?;
            check_import_not_lost(&file, found.as_ref())?;
            let has_content = found.map_or(Ok(false), |found| has_content(&found))?;
            if app_creates_it {
                guard(databases, &database)?;
            }
            let reservation = target.reserve(may_share)?;
            user_files::clear_journals(&file)?;
            link(&database, &file)?;
            drop(reservation);
            if app_creates_it {
                note!("{shown} links to the database {name}, which the app creates when it opens that file");
            } else if !has_content {
                note!("{shown} links to the new database {name}");
            } else {
                note!("{shown} links to the cluster's database {name}");
            }
        }
    }
    Ok(())
}

/// Prepares the database of an existing link for the app, and returns its name.
pub(crate) fn resume(
    databases: &Databases,
    link: &Path,
    database: &Path,
    stop: &Stop,
) -> anyhow::Result<String> {
    databases.check_same_node(database)?;
    keep_original(link)?;
    await_offline_changes(databases, database, stop)?;
    Ok(database.file_stem().unwrap_or_default().to_string_lossy().into_owned())
}

/// Guards the path of a database that the app will create.
pub(crate) fn guard(databases: &Databases, database: &Path) -> anyhow::Result<()> {
    creation::guard(database).with_context(|| database.display().to_string())?;
    // The node may have begun to create the database for another app.
    if databases.exists_in_cluster(database)? {
        creation::remove_guard(database)?;
    }
    Ok(())
}

/// Copies a file's content into a database, unless the database has that content already. The file stays in place.
pub(crate) fn copy_into(
    databases: &Databases,
    source: &mut ImportSource,
    file: &Path,
    name: &str,
    stop: &Stop,
) -> anyhow::Result<()> {
    let empty = open_import_target(databases, source, file, name, stop)?;
    empty.map_or(Ok(()), |empty| copy(databases, source, &empty, &databases.path(name), stop))
}

/// Replaces an imported file with a link to its database.
pub(crate) fn replace(
    databases: &Databases,
    source: &ImportSource,
    file: &Path,
    name: &str,
    keeps_original: bool,
) -> anyhow::Result<()> {
    check_unused(&source.file, None)?;
    if keeps_original {
        user_files::hard_link(file, &beside(file, IMPORT_SUFFIX))?;
    }
    link(&databases.path(name), file)?;
    if keeps_original { keep_original(file) } else { Ok(()) }
}

/// Opens the database that a file is to be imported into. Returns `None` if the database has the file's content
/// already.
fn open_import_target(
    databases: &Databases,
    source: &mut ImportSource,
    file: &Path,
    name: &str,
    stop: &Stop,
) -> anyhow::Result<Option<Connection>> {
    if rustix::fs::getxattr(file, EJECTED_ATTRIBUTE, &mut [0_u8; 0][..]).is_ok() {
        note!(
            "warning: {} was ejected, and this command imports it again. Programs without Quire then can't write it. If \
             you have left Quire, remove `quire run` from this job or service, and repeat the --eject",
            file.display()
        );
    }
    quire_node_load::check_pages(&mut source.reader, stop)?;
    let found = databases.open_or_create(&databases.path(name), source.page_size)?;
    if !has_content(&found)? {
        quire_node_load::check_space_to_copy(databases.directory(), source.file.len())?;
        return Ok(Some(found));
    }
    if !are_same(&source.reader, &found) {
        bail!(conflict(file, &databases.path(name)));
    }
    Ok(None)
}

/// Runs steps 1 to 5. A failure before step 4 is rolled back.
fn import(
    databases: &Databases,
    source: &mut ImportSource,
    target: LinkTarget<'_>,
    may_share: bool,
    stop: &Stop,
) -> anyhow::Result<()> {
    let (file, name, database) = (target.file, target.name, &target.database());
    let importing = beside(file, IMPORT_SUFFIX);
    let empty = open_import_target(databases, source, file, name, stop)?;
    let reservation = target.reserve(may_share)?;
    user_files::hard_link(file, &importing)
        .with_context(|| format!("can't create {}", importing.display()))?;
    let dangling = Path::new(importing.file_name().unwrap_or_default()).join(name);
    let moved = link(&dangling, file).and_then(|()| {
        drop(reservation);
        check_unused(&source.file, None)?;
        if let Some(empty) = &empty {
            copy(databases, source, empty, database, stop)?;
        }
        link(database, file)
    });
    moved.or_else(|why| roll_back(file).and(Err(why)))?;
    keep_original(file)
}

fn copy(
    databases: &Databases,
    source: &ImportSource,
    found: &Connection,
    database: &Path,
    stop: &Stop,
) -> anyhow::Result<()> {
    let writer = || anyhow::Ok(sql::writer(database, Box::new(databases.gate(database, false)?))?);
    let size = page_size(found)?;
    // An app on another machine may be writing to the database.
    let overwrite = Overwrite::IfEmpty;
    let copied = if size == source.page_size {
        quire_node_load::copy(&source.reader, writer()?, overwrite, stop)
    } else {
        // The database already existed, empty, with a different page size.
        let staging = tempfile::Builder::new()
            .prefix(".quire-")
            .tempdir_in(databases.directory().join("../staging"))?;
        let converted = staging.path().join("converted");
        quire_node_load::convert(&source.reader, size, &converted, stop)?;
        quire_node_load::copy(&Connection::open(&converted)?, writer()?, overwrite, stop)
    };
    match copied {
        Err(LoadError::Unknown(why)) => {
            let found = databases.open(database, None, ReadLevel::Linearizable)?;
            if !are_same(&source.reader, &found) {
                bail!(LoadError::Unknown(why));
            }
        }
        Err(LoadError::NotEmpty(_)) => {
            // Another machine may have imported a copy of the same file.
            if !are_same(&source.reader, &databases.open(database, None, ReadLevel::Linearizable)?) {
                bail!(ImportConflict(Remediable {
                    problem: "another app has just written to the database; nothing was imported".into(),
                    remedy: "Start the command again to compare the two".into()
                }))
            }
        }
        copied => copied?,
    }
    if has_content(found)? {
        await_checkpoint(database, size)?;
    }
    Ok(())
}

/// Waits until the file of an imported database has more than its first page, as some programs check its size. After the first
/// timeout, later imports don't wait, as a directory may have thousands of databases.
fn await_checkpoint(database: &Path, page_size: PageSize) -> std::io::Result<()> {
    static HAS_TIMED_OUT: AtomicBool = AtomicBool::new(false);
    let began = Instant::now();
    while database.metadata()?.len() <= page_size.get().into() && !HAS_TIMED_OUT.load(Ordering::Relaxed) {
        std::thread::sleep(POLL_INTERVAL);
        HAS_TIMED_OUT.fetch_or(began.elapsed() >= CHECKPOINT_TIMEOUT, Ordering::Relaxed);
    }
    Ok(())
}

/// Atomically replaces a file with a link.
pub(super) fn link(target: &Path, file: &Path) -> anyhow::Result<()> {
    user_files::link(target, file)
        .with_context(|| format!("can't create a link to the database at {}", file.display()))
}

/// Replaces `link` with its target `created`: an ordinary file that a program has created in the node's directory.
pub(super) fn move_to_link(created: &Path, link: &Path) -> anyhow::Result<()> {
    creation::remove_guard(created)?;
    let source = ImportSource::open_locked(created)?;
    // Closing this releases the lock.
    let mut from = File::open(created)?;
    let path = beside(link, LINK_SUFFIX);
    let mut copy = || {
        let mut new = user_files::create_temporary(&path)?;
        std::io::copy(&mut from, &mut new)?;
        set_journal(&path, &source.journal)?;
        user_files::seal(&new, created)?;
        check_unused(&source.file, None)?;
        anyhow::Ok(user_files::install(&path, link)?)
    };
    copy().with_context(|| format!("can't copy {} here", created.display()))?;
    Ok(user_files::remove_database(created)?)
}

/// Completes an import, if one has got to step 4, by keeping the original beside the link. The original from an earlier
/// import gets a numeric suffix.
pub(super) fn keep_original(file: &Path) -> anyhow::Result<()> {
    let (importing, original) = (beside(file, IMPORT_SUFFIX), beside(file, ORIGINAL_SUFFIX));
    let keep = || {
        if user_files::find(&importing)?.is_none() {
            return Ok(());
        }
        if user_files::find(&original)?.is_some() {
            let earlier = user_files::set_aside(&original, &original)?;
            note!("renamed the original of an earlier import to {}", earlier.display());
        }
        user_files::rename_new(&importing, &original)?;
        user_files::sync_parent(file)
    };
    keep().with_context(|| original.display().to_string())
}

/// Rolls an import back: the app's file returns to its path.
pub(super) fn roll_back(file: &Path) -> anyhow::Result<()> {
    let importing = beside(file, IMPORT_SUFFIX);
    user_files::move_back(&importing, file)
        .with_context(|| format!("can't rename {} back to {}", importing.display(), file.display()))
}

/// Fails if the database is missing or new although a file was imported earlier: the imported data was lost with its
/// node, or dropped.
pub(super) fn check_import_not_lost(file: &Path, database: Option<&Connection>) -> anyhow::Result<()> {
    let original_path = beside(file, ORIGINAL_SUFFIX);
    // An import increments the schema version, even that of a file without tables.
    let is_new =
        "SELECT page_count <= 1 AND schema_version = 0 FROM pragma_page_count, pragma_schema_version";
    if exists(&original_path)?
        && database.map_or(Ok(true), |found| found.query_row(is_new, [], |row| row.get(0)))?
    {
        bail!(
            "the database is empty, but {} has the data of an earlier import. To import it again: `mv {} {}`",
            original_path.display(),
            shell_word(&original_path),
            shell_word(file)
        );
    }
    Ok(())
}
