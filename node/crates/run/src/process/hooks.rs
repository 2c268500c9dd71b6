//! Makes an app's language runtime load the extension, through that runtime's documented mechanism. `node/hooks` has a
//! file for each runtime, which this program embeds. Programs that bundle their own SQLite can't be hooked, and get a
//! supervisor ([`quire_node_supervisor`]).

use crate::config::RunConfig;
use crate::system::extension::{self, make_readable, write_if_changed};
use crate::system::libc::{self, Libc};
use anyhow::{Context as _, anyhow, bail};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::geteuid;
use quire_node_supervisor as supervisor;
use quire_vfs::shim::report;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The hooks: relative path and content.
const FILES: [(&str, &str); 8] = [
    ("python/sitecustomize.py", include_str!("../../../../hooks/python/sitecustomize.py")),
    ("python/quire_returning.py", include_str!("../../../../hooks/python/quire_returning.py")),
    ("node/returning.cjs", include_str!("../../../../hooks/node/returning.cjs")),
    ("node/quire.cjs", include_str!("../../../../hooks/node/quire.cjs")),
    ("ruby/quire_returning.rb", include_str!("../../../../hooks/ruby/quire_returning.rb")),
    ("ruby/quire.rb", include_str!("../../../../hooks/ruby/quire.rb")),
    ("perl/Quire.pm", include_str!("../../../../hooks/perl/Quire.pm")),
    ("r/Rprofile", include_str!("../../../../hooks/r/Rprofile")),
];
/// Prefixes of the names of programs that load one of the hooks.
const RUNTIMES: [&str; 6] = ["python", "pypy", "node", "ruby", "perl", "php"];
/// Exact names of other programs that load one of the hooks.
const OTHER_RUNTIMES: [&str; 3] = ["java", "R", "Rscript"];
/// Text in every program that contains SQLite or is linked with the system's.
const SQLITE_MARKERS: [&[u8]; 2] = [b"SQLite format 3\0", b"libsqlite3.so"];

/// Where root unpacks the hooks if other users can't read its cache directory.
const SHARED_CACHE_DIR: &str = "/var/cache/quire";
/// The file that makes PHP load the extension.
const PHP_SETTINGS: &str = "quire.ini";

