//! Checks users, passwords and permissions before every request. Users are defined in a file
//! (`api/users.rs`), as in rqlite.
//!
//! - Passwords are compared as keyed digests, so that timing reveals nothing about them. If any user has a
//!   hashed password, every failed login costs one hash check, so that unknown names and wrong passwords take
//!   the same time.
//! - Hashes are slow by design, so correct passwords are cached. Two checks run at a time and a few more may
//!   wait; other requests are told to retry later. That bounds the CPU time of unauthenticated clients.
//! - After many failed logins, a client is throttled: for a while, even a correct password isn't checked
//!   (`api/throttle.rs`).

use super::Params;
use super::throttle::Throttle;
use super::users::{self, Secret, User, Users, UsersError, digest};
use argon2::Argon2;
use argon2::password_hash::{PasswordHasher, PasswordVerifier, phc::PasswordHash};
use axum::http::{HeaderMap, Method, Uri, header};
use quire_node_util::lock::lock;
use quire_node_util::name::FILES_SUFFIX;
use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::sync::{Semaphore, watch};

const MAX_FILE_BYTES: u64 = 1 << 20;
/// Size of the cache of verified passwords.
const MAX_CACHED: usize = 1024;
/// The maximum number of concurrent hash checks.
const MAX_CONCURRENT_HASHES: usize = 2;
/// The maximum number of hash checks that are running or waiting.
const MAX_PENDING_HASHES: usize = 64;

/// Why the file of users can't be loaded.
#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// The file can't be read.
    #[error("--auth {}: {error}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// The file exceeds the size limit.
    #[error("--auth {}: the file has {size} bytes; the limit is {}", path.display(), MAX_FILE_BYTES)]
    TooLarge {
        /// The file.
        path: PathBuf,
        /// The file's size in bytes.
        size: u64,
    },
    /// The file is not a valid list of users.
    #[error("--auth {}: {error}", path.display())]
    Invalid {
        /// The file.
        path: PathBuf,
        /// The validation error.
        error: UsersError,
    },
}

/// The decision about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Authorization {
    Allowed,
    /// The credentials are missing or wrong.
    Denied,
    /// The user lacks a required permission.
    Forbidden,
    /// The credentials were not checked. The client may retry after this many seconds.
    RetryAfter(u64),
}

/// Authenticates and authorizes HTTP requests against the users in the `--auth` file.
#[derive(Debug)]
pub struct Auth {
    path: PathBuf,
    key: [u8; 32],
    users: Mutex<Arc<Users>>,
    verified: Mutex<HashSet<[u8; 32]>>,
    throttle: Mutex<Throttle>,
    pending_hashes: Semaphore,
    running_hashes: Semaphore,
    reloads: watch::Sender<()>,
}

impl Auth {
    /// Loads the users from a file.
    pub fn load(path: &Path) -> Result<Auth, AuthError> {
        let mut key = [0; 32];
        for chunk in key.chunks_mut(8) {
            chunk.copy_from_slice(&RandomState::new().hash_one(0).to_le_bytes());
        }
        let users = read(path, &key)?;
        let users = Mutex::new(Arc::new(users));
        Ok(Auth {
            path: path.to_owned(),
            key,
            users,
            verified: Mutex::default(),
            throttle: Mutex::default(),
            pending_hashes: Semaphore::new(MAX_PENDING_HASHES),
            running_hashes: Semaphore::new(MAX_CONCURRENT_HASHES),
            reloads: watch::Sender::default(),
        })
    }

    /// Reads the file again; keeps the old users if that fails.
    pub(crate) fn reload(&self) -> Result<(), AuthError> {
        let users = Arc::new(read(&self.path, &self.key)?);
        *lock(&self.users) = users;
        lock(&self.verified).clear();
        *lock(&self.throttle) = Throttle::default();
        self.reloads.send_replace(());
        Ok(())
    }

