//! Ties the node and the app to the `quire run` that started them.

use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use nix::unistd::getppid;

/// Environment variable with the process id of the `quire run` that started this node. The node exits when that process
/// does.
pub const PARENT_PID_VARIABLE: &str = "QUIRE_RUN_PID";
/// The signal by which `quire run` stops its node. It is no [stop signal](super::stop): a service manager sends that to all
/// processes of a service at once, but the app needs the node until the app has ended.
pub const STOP_SIGNAL: Signal = Signal::SIGUSR2;

/// Makes the kernel signal this process when its parent exits.
pub fn end_with_parent(signal: Signal) -> anyhow::Result<()> {
    let Some(parent) = std::env::var(PARENT_PID_VARIABLE).ok().and_then(|pid| pid.parse::<i32>().ok()) else {
        return Ok(());
    };
    set_pdeathsig(signal)?;
    if getppid().as_raw() != parent {
        anyhow::bail!("the quire run that started this process has exited");
    }
    Ok(())
}
