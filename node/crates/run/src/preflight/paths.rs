//! Checks the paths of `--db`, `--dir` and `--files`. Neither they nor the node's directory need exist yet.

use super::{Mistakes, refuse_or_warn};
use crate::config::RunConfig;
use crate::databases::directory::directory_name;
use crate::databases::source::NOT_A_DATABASE;
use crate::process::address;
use crate::system::access::{is_denied, user_name};
use anyhow::{Context as _, bail, ensure};
use nix::unistd::geteuid;
use quire_node_local::ignore::Ignored;
use quire_node_local::paths::{AppPath, MAX_LINKS, follow, is_own_file, name_of};
use quire_node_local::procfs;
use quire_node_proxy::listener;
use quire_node_util::escape::quoted;
use quire_node_util::files::{beside, exists, may_exist, stat};
use quire_node_util::header::has_sqlite_header;
use quire_node_util::name;
use rustix::fs::{Access, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub(super) fn check(args: &RunConfig, data_dir: &Path, mistakes: &mut Mistakes) {
    let mut names = BTreeMap::new();
    for file in &args.db {
        let checked = check_database(args, file, data_dir, &mut names);
        mistakes.check(checked.with_context(|| format!("--db {}", file.display())));
    }
    if let Some(root) = &args.dir {
        mistakes.check(check_dir(args, root, data_dir).with_context(|| format!("--dir {}", root.display())));
    }
    for (position, root) in args.files.iter().enumerate() {
        mistakes
            .check(check_directory(root, data_dir).with_context(|| format!("--files {}", root.display())));
        // Its owner can change its mode.
        if root.metadata().is_ok_and(|found| found.is_dir() && found.uid() != geteuid().as_raw())
            && is_denied(root, Access::WRITE_OK)
        {
            // A standby can restore neither another owner nor another group.
            let (real, user) = (quoted(&resolve(root).to_string_lossy()).to_string(), user_name());
            let problem = format!("--files {}: {user} may not create files there", root.display());
            refuse_or_warn(args, format!("{problem}. Run as root: chown -R {user}: {real}"), mistakes);
        }
        for earlier in &args.files[..position] {
            mistakes.check(check_separate(earlier, root));
        }
    }
}

/// Checks that no process outside `except` uses a file that is to be imported.
pub(super) fn check_unused(args: &RunConfig, except: &[u32], mistakes: &mut Mistakes) {
    let mut imports = false;
    let entries = entries_of_dir(args);
    // Once a directory has links, a further database in it may be an upload, which isn't imported.
    let is_imported = entries.iter().any(|entry| entry.is_symlink());
    for file in args.db.iter().chain(entries.iter().filter(|_| !is_imported)) {
        let Ok(AppPath::Ordinary(real)) = follow(file) else { continue };
        if !has_sqlite_header(&real) {
            continue;
        }
        imports = true;
        if let Ok(found) = real.metadata()
            && let Some(user) = procfs::users(&found, None).iter().find(|user| !except.contains(&user.pid))
        {
            mistakes.add(format!("{}: {user} has it open; stop that first", file.display()));
        }
    }
    // Many servers have their database open only during a request.
    if imports && let Some(Some(rival)) = mistakes.check(find_rival(args)) {
        let unless = "If it is a web server in front of the app, give --health a page that needs the app";
        refuse_or_warn(args, format!("{rival}. {}. {unless}", listener::REMEDY), mistakes);
    }
}

fn find_rival(args: &RunConfig) -> anyhow::Result<Option<String>> {
    // Dropping the runtime joins its threads.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(address::find_rival(args, &args.app_addresses(), false)))
}

/// `names` has the databases that earlier paths will be linked to.
fn check_database(
    args: &RunConfig,
    file: &Path,
    data_dir: &Path,
    names: &mut BTreeMap<String, PathBuf>,
) -> anyhow::Result<()> {
    let real = resolve(file);
    if real.parent() == Some(&resolve(&data_dir.join("db"))) {
        return Ok(());
    }
    let absolute = std::path::absolute(file)?;
    let parent = absolute.parent().context("this is a directory; name the database's file")?;
    let is_in_directory = stat(parent)?.is_some_and(|found| found.is_dir());
    if is_in_directory {
        match follow(file).context("can't follow this path; correct it, or remove its link")? {
            AppPath::Ordinary(file) => check_importable(&file)?,
            AppPath::Interrupted { .. } => return Ok(()),
            AppPath::Replicated { database, .. } => bail!(other_node(&database)),
        }
    } else {
        check_creatable(parent)?;
    }
    if let Some(name) = &args.name {
        return name::check(name).context("--name");
    }
    match names.insert(name_of(&real)?, real.clone()) {
        Some(other) if other != real => {
            bail!(
                "its database's name is already used by {}. Rename one of them, or use --dir",
                other.display()
            )
        }
        _ => Ok(()),
    }
}

fn check_importable(file: &Path) -> anyhow::Result<()> {
    if let Some(found) = stat(file)? {
        ensure!(!found.is_dir(), "this is a directory; name the database's file, or use --dir");
        // SQLite takes a file of one byte for an empty one.
        if found.len() > 1 {
            // Its owner may keep it read-only. Another user would import it without a lock.
            if found.uid() == geteuid().as_raw() {
                check_permission(file, Access::READ_OK, "read")?;
            } else {
                check_permission(file, Access::READ_OK | Access::WRITE_OK, "write")?;
            }
            let may_roll_back = may_exist(&beside(file, "-journal"));
            ensure!(may_roll_back || has_sqlite_header(file), NOT_A_DATABASE);
        }
    }
    check_permission(file.parent().unwrap_or(file), Access::WRITE_OK, "create a link in")
}

fn other_node(database: &Path) -> String {
    format!(
        "it links to {}, a database of another node: use --data-dir {}, or make it a file with that node's `quire run --eject`",
        database.display(),
        database.ancestors().nth(2).unwrap_or(database).display()
    )
}

fn check_dir(args: &RunConfig, root: &Path, data_dir: &Path) -> anyhow::Result<()> {
    check_directory(root, data_dir)?;
    directory_name(&resolve(root), args)?;
    let own = resolve(&data_dir.join("db"));
    for entry in entries_of_dir(args).iter().filter(|entry| entry.is_symlink()) {
        if let Ok(AppPath::Replicated { link: Some(link), database }) = follow(entry)
            && link == *entry
            && !database.starts_with(&own)
        {
            bail!("{}: {}", entry.display(), other_node(&database));
        }
    }
    Ok(())
}

/// What is directly in `--dir`, and not ignored. Other checks report a directory or a pattern that is unusable.
fn entries_of_dir(args: &RunConfig) -> Vec<PathBuf> {
    let Some(root) = args.dir.as_deref().map(resolve) else { return Vec::new() };
    let (Ok(entries), Ok(ignored)) = (root.read_dir(), Ignored::new(&args.ignore)) else { return Vec::new() };
    let paths = entries.flatten().map(|entry| entry.path());
    paths.filter(|path| !ignored.matches(&root, path) && !is_own_file(path)).collect()
}

fn check_directory(root: &Path, data_dir: &Path) -> anyhow::Result<()> {
    let is_inside = resolve(root).starts_with(resolve(data_dir));
    ensure!(!is_inside, "it is inside the node's data directory; name the app's directory");
    let root = std::path::absolute(root)?;
    match stat(&root)? {
        Some(found) if found.is_dir() => check_permission(&root, Access::READ_OK | Access::EXEC_OK, "read"),
        _ => check_creatable(&root),
    }
}

/// Checks two directories of `--files`.
fn check_separate(one: &Path, other: &Path) -> anyhow::Result<()> {
    let (real, other_real) = (resolve(one), resolve(other));
    let both = format!("--files {} and {}", real.display(), other_real.display());
    ensure!(
        one.file_name() != other.file_name(),
        "{both} have the same name; give one through a link of another name"
    );
    ensure!(
        !contains(&real, &other_real) && !contains(&other_real, &real),
        "{both} overlap; give only the outer one"
    );
    Ok(())
}

/// Whether `inner` is at or below `outer`, with no mount between them.
fn contains(outer: &Path, inner: &Path) -> bool {
    let Ok(name) = inner.strip_prefix(outer) else { return false };
    let Ok(outer) = File::open(outer) else { return true };
    let opened = openat2(outer, name, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_XDEV);
    opened.err() != Some(Errno::XDEV)
}

/// Checks that this user can create a directory, whose path is absolute.
fn check_creatable(directory: &Path) -> anyhow::Result<()> {
    for path in directory.ancestors() {
        if exists(path)? {
            ensure!(
                path.is_dir(),
                "{} is not a directory; move it away, or name another path",
                path.display()
            );
            let (shown, user) = (quoted(&directory.to_string_lossy()), user_name());
            ensure!(
                !is_denied(path, Access::WRITE_OK),
                "its directory is missing, and {user} may not create it. Run as root: install -d -o {user} {shown}"
            );
            break;
        }
        // Its target may be on a volume that isn't mounted.
        if let Ok(target) = path.read_link() {
            bail!("{} links to {}, which is missing. Create or mount that", path.display(), target.display());
        }
    }
    Ok(())
}

fn check_permission(path: &Path, needs: Access, verb: &str) -> anyhow::Result<()> {
    let (shown, user) = (quoted(&path.to_string_lossy()), user_name());
    ensure!(
        !is_denied(path, needs),
        "{user} may not {verb} {shown}. Unless it is on a read-only mount, run the app as its owner, or: chown {user} {shown}"
    );
    Ok(())
}

/// The absolute path with all links resolved, as far as it exists and can be read.
pub(crate) fn resolve(path: &Path) -> PathBuf {
    let mut path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for _ in 0..MAX_LINKS {
        let known =
            path.ancestors().find_map(|it| Some((it.canonicalize().ok()?, path.strip_prefix(it).ok()?)));
        let Some((real, rest)) = known else { break };
        let mut rest = rest.components();
        let Some(next) = rest.next() else { return real };
        match real.join(next).read_link() {
            Ok(target) => path = real.join(target).components().chain(rest).collect(),
            Err(_) => return real.join(next).components().chain(rest).collect(),
        }
    }
    path
}