    /// Returns a receiver that is notified of each [`Auth::reload`].
    pub(super) fn reloads(&self) -> watch::Receiver<()> {
        self.reloads.subscribe()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn users(&self) -> Arc<Users> {
        lock(&self.users).clone()
    }

    /// Whether a request with these headers, from this address, has all these permissions.
    pub(crate) async fn check(&self, from: IpAddr, headers: &HeaderMap, required: &[&str]) -> Authorization {
        if satisfies(&self.users().everyone, required) {
            return Authorization::Allowed;
        }
        self.check_user(from, headers, required).await
    }

    /// Like [`Auth::check`], but the request must have a user's password.
    pub(crate) async fn check_user(
        &self,
        from: IpAddr,
        headers: &HeaderMap,
        required: &[&str],
    ) -> Authorization {
        let users = self.users();
        let user = match self.user(&users, from, headers).await {
            Ok(user) => user,
            Err(verdict) => return verdict,
        };
        let is_granted = |perm: &&str| [&user.perms, &users.everyone].iter().any(|it| satisfies(it, &[perm]));
        if required.iter().all(is_granted) { Authorization::Allowed } else { Authorization::Forbidden }
    }

    /// Returns the authenticated user's name (`None` if the credentials are missing or wrong), and the request's
    /// permissions.
    pub(crate) async fn user_and_permissions(
        &self,
        from: IpAddr,
        headers: &HeaderMap,
    ) -> Result<(Option<String>, BTreeSet<String>), Authorization> {
        let users = self.users();
        let user = match self.user(&users, from, headers).await {
            Ok(user) => Some(user),
            Err(Authorization::Denied) => None,
            Err(verdict) => return Err(verdict),
        };
        let user_perms = user.into_iter().flat_map(|user| &user.perms);
        Ok((user.map(|user| user.name.clone()), users.everyone.iter().chain(user_perms).cloned().collect()))
    }

    /// The user whose name and password are in these headers.
    async fn user<'a>(
        &self,
        users: &'a Users,
        from: IpAddr,
        headers: &HeaderMap,
    ) -> Result<&'a User, Authorization> {
        let value = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Some((name, password)) = value.and_then(users::credentials) else {
            return Err(Authorization::Denied);
        };
        let throttle = || lock(&self.throttle);
        let name_digest = digest(&self.key, &[&name]);
        if let Some(seconds) = throttle().retry_after(from, name_digest, Instant::now()) {
            return Err(Authorization::RetryAfter(seconds));
        }
        let user = users.users.iter().find(|user| user.name == name);
        let Some(is_valid) = self.verify_password(users, user, &name, password).await else {
            return Err(Authorization::RetryAfter(1));
        };
        user.filter(|_| is_valid).ok_or_else(|| {
            throttle().record_failure(from, name_digest, Instant::now());
            Authorization::Denied
        })
    }

    /// Whether the password is correct; `None` if too many checks are pending.
    async fn verify_password(
        &self,
        users: &Users,
        user: Option<&User>,
        name: &str,
        password: String,
    ) -> Option<bool> {
        let (hash, can_match) = match user.map(|user| &user.secret) {
            Some(Secret::Plain(expected)) if digest(&self.key, &[&password]) == *expected => {
                return Some(true);
            }
            Some(Secret::Hash(hash)) => (hash.clone(), true),
            // The login has failed already; the check only equalizes timing.
            _ => match users.any_hash() {
                Some(hash) => (hash.to_owned(), false),
                None => return Some(false),
            },
        };
        let id = digest(&self.key, &[name, &hash, &password]);
        let verified = || lock(&self.verified);
        if can_match && verified().contains(&id) {
            return Some(true);
        }
        let _pending = self.pending_hashes.try_acquire().ok()?;
        let _running = self.running_hashes.acquire().await.ok()?;
        let check = move || {
            let parsed = PasswordHash::new(&hash);
            parsed.is_ok_and(|h| Argon2::default().verify_password(password.as_bytes(), &h).is_ok())
        };
        let is_valid = tokio::task::spawn_blocking(check).await.unwrap_or(false) && can_match;
        if is_valid {
            let mut verified = verified();
            if verified.len() >= MAX_CACHED {
                verified.clear();
            }
            verified.insert(id);
        }
        Some(is_valid)
    }
}

fn read(path: &Path, key: &[u8; 32]) -> Result<Users, AuthError> {
    let unreadable = |error| AuthError::Read { path: path.to_owned(), error };
    let size = path.metadata().map_err(unreadable)?.len();
    if size > MAX_FILE_BYTES {
        return Err(AuthError::TooLarge { path: path.to_owned(), size });
    }
    let text = quire_node_util::text::read(path).map_err(unreadable)?;
    users::parse(&text, key).map_err(|error| AuthError::Invalid { path: path.to_owned(), error })
}

