//! Input files that can be read more than once. Standard input (`-`) and pipes are first copied to a temporary file.

use crate::backup::load::GZIP;
use encoding_rs::Encoding;
use flate2::read::MultiGzDecoder;
use quire_node_util::text::Utf8;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, stdin};
use std::path::Path;

/// Why an input can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum InputError {
    /// The file can't be opened.
    #[error("{name}: {error}")]
    Open {
        /// The input's name.
        name: String,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// The path names a directory.
    #[error("{0}: this is a directory")]
    IsDirectory(String),
    /// A stream can't be copied to a temporary file.
    #[error("{name}: copying it to the temporary directory: {error}")]
    Copy {
        /// The input's name.
        name: String,
        /// The operating system's error.
        error: std::io::Error,
    },
}

/// A file to load or import, which can be read more than once.
#[derive(Debug)]
pub struct Input {
    file: File,
    /// The name for error messages.
    pub name: String,
    /// Whether the file is a temporary copy of a stream.
    pub is_copy: bool,
}

impl Input {
    /// Opens the input at `path`. Input that can be read only once is copied to the temporary directory.
    pub fn open(path: &Path) -> Result<Input, InputError> {
        if path == Path::new("-") {
            return Input::copy_of(stdin().lock(), "standard input");
        }
        let name = path.display().to_string();
        let failed = |error| InputError::Open { name: name.clone(), error };
        let file = File::open(path).map_err(failed)?;
        let kind = file.metadata().map_err(failed)?.file_type();
        if kind.is_dir() {
            return Err(InputError::IsDirectory(name));
        }
        if kind.is_file() { Ok(Input::of(file, &name)) } else { Input::copy_of(file, &name) }
    }

    /// Wraps an open file. `name` is used in error messages.
    pub(super) fn of(file: File, name: &str) -> Input {
        Input { file, name: name.to_owned(), is_copy: false }
    }

    /// Copies a stream to a temporary file. `name` is used in error messages.
    pub fn copy_of(from: impl Read, name: &str) -> Result<Input, InputError> {
        let file = copy(from).map_err(|error| InputError::Copy { name: name.to_owned(), error })?;
        Ok(Input { file, name: name.to_owned(), is_copy: true })
    }

    /// A handle to the file, rewound to the start.
    pub fn file(&self) -> std::io::Result<File> {
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        Ok(file)
    }

    /// Reads the file from the start, and decompresses gzip. Only one reader may be used at a time.
    pub fn bytes(&self) -> std::io::Result<Box<dyn BufRead>> {
        let mut file = BufReader::with_capacity(1 << 16, self.file()?);
        let is_gzip = file.fill_buf()?.starts_with(&GZIP);
        Ok(if is_gzip { Box::new(BufReader::new(MultiGzDecoder::new(file))) } else { Box::new(file) })
    }

    /// Like [`Input::bytes`], but converts the text from `encoding` to UTF-8.
    pub fn text(&self, encoding: &'static Encoding) -> std::io::Result<impl BufRead + use<>> {
        Ok(BufReader::with_capacity(1 << 16, Utf8::of(self.bytes()?, encoding)))
    }
}

fn copy(mut from: impl Read) -> std::io::Result<File> {
    let mut to = tempfile::tempfile()?;
    std::io::copy(&mut from, &mut to)?;
    Ok(to)
}
