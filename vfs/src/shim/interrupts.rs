//! Makes the host's SQLite repeat the system calls that only a supervisor lets a signal interrupt.
//!
//! Ordinarily, a lock that doesn't wait and an `unlink` never fail with `EINTR`, so SQLite doesn't expect that. It would
//! give up an unlock, and never get that lock again.

use super::ffi::{Api, DlSym};
use nix::errno::Errno;
use std::ffi::{c_char, c_int, c_void};

/// The variable that `quire run` sets in a supervised program.
pub const SUPERVISED: &str = "QUIRE_SUPERVISED";

type Fcntl = unsafe extern "C" fn(c_int, c_int, *mut c_void) -> c_int;
type Unlink = unsafe extern "C" fn(*const c_char) -> c_int;

/// Replaces those calls in SQLite's `unix` VFS (`xSetSystemCall`), if this process is supervised.
///
/// # Safety
/// `api` must hold the functions of an initialized SQLite library, and this library must stay loaded.
pub(super) unsafe fn install(api: &Api) {
    if std::env::var_os(SUPERVISED).is_none() {
        return;
    }
    // SAFETY: SQLite never frees a VFS, and calls each replacement like the original. On x86-64 and aarch64, Linux passes
    // the variadic argument of `fcntl` like a fixed one.
    unsafe {
        let unix = (api.vfs_find)(c"unix".as_ptr());
        if let Some(set) = unix.as_ref().filter(|vfs| vfs.version >= 3).and_then(|vfs| vfs.set_system_call) {
            set(unix, c"fcntl".as_ptr(), Some(std::mem::transmute::<Fcntl, DlSym>(fcntl)));
            set(unix, c"unlink".as_ptr(), Some(std::mem::transmute::<Unlink, DlSym>(unlink)));
        }
    }
}

fn repeat(call: impl Fn() -> c_int) -> c_int {
    loop {
        let result = call();
        if result != -1 || Errno::last() != Errno::EINTR {
            return result;
        }
    }
}

unsafe extern "C" fn fcntl(fd: c_int, command: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: the arguments are SQLite's for `fcntl`.
    let call = || unsafe { libc::fcntl(fd, command, argument) };
    if command == libc::F_SETLK { repeat(call) } else { call() }
}

unsafe extern "C" fn unlink(path: *const c_char) -> c_int {
    // SAFETY: SQLite passes a C string.
    repeat(|| unsafe { libc::unlink(path) })
}
