//! The seccomp filter: selects the system calls that the supervisor intercepts. All others run at full speed.
//!
//! A filter sees a call's arguments, but not the program's memory. So the files of replicated databases get descriptor
//! numbers from [`ReservedFds`], which lets the filter recognize their calls. A program with many open files can reach
//! these numbers too, so the filter doesn't deny such a call: it notifies the supervisor, which knows the file.
//!
//! **Syncs are never intercepted.** A signal can fail any intercepted call with `EINTR`, and SQLite reports a failed sync
//! of the WAL as a failed `COMMIT`, although the transaction has committed by then.
//!
//! Interfaces that would hide file operations from the filter fail with `ENOSYS`, as on a kernel that lacks them:
//! io_uring, the x32 ABI, and opening by handle to write. Programs then fall back to ordinary calls.

use nix::libc::{self, SECCOMP_RET_ALLOW, SECCOMP_RET_USER_NOTIF, c_int, c_long, sock_filter};
use std::ops::Range;

/// The architecture of the call numbers. 32-bit programs have other numbers, so the filter ignores them. They can read,
/// but not write, as the node holds the locks that a writer needs.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: u32 = 0xC000_003E;
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: u32 = 0xC000_00B7;

/// The lowest call number of the x32 ABI, which shares its architecture with x86-64.
const X32_CALLS: u32 = 0x4000_0000;

/// The flags by which an open may change a file. Linux truncates even with `O_RDONLY`.
pub(super) const WRITE_FLAGS: c_int = libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC;
/// The `fcntl(2)` commands that set locks, including open file description locks.
pub(super) const LOCK_COMMANDS: [c_int; 4] =
    [libc::F_SETLK, libc::F_SETLKW, libc::F_OFD_SETLK, libc::F_OFD_SETLKW];
/// The `fcntl(2)` commands that duplicate a descriptor to a number that the filter wouldn't recognize.
const DUP_COMMANDS: [c_int; 2] = [libc::F_DUPFD, libc::F_DUPFD_CLOEXEC];
/// The ioctls that clone another file's content into a file (`ioctl_ficlonerange(2)`).
const CLONE_IOCTLS: [c_int; 2] = [0x4004_9409, 0x4020_940D];

/// Calls that write to the descriptor in their first argument, or close it.
const FIRST_ARG_FD_CALLS: &[c_long] = &[
    libc::SYS_write,
    libc::SYS_pwrite64,
    libc::SYS_close,
    libc::SYS_writev,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_sendfile,
];
/// Calls that duplicate the descriptor in their first argument.
pub(super) const DUP_CALLS: &[c_long] = &[
    libc::SYS_dup,
    libc::SYS_dup3,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_dup2,
];
/// Calls that write to the descriptor in their third argument.
pub(super) const THIRD_ARG_FD_CALLS: [c_long; 2] = [libc::SYS_copy_file_range, libc::SYS_splice];

/// The end of the lowest reserved range, unless the program's limit is lower. The kernel sizes a process's descriptor
/// table by its highest number, and copies it at each fork.
const FIRST_RANGE_END: u64 = 1 << 14;
/// The end of the highest reserved range.
const LAST_RANGE_END: u64 = 1 << 22;
const MAX_RANGE_LEN: u64 = 2048;
/// The lowest descriptor limit that leaves the program enough numbers of its own.
const MIN_LIMIT: u64 = 256;

/// The descriptor numbers for files of replicated databases: ascending ranges, one below each power of two
/// starting at [`FIRST_RANGE_END`], and one below the hard limit. The kernel hands out the lowest free number, so there
/// is always a range that the program hasn't reached, until it is close to its limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReservedFds(Vec<Range<u32>>);