/// Hashes a password with Argon2 and a random salt. Returns a PHC string for the file of users.
pub fn hash(password: &str) -> Result<String, argon2::password_hash::Error> {
    Argon2::default().hash_password(password.as_bytes()).map(|hash| hash.to_string())
}

/// Whether `perms` has each of `required`, which may list alternatives, such as `status or leader-ops`.
fn satisfies(perms: &HashSet<String>, required: &[&str]) -> bool {
    let has = |required: &&str| required.split(" or ").any(|perm| perms.contains(perm));
    perms.contains("all") || required.iter().all(has)
}

/// The permissions that a request needs.
pub(crate) fn required_permissions(method: &Method, uri: &Uri) -> &'static [&'static str] {
    let required = route_permissions(method, uri.path());
    // Only a query with that word, or an escape, can name an app's files.
    let query = uri.query().filter(|query| query.contains(FILES_SUFFIX) || query.contains('%'));
    let params = query.map(Params::parse);
    let is_files =
        |key| params.as_ref().is_some_and(|it| it.all(key).any(|name| name.ends_with(FILES_SUFFIX)));
    if !is_files("db") && !is_files("to") {
        return required;
    }
    // They hold the app's secrets. A statement that writes can read too, and so can a fork.
    match required {
        ["query"] => &["backup"],
        ["load"] if uri.path() == "/db/load" => required,
        ["execute"] | ["query", "execute"] | ["load"] => &["backup", "load"],
        _ => required,
    }
}

