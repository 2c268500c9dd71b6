//! Finds out whether SQLite calls the VFS from `sqlite3_step`, as opposed to `sqlite3_reset` or `sqlite3_finalize`.
//!
//! SQLite's interface shows the same state in both cases, so only the call stack tells them apart. A step runs the
//! bytecode interpreter. That function has no public name, and compilers inline and split its callers. But it is also
//! the function that calls SQL functions. So this module calls one on a scratch connection, and looks whether its caller is
//! on the stack a second time, other than inside an SQL function. That is slow, and meant for a commit that has failed.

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
    fn _Unwind_GetIP(context: *mut c_void) -> usize;
}

/// `_URC_NO_REASON` and `_URC_END_OF_STACK`.
const CONTINUE: c_int = 0;
const STOP: c_int = 5;
/// Several times the depth of two steps with a commit between them, even without optimization.
const MAX_FRAMES: usize = 256;

/// A stack frame: the address of its function, and that at which it continues.
#[derive(Clone, Copy)]
struct Frame {
    function: usize,
    resumes_at: usize,
}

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
    let mut frames: Vec<Frame> = Vec::new();
    // SAFETY: `push_frame` gets the type that it expects, which outlives the call.
    unsafe { _Unwind_Backtrace(push_frame, (&raw mut frames).cast()) };
    let own = (probe as *const ()).addr();
    let mut callers = frames.into_iter().skip_while(|frame| frame.function != own).skip(1);
    let Some(inner) = callers.next() else { return };
    // An interpreter that is calling an SQL function, as this one is, runs another statement than the one that commits.
    let outer = callers.find(|frame| frame.function == inner.function);
    IS_NESTED.set(outer.is_some_and(|outer| outer.resumes_at != inner.resumes_at));
}

/// Adds a frame to the `Vec<Frame>` at `frames`.
unsafe extern "C" fn push_frame(context: *mut c_void, frames: *mut c_void) -> c_int {
    // SAFETY: the unwinder passes its context, and the pointer that `probe` gave it.
    let (frame, frames) = unsafe {
        let frame = Frame { function: _Unwind_GetRegionStart(context), resumes_at: _Unwind_GetIP(context) };
        (frame, &mut *frames.cast::<Vec<Frame>>())
    };
    // For a frame without unwind tables, such as that of generated code, libgcc repeats the previous function.
    if frames.last().is_none_or(|last| last.function != frame.function) {
        frames.push(frame);
    }
    if frames.len() < MAX_FRAMES { CONTINUE } else { STOP }
}