type Variable = (&'static str, OsString);

/// The variables in every app's environment.
pub(crate) fn variables(extension: &Path) -> Vec<Variable> {
    vec![
        ("QUIRE_EXTENSION", extension.into()),
        ("QUIRE_DEFAULT_VFS", "1".into()),
        // Drivers hide the cause of an error, so make the extension print it. Keep the user's own value, even if empty.
        (report::VARIABLE, std::env::var_os(report::VARIABLE).unwrap_or_else(|| "stderr".into())),
    ]
}

/// Unpacks the hooks beside the extension.
pub(crate) fn install(directory: &Path) -> anyhow::Result<()> {
    for (name, text) in FILES {
        let path = directory.join(name);
        let parent = path.parent().unwrap_or(directory);
        make_readable(parent).with_context(|| parent.display().to_string())?;
        write_if_changed(&path, text.as_bytes())?;
    }
    let php = directory.join("php");
    make_readable(&php).with_context(|| php.display().to_string())?;
    let module = format!("extension=\"{}\"\n", directory.join(extension::NAME).display());
    write_if_changed(&php.join(PHP_SETTINGS), module.as_bytes())
}

/// The variables that make runtimes load the hooks in a directory. They extend the user's values, which `lookup` gives.
pub(crate) fn load_variables(directory: &Path, lookup: impl Fn(&str) -> OsString) -> Vec<Variable> {
    let prepend = |name, directory: &Path| joined([directory.into(), lookup(name)], ":");
    let append = |name, addition: String| joined([lookup(name), addition.into()], " ");
    let mut required = directory.join("node/quire.cjs").display().to_string();
    // Node.js supports quotes since version 12; earlier versions take them as part of the path.
    if required.contains([' ', '\\', '"']) {
        required = format!("\"{}\"", required.replace('\\', "\\\\").replace('"', "\\\""));
    }
    let profile = directory.join("r/Rprofile");
    let given = Some(lookup("R_PROFILE")).filter(|given| !given.is_empty() && given != &profile);
    let mut variables = vec![
        ("PYTHONPATH", prepend("PYTHONPATH", &directory.join("python"))),
        ("NODE_OPTIONS", append("NODE_OPTIONS", format!("--require {required}"))),
        ("RUBYLIB", prepend("RUBYLIB", &directory.join("ruby"))),
        ("RUBYOPT", append("RUBYOPT", "-rquire".into())),
        ("PERL5LIB", prepend("PERL5LIB", &directory.join("perl"))),
        ("PERL5OPT", append("PERL5OPT", "-MQuire".into())),
        ("PHP_INI_SCAN_DIR", php_scan_dirs(&directory.join("php"), &lookup("PHP_INI_SCAN_DIR"))),
        ("R_PROFILE", profile.into()),
    ];
    // The JVM parses anything after a `=` in the agent's path as options.
    let agent = directory.join(extension::NAME).display().to_string();
    if !agent.contains(['=', '"']) {
        variables.push(("JAVA_TOOL_OPTIONS", append("JAVA_TOOL_OPTIONS", format!("\"-agentpath:{agent}\""))));
    }
    // The R hook runs the user's own profile.
    variables.extend(given.map(|given| ("QUIRE_R_PROFILE", given)));
    variables
}

/// The directories that PHP scans for settings; an empty entry stands for its default. Entries added by an outer
/// `quire run` are removed, as PHP would load the extension twice.
fn php_scan_dirs(own: &Path, given: &OsStr) -> OsString {
    let is_other =
        |entry: &&[u8]| entry.is_empty() || !Path::new(OsStr::from_bytes(entry)).join(PHP_SETTINGS).exists();
    let mut all: Vec<_> = given.as_bytes().split(|byte| *byte == b':').filter(is_other).collect();
    all.push(own.as_os_str().as_bytes());
    OsString::from_vec(all.join(&b':'))
}

/// Joins two parts of a variable's value, skipping an empty part.
fn joined(parts: [OsString; 2], separator: &str) -> OsString {
    let parts: Vec<OsString> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(OsStr::new(separator))
}

/// The file of a program, as the shell would find it.
pub(crate) fn find(program: &OsStr) -> anyhow::Result<PathBuf> {
    let shown = program.display();
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
    };
    if program.as_bytes().contains(&b'/') {
        let path = PathBuf::from(program);
        let found = path.metadata().with_context(|| shown.to_string())?;
        if !found.is_file() || !is_program(&path) {
            bail!("{shown} is not a program: it is a directory, or lacks execute permission");
        }
        return Ok(path);
    }
    let all = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&all).map(|directory| directory.join(program)).find(is_program);
    found.with_context(|| format!("there is no program {shown} in PATH"))
}

/// The program itself, or its interpreter if it is a script. Nested interpreters are too rare to follow.
fn executable(program: &Path) -> Option<PathBuf> {
    let mut file = BufReader::new(File::open(program).ok()?);
    if !file.fill_buf().is_ok_and(|head| head.starts_with(b"#!")) {
        return Some(program.to_owned());
    }
    let mut interpreter = Vec::new();
    file.take(4096).read_until(b'\n', &mut interpreter).ok()?;
    let line = String::from_utf8_lossy(&interpreter[2..]).into_owned();
    let mut words = line.split_whitespace().filter(|word| !word.starts_with('-'));
    let named = words.next().unwrap_or_default();
    let named = if named.ends_with("/env") { words.next().unwrap_or_default() } else { named };
    find(OsStr::new(named)).ok()
}

/// How a program's writes reach the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteMode {
    /// The program's runtime loads the extension, or the program is one of Quire's own commands, or it shares the
    /// supervisor of an outer `quire run`.
    Direct,
    /// Through a supervisor: for programs that bundle SQLite, and those that start other programs.
    Supervisor,
    /// Through the extension, which the program must load itself. The string says why no supervisor can be used.
    Extension(String),
}

/// Chooses a program's write mode by the runner's flags.
pub(crate) fn choose_write_mode(args: &RunConfig, program: &Path) -> anyhow::Result<WriteMode> {
    let has_claim = args.single.is_some() || args.with.is_some();
    match (&args.dir, args.supervise) {
        (Some(_), _) => supervised("--dir", true),
        (None, true) => supervised("--supervise", has_claim),
        (None, false) => Ok(write_mode(program, has_claim)),
    }
}

