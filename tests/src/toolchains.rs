//! How programs in other languages are built, once, under `target`: with the language's own tools, from its own registry,
//! pinned by the files beside the program.

use crate::hosts::{Program, skip};
use crate::programs;
use anyhow::anyhow;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A group of programs: `tests/GROUP/NAME`, built in `target/GROUP/NAME`.
#[derive(Clone, Copy, Debug)]
pub struct ProgramGroup(pub &'static str);

impl ProgramGroup {
    /// A program's source directory; the group's, if `name` is empty.
    pub fn source(self, name: &str) -> PathBuf {
        crate::package_file(self.0).join(name)
    }

    /// Where a program is built.
    pub fn build_dir(self, name: &str) -> PathBuf {
        let target = programs().extension.parent().and_then(Path::parent).unwrap();
        let build_dir = target.join(self.0).join(name);
        std::fs::create_dir_all(&build_dir).unwrap();
        build_dir
    }

    /// A program in Python, `main.py`, that needs a module.
    pub fn python(self, program: Program, name: &str, module: &str) -> anyhow::Result<Command> {
        run_step(Command::new(program.path()).args(["-c", &format!("import {module}")]))?;
        let mut command = Command::new(program.path());
        // The group's shared modules, and the program's own.
        let paths = [self.source(""), self.source(name)].map(|path| path.display().to_string());
        command.arg("-B").arg(self.source(name).join("main.py")).env("PYTHONPATH", paths.join(":"));
        Ok(command)
    }

    /// A program for Node, `main.js`. `build` is called once for the packages of a lock file.
    pub fn node(
        self,
        name: &str,
        build: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Command> {
        require("npm", "--version")?;
        let (source, build_dir) = (self.source(name), self.build_dir(name));
        let _building = lock_build_dir(&build_dir)?;
        let lock = std::fs::read_to_string(source.join("package-lock.json"))?;
        let built = build_dir.join("built");
        if std::fs::read_to_string(&built).ok().as_ref() != Some(&lock) {
            for file in ["package.json", "package-lock.json"] {
                std::fs::copy(source.join(file), build_dir.join(file))?;
            }
            npm(&["ci", "--ignore-scripts", "--no-audit", "--no-fund"], &build_dir)?;
            build(&build_dir)?;
            std::fs::write(&built, lock)?;
        }
        let mut command = Command::new("node");
        command.arg(source.join("main.js")).env("NODE_PATH", build_dir.join("node_modules"));
        Ok(command)
    }

    /// A program in Go.
    pub fn go(self, name: &str, cgo: bool) -> anyhow::Result<Command> {
        require("go", "version")?;
        let program = self.build_dir(name).join(name);
        let mut build = Command::new("go");
        build.args(["build", "-mod=readonly", "-o"]).arg(&program).arg(".").current_dir(self.source(name));
        run_step(build.env("CGO_ENABLED", if cgo { "1" } else { "0" }).env("CGO_CFLAGS", "-O0"))?;
        Ok(Command::new(program))
    }

    /// A program in Rust, with a workspace and a lock file of its own.
    pub fn rust(self, name: &str) -> anyhow::Result<Command> {
        let (manifest, build_dir) = (self.source(name).join("Cargo.toml"), self.build_dir(name));
        let mut build = cargo();
        build.args(["build", "--quiet", "--locked", "--manifest-path"]).arg(manifest);
        run_step(build.arg("--target-dir").arg(&build_dir))?;
        Ok(Command::new(build_dir.join("debug").join(format!("quire-client-{name}"))))
    }
}

/// A Node.js that has `node:sqlite`: `QUIRE_NEW_NODE`, or else the machine's.
pub fn node_with_sqlite() -> anyhow::Result<String> {
    let node = std::env::var("QUIRE_NEW_NODE").unwrap_or_else(|_| "node".into());
    match require(&node, "--eval=require('node:sqlite')") {
        Ok(()) => Ok(node),
        Err(why) => {
            Err(anyhow!("node:sqlite needs Node.js 22.16 or later; QUIRE_NEW_NODE may name one: {why}"))
        }
    }
}

/// Litestream, which restores an archive without Quire: from its own sources, once.
pub fn litestream() -> anyhow::Result<PathBuf> {
    const VERSION: &str = "v0.5.17";
    require("go", "version")?;
    let build_dir = ProgramGroup("litestream").build_dir(VERSION);
    let _building = lock_build_dir(&build_dir)?;
    let program = build_dir.join("litestream");
    if !program.exists() {
        let package = format!("github.com/benbjohnson/litestream/cmd/litestream@{VERSION}");
        run_step(
            Command::new("go").args(["install", &package]).env("GOBIN", &build_dir).env("CGO_ENABLED", "0"),
        )?;
    }
    Ok(program)
}

/// Locks a build directory against tests in all processes, until the returned file is dropped.
pub fn lock_build_dir(build_dir: &Path) -> anyhow::Result<File> {
    let turn = File::create(build_dir.join("lock")).and_then(|file| file.lock().map(|()| file));
    turn.map_err(|why| anyhow!("{}: {why}", build_dir.display()))
}

/// Runs a build step. The error includes all of its output.
pub fn run_step(command: &mut Command) -> anyhow::Result<()> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| anyhow!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let printed = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    Err(anyhow!("{command:?}: {}\n{}", output.status, printed.join("\n")))
}

/// Checks that a program is installed, by running it with a harmless argument.
pub fn require(program: &str, argument: &str) -> anyhow::Result<()> {
    require_with_args(program, &[argument])
}

/// The same, with several arguments.
pub fn require_with_args(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    run_step(Command::new(program).args(arguments))
        .map_err(|why| anyhow!("there is no usable {program}: {why}"))
}

/// Cargo, without the package variables that a test inherits: they would cause dependencies to be rebuilt.
pub(crate) fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    let inherited = std::env::vars_os().map(|(name, _)| name).filter(|name| {
        let name = name.to_string_lossy();
        name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
    });
    for name in inherited {
        cargo.env_remove(name);
    }
    cargo
}

/// Runs npm.
pub fn npm(arguments: &[&str], directory: &Path) -> anyhow::Result<()> {
    let mut npm = Command::new("npm");
    npm.args(arguments).current_dir(directory).env("npm_config_jobs", "max");
    // The headers that came with this Node; without them they are downloaded.
    let headers = which("node").and_then(|path| Some(path.parent()?.parent()?.to_owned()));
    if let Some(prefix) = headers.filter(|prefix| prefix.join("include/node/node.h").exists()) {
        npm.env("npm_config_nodedir", prefix);
    }
    run_step(&mut npm)
}

fn which(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    let found =
        std::env::split_paths(&path).map(|directory| directory.join(program)).find(|path| path.exists());
    found?.canonicalize().ok()
}

/// Builds programs at the same time, all that this machine has the tools for.
pub fn build_all(
    names: &[&'static str],
    build: fn(&str) -> anyhow::Result<Command>,
) -> Vec<(&'static str, Command)> {
    programs();
    let building: Vec<_> =
        names.iter().map(|&name| (name, std::thread::spawn(move || build(name)))).collect();
    let built = building.into_iter().map(|(name, thread)| (name, thread.join().unwrap()));
    let found = built.filter_map(|(name, built)| match built {
        Ok(command) => Some((name, command)),
        Err(why) => {
            skip(&format!("{name}: {why}"));
            None
        }
    });
    found.collect()
}
