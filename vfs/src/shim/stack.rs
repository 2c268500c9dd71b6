//! Finds out whether SQLite calls the VFS from `sqlite3_step`, as opposed to `sqlite3_reset` or `sqlite3_finalize`.
//!
//! SQLite's interface shows the same state in both cases, so only the call stack tells them apart. A step runs the
//! bytecode interpreter. That function has no public name, and compilers inline and split its callers. But it is also
//! the function that calls SQL functions. So this module calls one on a scratch connection, and looks whether its caller is
//! on the stack a second time. That is slow, and meant for a commit that has failed.

use super::ffi::{SQLITE_OPEN_READWRITE, SQLITE_UTF8, Scratch};
use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::ptr::{null, null_mut};

// The unwinder of the Itanium C++ ABI, which Rust's standard library links.
unsafe extern "C" {
    fn _Unwind_Backtrace(
        visit: unsafe extern "C" fn(*mut c_void, *mut c_void) -> c_int,
        data: *mut c_void,
    ) -> c_int;
    fn _Unwind_GetRegionStart(context: *mut c_void) -> usize;
}

/// `_URC_NO_REASON` and `_URC_END_OF_STACK`.
const CONTINUE: c_int = 0;
const STOP: c_int = 5;
/// Several times the depth of two steps with a commit between them, even without optimization.
const MAX_FRAMES: usize = 256;

thread_local! {
    static IS_NESTED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is executing a statement of the library behind `functions`. False unless the stack proves it.
pub(super) fn is_in_step(functions: &Scratch) -> bool {
    let mut db = null_mut();
    IS_NESTED.set(false);
    // SAFETY: the functions belong to one library, and only this thread uses the connection. They accept a connection
    // whose open has failed, and fail in turn.
    unsafe {
        (functions.open_v2)(c":memory:".as_ptr(), &mut db, SQLITE_OPEN_READWRITE, null());
        if !db.is_null() {
            (functions.create_function)(
                db,
                c"probe".as_ptr(),
                0,
                SQLITE_UTF8,
                null_mut(),
                Some(probe),
                None,
                None,
            );
            (functions.exec)(db, c"SELECT probe()".as_ptr(), null(), null_mut(), null_mut());
            (functions.close)(db);
        }
    }
    IS_NESTED.get()
}

unsafe extern "C" fn probe(_: *mut c_void, _: c_int, _: *mut *mut c_void) {
    let mut functions: Vec<usize> = Vec::new();
    // SAFETY: `push_function` gets the type that it expects, which outlives the call.
    unsafe { _Unwind_Backtrace(push_function, (&raw mut functions).cast()) };
    let own = (probe as *const ()).addr();
    let mut callers = functions.into_iter().skip_while(|function| *function != own).skip(1);
    IS_NESTED.set(callers.next().is_some_and(|interpreter| callers.any(|function| function == interpreter)));
}

/// Adds the address of a frame's function to the `Vec<usize>` at `functions`.
unsafe extern "C" fn push_function(context: *mut c_void, functions: *mut c_void) -> c_int {
    // SAFETY: the unwinder passes its context, and the pointer that `probe` gave it.
    let (function, functions) =
        unsafe { (_Unwind_GetRegionStart(context), &mut *functions.cast::<Vec<usize>>()) };
    // For a frame without unwind tables, such as that of generated code, libgcc repeats the previous address.
    if functions.last() != Some(&function) {
        functions.push(function);
    }
    if functions.len() < MAX_FRAMES { CONTINUE } else { STOP }
}
