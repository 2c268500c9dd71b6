//! Detects a program's C library from the dynamic loader that its ELF headers name.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The type of the program header that names the loader.
const PT_INTERP: u64 = 3;

/// A C library. An extension must be built for the same C library as the program that loads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Libc {
    /// glibc.
    Gnu,
    /// musl.
    Musl,
}

/// The C library of a program, if the program is dynamically linked.
pub(crate) fn of(program: &Path) -> Option<Libc> {
    let loader = loader(&File::open(program).ok()?)?;
    let name = Path::new(OsStr::from_bytes(&loader)).file_name()?;
    Some(if name.as_bytes().starts_with(b"ld-musl") { Libc::Musl } else { Libc::Gnu })
}

/// The machine's own C library: the shell's, or else musl if its loader exists, or else glibc.
pub fn of_this_machine() -> Libc {
    let has_musl = || Path::new(&format!("/lib/ld-musl-{}.so.1", std::env::consts::ARCH)).exists();
    of(Path::new("/bin/sh")).unwrap_or_else(|| if has_musl() { Libc::Musl } else { Libc::Gnu })
}

/// The loader that a 64-bit little-endian program names.
fn loader(program: &File) -> Option<Vec<u8>> {
    let head: [u8; 64] = read(program, 0)?;
    if !head.starts_with(b"\x7fELF\x02\x01") {
        return None;
    }
    let (table, size, count) = (number(&head[32..40]), number(&head[54..56]), number(&head[56..58]));
    (0..count).find_map(|n| {
        let header: [u8; 56] = read(program, table.checked_add(n * size)?)?;
        if number(&header[..4]) != PT_INTERP {
            return None;
        }
        let mut name = vec![0; usize::try_from(number(&header[32..40])).ok().filter(|&n| n <= 4096)?];
        program.read_exact_at(&mut name, number(&header[8..16])).ok()?;
        Some(name)
    })
}

fn read<const N: usize>(file: &File, at: u64) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    file.read_exact_at(&mut bytes, at).ok().map(|()| bytes)
}

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |all, &byte| all << 8 | u64::from(byte))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An ELF file whose second program header names `loader`.
    pub(crate) fn program(loader: &str) -> Vec<u8> {
        let mut file = vec![0; 64 + 2 * 56];
        file[..6].copy_from_slice(b"\x7fELF\x02\x01");
        (file[32], file[54], file[56]) = (64, 56, 2);
        let (header, offset) = (64 + 56, file.len() as u8);
        (file[64], file[header], file[header + 8]) = (6, 3, offset);
        file[header + 32] = loader.len() as u8 + 1;
        file.extend([loader.as_bytes(), b"\0"].concat());
        file
    }

    #[test]
    fn the_loader_identifies_the_c_library() {
        let dir = tempfile::tempdir().unwrap();
        let libc = |content: &[u8]| {
            let path = dir.path().join("program");
            std::fs::write(&path, content).unwrap();
            of(&path)
        };
        assert_eq!(libc(&program("/lib/ld-musl-aarch64.so.1")), Some(Libc::Musl));
        assert_eq!(libc(&program("/lib64/ld-linux-x86-64.so.2")), Some(Libc::Gnu));
        // A static program, a script, an empty file, a truncated one, and two with impossible sizes or offsets.
        let complete = program("/lib/ld-musl-aarch64.so.1");
        let mut endless = complete.clone();
        endless[64 + 56 + 39] = 0xff;
        let mut far = complete.clone();
        far[32..40].fill(0xff);
        for content in [&complete[..64 + 56], b"#!/bin/sh\n", b"", &complete[..200], &endless, &far] {
            assert_eq!(libc(content), None);
        }
        assert_eq!(of(&dir.path().join("missing")), None);
    }

    #[test]
    fn this_machine_has_the_c_library_of_its_programs() {
        assert_eq!(of_this_machine(), of(&std::env::current_exe().unwrap()).unwrap_or(of_this_machine()));
    }
}
