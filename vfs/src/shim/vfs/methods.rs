//! Trampolines: the methods of the `sqlite3_vfs` object.
//!
//! They can't rely on their first argument. Other VFSes copy the methods of the default VFS, and call them with their
//! own object, as PROJ does; SQLite's `unix` tolerates that. So each registered VFS has its own instance of each
//! function, which finds its [`QuireVfs`] in a static slot.

use super::QuireVfs;
use crate::shim::busy_timeout;
use crate::shim::ffi::*;
use crate::shim::file::{FILE_SIZE, guard};
use std::ffi::{CStr, c_char, c_double, c_int, c_void};
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};
use std::time::Duration;

/// Each SQLite library of a process registers up to two VFSes. Any beyond this number get no slot, and their methods
/// work only with their own object.
const SLOT_COUNT: usize = 8;

static SLOTS: [AtomicPtr<QuireVfs>; SLOT_COUNT] =
    [const { AtomicPtr::new(std::ptr::null_mut()) }; SLOT_COUNT];
static NEXT_SLOT: AtomicUsize = AtomicUsize::new(0);

/// The object that SQLite registers for a VFS.
///
/// # Safety
/// The VFS's host must be a registered VFS.
pub(super) unsafe fn vfs_object(vfs: &'static QuireVfs, name: &'static CStr) -> sqlite3_vfs {
    type Build = unsafe fn(&'static QuireVfs, &'static CStr) -> sqlite3_vfs;
    const BUILDS: [Build; SLOT_COUNT + 1] = [
        build::<0>, build::<1>, build::<2>, build::<3>, build::<4>, build::<5>, build::<6>, build::<7>,
        build::<8>,
    ];
    let slot = NEXT_SLOT.fetch_add(1, Ordering::Relaxed).min(SLOT_COUNT);
    // SAFETY: as the caller vouches.
    unsafe { BUILDS[slot](vfs, name) }
}

/// Fills a slot, and returns an object with that slot's methods.
unsafe fn build<const SLOT: usize>(vfs: &'static QuireVfs, name: &'static CStr) -> sqlite3_vfs {
    let (pointer, host) = (std::ptr::from_ref(vfs).cast_mut(), vfs.host);
    if let Some(slot) = SLOTS.get(SLOT) {
        slot.store(pointer, Ordering::Release);
    }
    // SAFETY: the host is registered. Its object may end after the methods of its version, and no later one is read.
    unsafe {
        // SQLite does without an optional method, or uses an older one, so those that the host lacks must stay null.
        macro_rules! optional {
            ($version:literal, $method:ident, $trampoline:ident) => {
                if (*host).version >= $version && (*host).$method.is_some() {
                    Some($trampoline::<SLOT>)
                } else {
                    None
                }
            };
        }
        sqlite3_vfs {
            version: (*host).version.min(3),
            // The host's size, if possible. PROJ reads it from the default VFS both when it opens a file and when it
            // closes it, and this VFS may have become the default in between.
            file_size: (*host).file_size.max(FILE_SIZE),
            max_pathname: (*host).max_pathname,
            next: std::ptr::null_mut(),
            name: name.as_ptr(),
            app_data: pointer.cast(),
            open: Some(x_open::<SLOT>),
            delete: Some(x_delete::<SLOT>),
            access: Some(x_access::<SLOT>),
            full_pathname: Some(x_full_pathname::<SLOT>),
            dl_open: Some(x_dl_open::<SLOT>),
            dl_error: Some(x_dl_error::<SLOT>),
            dl_sym: Some(x_dl_sym::<SLOT>),
            dl_close: Some(x_dl_close::<SLOT>),
            randomness: Some(x_randomness::<SLOT>),
            sleep: Some(x_sleep::<SLOT>),
            current_time: Some(x_current_time::<SLOT>),
            get_last_error: Some(x_get_last_error::<SLOT>),
            current_time_int64: optional!(2, current_time_int64, x_current_time_int64),
            set_system_call: optional!(3, set_system_call, x_set_system_call),
            get_system_call: optional!(3, get_system_call, x_get_system_call),
            next_system_call: optional!(3, next_system_call, x_next_system_call),
        }
    }
}