/// Chooses a program's write mode; for a script, by its interpreter. With `is_single`, the program can't share an outer
/// supervisor, which doesn't know its claim.
fn write_mode(program: &Path, is_single: bool) -> WriteMode {
    let own = std::env::current_exe().ok();
    let Some(executable) = executable(program).filter(|executable| executable.canonicalize().ok() != own)
    else {
        return WriteMode::Direct;
    };
    if is_runtime(&executable) || !is_single && std::env::var_os(supervisor::SUPERVISED).is_some() {
        return WriteMode::Direct;
    }
    if is_32_bit(&executable) {
        return WriteMode::Extension("quire run can't intercept the writes of 32-bit programs".to_owned());
    }
    supervisor::check().map_or_else(|why| WriteMode::Extension(why.to_string()), |()| WriteMode::Supervisor)
}

/// The write mode of a program that needs a supervisor because of `flag`. With `needs_own`, the program can't share the
/// supervisor of an outer `quire run`.
fn supervised(flag: &str, needs_own: bool) -> anyhow::Result<WriteMode> {
    if !needs_own && std::env::var_os(supervisor::SUPERVISED).is_some() {
        return Ok(WriteMode::Direct);
    }
    supervisor::check().map_err(|why| anyhow!("{flag} doesn't work here: {why}"))?;
    Ok(WriteMode::Supervisor)
}

/// Whether a program contains a SQLite that no hook reaches.
pub(crate) fn has_unhooked_sqlite(program: &Path) -> bool {
    executable(program).is_some_and(|program| !is_runtime(&program) && has_sqlite(&program))
}

/// Whether a program, or a script's interpreter, loads a hook, and so isn't supervised by default.
pub(crate) fn loads_hook(program: &Path) -> bool {
    executable(program).is_some_and(|program| is_runtime(&program))
}

pub(crate) fn is_runtime(program: &Path) -> bool {
    let has_runtime_name = |path: &Path| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        RUNTIMES.iter().any(|runtime| name.starts_with(runtime)) || OTHER_RUNTIMES.contains(&name)
    };
    has_runtime_name(program) || program.canonicalize().is_ok_and(|real| has_runtime_name(&real))
}

/// Whether a program is a 32-bit ELF file, according to its fifth byte (`EI_CLASS`).
fn is_32_bit(program: &Path) -> bool {
    let mut head = [0; 5];
    File::open(program).and_then(|mut file| file.read_exact(&mut head)).is_ok() && head == *b"\x7fELF\x01"
}

/// The C library that the extension must be built for. A static program gets this machine's, as it may start other
/// programs.
pub(crate) fn libc(program: &Path) -> Libc {
    executable(program).and_then(|program| libc::of(&program)).unwrap_or_else(libc::of_this_machine)
}

fn has_sqlite(program: &Path) -> bool {
    let Ok(mut file) = File::open(program) else { return false };
    let longest = SQLITE_MARKERS.iter().map(|marker| marker.len()).max().unwrap_or_default();
    let mut chunk = Vec::new();
    loop {
        // The marker may span two chunks.
        let kept = chunk.len().saturating_sub(longest);
        chunk.drain(..kept);
        match file.by_ref().take(1 << 20).read_to_end(&mut chunk) {
            Ok(0) | Err(_) => return false,
            Ok(_) => {}
        }
        if SQLITE_MARKERS.iter().any(|marker| chunk.windows(marker.len()).any(|found| found == *marker)) {
            return true;
        }
    }
}

/// Whether all users can reach a file.
fn is_world_accessible(file: &Path) -> bool {
    let mut directories = file.ancestors().skip(1);
    directories.all(|path| path.metadata().is_ok_and(|found| found.permissions().mode() & 0o001 != 0))
}

/// Whether a path is on a `noexec` mount, from which the extension can't be loaded.
pub(crate) fn is_noexec(path: &Path) -> bool {
    statvfs(path).is_ok_and(|found| found.flags().contains(FsFlags::ST_NOEXEC))
}

fn unpack_shared(libc: Libc) -> Option<PathBuf> {
    let directory = Path::new(SHARED_CACHE_DIR);
    make_readable(directory).ok()?;
    extension::unpack(Some(directory), libc).ok().filter(|path| is_world_accessible(path) && !is_noexec(path))
}