impl ReservedFds {
    /// The ranges for a hard limit on open files; `None` if the limit is too low.
    pub(super) fn below(limit: u64) -> Option<ReservedFds> {
        let limit = Some(limit.min(LAST_RANGE_END)).filter(|limit| *limit >= MIN_LIMIT)?;
        let powers = std::iter::successors(Some(FIRST_RANGE_END), |end| Some(2 * end));
        let mut previous = 0;
        let range = |end: u64| {
            let start = (end - MAX_RANGE_LEN.min(end / 8)).max(std::mem::replace(&mut previous, end));
            start as u32..end as u32
        };
        Some(ReservedFds(powers.take_while(|end| *end < limit).chain([limit]).map(range).collect()))
    }

    pub(super) fn ranges(&self) -> &[Range<u32>] {
        &self.0
    }

    pub(super) fn lowest(&self) -> Range<u32> {
        self.0.first().cloned().unwrap_or_default()
    }
}

/// Optional groups of calls to intercept, besides the calls on database files.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Extras {
    /// Deleting, renaming and linking files, for `--dir`.
    pub(super) renames: bool,
    /// Switching to another user, which only root can do.
    pub(super) users: bool,
    /// Installing signal handlers, for `--restart-syscalls`.
    pub(super) handlers: bool,
}

const LOAD: u16 = 0x20; // BPF_LD | BPF_W | BPF_ABS
const EQUAL: u16 = 0x15; // BPF_JMP | BPF_JEQ | BPF_K
const AT_LEAST: u16 = 0x35; // BPF_JMP | BPF_JGE | BPF_K
const ANY_BIT: u16 = 0x45; // BPF_JMP | BPF_JSET | BPF_K
const RETURN: u16 = 0x06; // BPF_RET | BPF_K

/// Offsets of the call's number and architecture in `struct seccomp_data`.
const NUMBER: u32 = 0;
const ARCH: u32 = 4;

/// Offset of the lower half of an argument, on a little-endian machine.
const fn argument(index: u32) -> u32 {
    16 + 8 * index
}

/// A condition on the argument with the given index.
#[derive(Clone, Copy, Debug)]
enum Condition<'a> {
    OneOf(u32, &'a [c_int]),
    AnyBit(u32, u32),
    AtLeast(u32, u32),
    Within(u32, &'a ReservedFds),
}

/// Builds a BPF instruction. A jump skips `if_true` instructions if its condition holds, and `if_false` otherwise.
fn instruction(code: u16, k: u32, if_true: usize, if_false: usize) -> sock_filter {
    sock_filter { code, jt: if_true as u8, jf: if_false as u8, k }
}

const ALLOW: sock_filter = sock_filter { code: RETURN, jt: 0, jf: 0, k: SECCOMP_RET_ALLOW };
const NOTIFY: sock_filter = sock_filter { k: SECCOMP_RET_USER_NOTIF, ..ALLOW };
const UNSUPPORTED: sock_filter = sock_filter { k: libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32, ..ALLOW };

impl Condition<'_> {
    /// Instructions that allow the call unless the condition holds.
    fn compile(self) -> Vec<sock_filter> {
        let (index, jumps): (_, Vec<_>) = match self {
            Condition::AnyBit(index, bits) => (index, vec![instruction(ANY_BIT, bits, 1, 0)]),
            Condition::AtLeast(index, least) => (index, vec![instruction(AT_LEAST, least, 1, 0)]),
            Condition::OneOf(index, values) => {
                let equal =
                    |(n, value): (usize, &c_int)| instruction(EQUAL, *value as u32, values.len() - n, 0);
                (index, values.iter().enumerate().map(equal).collect())
            }
            Condition::Within(index, ReservedFds(ranges)) => {
                let within = |(n, range): (usize, &Range<u32>)| {
                    let left = 2 * (ranges.len() - n) - 1;
                    [instruction(AT_LEAST, range.start, 0, left), instruction(AT_LEAST, range.end, 0, left)]
                };
                (index, ranges.iter().enumerate().flat_map(within).collect())
            }
        };
        [vec![instruction(LOAD, argument(index), 0, 0)], jumps, vec![ALLOW]].concat()
    }
}

