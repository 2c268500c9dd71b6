//! Parses the name and the URI parameters of a main file.

use super::paths::{is_empty_file, is_replicated, links, path_of};
use super::{OpenRequest, QuireVfs};
use crate::format::PageSize;
use crate::shim::ffi::*;
use crate::shim::reads::{ParseError, ReadLevel, parse_switch, parse_token};
use crate::shim::report;
use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

/// Why a file name and its URI parameters are rejected before the node is contacted.
#[derive(Debug, thiserror::Error)]
pub(super) enum UriError {
    #[error("{}", report::replaced_link(.0))]
    ReplacedLink(PathBuf),
    #[error("{}: the URI parameter {} would bypass the WAL; remove it", path.display(), key.to_string_lossy())]
    Forbidden { path: PathBuf, key: &'static CStr },
    #[error("page_size={0}: must be a power of two from 512 to 65536")]
    PageSize(String),
    #[error("{}: {key}: {error}", path.display())]
    Value { path: PathBuf, key: &'static str, error: ParseError },
}

impl QuireVfs {
    /// Parses the URI parameters of a main file. Returns `None` if the file is not replicated.
    ///
    /// # Safety
    /// `name` must be a file name that SQLite passed to `xOpen`.
    pub(super) unsafe fn parse_request(
        &self,
        name: *const c_char,
        flags: c_int,
    ) -> Result<Option<OpenRequest>, UriError> {
        // SAFETY: as the caller vouches.
        let path = unsafe { path_of(name) }.to_owned();
        // This comes first, as a VFS above this one may pass a plain string, without room for parameters.
        if self.is_default && !is_replicated(&path) {
            // If the link were still there, SQLite would have resolved it to the database's real path.
            let is_replaced =
                flags & SQLITE_OPEN_READONLY == 0 && links().is_some_and(|links| links.contains(&path));
            return if is_replaced { Err(UriError::ReplacedLink(path)) } else { Ok(None) };
        }
        // SAFETY: as the caller vouches; parameters are C strings, or null if absent.
        let (node, page_size, reads, session, at, pipeline, cache, forbidden) = unsafe {
            let parameter = |key: &CStr| {
                let value = (self.api.uri_parameter)(name, key.as_ptr());
                (!value.is_null()).then(|| CStr::from_ptr(value))
            };
            let node = parameter(c"node").map(|v| PathBuf::from(OsStr::from_bytes(v.to_bytes())));
            let forbidden = [c"immutable", c"nolock"].into_iter().find(|key| {
                parameter(key).is_some_and(|v| !matches!(v.to_bytes(), b"0" | b"no" | b"off" | b"false"))
            });
            let text = |key| parameter(key).map(CStr::to_string_lossy);
            let at = text(c"at").map(|at| at.into_owned());
            (
                node,
                parameter(c"page_size"),
                text(c"reads"),
                text(c"session"),
                at,
                text(c"pipeline"),
                text(c"cache"),
                forbidden,
            )
        };
        if let Some(key) = forbidden {
            return Err(UriError::Forbidden { path, key });
        }
        let page_size = match page_size {
            None => None,
            Some(text) => {
                let text = text.to_string_lossy();
                let size = text.parse().ok().and_then(PageSize::new);
                Some(size.ok_or_else(|| UriError::PageSize(text.into_owned()))?)
            }
        };
        let invalid = |key, error| UriError::Value { path: path.clone(), key, error };
        let reads = reads.map_or(Ok(ReadLevel::Local), |text| text.parse());
        let reads = reads.map_err(|error| invalid("reads", error))?;
        let session = session.map_or(Ok(0), |text| parse_token(&text));
        let session = session.map_err(|error| invalid("session", error))?;
        let pipeline = pipeline.map(|text| parse_switch(&text)).transpose();
        let pipeline = pipeline.map_err(|error| invalid("pipeline", error))?;
        // Handles that open later would find undecided pages in the shared cache.
        let pipeline = if cache.as_deref() == Some("shared") { Some(false) } else { pipeline };
        let create = flags & SQLITE_OPEN_CREATE != 0 || is_empty_file(&path);
        let read_only = flags & SQLITE_OPEN_READONLY != 0;
        Ok(Some(OpenRequest {
            path,
            node,
            page_size,
            create,
            read_only,
            reads,
            session,
            at,
            pipeline,
            is_supervised: false,
            defers_confirmation: false,
        }))
    }
}
