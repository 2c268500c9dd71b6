//! Loads a database from a file: the file is staged, checked, and becomes the database's content in one
//! transaction.
//!
//! 1. `stage`: the bytes go to a file in `DIR/staging`, as long as the disk has space. A gzip stream is
//!    decompressed on the way. The first bytes identify the content: a SQLite file, or else an SQL script.
//! 2. `prepare`: a SQLite file is validated (header, length, `PRAGMA quick_check`). A script that is to
//!    replace a database is run into an empty file first. A file whose pages have another size than the
//!    database's is rewritten by `VACUUM INTO`.
//! 3. `replace` or `apply_script`: an ordinary connection writes the data, with SQLite's backup API or the script's
//!    statements. A large transaction is replicated in parts, but readers see it commit atomically. A failure
//!    before the commit changes nothing.
//!
//! A [`Stop`] can cancel steps 2 and 3 until the commit.
//!
//! A load holds the database's lease, so with `lease-timeout-ms` a slow one can lose its turn to waiting writers and
//! fail.

use crate::backup::input::Input;
use crate::backup::script::{self};
use crate::sql::protected;
use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;
use quire_node_engine::db::own_writer::GateLog;
use quire_node_engine::gate::own::WriteTarget;
use quire_node_load::{
    LoadError, Overwrite, SPACE_FACTOR, ScriptError, Stop, WRITE_LOCK_TIMEOUT, check_pages, check_space,
    convert, copy, sqlite, sqlite_or_stopped, write_failure,
};
use quire_node_util::extensions;
use quire_node_util::journal_mode::{JournalMode, VERSIONS, set_journal};
use quire_node_util::limits::free_disk_bytes;
use quire_node_util::text::NUL_HINT;
use quire_vfs::format::PageSize;
use quire_vfs::format::database::{DatabaseHeader, MAGIC};
use quire_vfs::gate::proto::Outcome;
use rusqlite::{Connection, OpenFlags};
use std::fs::{DirBuilder, File};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The first bytes of a gzip stream.
pub(crate) const GZIP: [u8; 2] = [0x1f, 0x8b];
/// The number of bytes written between checks of free disk space.
const DISK_CHECK_BYTES: u64 = 16 << 20;

/// Creates the directory for staged uploads, and removes files that an earlier process left in it.
pub(crate) fn reset_staging_dir(data_dir: &Path) -> io::Result<PathBuf> {
    let path = data_dir.join("staging");
    match std::fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    DirBuilder::new().mode(0o700).create(&path)?;
    Ok(path)
}

/// Refuses an upload of this size in advance, if the disk lacks space to load it.
pub(crate) fn check_space_to_stage(staging: &Path, bytes: u64) -> Result<(), LoadError> {
    check_space(staging, bytes.saturating_mul(SPACE_FACTOR + 1))
}

/// A file whose writes fail once the disk would lack the space to load it.
#[derive(Debug)]
struct StagingFile {
    file: File,
    path: PathBuf,
    written: u64,
    next_check: u64,
}

impl Write for StagingFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.written >= self.next_check {
            check_space(&self.path, SPACE_FACTOR * self.written + DISK_CHECK_BYTES)
                .map_err(io::Error::other)?;
            self.next_check = self.written + DISK_CHECK_BYTES;
        }
        let n = self.file.write(bytes)?;
        self.written += n as u64;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[derive(Debug)]
pub(crate) struct Staged {
    dir: TempDir,
    path: PathBuf,
    pub bytes: u64,
}

/// The format of an upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UploadKind {
    /// A SQLite file.
    File,
    /// An SQL script.
    Script,
}

impl Staged {
    /// The kind of the file, if it is valid.
    pub(crate) fn kind(&self) -> Result<UploadKind, LoadError> {
        let mut head = [0; 512];
        let n = File::open(&self.path)?.read_at(&mut head, 0)?;
        sniff(&head[..n])
    }

    /// Reopens the staged file, for callers that read it more than once.
    pub(super) fn input(&self) -> io::Result<Input> {
        Ok(Input::of(File::open(&self.path)?, "the file"))
    }
}

