//! Deterministic system randomness: a process that runs one seed always gets the same sequence. That fixes the
//! randomness in the standard library (the order of a `HashMap`) and in tokio (the order in which the waiters of a
//! `watch` are woken).

use nix::libc;
use quire_raft::rng::Rng;
use std::cell::Cell;
use std::ffi::c_void;
use std::sync::OnceLock;

thread_local! {
    static CALLS: Cell<u64> = const { Cell::new(0) };
}

/// Whether this process runs one seed.
pub(crate) fn is_one_seed() -> bool {
    static ONE: OnceLock<bool> = OnceLock::new();
    *ONE.get_or_init(|| std::env::var_os("SEED").is_some())
}

/// Overrides libc's `getrandom(2)` in this test program.
///
/// # Safety
/// As for `getrandom(2)`: `buffer` is valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: u32) -> isize {
    if is_one_seed() {
        let mut rng = Rng::new(CALLS.replace(CALLS.get() + 1));
        for at in 0..len {
            // SAFETY: the caller vouches for the buffer.
            unsafe { buffer.cast::<u8>().add(at).write(rng.number() as u8) };
        }
        return len as isize;
    }
    // SAFETY: the caller's arguments, as they are.
    unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) as isize }
}
