//! An invitation to a cluster: a single token with everything that a new node needs. `quire invite` prints it, and
//! `--join` accepts it.
//!
//! ```text
//! quire- BASE64            URL-safe (RFC 4648), without padding:
//!     0   u8               version, 1
//!     1   32 bytes         the cluster's key
//!     33  u32              CRC-32 of all other bytes: detects a truncated or mistyped invitation
//!     37  text             Raft addresses of the cluster's nodes, separated by commas
//! ```
//!
//! Version 2 is for a key that was rotated. Instead of the 32 bytes, it has a u16 length and the key's file.
//! Version 3 has the same layout, and says that the cluster has the setting `local-auth`. Versions of Quire that would
//! ignore that setting refuse it.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quire_raft::ClusterKey;

const PREFIX: &str = "quire-";
const RAW_KEY: u8 = 1;
const KEY_FILE: u8 = 2;
const LOCAL_AUTH: u8 = 3;
const VERSION: u8 = LOCAL_AUTH;
const RAW_KEY_BYTES: usize = 32;

/// What a new node needs to join a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// The cluster's key.
    pub key: ClusterKey,
    /// Raft addresses of the cluster's nodes.
    pub addresses: Vec<String>,
    /// Whether the cluster has the setting `local-auth`.
    pub local_auth: bool,
}

/// An invitation can't be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvitationError {
    /// The invitation has this later format version.
    #[error("the invitation has version {0}, and this build of Quire reads {supported}", supported = VERSION)]
    Version(u8),
    /// The invitation is truncated, or fails its checksum.
    #[error("the invitation is corrupt or truncated; copy all of what `quire invite` printed")]
    Corrupt,
    /// Several invitations were given, with different keys.
    #[error("the invitations belong to different clusters")]
    DifferentClusters,
}

/// The CRC-32 of the bytes before and after the checksum field.
fn checksum(head: &[u8], addresses: &[u8]) -> [u8; 4] {
    crc32fast::hash(&[head, addresses].concat()).to_le_bytes()
}

fn read(bytes: &[u8]) -> Option<Invitation> {
    let (key, rest) = match bytes {
        [RAW_KEY, rest @ ..] => rest.split_at_checked(RAW_KEY_BYTES)?,
        [KEY_FILE | LOCAL_AUTH, low, high, rest @ ..] => {
            rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?
        }
        _ => return None,
    };
    let (crc, addresses) = rest.split_first_chunk()?;
    if addresses.is_empty() || *crc != checksum(&bytes[..bytes.len() - rest.len()], addresses) {
        return None;
    }
    let addresses = std::str::from_utf8(addresses).ok()?.split(',').map(str::to_owned).collect();
    Some(Invitation { key: ClusterKey::decode(key)?, addresses, local_auth: bytes[0] == LOCAL_AUTH })
}

