//! The `quire` program.

use quire_node::{Allocator, Cli};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    match quire_node::cli::run(Cli::from_command_line()) {
        Ok(code) => code,
        Err(error) => {
            quire_node::cli::print_error(&error);
            ExitCode::FAILURE
        }
    }
}