/// Unpacks the extension where it can be loaded: into the user's cache directory, or else the node's directory. Root
/// uses a shared directory if other users can't read its cache: the app may start processes as other users, as web
/// servers do, and a runtime doesn't start if it can't read its hook.
pub(crate) fn unpack(data_dir: &Path, libc: Libc) -> anyhow::Result<PathBuf> {
    extension::content(libc)?;
    let own = extension::unpack(None, libc);
    let loadable = own.as_ref().ok().filter(|path| !is_noexec(path)).cloned();
    let needs_shared = geteuid().is_root() && !loadable.as_deref().is_some_and(is_world_accessible);
    let shared = needs_shared.then(|| unpack_shared(libc)).flatten();
    let in_data_dir = || extension::unpack(Some(&data_dir.join("extension")), libc).ok();
    // If all fail, report the cache directory's error.
    shared.or(loadable).or_else(in_data_dir).map_or(own, Ok).context(
        "can't unpack the extension into a directory that this user may write: name one in XDG_CACHE_HOME, or with \
         CacheDirectory= in the app's systemd unit",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writable directory doesn't help an app whose C library has no extension in this build.
    #[test]
    fn a_missing_extension_is_not_blamed_on_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        for libc in [Libc::Gnu, Libc::Musl].into_iter().filter(|libc| extension::content(*libc).is_err()) {
            let error = unpack(dir.path(), libc).unwrap_err().to_string();
            assert!(error.starts_with("this quire was built without"), "{error}");
        }
    }

    #[test]
    fn programs_are_classified_by_their_content() {
        let dir = tempfile::tempdir().unwrap();
        let program = |name: &str, content: &[u8]| {
            let path = dir.path().join(name);
            std::fs::write(&path, content).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
            path
        };
        // The marker spans two chunks.
        let built_in = [vec![b'x'; (1 << 20) - 5], SQLITE_MARKERS[0].to_vec()].concat();
        let app = program("app", &built_in);
        assert!(has_unhooked_sqlite(&app));
        assert!(!has_unhooked_sqlite(&program("python3.13", &built_in)));
        assert!(!has_unhooked_sqlite(&program("tool", b"\x7fELF nothing")));
        let script = format!("#!{} -x\nSQLite format 3\0", app.display());
        assert!(has_unhooked_sqlite(&program("script", script.as_bytes())));
        assert!(!has_unhooked_sqlite(&program("shell", b"#!/bin/sh\nSQLite format 3\0")));
        assert!(!has_unhooked_sqlite(&dir.path().join("missing")));
        let old = program("old", b"\x7fELF\x01");
        assert!(matches!(write_mode(&old, false), WriteMode::Extension(why) if why.contains("32-bit")));
        for runtime_name in ["python3.13", "java", "Rscript"] {
            assert_eq!(write_mode(&program(runtime_name, &built_in), false), WriteMode::Direct);
        }
        assert_eq!(write_mode(&std::env::current_exe().unwrap(), true), WriteMode::Direct);
    }

    #[test]
    fn the_extension_is_for_the_libc_of_what_runs_the_app() {
        let dir = tempfile::tempdir().unwrap();
        let program = |name: &str, content: &[u8]| {
            let path = dir.path().join(name);
            std::fs::write(&path, content).unwrap();
            std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
            path
        };
        for (loader, expected) in
            [("/lib/ld-musl-x86_64.so.1", Libc::Musl), ("/lib64/ld-linux-x86-64.so.2", Libc::Gnu)]
        {
            let runtime = program("runtime", &libc::tests::program(loader));
            let script = program("script", format!("#!/usr/bin/env {}\n", runtime.display()).as_bytes());
            assert_eq!((super::libc(&runtime), super::libc(&script)), (expected, expected));
        }
        assert_eq!(super::libc(&program("static", b"\x7fELF")), libc::of_this_machine());
    }

    #[test]
    fn programs_are_found_as_the_shell_does() {
        assert!(find(OsStr::new("sh")).unwrap().ends_with("sh"));
        for (missing, why) in
            [("no-such-program", "in PATH"), ("/etc/passwd", "permission"), ("/tmp/", "directory")]
        {
            let message = find(OsStr::new(missing)).unwrap_err().to_string();
            assert!(message.contains(why), "{message}");
        }
    }
}
