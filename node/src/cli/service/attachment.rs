//! What `quire invite --service` sends beside an app's flags. It follows the invitation on the command's standard input:
//!
//! ```text
//! attachment-1      the format's version
//! BASE64 ...        lines of 76 characters, as a terminal cuts long ones: gzip of the JSON of a `ServiceAttachment`
//! ```
//!
//! The checksum of gzip detects a damaged paste. An app without files, workers or jobs gets no attachment.

use super::key_filter::{KeyFilter, OMITTED_LINE};
use super::readers::FileAccess;
use super::{NODE_USER, write_file};
use crate::args::SidecarSpec;
use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use nix::unistd::{Group, User};
use quire_node_util::files::exists;
use serde::{Deserialize, Serialize};
use std::io::Read as _;
use std::path::PathBuf;

const HEADER: &str = "\nattachment-";
const VERSION: u32 = 1;
/// The bytes that one line encodes.
const LINE_BYTES: usize = 57;
/// Linux limits a process's variables to about 2 MiB.
pub(super) const MAX_BYTES: u64 = 16 << 20;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ServiceAttachment {
    /// `None` if no file has defined the app.
    pub sidecars: Option<Vec<SidecarSpec>>,
    pub files: Vec<AttachedFile>,
}

/// An environment file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AttachedFile {
    pub path: PathBuf,
    pub owner: String,
    pub group: String,
    pub mode: u32,
    pub content: Vec<u8>,
}

impl std::fmt::Debug for AttachedFile {
    /// Omits the secrets.
    fn fmt(&self, to: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.path.fmt(to)
    }
}

impl ServiceAttachment {
    /// The text to append to an invitation.
    pub(super) fn encode(&self) -> anyhow::Result<String> {
        if *self == ServiceAttachment::default() {
            return Ok(String::new());
        }
        let mut packed = Vec::new();
        GzEncoder::new(&serde_json::to_vec(self)?[..], Compression::best()).read_to_end(&mut packed)?;
        let lines = Vec::from_iter(packed.chunks(LINE_BYTES).map(|line| STANDARD.encode(line)));
        Ok(format!("{HEADER}{VERSION}\n{}", lines.join("\n")))
    }

    /// Splits a text into the invitation and its attachment.
    pub(super) fn split(text: &str) -> anyhow::Result<(&str, ServiceAttachment)> {
        let (invitation, rest) = text.split_once(HEADER).unwrap_or_default();
        let mut lines = rest.split_whitespace();
        let Some(Ok(version)) = lines.next().map(str::parse::<u32>) else {
            return Ok((text, ServiceAttachment::default()));
        };
        ensure!(
            version == VERSION,
            "its attachment has version {version}, and this build reads {VERSION}; upgrade Quire here"
        );
        let attachment = decode(&String::from_iter(lines));
        let advice = "it is corrupt or truncated; copy all of what `quire invite --service` printed";
        Ok((invitation, attachment.context(advice)?))
    }
}

/// The decoders' errors could quote secrets.
fn decode(text: &str) -> Option<ServiceAttachment> {
    let (packed, mut json) = (STANDARD.decode(text).ok()?, Vec::new());
    GzDecoder::new(&packed[..]).take(MAX_BYTES).read_to_end(&mut json).ok()?;
    serde_json::from_slice(&json).ok()
}

impl AttachedFile {
    pub(super) fn new(path: PathBuf, access: FileAccess, content: Vec<u8>) -> AttachedFile {
        AttachedFile { path, owner: access.owner, group: access.group, mode: access.mode, content }
    }

    /// Fails if [`AttachedFile::install`] would lack an account. The installation creates the node's.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let AttachedFile { path, owner, group, .. } = self;
        let has_owner = owner == NODE_USER || User::from_name(owner)?.is_some();
        let has_group = group == NODE_USER || Group::from_name(group)?.is_some();
        ensure!(
            exists(path)? || has_owner && has_group,
            "the invitation's {} belongs to {owner}:{group}; create that user and group",
            path.display()
        );
        Ok(())
    }

    /// Creates the file. One that exists stays, as it may have this machine's own values.
    pub(super) fn install(&self) -> anyhow::Result<()> {
        let shown = self.path.display();
        if exists(&self.path)? {
            let own = std::fs::read(&self.path).with_context(|| shown.to_string())?;
            let mut filter = KeyFilter::default();
            filter.learn(&own);
            if own != self.content && filter.file(&own) != self.content {
                eprintln!(
                    "quire: warning: {shown} differs from the invitation's, and stays. To replace it, delete it and paste again"
                );
            }
            return Ok(());
        }
        if String::from_utf8_lossy(&self.content).contains(OMITTED_LINE) {
            eprintln!(
                "quire: warning: {shown} lacks a line with the archive's key; copy it from another machine"
            );
        }
        let owner =
            User::from_name(&self.owner)?.with_context(|| format!("the user {} is missing", self.owner))?;
        let group =
            Group::from_name(&self.group)?.with_context(|| format!("the group {} is missing", self.group))?;
        write_file(&self.path, &self.content, self.mode, Some(owner), Some(group))
    }
}
