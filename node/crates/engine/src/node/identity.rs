//! The owner of a data directory: `DIR/identity`, three lines of text.
//!
//! ```text
//! quire data directory, version 1
//! cluster CLUSTER_ID      in hexadecimal
//! node NODE_ID
//! ```

use quire_node_util::text::hex;

const VERSION: &str = "quire data directory, version 1";

/// The node and the cluster that a directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster: [u8; 16],
    /// The node's id.
    pub node: u64,
}

/// The identity file is invalid. Each message ends with a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The file begins with this line, which names no supported version.
    #[error(
        "this build of Quire reads a {expected:?}, but found {0:?}: run the version of Quire that made the \
         directory, or remove this node from the cluster and let the machine join again under a new id",
        expected = VERSION
    )]
    Version(String),
    /// The lines with the ids can't be parsed.
    #[error(
        "its lines \"cluster ID\" and \"node ID\" are corrupt: write them again, if you know both ids, or remove this \
         node from the cluster and let the machine join again under a new id"
    )]
    Corrupt,
}

impl Identity {
    /// The contents of the file.
    pub fn encode(&self) -> String {
        format!("{VERSION}\ncluster {}\nnode {}\n", self.cluster_id(), self.node)
    }

    /// The cluster's id in hexadecimal.
    pub fn cluster_id(&self) -> String {
        hex(&self.cluster)
    }

    /// Parses the contents of the file.
    pub fn decode(text: &str) -> Result<Identity, IdentityError> {
        let (first, id_lines) = text.split_once('\n').unwrap_or((text, ""));
        if first != VERSION {
            return Err(IdentityError::Version(first.to_owned()));
        }
        // Accepts only the exact text that a node writes.
        parse(id_lines).filter(|identity| identity.encode() == text).ok_or(IdentityError::Corrupt)
    }
}

fn parse(lines: &str) -> Option<Identity> {
    let (cluster, node) = lines.split_once('\n')?;
    let cluster = u128::from_str_radix(cluster.strip_prefix("cluster ")?, 16).ok()?.to_be_bytes();
    Some(Identity { cluster, node: node.strip_prefix("node ")?.trim_end().parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_identity_gives_a_remedy() {
        let mut cluster = [0; 16];
        (cluster[1], cluster[15]) = (1, 255);
        let identity = Identity { cluster, node: 7 };
        let text = identity.encode();
        assert_eq!(text, format!("{VERSION}\ncluster 000100000000000000000000000000ff\nnode 7\n"));
        assert_eq!(Identity::decode(&text), Ok(identity));
        for bad in ["", "x\ny\nz", &text[..20], &text.replace("version 1", "version 2")] {
            let why = Identity::decode(bad).unwrap_err().to_string();
            assert!(why.contains("run the version of Quire that made the directory"), "{bad:?}: {why}");
        }
        for (from, to) in [
            ("ff", "fx"),
            ("ff", "FF"),
            ("00ff", "+1ff"),
            ("7", "x"),
            ("7", "+7"),
            ("7\n", "7"),
            ("7\n", "7\nx"),
        ] {
            let bad = text.replace(from, to);
            assert_eq!(Identity::decode(&bad), Err(IdentityError::Corrupt), "{bad:?}");
        }
    }
}
