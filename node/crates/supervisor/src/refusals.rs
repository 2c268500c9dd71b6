//! Tracks the refusals that may keep a program from writing, until it shows that it can write.
//!
//! A refusal alone proves little: many programs try a journal mode, ignore the error, and work. So a refusal is *certain*
//! to stop writes only if it recurs and fails a transaction, and the program has never written that database after such a
//! refusal.

use quire_node_util::lock::lock;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

/// The most databases whose refusals are remembered.
const MAX_DATABASES: usize = 1024;

/// Gets the worst refusal whenever that may have changed; `None` once there is none.
pub type RefusalHandler = Arc<dyn Fn(Option<&WriteRefusal>) + Send + Sync>;

/// Why a program may be unable to write.
#[derive(Debug)]
pub struct WriteRefusal {
    /// The cause and the remedy, for the user.
    pub text: String,
    /// Whether everything indicates that the program can't write.
    pub is_certain: bool,
}

/// What a refusal is about.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RefusalSubject {
    /// A user who can't reach the databases.
    User,
    /// Another obstacle for all databases, such as a limit.
    Process,
    /// The journal or locking mode of this database.
    Mode(PathBuf),
}

pub(super) struct Refusals {
    handler: RefusalHandler,
    /// `None` if the program has written since the refusal.
    all: Mutex<BTreeMap<RefusalSubject, Option<WriteRefusal>>>,
    /// Whether any refusal is current, so that writes needn't take the lock.
    has_any: AtomicBool,
}

impl Refusals {
    pub(super) fn new(handler: RefusalHandler) -> Refusals {
        Refusals { handler, all: Mutex::default(), has_any: false.into() }
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<RefusalSubject, Option<WriteRefusal>>)) {
        let mut all = lock(&self.all);
        change(&mut all);
        let worst = all.values().flatten().max_by_key(|refusal| refusal.is_certain);
        self.has_any.store(worst.is_some(), Relaxed);
        (self.handler)(worst);
    }

    pub(super) fn record(&self, subject: RefusalSubject, text: String, is_certain: bool) {
        self.update(|all| _ = all.insert(subject, Some(WriteRefusal { text, is_certain })));
    }

    pub(super) fn record_mode(&self, database: &Path, text: String, fails_transaction: bool) {
        let subject = RefusalSubject::Mode(database.to_owned());
        self.update(|all| {
            let has_room = all.len() < MAX_DATABASES;
            match all.get_mut(&subject) {
                Some(refusal) => {
                    refusal.iter_mut().for_each(|refusal| refusal.is_certain |= fails_transaction)
                }
                None if has_room => _ = all.insert(subject, Some(WriteRefusal { text, is_certain: false })),
                None => {}
            }
        });
    }

    /// Records that a process has opened a database, and calls `has_access` if its user matters.
    pub(super) fn record_open(&self, has_access: impl FnOnce() -> bool) {
        let is_relevant = self.has_any.load(Relaxed) && lock(&self.all).contains_key(&RefusalSubject::User);
        if is_relevant && has_access() {
            self.update(|all| _ = all.remove(&RefusalSubject::User));
        }
    }

    /// Records that a process has begun to write a database.
    pub(super) fn record_write(&self, database: impl FnOnce() -> PathBuf) {
        if self.has_any.load(Relaxed) {
            self.update(|all| {
                all.retain(|subject, _| matches!(subject, RefusalSubject::Mode(_)));
                all.entry(RefusalSubject::Mode(database())).and_modify(|refusal| *refusal = None);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_mode_counts_until_its_database_is_written() {
        let seen = Arc::new(Mutex::new(None));
        let last = seen.clone();
        let refusals = Refusals::new(Arc::new(move |it| *lock(&last) = it.map(|it| it.is_certain)));
        for (fails_transaction, expected) in [(true, false), (false, false), (true, true)] {
            refusals.record_mode(Path::new("a"), String::new(), fails_transaction);
            refusals.record_write(|| "b".into());
            assert_eq!(*lock(&seen), Some(expected));
        }
        refusals.record_write(|| "a".into());
        // The program ignores that error.
        (0..2).for_each(|_| refusals.record_mode(Path::new("a"), String::new(), true));
        assert_eq!(*lock(&seen), None);
    }
}
