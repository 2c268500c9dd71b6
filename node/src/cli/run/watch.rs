//! Tells the user when an app's path has stopped leading to its replicated database. An app, a script or a person may put
//! another file there: by a restore that ends in a rename, or in the place of a database that was taken for damaged. The
//! extension and the supervisor refuse to open that file for writing; other programs don't.

use super::super::invite::quoted;
use super::look::users;
use super::paths::{AppPath, follow};
use crate::db::storage::side_file::side_path;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Interval between two looks. A state counts once two looks in a row have found it.
const PAUSE: Duration = Duration::from_secs(1);

/// What an app's path leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
enum There {
    /// The link to it, or nothing yet where that leads.
    Database,
    Nothing,
    File(PathBuf),
    Other(PathBuf),
    /// The link leads to a file that no node has.
    Stray,
}

/// A path that leads to a replicated database.
#[derive(Clone, Debug)]
struct Watched {
    file: PathBuf,
    database: PathBuf,
    last: There,
    said: There,
}

/// The paths of an app's databases.
#[derive(Clone, Debug)]
pub(super) struct Watch(Vec<Watched>);

impl Watch {
    pub(super) fn new(files: &[PathBuf]) -> Watch {
        let watched = |file: &PathBuf| match follow(file).ok()? {
            AppPath::Replicated { link: Some(_), database } => {
                Some(Watched { file: file.clone(), database, last: There::Database, said: There::Database })
            }
            _ => None,
        };
        Watch(files.iter().filter_map(watched).collect())
    }

    /// Looks at them until it is dropped.
    pub(super) async fn run(mut self) {
        loop {
            sleep(PAUSE).await;
            // The file system may block.
            let looked = spawn_blocking(move || {
                self.0.iter_mut().filter_map(Watched::look).for_each(|text| note!("{text}"));
                self
            });
            match looked.await {
                Ok(watch) => self = watch,
                Err(_) => return,
            }
        }
    }
}

impl Watched {
    fn there(&self) -> There {
        match follow(&self.file) {
            Ok(AppPath::Replicated { database, .. }) if database != self.database => There::Other(database),
            Ok(AppPath::Replicated { database, .. }) => {
                let is_stray =
                    database.metadata().is_ok_and(|found| found.len() > 0) && !side_path(&database).exists();
                if is_stray { There::Stray } else { There::Database }
            }
            Ok(AppPath::Ordinary(file)) if file.exists() => There::File(file),
            Ok(AppPath::Ordinary(_) | AppPath::Interrupted { .. }) | Err(_) => There::Nothing,
        }
    }

    /// What the user is to be told, if anything has changed.
    fn look(&mut self) -> Option<String> {
        let there = self.there();
        let is_settled = std::mem::replace(&mut self.last, there.clone()) == there;
        if !is_settled || self.said == there {
            return None;
        }
        self.said = there;
        Some(self.text())
    }

    fn text(&self) -> String {
        let shown = self.file.display();
        let name = self.database.file_stem().unwrap_or_default().display();
        let who = |file: &Path| {
            let users = file.metadata().map(|found| users(&found, None)).unwrap_or_default();
            users.first().map_or_else(String::new, |user| format!(", which {user} has open"))
        };
        match &self.said {
            There::Database => format!("{shown} leads to the database {name} again"),
            There::Nothing => format!(
                "ATTENTION: {shown} was removed. It led to the database {name}; what the app creates there now is NOT REPLICATED. \
                 Start this command again, and it leads there again"
            ),
            There::File(file) => format!(
                "ATTENTION: {shown} doesn't lead to the database {name} any more: there is another file{}, and what is written to \
                 it is NOT REPLICATED. Stop the app. To go on with that file, have it replace what the database has: quire run -- \
                 quire restore {} --db {name} --force. To go on with the database, move the file away. Then start the app again",
                who(file),
                quoted(&shown.to_string())
            ),
            There::Other(other) => {
                format!(
                    "ATTENTION: {shown} leads to {} now, and not to the database {name} any more",
                    other.display()
                )
            }
            There::Stray => format!(
                "ATTENTION: {shown} was created without the extension{}, and is NOT REPLICATED. Stop the app, and start this \
                 command again: that imports the file. docs/hosts.md shows how programs load the extension",
                who(&self.database)
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quire_vfs::gate::MARKER;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_path_that_leads_elsewhere_is_told_of_once_it_stays_so() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (node, app) = (root.join("node/db"), root.join("app.db"));
        std::fs::create_dir_all(&node).unwrap();
        std::fs::write(node.join(MARKER), "").unwrap();
        symlink(node.join("app.db"), &app).unwrap();
        let Watch(mut all) = Watch::new(&[app.clone(), root.join("other.db")]);
        let [watched] = &mut all[..] else { panic!("{all:?}") };
        let mut said = |change: &dyn Fn()| {
            change();
            // A program that renames a file to a path may have removed the old file first.
            (watched.look(), watched.look().unwrap_or_default(), watched.look())
        };
        let mut told = |change: &dyn Fn(), expected: &str| {
            let (first, second, third) = said(change);
            assert!(first.is_none() && third.is_none(), "{first:?} {third:?}");
            assert!(second.contains(expected) && second.is_empty() == expected.is_empty(), "{second}");
        };
        told(&|| {}, "");
        told(
            &|| std::fs::write(node.join("app.db"), "made by another program").unwrap(),
            "created without the extension",
        );
        told(
            &|| std::fs::write(side_path(&node.join("app.db")), "").unwrap(),
            "leads to the database app again",
        );
        told(&|| std::fs::remove_file(&app).unwrap(), "was removed");
        told(&|| std::fs::write(&app, "restored").unwrap(), "app.db --db app --force");
        told(
            &|| {
                std::fs::remove_file(&app).unwrap();
                symlink(node.join("b.db"), &app).unwrap();
            },
            "b.db now",
        );
    }
}