/// Writes an upload to a file in `staging`, decompressed.
pub(crate) fn stage(staging: &Path, mut body: impl Read) -> Result<Staged, LoadError> {
    let dir = tempfile::Builder::new().prefix("load-").tempdir_in(staging)?;
    let path = dir.path().join("upload");
    let mut file = StagingFile { file: File::create_new(&path)?, path, written: 0, next_check: 0 };
    let mut head = Vec::new();
    body.by_ref().take(GZIP.len() as u64).read_to_end(&mut head)?;
    let is_gzip = head == GZIP;
    let mut body = head.as_slice().chain(body);
    let copied = if is_gzip {
        io::copy(&mut MultiGzDecoder::new(body), &mut file)
    } else {
        io::copy(&mut body, &mut file)
    };
    match copied.map_err(staging_error)? {
        0 => Err(LoadError::Empty),
        bytes => Ok(Staged { dir, path: file.path, bytes }),
    }
}

/// Classifies an error of [`stage`]: lack of space, a corrupt gzip stream, or other I/O.
fn staging_error(error: io::Error) -> LoadError {
    match error.downcast::<LoadError>() {
        Ok(error) => error,
        Err(error) => match error.kind() {
            io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                LoadError::Corrupt(format!(
                    "compressed, and the gzip stream is corrupt or truncated: {error}"
                ))
            }
            _ => LoadError::Io(error),
        },
    }
}

fn sniff(head: &[u8]) -> Result<UploadKind, LoadError> {
    const DECRYPT_HINT: &str = "an encrypted database must be decrypted first";
    if head.starts_with(MAGIC) {
        return Ok(UploadKind::File);
    }
    if head.len() >= 6 && MAGIC.starts_with(head) {
        return Err(LoadError::Corrupt("truncated: it ends in its header".into()));
    }
    if Encoding::for_bom(head).is_some() {
        return Ok(UploadKind::Script);
    }
    if head.contains(&0) {
        return Err(LoadError::Foreign(format!("it has NUL characters; {NUL_HINT}; {DECRYPT_HINT}")));
    }
    let control = |byte: &&u8| byte.is_ascii_control() && !byte.is_ascii_whitespace();
    // The last character may be incomplete.
    let is_utf_8 = std::str::from_utf8(head).map_or_else(|error| error.error_len().is_none(), |_| true);
    // A dump may have other bytes, and a few control characters.
    if is_utf_8 || 16 * head.iter().filter(control).count() <= head.len() {
        return Ok(UploadKind::Script);
    }
    Err(LoadError::Foreign(DECRYPT_HINT.into()))
}

fn script_error(error: ScriptError) -> LoadError {
    match error {
        ScriptError::Stopped { .. } => LoadError::Stopped(error.to_string()),
        other => LoadError::Script(other),
    }
}

/// The result of a script's last statement that inserts, changes or deletes rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ScriptResult {
    pub last_insert_id: i64,
    pub rows: u64,
}

impl ScriptResult {
    fn of(connection: &Connection) -> ScriptResult {
        ScriptResult { last_insert_id: connection.last_insert_rowid(), rows: connection.changes() }
    }
}

/// A SQLite file that is ready to become a database's content.
#[derive(Debug)]
pub(crate) struct Ready {
    _dir: TempDir,
    pub(super) path: PathBuf,
    pub page_size: PageSize,
    /// The script's result, if the file was built from a script.
    pub written: Option<ScriptResult>,
}

/// Turns a staged upload into a SQLite file that can replace a database. Converts it to `page_size`, if given.
pub(crate) fn prepare(staged: Staged, page_size: Option<PageSize>, stop: &Stop) -> Result<Ready, LoadError> {
    let kind = staged.kind()?;
    let Staged { dir, path, bytes } = staged;
    let (path, source_size, written) = match kind {
        UploadKind::File => {
            let source_size = check_header(&path, bytes)?;
            check_pages(&mut open_staged(&path)?, stop)?;
            (path, source_size, None)
        }
        UploadKind::Script => {
            let size = page_size.unwrap_or(PageSize::DEFAULT);
            let built = dir.path().join("built");
            let written = build_from_script(&path, &built, size, page_size.is_some(), stop)?;
            (built, size, Some(written))
        }
    };
    let target_size = page_size.unwrap_or(source_size);
    if target_size == source_size {
        return Ok(Ready { _dir: dir, path, page_size: source_size, written });
    }
    check_space(dir.path(), (SPACE_FACTOR + 1) * bytes)?;
    let converted = dir.path().join("converted");
    let mut from = open_staged(&path)?;
    stop.watch(&mut from).map_err(sqlite("converting the file"))?;
    convert(&from, target_size, &converted, stop)?;
    Ok(Ready { _dir: dir, path: converted, page_size: target_size, written })
}

