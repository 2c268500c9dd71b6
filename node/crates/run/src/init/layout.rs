//! Tells which directories hold only the app's data. It only reads.
//!
//! A standby sets aside whatever differs in a directory of `files`. So such a directory must hold neither code, which each machine
//! gets by a deploy, nor the files of other programs. It must also be wide enough for the uploads of another month. So the app's
//! *own directory* around a file is the widest one without code that something marks as the app's:
//!
//! | the directory | example |
//! |---|---|
//! | holds a database | `/mnt/disk/shop` |
//! | has a database below it, and is in a place that gives each program one directory | `~/.local/share/shop`, `~/.shop`, `/var/lib/shop` |
//! | is named by the command | `tracd /srv/env` |
//! | is inside the working directory, or inside a database's directory that has code | `media`, `shop/uploads` |
//!
//! The working directory itself never counts, as it has the app's file, and perhaps an invitation.

use crate::preflight::resolve;
use quire_node_util::files::directory_from_env;
use quire_node_util::header::has_sqlite_header;
use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

/// Directories with one subdirectory for each program.
const PROGRAM_BASES: &str = "/var/lib /var/lib/private /var/opt /var/db /var/local /var/spool /usr/local/var";
const HOME_PROGRAM_BASES: &str = ".local/share .local/state .config";
const BASE_VARIABLES: [&str; 3] = ["XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME"];
/// Other directories that programs share, as they do all above them.
const SHARED_DIRECTORIES: &str = "/dev/shm /etc /home /media /mnt /opt /root /run /srv /tmp /usr/lib /usr/share /var/cache /var/log /var/tmp /var/www";
const HOME_SHARED_DIRECTORIES: &str = ".cache Desktop Documents Downloads";
/// Names that only a directory with code has in it.
const PROJECT_NAMES: &str = "package.json node_modules Gemfile pyproject.toml requirements.txt manage.py __init__.py pyvenv.cfg \
                             venv .venv composer.json index.php go.mod Cargo.toml pom.xml migrations migrate";
/// PHP is missing, as its apps keep their settings in such files.
const SOURCE_EXTENSIONS: &str = "py rb js mjs cjs ts pl R go rs java jar sh prisma";
/// Directories of a project that are deployed, although they may have no sources.
const ASSET_DIRECTORIES: &str = "public static assets wwwroot src";
/// Directories for data, in which a source file is an upload.
const DATA_DIRECTORIES: &str = "uploads upload media storage data files attachments keys secrets sessions";
/// How deep a program's directory has its database. Further down, it may be that of a container or a sandbox.
const MAX_DATABASE_DEPTH: usize = 2;
/// How many entries of one directory are inspected.
const MAX_ENTRIES: usize = 10_000;

/// Whether a list of words has this one.
pub(super) fn is_among(words: &str, word: Option<&std::ffi::OsStr>) -> bool {
    word.is_some_and(|word| words.split_whitespace().any(|listed| word == listed))
}

pub(super) fn is_source(file: &Path) -> bool {
    is_among(SOURCE_EXTENSIONS, file.extension()) || is_among(PROJECT_NAMES, file.file_name())
}

pub(super) fn is_named_for_data(directory: &Path) -> bool {
    is_among(DATA_DIRECTORIES, directory.file_name())
}

pub(super) fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// What a directory has directly in it, as far as this user can see.
pub(super) fn entries(directory: &Path) -> BTreeSet<PathBuf> {
    directory.read_dir().into_iter().flatten().flatten().take(MAX_ENTRIES).map(|entry| entry.path()).collect()
}

/// The strongest sign of code in a directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Code {
    None,
    Sources,
    Project,
}

/// All its paths are canonical. Those that it is asked about are absolute, and may lead through links.
pub(super) struct AppLayout {
    /// The working directory.
    pub top: PathBuf,
    home: Option<PathBuf>,
    program_bases: Vec<PathBuf>,
    shared: Vec<PathBuf>,
    /// The program and the scripts of the command, and the directories that it names.
    programs: Vec<PathBuf>,
    named: Vec<PathBuf>,
    code: RefCell<HashMap<PathBuf, Code>>,
}

impl AppLayout {
    /// That of an app which this process starts.
    pub(super) fn current(program: &Path, arguments: &[String]) -> std::io::Result<AppLayout> {
        let mut layout =
            AppLayout::new(std::env::current_dir()?, directory_from_env("HOME"), program, arguments);
        let bases = BASE_VARIABLES.into_iter().filter_map(directory_from_env);
        layout.program_bases.extend(bases.map(|base| resolve(&base)));
        layout.shared.push(resolve(&std::env::temp_dir()));
        Ok(layout)
    }