/// Builds the filter for a program whose databases use these descriptor ranges.
pub(super) fn filter(reserved_fds: &ReservedFds, extras: Extras) -> Vec<sock_filter> {
    /// Read-only opens are not intercepted.
    const WRITES: u32 = WRITE_FLAGS as u32;
    const OPEN_FILES: &[c_int] = &[libc::RLIMIT_NOFILE as c_int];
    let mut program = vec![
        // The three calls of io_uring have the same numbers on all architectures.
        instruction(LOAD, NUMBER, 0, 0),
        instruction(AT_LEAST, X32_CALLS, 2, 0),
        instruction(AT_LEAST, libc::SYS_io_uring_setup as u32, 0, 2),
        instruction(AT_LEAST, libc::SYS_io_uring_register as u32 + 1, 1, 0),
        UNSUPPORTED,
        instruction(LOAD, ARCH, 0, 0),
        instruction(EQUAL, ARCHITECTURE, 1, 0),
        ALLOW,
        instruction(LOAD, NUMBER, 0, 0),
        instruction(EQUAL, libc::SYS_open_by_handle_at as u32, 0, 4),
    ];
    program.extend(Condition::AnyBit(2, WRITES).compile().into_iter().chain([UNSUPPORTED]));
    // Intercepts these calls if all conditions hold. Each call has one rule.
    let mut intercept = |calls: &[c_long], tests: &[Condition<'_>]| {
        let body: Vec<_> = tests.iter().flat_map(|test| test.compile()).chain([NOTIFY]).collect();
        for (n, call) in calls.iter().enumerate() {
            let later = calls.len() - n - 1;
            program.push(instruction(EQUAL, *call as u32, later, if later == 0 { body.len() } else { 0 }));
        }
        program.extend(body);
    };
    let reserved = Condition::Within(0, reserved_fds);
    intercept(&[FIRST_ARG_FD_CALLS, DUP_CALLS, &[libc::SYS_fchmod]].concat(), &[reserved]);
    intercept(&[libc::SYS_fchmodat], &[]);
    intercept(
        &[libc::SYS_fcntl],
        &[reserved, Condition::OneOf(1, &[&LOCK_COMMANDS[..], &DUP_COMMANDS].concat())],
    );
    intercept(&[libc::SYS_ioctl], &[reserved, Condition::OneOf(1, &CLONE_IOCTLS)]);
    intercept(&THIRD_ARG_FD_CALLS, &[Condition::Within(2, reserved_fds)]);
    intercept(&[libc::SYS_close_range], &[Condition::AtLeast(1, reserved_fds.lowest().start)]);
    intercept(&[libc::SYS_openat], &[Condition::AnyBit(2, WRITES)]);
    intercept(&[libc::SYS_openat2, libc::SYS_truncate], &[]);
    intercept(&[libc::SYS_prlimit64], &[Condition::OneOf(1, OPEN_FILES), Condition::AnyBit(2, u32::MAX)]);
    #[cfg(target_arch = "x86_64")]
    {
        intercept(&[libc::SYS_open], &[Condition::AnyBit(1, WRITES)]);
        intercept(&[libc::SYS_creat, libc::SYS_chmod], &[]);
        intercept(&[libc::SYS_setrlimit], &[Condition::OneOf(0, OPEN_FILES)]);
        if extras.renames {
            intercept(&[libc::SYS_unlink, libc::SYS_rename, libc::SYS_link, libc::SYS_symlink], &[]);
        }
    }
    if extras.renames {
        intercept(&[libc::SYS_unlinkat], &[Condition::OneOf(2, &[0])]);
        intercept(&[RENAMEAT, libc::SYS_renameat2, libc::SYS_linkat, libc::SYS_symlinkat], &[]);
    }
    if extras.users {
        intercept(&[libc::SYS_setuid, libc::SYS_setreuid, libc::SYS_setresuid], &[]);
    }
    if extras.handlers {
        intercept(&[libc::SYS_rt_sigaction], &[Condition::AnyBit(1, u32::MAX)]);
    }
    program.push(ALLOW);
    program
}