/// The permissions that a route needs. Unknown routes need `all`.
fn route_permissions(method: &Method, path: &str) -> &'static [&'static str] {
    let reads = matches!(*method, Method::GET | Method::HEAD);
    match path {
        "/db/execute" | "/db/create" | "/db/drop" | "/db/load/rows" => &["execute"],
        "/db/query" | "/db/diff" | "/db/changes" | "/outcome" => &["query"],
        "/db/request" | "/db/revert/rows" => &["query", "execute"],
        "/db/backup" | "/apps/files" | "/apps/files/download" | "/apps/logs" => &["backup"],
        "/db/load" | "/db/revert" | "/db/revert/tables" | "/db/revert/tables/preview" | "/boot" => &["load"],
        "/apps/revert" => &["backup", "load"],
        "/snapshot" | "/reap" => &["snapshot"],
        "/remove" | "/apps/remove" => &["remove"],
        "/readyz" => &["ready"],
        "/status" | "/events" | "/metrics" | "/metrics/history" | "/debug/vars" => &["status"],
        "/config" if reads => &["status"],
        // `quire leader` and `quire verify` work with `leader-ops` alone, and backups and restores with theirs.
        "/db/list" => &["query or leader-ops or backup or load"],
        "/nodes" => &["status or leader-ops"],
        "/leader" | "/verify" if reads => &["status or leader-ops"],
        "/leader" | "/verify" | "/apps/move" => &["leader-ops"],
        "/" | "/console" => &["ui"],
        path if path.starts_with("/console/") => &["ui"],
        path if path == "/tx" || path.starts_with("/tx/") => &["query", "execute"],
        _ => &["all"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn auth(text: &str) -> Result<Auth, AuthError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Auth::load(file.path())
    }

    const LOCALHOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    async fn allows(auth: &Auth, headers: &HeaderMap, required: &[&str]) -> bool {
        auth.check(LOCALHOST, headers, required).await == Authorization::Allowed
    }

    fn basic(name: &str, password: &str) -> HeaderMap {
        let mut encoded = Vec::new();
        crate::sql::json::base64(format!("{name}:{password}").as_bytes(), &mut encoded);
        let value = format!("Basic {}", String::from_utf8(encoded).unwrap());
        HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())])
    }

    #[tokio::test(flavor = "current_thread")]
    async fn an_rqlite_file_with_a_byte_order_mark_is_accepted() {
        let text = r#"[{"username":"bob","password":"plain","perms":["join-read-replica","query"]}]"#;
        let auth = auth(&format!("\u{feff}{text}")).unwrap();
        assert!(allows(&auth, &basic("bob", "plain"), &["query"]).await);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn passwords_and_permissions() {
        let hash = hash("se:cret").unwrap();
        let text = format!(
            r#"[{{"username":"bob","password":"plain","perms":["execute","query"]}},
                {{"username":"ann","password":"{hash}","perms":["all"]}},
                {{"username":"*","perms":["ready"]}}]"#
        );
        let auth = auth(&text).unwrap();
        let none = HeaderMap::new();
        assert!(allows(&auth, &none, &["ready"]).await);
        assert!(!allows(&auth, &none, &["query"]).await);
        let bob = basic("bob", "plain");
        assert!(allows(&auth, &bob, &["query", "execute"]).await && allows(&auth, &bob, &["ready"]).await);
        assert!(!allows(&auth, &bob, &["status"]).await && !allows(&auth, &bob, &["all"]).await);
        for _ in 0..2 {
            assert!(allows(&auth, &basic("ann", "se:cret"), &["remove"]).await);
            assert!(allows(&auth, &basic("ann", "se:cret"), &["all"]).await);
        }
        for (name, password) in
            [("bob", "wrong"), ("bob", ""), ("ann", "wrong"), ("eve", "plain"), ("*", ""), ("", "")]
        {
            assert!(!allows(&auth, &basic(name, password), &["query"]).await, "{name}");
        }
        for bad in ["Basic", "Basic !", "Bearer x", "Basic Ym9i"] {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, bad.parse().unwrap())]);
            assert!(!allows(&auth, &headers, &["query"]).await, "{bad}");
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn rights_are_those_of_everyone_and_of_the_user() {
        let auth = auth(
            r#"[{"username":"bob","password":"plain","perms":["query"]},{"username":"*","perms":["ui"]}]"#,
        )
        .unwrap();
        let rights = async |headers: &HeaderMap| {
            let (user, perms) = auth.user_and_permissions(LOCALHOST, headers).await.unwrap();
            (user, perms.into_iter().collect::<Vec<_>>().join(" "))
        };
        assert_eq!(rights(&basic("bob", "plain")).await, (Some("bob".into()), "query ui".into()));
        for nobody in [HeaderMap::new(), basic("bob", "wrong"), basic("eve", "plain")] {
            assert_eq!(rights(&nobody).await, (None, "ui".into()));
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_throttled_client_is_rejected_even_with_the_right_password() {
        let auth = auth(
            r#"[{"username":"bob","password":"plain","perms":["query"]},{"username":"ann","password":"x","perms":["query"]},
                {"username":"*","perms":["ready"]}]"#,
        )
        .unwrap();
        let mut later = 0;
        for n in 0..30 {
            match auth.check(LOCALHOST, &basic("bob", &format!("guess {n}")), &["query"]).await {
                Authorization::RetryAfter(_) => later += 1,
                verdict => assert_eq!((verdict, later), (Authorization::Denied, 0), "guess {n}"),
            }
        }
        assert!(later >= 10, "{later} of 30 guesses were throttled");
        assert!(matches!(
            auth.check(LOCALHOST, &basic("bob", "plain"), &["query"]).await,
            Authorization::RetryAfter(1..)
        ));
        let elsewhere = "192.0.2.1".parse().unwrap();
        assert_eq!(auth.check(elsewhere, &basic("bob", "plain"), &["query"]).await, Authorization::Allowed);
        assert!(allows(&auth, &basic("ann", "x"), &["query"]).await, "another user");
        assert!(allows(&auth, &basic("bob", "no"), &["ready"]).await, "public routes need no password");
    }

    /// However many logins arrive at once, few hashes are checked, and the queue stays short.
    #[tokio::test(flavor = "current_thread")]
    #[ignore = "slow"]
    async fn concurrent_hash_checks_are_bounded() {
        let text =
            format!(r#"[{{"username":"ann","password":"{}","perms":["all"]}}]"#, hash("right").unwrap());
        let auth = auth(&text).unwrap();
        assert!(allows(&auth, &basic("ann", "right"), &["all"]).await);
        let from = |n: u32| IpAddr::V4(n.into());
        let requests: Vec<_> = (0..MAX_PENDING_HASHES as u32 + 20)
            .map(|n| (from(n), basic("ann", &format!("wrong {n}"))))
            .collect();
        let verdicts = futures_util::future::join_all(
            requests.iter().map(|(from, headers)| auth.check(*from, headers, &["all"])),
        );
        // A cached password needs no check, and so no permit.
        let verified = basic("ann", "right");
        let verified = async {
            tokio::task::yield_now().await;
            (auth.pending_hashes.available_permits(), auth.check(from(7777), &verified, &["all"]).await)
        };
        let (verdicts, verified) = futures_util::future::join(verdicts, verified).await;
        assert_eq!(verified, (0, Authorization::Allowed));
        let throttled = verdicts.iter().filter(|verdict| **verdict == Authorization::RetryAfter(1)).count();
        assert_eq!((throttled, verdicts.len() - throttled), (20, MAX_PENDING_HASHES));
        assert!(!verdicts.contains(&Authorization::Allowed));
    }

    /// Without a free permit, every login that needs a hash check is deferred.
    #[tokio::test(flavor = "current_thread")]
    async fn every_failed_login_costs_a_hash_check() {
        let text = format!(
            r#"[{{"username":"bob","password":"plain","perms":["all"]}},
                {{"username":"ann","password":"{}","perms":["all"]}}]"#,
            hash("right").unwrap()
        );
        let mixed = auth(&text).unwrap();
        for (name, password) in [("eve", "right"), ("eve", "plain"), ("bob", "right")] {
            assert_eq!(
                mixed.check(LOCALHOST, &basic(name, password), &["all"]).await,
                Authorization::Denied,
                "{name}"
            );
        }
        let _permits = mixed.pending_hashes.acquire_many(MAX_PENDING_HASHES as u32).await.unwrap();
        for (name, password) in [("eve", "right"), ("bob", "wrong"), ("ann", "wrong")] {
            assert_eq!(
                mixed.check(LOCALHOST, &basic(name, password), &["all"]).await,
                Authorization::RetryAfter(1),
                "{name}"
            );
        }
        assert!(allows(&mixed, &basic("bob", "plain"), &["all"]).await);
        let plain = auth(r#"[{"username":"bob","password":"plain","perms":["all"]}]"#).unwrap();
        let _permits = plain.pending_hashes.acquire_many(MAX_PENDING_HASHES as u32).await.unwrap();
        assert_eq!(plain.check(LOCALHOST, &basic("eve", "plain"), &["all"]).await, Authorization::Denied);
    }

    #[test]
    fn invalid_files_are_rejected() {
        for bad in [
            "",
            "{}",
            r#"[{"password":"x"}]"#,
            r#"[{"username":"a"}]"#,
            r#"[{"username":"a","password":"x","perms":["everything"]}]"#,
            r#"[{"username":"a","password":"x"},{"username":"a","password":"y"}]"#,
            r#"[{"username":"a:b","password":"x"}]"#,
            r#"[{"username":"a","password":"$argon2id$nonsense"}]"#,
            r#"[{"username":"a","password":"$argon2id$v=19$m=4000000000,t=2,p=1$c29tZXNhbHQ$AAAAAAAAAAAAAAAAAAAAAA"}]"#,
            r#"[{"username":"a","password":"$argon2id$v=19$m=8,t=4000000000,p=1$c29tZXNhbHQ$AAAAAAAAAAAAAAAAAAAAAA"}]"#,
        ] {
            assert!(auth(bad).is_err(), "{bad}");
        }
        assert!(Auth::load(Path::new("/nonexistent/auth.json")).is_err());
    }

    #[test]
    fn unknown_routes_require_all() {
        assert_eq!(route_permissions(&Method::GET, "/something"), ["all"]);
        let of_uri = |uri| required_permissions(&Method::POST, &Uri::from_static(uri));
        assert_eq!(of_uri("/db/query?db=shop"), ["query"]);
        assert_eq!(of_uri("/db/query?db=shop%2Efiles"), ["backup"]);
        assert_eq!(of_uri("/db/load?db=shop.files"), ["load"]);
        for uri in ["/db/execute?db=shop.files", "/tx?db=shop.files", "/db/revert?db=shop.files&to=copy"] {
            assert_eq!(of_uri(uri), ["backup", "load"]);
        }
        assert_eq!(route_permissions(&Method::GET, "/leader"), ["status or leader-ops"]);
        assert_eq!(route_permissions(&Method::POST, "/leader"), ["leader-ops"]);
        assert_eq!(route_permissions(&Method::POST, "/db/request"), ["query", "execute"]);
    }
}