impl Invitation {
    /// Encodes the invitation as a single token. It contains the key, and so is a secret.
    pub fn encode(&self) -> String {
        let (key, addresses) = (self.key.encode(), self.addresses.join(","));
        let len = (key.len() as u16).to_le_bytes();
        let head = match (key.len(), self.local_auth) {
            (RAW_KEY_BYTES, false) => [&[RAW_KEY], &key[..]].concat(),
            (_, false) => [&[KEY_FILE], &len[..], &key].concat(),
            (_, true) => [&[LOCAL_AUTH], &len[..], &key].concat(),
        };
        let bytes = [&head, &checksum(&head, addresses.as_bytes())[..], addresses.as_bytes()].concat();
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Returns `None` if `word` isn't an invitation; it may then be an
    /// address.
    pub fn decode(word: &str) -> Option<Result<Invitation, InvitationError>> {
        let text = word.strip_prefix(PREFIX).filter(|text| !text.contains(':'))?;
        let bytes = URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
        let is_later = |version: &&u8| (VERSION + 1..32).contains(*version) && bytes.len() > RAW_KEY_BYTES;
        if let Some(other) = bytes.first().filter(is_later) {
            return Some(Err(InvitationError::Version(*other)));
        }
        Some(read(&bytes).ok_or(InvitationError::Corrupt))
    }

    /// Returns the addresses in the values of `--join`, including those of its invitations, and the last invitation.
    pub fn expand(given: Vec<String>) -> Result<(Vec<String>, Option<Invitation>), InvitationError> {
        let (mut addresses, mut last) = (Vec::new(), None::<Invitation>);
        for word in given {
            let Some(invitation) = Invitation::decode(quire_node_util::text::unquote(&word)) else {
                addresses.push(word);
                continue;
            };
            let invitation = invitation?;
            if last.is_some_and(|other| other.key != invitation.key) {
                return Err(InvitationError::DifferentClusters);
            }
            addresses.extend(invitation.addresses.clone());
            last = Some(invitation);
        }
        Ok((addresses, last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORD: &str =
        "quire-AQABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f-oxIODEwLjAuMC4xOjQwMDIsWzo6MV06NDAwMg";

    fn invitation() -> Invitation {
        let key = ClusterKey::from_bytes(std::array::from_fn(|i| i as u8));
        Invitation { key, addresses: vec!["10.0.0.1:4002".into(), "[::1]:4002".into()], local_auth: false }
    }

    #[test]
    fn an_invitation_is_one_word_of_a_fixed_form() {
        let word = invitation().encode();
        assert_eq!(word, WORD);
        assert_eq!(Invitation::decode(&word), Some(Ok(invitation())));
        let joined = Invitation::expand(vec!["a:1".into(), format!(" {word}\n")]).unwrap();
        assert_eq!(joined.0, ["a:1", "10.0.0.1:4002", "[::1]:4002"]);
        assert_eq!(joined.1, Some(invitation()));
    }

    #[test]
    fn only_version_3_has_local_auth() {
        const VERSION_2: &str =
            "quire-AiAAAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh-sP8MHMTAuMC4wLjE6NDAwMixbOjoxXTo0MDAy";
        const VERSION_3: &str =
            "quire-AyAAAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh9dOo9uMTAuMC4wLjE6NDAwMixbOjoxXTo0MDAy";
        assert_eq!(Invitation::decode(VERSION_2), Some(Ok(invitation())));
        let closed = Invitation { local_auth: true, ..invitation() };
        assert_eq!(closed.encode(), VERSION_3);
        assert_eq!(Invitation::decode(VERSION_3), Some(Ok(closed)));
    }

    #[test]
    fn an_invitation_holds_a_rotated_key() {
        let secret = quire_raft::KeySecret { generation: 1, bytes: [7; 32] };
        let key = invitation().key.rotated(secret, quire_raft::KeyPhase::Retire).unwrap();
        let rotated = Invitation { key, ..invitation() };
        assert_eq!(Invitation::decode(&rotated.encode()), Some(Ok(rotated)));
    }

    #[test]
    fn a_corrupt_invitation_is_refused_and_an_address_is_not_an_invitation() {
        for address in ["10.0.0.1:4002", "quire-1:4002", "quire"] {
            assert_eq!(Invitation::decode(address), None, "{address}");
        }
        let word = invitation().encode();
        for end in PREFIX.len()..word.len() {
            assert!(Invitation::decode(&word[..end]).unwrap().is_err(), "{end}");
        }
        for at in PREFIX.len()..word.len() - 1 {
            let other = if &word[at..=at] == "x" { "y" } else { "x" };
            let word = format!("{}{other}{}", &word[..at], &word[at + 1..]);
            assert!(Invitation::decode(&word).unwrap().is_err(), "{at}");
        }
        let other = Invitation { key: ClusterKey::from_bytes([7; 32]), ..invitation() };
        assert!(
            Invitation::expand(vec![word, other.encode()])
                .unwrap_err()
                .to_string()
                .contains("different clusters")
        );
    }
}
