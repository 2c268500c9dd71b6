//! `quire extension`: writes the embedded loadable extension to a file that apps can load.

use crate::args::{ExtensionArgs, LibcArg};
use quire_node_run::system::extension::{install, unpack};
use quire_node_run::system::libc::{self, Libc};
use std::process::ExitCode;

pub fn run(args: &ExtensionArgs) -> anyhow::Result<ExitCode> {
    let libc = match args.libc {
        Some(LibcArg::Gnu) => Libc::Gnu,
        Some(LibcArg::Musl) => Libc::Musl,
        None => libc::of_this_machine(),
    };
    let path = match &args.install {
        Some(directory) => install(directory, libc)?,
        None => unpack(args.dir.as_deref(), libc)?,
    };
    println!("{}", path.display());
    Ok(ExitCode::SUCCESS)
}
