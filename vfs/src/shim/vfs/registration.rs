//! Registers the VFS with a SQLite library.

use super::{Opener, QuireVfs, methods};
use crate::shim::ffi::*;
use std::ffi::{CStr, c_int};
use std::sync::{Arc, Mutex};

/// Why the VFS can't be registered.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    /// There is no VFS to wrap.
    #[error("this SQLite has no default VFS")]
    NoDefault,
    /// `sqlite3_vfs_register` failed.
    #[error("sqlite3_vfs_register failed with code {0}")]
    Refused(c_int),
}

/// Registers the VFS `quire`, and with `make_default` also `quire-default` as the default VFS. Does
/// nothing for a name that is registered already.
///
/// # Safety
/// `api` must hold functions of one SQLite library, initialised and loaded until the process ends.
pub unsafe fn register(api: Api, opener: Opener, make_default: bool) -> Result<(), RegisterError> {
    // SAFETY: the caller vouches for `api`; names are C strings that live forever.
    let is_registered = |name: &'static CStr| unsafe { !(api.vfs_find)(name.as_ptr()).is_null() };
    let (has_quire, has_default) =
        (is_registered(c"quire"), is_registered(c"quire-default") || !make_default);
    if has_quire && has_default {
        return Ok(());
    }
    // SAFETY: as above. SQLite never frees a VFS.
    unsafe {
        // Wrap the host's VFS, not `quire`: that may come from another build of this library, with different struct
        // layouts.
        let host = (api.vfs_find)(std::ptr::null());
        if host.is_null() {
            return Err(RegisterError::NoDefault);
        }
        let opener = Arc::new(opener);
        if !has_quire {
            register_one(api, host, opener.clone(), c"quire", false)?;
        }
        if !has_default {
            register_one(api, host, opener, c"quire-default", true)?;
        }
        Ok(())
    }
}

unsafe fn register_one(
    api: Api,
    host: *mut sqlite3_vfs,
    opener: Arc<Opener>,
    name: &'static CStr,
    is_default: bool,
) -> Result<(), RegisterError> {
    let quire_vfs = Box::leak(Box::new(QuireVfs { api, host, opener, is_default, open: Mutex::default() }));
    // SAFETY: `host` is a registered VFS, which SQLite never frees.
    let vfs = Box::leak(Box::new(unsafe { methods::vfs_object(quire_vfs, name) }));
    // SAFETY: the object lives forever.
    match unsafe { (api.vfs_register)(vfs, c_int::from(is_default)) } {
        SQLITE_OK => Ok(()),
        code => Err(RegisterError::Refused(code)),
    }
}