/// Opens a staged file, which no other connection uses.
fn open_staged(path: &Path) -> Result<Connection, LoadError> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
    let connection = Connection::open_with_flags(path, flags | OpenFlags::SQLITE_OPEN_NO_MUTEX);
    let connection = connection.map_err(sqlite("opening the file"))?;
    extensions::load(&connection).map_err(sqlite("loading the extensions"))?;
    // The file's schema is untrusted, and must not call functions with side effects. But few extensions mark their
    // functions as harmless, so a schema that uses them would count as corrupt.
    let is_trusted = extensions::are_in_use();
    connection.pragma_update(None, "trusted_schema", is_trusted).map_err(sqlite("opening the file"))?;
    Ok(connection)
}

/// Checks the header of a SQLite file, and sets rollback journal mode, as the upload has no WAL file.
fn check_header(path: &Path, bytes: u64) -> Result<PageSize, LoadError> {
    let corrupt = |why: String| Err(LoadError::Corrupt(why));
    if bytes < 512 {
        return corrupt(format!("truncated: {bytes} bytes are less than a page"));
    }
    let file = File::options().read(true).write(true).open(path)?;
    let mut head = [0; DatabaseHeader::SIZE];
    file.read_exact_at(&mut head, 0)?;
    let DatabaseHeader { page_size, pages: header_pages, .. } = match DatabaseHeader::decode(&head) {
        Ok(header) => header,
        Err(error) => return corrupt(format!("corrupt: {}", error.reason)),
    };
    if head[VERSIONS].iter().any(|version| !matches!(version, 1 | 2)) {
        return corrupt("corrupt, or of a format that is newer than this program".into());
    }
    let size = u64::from(page_size.get());
    let pages = bytes / size;
    if u64::from(header_pages) > pages {
        return corrupt(format!(
            "truncated: it has {pages} pages of {page_size} bytes, its header says {header_pages}"
        ));
    }
    if !bytes.is_multiple_of(size) {
        return corrupt(format!("truncated: {bytes} bytes are not a multiple of its page size, {page_size}"));
    }
    set_journal(&mut head, JournalMode::Delete);
    file.write_all_at(&head[VERSIONS], VERSIONS.start as u64)?;
    Ok(page_size)
}

/// Runs a script into a new file. `replaces` means that the file is for an existing database.
fn build_from_script(
    script: &Path,
    into: &Path,
    page_size: PageSize,
    replaces: bool,
    stop: &Stop,
) -> Result<ScriptResult, LoadError> {
    let available = free_disk_bytes(into.parent().unwrap_or(into))? / (SPACE_FACTOR + 1);
    let scratch = into.with_extension("scratch");
    let mut connection = open_staged(&scratch)?;
    let max_pages = available / u64::from(page_size.get()) + 1;
    // The file needn't survive a crash. But it needs a journal, as ROLLBACK TO has no effect without one.
    let setup =
        format!("PRAGMA page_size={page_size}; PRAGMA synchronous=OFF; PRAGMA max_page_count={max_pages};");
    connection.execute_batch(&setup).map_err(sqlite("preparing a file"))?;
    let script = BufReader::new(File::open(script)?);
    // The dump of an empty database has a COMMIT; one that was cut off before its BEGIN doesn't.
    let has_commit = script::run_with(&mut connection, script, replaces, stop).map_err(script_error)?;
    if replaces && !has_commit && scratch.metadata()?.len() <= page_size.get().into() {
        return Err(LoadError::Corrupt("truncated: the script has neither a table nor a COMMIT".into()));
    }
    let written = ScriptResult::of(&connection);
    stop.watch(&mut connection).map_err(sqlite("writing a file"))?;
    // This applies the script's `auto_vacuum`, and writes the first page of an empty database. Without INTO, it would
    // change the rowids of tables that have no index.
    connection
        .execute("VACUUM INTO ?", [into.to_string_lossy()])
        .map_err(sqlite_or_stopped("writing a file", stop))?;
    std::fs::remove_file(scratch)?;
    Ok(written)
}

