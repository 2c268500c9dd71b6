//! Provides the loadable extensions that `quire` carries (`src/system/extension.rs`): one per C library.
//!
//! `QUIRE_VFS_GNU` and `QUIRE_VFS_MUSL` name files that are built, as `packaging/release` sets them. Otherwise this builds the
//! one for the target's own C library, and leaves the other one empty.
//!
//! Cargo has no stable way to depend on another crate's cdylib. So a second cargo builds it, always optimized, in a target
//! directory that all profiles share: the usual one is locked by the cargo that waits for this script.

use std::error::Error;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

fn variable(name: &str) -> Result<OsString, Box<dyn Error>> {
    std::env::var_os(name).ok_or_else(|| format!("cargo didn't set {name}").into())
}

fn main() -> Result<(), Box<dyn Error>> {
    let out = PathBuf::from(variable("OUT_DIR")?);
    let is_musl = variable("CARGO_CFG_TARGET_ENV")? == "musl";
    for (name, given, is_own) in
        [("gnu.so", "QUIRE_VFS_GNU", !is_musl), ("musl.so", "QUIRE_VFS_MUSL", is_musl)]
    {
        println!("cargo::rerun-if-env-changed={given}");
        let to = out.join(name);
        if let Some(file) = std::env::var_os(given).map(PathBuf::from) {
            println!("cargo::rerun-if-changed={}", file.display());
            std::fs::copy(&file, &to).map_err(|error| format!("{given}={}: {error}", file.display()))?;
        } else if is_own {
            std::fs::copy(build(&out, is_musl)?, &to)?;
        } else {
            std::fs::write(&to, "")?;
        }
    }
    Ok(())
}

fn build(out: &Path, is_musl: bool) -> Result<PathBuf, Box<dyn Error>> {
    let workspace = PathBuf::from(variable("CARGO_MANIFEST_DIR")?).join("../../..");
    for source in ["vfs/src", "vfs/Cargo.toml", "Cargo.toml", "Cargo.lock"] {
        println!("cargo::rerun-if-changed=../../../{source}");
    }
    let target = variable("TARGET")?;
    // Cargo marks its target directory so.
    let shared = out.ancestors().find(|directory| directory.join("CACHEDIR.TAG").exists());
    let target_dir = shared.unwrap_or(out).join("extension");

    let mut cargo = Command::new(variable("CARGO")?);
    cargo.args(["rustc", "--release", "--locked", "--lib", "--crate-type", "cdylib", "--manifest-path"]);
    cargo.arg(workspace.join("vfs/Cargo.toml")).arg("--target").arg(&target);
    cargo.arg("--target-dir").arg(&target_dir);
    // Newer versions of cargo keep intermediate files apart, and lock that directory, too.
    cargo.arg("--config").arg(format!("build.build-dir={:?}", target_dir.display().to_string()));
    cargo.args(["--", "-C", "strip=symbols"]);
    if is_musl {
        // Programs for musl are static by default; a library that they load can't be.
        let mut flags = std::env::var_os("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
        flags.push(if flags.is_empty() { "" } else { "\x1f" });
        flags.push("-Ctarget-feature=-crt-static");
        cargo.env("CARGO_ENCODED_RUSTFLAGS", flags);
    }
    // Clippy's, which would compile nothing.
    cargo.env_remove("RUSTC_WORKSPACE_WRAPPER");
    let built = cargo.output()?;
    if !built.status.success() {
        return Err(format!("{cargo:?}:\n{}", String::from_utf8_lossy(&built.stderr)).into());
    }
    Ok(target_dir.join(target).join("release/libquire_vfs.so"))
}