/// The VFS of a slot.
///
/// # Safety
/// [`build`] must have run for the slot. Beyond the last slot, `object` must be its result.
unsafe fn quire_vfs(slot: usize, object: *mut sqlite3_vfs) -> &'static QuireVfs {
    // SAFETY: both hold the address of a leaked QuireVfs.
    unsafe {
        match SLOTS.get(slot) {
            Some(slot) => &*slot.load(Ordering::Acquire),
            None => &*(*object).app_data.cast::<QuireVfs>(),
        }
    }
}

unsafe extern "C" fn x_open<const SLOT: usize>(
    object: *mut sqlite3_vfs,
    name: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out: *mut c_int,
) -> c_int {
    // SAFETY: only `build` hands out this function, and the caller keeps the contract of xOpen.
    guard(SQLITE_CANTOPEN, || unsafe { quire_vfs(SLOT, object).open(name, file, flags, out) })
}

unsafe extern "C" fn x_delete<const SLOT: usize>(
    object: *mut sqlite3_vfs,
    name: *const c_char,
    sync: c_int,
) -> c_int {
    // SAFETY: only `build` hands out this function, and the caller passes a C string.
    guard(SQLITE_IOERR_DELETE, || unsafe { quire_vfs(SLOT, object).delete(name, sync) })
}

unsafe extern "C" fn x_full_pathname<const SLOT: usize>(
    object: *mut sqlite3_vfs,
    name: *const c_char,
    len: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: only `build` hands out this function, and the caller passes a C string and a buffer of `len` bytes.
    guard(SQLITE_CANTOPEN, || unsafe { quire_vfs(SLOT, object).full_pathname(name, len, out) })
}

/// The busy handler's sleeps are spent waiting at the gate instead; see [`busy_timeout`].
unsafe extern "C" fn x_sleep<const SLOT: usize>(object: *mut sqlite3_vfs, microseconds: c_int) -> c_int {
    let time = Duration::from_micros(microseconds.max(0) as u64);
    if guard(0, || c_int::from(busy_timeout::defer_sleep(time))) != 0 {
        return microseconds;
    }
    // SAFETY: only `build` hands out this function; the host's method takes the same argument.
    unsafe {
        let host = quire_vfs(SLOT, object).host;
        (*host).sleep.map_or(0, |sleep| sleep(host, microseconds))
    }
}

/// Defines VFS methods that only call the host's method of the same name, with the host's VFS object.
macro_rules! forward {
    ($($name:ident => $method:ident ( $($arg:ident : $type:ty),* ) -> $ret:ty = $absent:expr;)*) => {$(
        unsafe extern "C" fn $name<const SLOT: usize>(object: *mut sqlite3_vfs $(, $arg: $type)*) -> $ret {
            // SAFETY: only `build` hands out this function, and only if the host's version has the method. The caller
            // passes what the method's contract asks for, which goes to the host's method as it is.
            unsafe {
                let host = quire_vfs(SLOT, object).host;
                match (*host).$method {
                    Some(method) => method(host $(, $arg)*),
                    None => $absent,
                }
            }
        }
    )*};
}

forward! {
    x_access => access(name: *const c_char, flags: c_int, out: *mut c_int) -> c_int = SQLITE_IOERR;
    x_dl_open => dl_open(name: *const c_char) -> *mut c_void = std::ptr::null_mut();
    x_dl_error => dl_error(len: c_int, out: *mut c_char) -> () = ();
    x_dl_sym => dl_sym(library: *mut c_void, symbol: *const c_char) -> Option<DlSym> = None;
    x_dl_close => dl_close(library: *mut c_void) -> () = ();
    x_randomness => randomness(len: c_int, out: *mut c_char) -> c_int = 0;
    x_current_time => current_time(out: *mut c_double) -> c_int = SQLITE_ERROR;
    x_get_last_error => get_last_error(len: c_int, out: *mut c_char) -> c_int = 0;
    x_current_time_int64 => current_time_int64(out: *mut i64) -> c_int = SQLITE_ERROR;
    x_set_system_call => set_system_call(name: *const c_char, call: Option<DlSym>) -> c_int = SQLITE_NOTFOUND;
    x_get_system_call => get_system_call(name: *const c_char) -> Option<DlSym> = None;
    x_next_system_call => next_system_call(name: *const c_char) -> *const c_char = std::ptr::null();
}