    pub(super) fn new(
        top: PathBuf,
        home: Option<PathBuf>,
        program: &Path,
        arguments: &[String],
    ) -> AppLayout {
        let list = |absolute: &str, in_home: &str| {
            let in_home = in_home.split_whitespace().filter_map(|name| Some(home.as_ref()?.join(name)));
            absolute.split_whitespace().map(PathBuf::from).chain(in_home).map(|path| resolve(&path)).collect()
        };
        let values = arguments.iter().filter_map(|word| word.rsplit('=').next());
        let paths = values.filter_map(|value| top.join(value).canonicalize().ok());
        let (named, mut programs): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_dir());
        programs.retain(|file| is_source(file));
        programs.push(resolve(&top.join(program)));
        AppLayout {
            program_bases: list(PROGRAM_BASES, HOME_PROGRAM_BASES),
            shared: list(SHARED_DIRECTORIES, HOME_SHARED_DIRECTORIES),
            home: home.as_deref().map(resolve),
            top,
            programs,
            named,
            code: RefCell::default(),
        }
    }

    /// A path as the app's file has it.
    pub(super) fn relative<'a>(&self, path: &'a Path) -> &'a Path {
        path.strip_prefix(&self.top).unwrap_or(path)
    }

    /// Whether programs share a directory by convention.
    pub(super) fn is_shared(&self, directory: &Path) -> bool {
        let real = resolve(directory);
        self.shared
            .iter()
            .chain(&self.program_bases)
            .chain(&self.home)
            .any(|shared| shared.starts_with(&real))
    }

    pub(super) fn is_home(&self, directory: &Path) -> bool {
        self.home == Some(resolve(directory))
    }

    /// Whether a directory is the one of some program, by its place.
    fn is_program_directory(&self, directory: &Path) -> bool {
        let is_base = |parent: &Path| {
            self.program_bases.contains(&resolve(parent)) || self.is_home(parent) && is_hidden(directory)
        };
        directory.parent().is_some_and(is_base)
    }

    fn code_in(&self, directory: &Path) -> Code {
        let inspect = || {
            let (real, entries) = (resolve(directory), entries(directory));
            if self.top.starts_with(&real)
                || self.programs.iter().any(|program| program.starts_with(&real))
                || entries.iter().any(|entry| is_among(PROJECT_NAMES, entry.file_name()))
                || directory.parent() == Some(&self.top) && is_among(ASSET_DIRECTORIES, directory.file_name())
            {
                return Code::Project;
            }
            let has_sources = entries.iter().any(|entry| is_source(entry) && entry.is_file());
            if has_sources && !is_named_for_data(directory) { Code::Sources } else { Code::None }
        };
        *self.code.borrow_mut().entry(directory.to_owned()).or_insert_with(inspect)
    }

    /// The directories from `directory` upwards that have neither code nor other programs' files; and the one above them.
    fn climb<'a>(&self, directory: &'a Path, has_uploads: bool) -> (Vec<&'a Path>, &'a Path) {
        let mut free = Vec::new();
        for above in directory.ancestors() {
            let tolerated = if has_uploads && above == directory { Code::Sources } else { Code::None };
            if self.is_shared(above) || self.code_in(above) > tolerated {
                return (free, above);
            }
            free.push(above);
        }
        (free, Path::new("/"))
    }

    fn widest_named<'a>(&self, free: &[&'a Path]) -> Option<&'a Path> {
        free.iter().copied().rfind(|directory| self.named.contains(&resolve(directory)))
    }

    /// The app's own directory around one of its `databases`.
    pub(super) fn around_database<'a>(
        &self,
        file: &'a Path,
        databases: &BTreeSet<PathBuf>,
    ) -> Option<&'a Path> {
        let (free, above) = self.climb(file.parent()?, false);
        let (nearest, widest) = (*free.first()?, *free.last()?);
        let is_programs = self.is_program_directory(widest) && free.len() <= MAX_DATABASE_DEPTH;
        if is_programs || above.starts_with(&self.top) && !self.is_shared(above) {
            return Some(widest);
        }
        self.widest_named(&free).or_else(|| (!has_foreign_database(nearest, databases)).then_some(nearest))
    }

    /// The app's own directory around a directory in which it has written. `searched` has the working directory, and those of
    /// the databases that have no own one.
    pub(super) fn around_writes<'a>(
        &self,
        directory: &'a Path,
        searched: &BTreeSet<PathBuf>,
    ) -> Option<&'a Path> {
        let (mut free, mut above) = self.climb(directory, true);
        if let Some(position) = free.iter().position(|it| searched.contains(*it)) {
            above = free[position];
            free.truncate(position);
        }
        let widest = *free.last()?;
        let is_inside = match self.is_shared(above) {
            // Any program may have changed its directory there meanwhile.
            true => searched.contains(above) && !self.is_program_directory(widest),
            false => searched.iter().any(|top| above.starts_with(top)),
        };
        if is_inside { Some(widest) } else { self.widest_named(&free) }
    }
}

/// Whether a directory has a database that is neither the app's, nor a copy by its name. An app with several there, as for
/// tenants, needn't have opened all.
fn has_foreign_database(directory: &Path, databases: &BTreeSet<PathBuf>) -> bool {
    let own = Vec::from_iter(databases.iter().filter(|file| file.parent() == Some(directory)));
    let [own] = own[..] else { return false };
    let stem = own.file_stem().unwrap_or_default().to_string_lossy();
    let is_copy = |file: &Path| file.file_name().unwrap_or_default().to_string_lossy().contains(&*stem);
    entries(directory).iter().any(|file| !is_copy(file) && file.is_file() && has_sqlite_header(file))
}