/// Makes the file the database's content, in one transaction.
pub(crate) fn replace(
    ready: &Ready,
    at: &WriteTarget,
    overwrite: Overwrite,
    stop: &Stop,
) -> Result<(), LoadError> {
    copy(&open_staged(&ready.path)?, at.connect()?, overwrite, stop)
}

/// Opens a connection that changes rows or tables, unless the database is [one of Quire's own](protected).
pub(super) fn connect_to_edit(at: &WriteTarget) -> Result<(Connection, GateLog), LoadError> {
    let (to, gate_log) = at.connect()?;
    extensions::load(&to).map_err(sqlite("loading the extensions"))?;
    if protected::has_own_name(at.name()) {
        // A replica that lags may still be empty.
        to.busy_timeout(WRITE_LOCK_TIMEOUT).map_err(sqlite("beginning to write"))?;
        to.execute_batch("BEGIN IMMEDIATE").map_err(|error| write_failure(&error, gate_log.take()))?;
        let refusal = protected::refusal(at.name(), &to);
        gate_log.roll_back(|| to.execute_batch("ROLLBACK")).map_err(sqlite("beginning to write"))?;
        if let Some(why) = refusal.map_err(sqlite("reading the schema"))? {
            return Err(LoadError::Protected(why));
        }
    }
    Ok((to, gate_log))
}

