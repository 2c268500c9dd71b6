//! The types of file systems, as `statfs` reports them. The `libc` crate lacks some, or lacks them for some targets.
#![allow(missing_docs, reason = "each has the name of its file system")]

pub const EXT4: u32 = 0xEF53;
pub const XFS: u32 = 0x5846_5342;
pub const BTRFS: u32 = 0x9123_683E;
pub const F2FS: u32 = 0xF2F5_2010;
pub const ZFS: u32 = 0x2FC1_2FC1;
pub const BCACHEFS: u32 = 0xCA45_1A4E;
pub const TMPFS: u32 = 0x0102_1994;
pub const RAMFS: u32 = 0x8584_58F6;
pub const OVERLAYFS: u32 = 0x794C_7630;
