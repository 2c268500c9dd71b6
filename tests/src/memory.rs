//! How much memory a process takes, in KiB.

/// A process whose peak is watched.
#[derive(Debug)]
pub struct Peak {
    pid: i32,
    before: u64,
}

impl Peak {
    /// Resets the process's peak, and records its current usage.
    pub fn begin(pid: i32) -> Peak {
        // "5" resets it (proc_pid_clear_refs(5)).
        std::fs::write(format!("/proc/{pid}/clear_refs"), "5").unwrap();
        Peak { pid, before: read(pid, "VmRSS") }
    }

    /// The peak resident size since [`Peak::begin`].
    pub fn max(&self) -> u64 {
        read(self.pid, "VmHWM")
    }

    /// How far the peak is above the usage at [`Peak::begin`].
    pub fn growth(&self) -> u64 {
        self.max().saturating_sub(self.before)
    }
}

fn read(pid: i32, key: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(key)).unwrap_or_else(|| panic!("{key}\n{status}"));
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}