/// Runs the script on the existing database, in one transaction.
pub(crate) fn apply_script(
    staged: &Staged,
    at: &WriteTarget,
    stop: &Stop,
) -> Result<ScriptResult, LoadError> {
    let (mut to, gate_log) = connect_to_edit(at)?;
    to.busy_timeout(WRITE_LOCK_TIMEOUT).map_err(sqlite("beginning to write"))?;
    let script: BufReader<Box<dyn Read>> = BufReader::new(Box::new(File::open(&staged.path)?));
    script::run(&mut to, script, stop).map_err(|error| match error {
        ScriptError::Transaction { error, .. } => write_failure(&error, gate_log.take()),
        // The node has refused a part of the transaction, though the script is valid.
        error @ ScriptError::Statement { .. } => match gate_log.take().outcome {
            Some(Outcome::Refused(why)) => LoadError::Refused(why),
            _ => LoadError::Script(error),
        },
        other => script_error(other),
    })?;
    Ok(ScriptResult::of(&to))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::Compression;
    use flate2::write::GzEncoder;
    use std::time::Duration;

    fn prepare(staged: Staged, page_size: Option<PageSize>) -> Result<Ready, LoadError> {
        super::prepare(staged, page_size, &Stop::after(Duration::from_secs(600)))
    }

    #[test]
    fn the_staging_directory_is_private() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let mode = std::fs::metadata(reset_staging_dir(dir.path()).unwrap()).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o700);
    }

    fn upload(chunks: &[&[u8]]) -> Result<Staged, LoadError> {
        let dir = tempfile::tempdir().unwrap();
        let none: Box<dyn Read> = Box::new(io::empty());
        let body = chunks.iter().fold(none, |body, chunk| Box::new(body.chain(*chunk)));
        let staged = stage(dir.path(), body)?;
        // The directory must outlive this function.
        let _ = dir.keep();
        Ok(staged)
    }

    fn file(page_size: u32) -> Vec<u8> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let connection = Connection::open(&path).unwrap();
        let fill = "CREATE TABLE t(a); INSERT INTO t WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c \
                    WHERE i < 200) SELECT randomblob(100) FROM c;";
        connection.execute_batch(&format!("PRAGMA page_size={page_size}; {fill}")).unwrap();
        drop(connection);
        std::fs::read(path).unwrap()
    }

    #[test]
    fn uploads_are_recognized_by_their_first_bytes() {
        let bytes = file(4096);
        let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
        gzip.write_all(&bytes).unwrap();
        let gzip = gzip.finish().unwrap();
        for (chunks, kind) in [
            (vec![&bytes[..1], &bytes[1..]], UploadKind::File),
            (vec![&gzip[..1], &gzip[1..9], &gzip[9..]], UploadKind::File),
            (vec![b"S".as_slice()], UploadKind::Script),
            ("-- größer\nCREATE TABLE t(a);".as_bytes().chunks(1).collect(), UploadKind::Script),
            (vec![b"-- gr\xf6\xdfer\nCREATE TABLE t(a);".as_slice()], UploadKind::Script),
            (vec![b"INSERT INTO t VALUES('\x01')".as_slice()], UploadKind::Script),
            (vec![b"\xff\xfeS\0E\0".as_slice()], UploadKind::Script),
        ] {
            let staged = upload(&chunks).unwrap();
            assert_eq!(staged.kind().unwrap(), kind);
            if kind == UploadKind::File {
                assert_eq!(std::fs::read(&staged.path).unwrap(), bytes);
            }
        }
        let cut = &gzip[..gzip.len() / 2];
        for (bad, expected) in [
            (vec![], "empty"),
            (vec![b"".as_slice()], "empty"),
            (vec![b"\x89PNG\r\n\x1a\n".as_slice()], "neither"),
            (vec![&bytes[16..4096]], "neither"),
            (vec![b"INSERT INTO t VALUES('a text\0');".as_slice()], "NUL characters"),
            (vec![b"S\0E\0L\0E\0C\0T\0".as_slice()], "iconv -f UTF-16LE"),
            (vec![&bytes[..12]], "truncated"),
            (vec![cut], "gzip"),
        ] {
            let why = upload(&bad).and_then(|staged| staged.kind()).unwrap_err().to_string();
            assert!(why.contains(expected), "{expected}: {why}");
        }
    }

    #[test]
    fn files_are_checked_and_converted() {
        for size in [512, 4096, 65536] {
            let staged = upload(&[&file(size)]).unwrap();
            let target_size = PageSize::new(1024);
            assert_eq!(prepare(staged, None).unwrap().page_size.get(), size);
            let ready = prepare(upload(&[&file(size)]).unwrap(), target_size).unwrap();
            let connection = open_staged(&ready.path).unwrap();
            let pages = connection.query_row("PRAGMA page_size", [], |row| row.get::<_, u32>(0));
            assert_eq!((pages, ready.page_size.get()), (Ok(1024), 1024));
            assert_eq!(connection.query_row("SELECT count(*) FROM t", [], |row| row.get(0)), Ok(200));
        }
        let valid = file(4096);
        let mut corrupt = valid.clone();
        corrupt[4096..4200].fill(0xff);
        let mut no_size = valid.clone();
        no_size[16..18].copy_from_slice(&[0, 3]);
        for (bad, expected) in [
            (&valid[..valid.len() - 4096], "truncated"),
            (&valid[..valid.len() - 1], "truncated"),
            (&valid[..300], "truncated"),
            (&corrupt[..], "corrupt"),
            (&no_size[..], "page size"),
        ] {
            let why = prepare(upload(&[bad]).unwrap(), None).unwrap_err().to_string();
            assert!(why.contains(expected), "{expected}: {why}");
        }
    }

    #[test]
    fn an_upload_that_cannot_fit_is_refused_in_advance() {
        let dir = tempfile::tempdir().unwrap();
        let why = check_space_to_stage(dir.path(), 1 << 60).unwrap_err().to_string();
        assert!(why.starts_with("not enough disk space"), "{why}");
    }

    #[test]
    fn a_script_makes_a_file() {
        let staged = upload(&[b"CREATE TABLE t(a); INSERT INTO t VALUES (1)"]).unwrap();
        let ready = prepare(staged, PageSize::new(512)).unwrap();
        let connection = open_staged(&ready.path).unwrap();
        assert_eq!(connection.query_row("SELECT a FROM t", [], |row| row.get(0)), Ok(1));
        let ready = prepare(upload(&[b"-- nothing"]).unwrap(), None).unwrap();
        prepare(upload(&[b"BEGIN; COMMIT;"]).unwrap(), PageSize::new(512)).unwrap();
        assert!(ready.path.metadata().unwrap().len() >= 4096);
    }

    #[test]
    fn preparation_can_be_cancelled() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x");
        let rows = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < 5000)";
        let script = format!("CREATE TABLE t(a UNIQUE); INSERT INTO t {rows} SELECT i FROM c;");
        Connection::open(&path).unwrap().execute_batch(&script).unwrap();
        let stop = Stop::after(Duration::from_secs(600));
        drop(stop.cancel_on_drop());
        for bytes in [&std::fs::read(&path).unwrap()[..], script.as_bytes()] {
            let why = super::prepare(upload(&[bytes]).unwrap(), None, &stop).unwrap_err();
            assert!(matches!(&why, LoadError::Stopped(why) if why.contains("gone")), "{why}");
        }
    }
}
