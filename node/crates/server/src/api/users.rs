//! Parses the file of users, and the credentials of a request. Pure functions over text.
//!
//! ```json
//! [{"username": "bob", "password": "$argon2id$…", "perms": ["execute", "query"]}, {"username": "*", "perms": ["status"]}]
//! ```
//!
//! A password is plain, or a hash that `quire passwd` prints. User `*` defines what any client may do, without a
//! password. A plain password is kept as its digest under a key of this process, so that timing reveals
//! nothing about it.

use argon2::password_hash::phc::PasswordHash;
use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use ring::digest::{Context, SHA256};
use serde::Deserialize;
use std::collections::HashSet;

/// Limits for the cost of checking a hash, so that a typo in the file can't stall the node.
const MAX_HASH_MEMORY_KIB: u32 = 1 << 20;
const MAX_HASH_PASSES: u32 = 64;
/// Permissions, as rqlite names them.
pub const PERMISSIONS: [&str; 14] = [
    "all",
    "join",
    "join-read-only",
    "join-read-replica",
    "remove",
    "execute",
    "query",
    "status",
    "ready",
    "backup",
    "load",
    "snapshot",
    "leader-ops",
    "ui",
];

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    username: String,
    #[serde(default)]
    password: String,
    #[serde(default)]
    perms: Vec<String>,
}

#[derive(Debug)]
pub(crate) enum Secret {
    Plain([u8; 32]),
    Hash(String),
}

#[derive(Debug)]
pub(crate) struct User {
    pub(crate) name: String,
    pub(crate) secret: Secret,
    pub(crate) perms: HashSet<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Users {
    pub(crate) users: Vec<User>,
    pub(crate) everyone: HashSet<String>,
}

impl Users {
    pub(crate) fn any_hash(&self) -> Option<&str> {
        self.users.iter().find_map(|user| match &user.secret {
            Secret::Hash(hash) => Some(hash.as_str()),
            Secret::Plain(_) => None,
        })
    }
}

/// A digest of several parts under a key. The lengths of the parts are included.
pub(crate) fn digest(key: &[u8; 32], parts: &[&str]) -> [u8; 32] {
    let mut hasher = Context::new(&SHA256);
    hasher.update(key);
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part.as_bytes());
    }
    let mut digest = [0; 32];
    digest.copy_from_slice(hasher.finish().as_ref());
    digest
}

/// Why a file of users is invalid.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    #[error(
        "{}; the file must be a JSON list of objects with username, password and perms",
        quire_node_util::text::without_value(&.0.to_string())
    )]
    Json(serde_json::Error),
    #[error("{username} has the unknown permission {permission:?}; valid permissions: {}", PERMISSIONS.join(" "))]
    UnknownPermission { username: String, permission: String },
    #[error("the user name {0:?} contains a colon")]
    InvalidName(String),
    #[error("the user name {0:?} is listed twice")]
    DuplicateName(String),
    #[error("the password hash of {username} can't be used: {why}")]
    InvalidHash { username: String, why: String },
    #[error("the password hash of {0} is too expensive to check; see quire passwd")]
    ExpensiveHash(String),
    #[error("{0} has no password")]
    NoPassword(String),
}

/// Parses the users file. `key` is the key for [`digest`].
pub(crate) fn parse(text: &str, key: &[u8; 32]) -> Result<Users, UsersError> {
    let entries: Vec<Entry> = serde_json::from_str(text).map_err(UsersError::Json)?;
    let mut users = Users::default();
    let mut names = HashSet::new();
    for Entry { username, password, perms } in entries {
        if let Some(unknown) = perms.iter().find(|perm| !PERMISSIONS.contains(&perm.as_str())) {
            return Err(UsersError::UnknownPermission { username, permission: unknown.clone() });
        }
        if username == "*" {
            users.everyone.extend(perms);
            continue;
        }
        if username.contains(':') {
            return Err(UsersError::InvalidName(username));
        }
        if !names.insert(username.clone()) {
            return Err(UsersError::DuplicateName(username));
        }
        let secret = if password.starts_with("$argon2") {
            let hash = PasswordHash::new(&password);
            let hash = hash.map_err(|why| UsersError::InvalidHash {
                username: username.clone(),
                why: why.to_string(),
            })?;
            let cost = |name: &str| hash.params.get_decimal(name).unwrap_or(0);
            if cost("m") > MAX_HASH_MEMORY_KIB || cost("t") > MAX_HASH_PASSES {
                return Err(UsersError::ExpensiveHash(username));
            }
            Secret::Hash(password)
        } else if password.is_empty() {
            return Err(UsersError::NoPassword(username));
        } else {
            Secret::Plain(digest(key, &[&password]))
        };
        users.users.push(User { name: username, secret, perms: perms.into_iter().collect() });
    }
    Ok(users)
}

/// Decodes base64, with or without padding.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Name and password in the value of an `Authorization` header.
pub(crate) fn credentials(value: &str) -> Option<(String, String)> {
    let (scheme, encoded) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let text = String::from_utf8(LENIENT.decode(encoded.trim()).ok()?).ok()?;
    let (name, password) = text.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}