/// Builds a filter that intercepts all syncs of files.
pub(super) fn syncs() -> [sock_filter; 7] {
    [
        instruction(LOAD, ARCH, 0, 0),
        instruction(EQUAL, ARCHITECTURE, 0, 4),
        instruction(LOAD, NUMBER, 0, 0),
        instruction(EQUAL, libc::SYS_fsync as u32, 1, 0),
        instruction(EQUAL, libc::SYS_fdatasync as u32, 0, 1),
        NOTIFY,
        ALLOW,
    ]
}

/// `renameat(2)`, which the C library's constants for aarch64 omit.
#[cfg(target_arch = "aarch64")]
pub(super) const RENAMEAT: c_long = 38;
#[cfg(target_arch = "x86_64")]
pub(super) const RENAMEAT: c_long = libc::SYS_renameat;

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a filter intercepts a call that it supports.
    fn intercepts(program: &[sock_filter], architecture: u32, call: c_long, arguments: [i64; 4]) -> bool {
        let action = action(program, architecture, call, arguments);
        assert_ne!(action, UNSUPPORTED.k, "call {call}");
        action == NOTIFY.k
    }

    /// Interprets a filter as the kernel does.
    fn action(program: &[sock_filter], architecture: u32, call: c_long, arguments: [i64; 4]) -> u32 {
        let (mut at, mut value) = (0, 0);
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            at += 1;
            let holds = match code {
                LOAD => {
                    value = match k {
                        NUMBER => call as u32,
                        ARCH => architecture,
                        _ => arguments[(k as usize - 16) / 8] as u32,
                    };
                    continue;
                }
                RETURN => return k,
                EQUAL => value == k,
                AT_LEAST => value >= k,
                ANY_BIT => value & k != 0,
                _ => panic!("instruction {code:#x} {k:#x}"),
            };
            at += usize::from(if holds { jt } else { jf });
        }
    }

    #[test]
    fn there_is_a_range_below_each_power_of_two_and_the_limit() {
        let ranges = |limit| ReservedFds::below(limit).map(|ReservedFds(ranges)| ranges);
        assert_eq!(ranges(255), None);
        assert_eq!(ReservedFds::below(1024).unwrap().lowest(), 896..1024);
        assert_eq!(ranges(16_500).unwrap(), [14_336..16_384, 16_384..16_500]);
        assert_eq!(ranges(65_536).unwrap(), [14_336..16_384, 30_720..32_768, 63_488..65_536]);
        assert_eq!(ranges(u64::MAX).unwrap().len(), 9);
    }

    #[test]
    fn only_calls_that_may_concern_a_database_are_intercepted() {
        let program = filter(&ReservedFds::below(u64::MAX).unwrap(), Extras::default());
        let intercepts = |call, arguments| intercepts(&program, ARCHITECTURE, call, arguments);
        let (reserved_fd, lock) = (15_000, i64::from(libc::F_SETLK));
        let reserved = [14_336, 16_383, 30_720, 32_767, (1 << 22) - 1].map(|number| (number, true));
        let others = [0, 14_335, 16_384, 30_719, 1 << 22, -1].map(|number| (number, false));
        for (number, expected) in reserved.into_iter().chain(others) {
            for call in FIRST_ARG_FD_CALLS.iter().chain(DUP_CALLS).chain(&[libc::SYS_fcntl]) {
                assert_eq!(intercepts(*call, [number, lock, 0, 0]), expected, "call {call} on {number}");
            }
            for call in
                [libc::SYS_read, libc::SYS_pread64, libc::SYS_fstat, libc::SYS_fsync, libc::SYS_fdatasync]
            {
                assert!(!intercepts(call, [number, lock, 0, 0]), "call {call} on {number}");
            }
            for call in THIRD_ARG_FD_CALLS {
                assert_eq!(intercepts(call, [5, 0, number, 0]), expected, "call {call} on {number}");
                assert!(!intercepts(call, [number, 0, 5, 0]), "call {call} on {number}");
            }
        }
        for (call, commands, expected) in [
            (libc::SYS_fcntl, &LOCK_COMMANDS[..], true),
            (libc::SYS_fcntl, &DUP_COMMANDS, true),
            (libc::SYS_fcntl, &[libc::F_GETLK, libc::F_GETFL], false),
            (libc::SYS_ioctl, &CLONE_IOCTLS, true),
            (libc::SYS_ioctl, &[libc::F_GETFL], false),
        ] {
            for command in commands {
                assert_eq!(intercepts(call, [reserved_fd, (*command).into(), 0, 0]), expected, "{command}");
                assert!(!intercepts(call, [50, (*command).into(), 0, 0]), "{command}");
            }
        }
        for (flags, expected) in [
            (libc::O_RDONLY | libc::O_CLOEXEC, false),
            (libc::O_RDWR, true),
            (libc::O_WRONLY | libc::O_APPEND, true),
            (libc::O_RDONLY | libc::O_CREAT, true),
            (libc::O_RDONLY | libc::O_TRUNC, true),
        ] {
            assert_eq!(intercepts(libc::SYS_openat, [-100, 0, flags.into(), 0]), expected, "{flags:#o}");
        }
        assert!(!intercepts(libc::SYS_close_range, [3, 900, 0, 0]));
        assert!(intercepts(libc::SYS_close_range, [3, 0xffff_ffff, 0, 0]));
        let limit = libc::RLIMIT_NOFILE as i64;
        assert!(intercepts(libc::SYS_prlimit64, [0, limit, 0x1000, 0]));
        assert!(!intercepts(libc::SYS_prlimit64, [0, limit, 0, 0x1000]));
        assert!(!intercepts(libc::SYS_prlimit64, [0, libc::RLIMIT_CORE as i64, 0x1000, 0]));
        // A 32-bit program on x86-64.
        assert!(!self::intercepts(&program, 0x4000_0003, libc::SYS_pwrite64, [reserved_fd, 0, 0, 0]));
    }

    #[test]
    fn interfaces_that_hide_file_operations_are_unsupported() {
        let program = filter(&ReservedFds::below(1024).unwrap(), Extras::default());
        let is_unsupported = |architecture, call, flags: c_int| {
            action(&program, architecture, call, [0, 0, flags.into(), 0]) == UNSUPPORTED.k
        };
        for call in 0..500 {
            let is_io_uring = (425..=427).contains(&call);
            assert_eq!(is_unsupported(ARCHITECTURE, call, libc::O_RDONLY), is_io_uring, "call {call}");
            assert_eq!(is_unsupported(0x4000_0003, call, libc::O_RDWR), is_io_uring, "call {call}");
            assert!(is_unsupported(ARCHITECTURE, call + c_long::from(X32_CALLS), 0), "call {call}");
        }
        assert!(is_unsupported(ARCHITECTURE, libc::SYS_open_by_handle_at, libc::O_RDWR));
    }

    /// A signal can make any intercepted call fail, which used to break `unlink` of unrelated files.
    #[test]
    fn optional_calls_are_intercepted_only_on_request() {
        let reserved_fds = ReservedFds::below(1024).unwrap();
        for is_wanted in [false, true] {
            let program =
                filter(&reserved_fds, Extras { renames: is_wanted, users: is_wanted, handlers: is_wanted });
            for call in [
                libc::SYS_unlinkat,
                RENAMEAT,
                libc::SYS_renameat2,
                libc::SYS_setresuid,
                libc::SYS_rt_sigaction,
            ] {
                assert_eq!(intercepts(&program, ARCHITECTURE, call, [0, 8, 0, 0]), is_wanted, "call {call}");
            }
            assert!(!intercepts(
                &program,
                ARCHITECTURE,
                libc::SYS_unlinkat,
                [0, 0, libc::AT_REMOVEDIR.into(), 0]
            ));
        }
    }
}
