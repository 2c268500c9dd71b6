//! Layouts of real apps. In each list of files, a prefix says what happens to a file during the watch:
//!
//! | prefix | the file is |
//! |---|---|
//! | `*` | a database that the app writes |
//! | `+` | written briefly, by any program |
//! | `=` | written while a sample finds it open in the app |
//! | `!` | written by another process, which keeps it open |
//! | `<` | read |
//! | `^` | mapped by the app to execute it |

use super::super::contents::FileEvidence;
use super::super::events::FileEvents;
use super::super::processes::ProcessSamples;
use super::super::tree::TreeWatch;
use super::*;

const PREFIXES: [char; 6] = ['*', '+', '=', '!', '<', '^'];

fn content(word: &str) -> Vec<u8> {
    if word.starts_with('*') || word.ends_with(".db") || word.ends_with(".sqlite3") {
        return [&b"SQLite format 3\0"[..], &[0; 1008]].concat();
    }
    if word.ends_with("hex") { b"0123456789abcdef0123456789abcdef\n".into() } else { b"some text".into() }
}

/// What is proposed for an app that runs in `top`, with the home directory `home`. All paths are below `/T`.
fn propose(top: &str, arguments: &[&str], files: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let (top, mut used) = (root.join(top), Vec::new());
    std::fs::create_dir_all(&top).unwrap();
    for word in files.split_whitespace() {
        let (name, target) = word.split_once("->").unwrap_or((word, ""));
        let path = root.join(name.trim_start_matches(PREFIXES));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        match target {
            "" => std::fs::write(&path, content(word)).unwrap(),
            _ => std::os::unix::fs::symlink(root.join(target), &path).unwrap(),
        }
        used.extend(word.starts_with(PREFIXES).then_some((word, path)));
    }
    let arguments = Vec::from_iter(arguments.iter().map(|word| word.replace("/T", root.to_str().unwrap())));
    let tree = TreeWatch::begin(&top).unwrap();
    let named = super::super::layout::named_paths(&top, &arguments);
    let mut events = FileEvents::begin(&top, named.into_iter()).unwrap();
    let mut evidence = FileEvidence { since: tree.since, ..FileEvidence::default() };
    for (word, path) in used {
        match &word[..1] {
            "<" | "^" => drop(std::fs::read(&path).unwrap()),
            _ => std::fs::write(&path, content(word)).unwrap(),
        }
        match &word[..1] {
            "*" | "=" => evidence.held.insert(resolve(&path)),
            "!" => evidence.held_by_others.insert(resolve(&path)),
            "^" => evidence.executed.insert(resolve(&path)),
            _ => false,
        };
    }
    events.drain();
    evidence.opened = events.opened;
    let (home, temporary) = (Some(root.join("home")), root.join("temporary"));
    let mut layout = AppLayout::new(top, home, temporary, Path::new("/bin/sh"), &arguments, evidence);
    let written = tree.finish(&mut layout, &ProcessSamples::default());
    let found = AppFiles::new(&layout, &written);
    let opened = files.split_whitespace().filter(|word| word.starts_with('*')).count();
    assert_eq!(found.databases.len(), opened, "{found:?}");
    let lists: [(_, Vec<PathBuf>); 11] = [
        ("dir", found.dir.into_iter().collect()),
        ("files", found.directories.into_keys().collect()),
        ("ignore", found.ignored.into_iter().map(PathBuf::from).collect()),
        ("namesakes", found.namesakes.into_iter().collect()),
        ("rejected", found.rejected.into_keys().collect()),
        ("unconfirmed", found.unconfirmed.into_iter().collect()),
        ("code?", found.possible_code.into_iter().collect()),
        ("unused", found.unused.into_iter().collect()),
        ("lost", found.uncovered.into_iter().collect()),
        ("keys", found.keys.into_iter().collect()),
        ("behind", found.left_behind.into_iter().collect()),
    ];
    let show = |(key, paths): &(&str, Vec<PathBuf>)| {
        format!("{key}: {}", Vec::from_iter(paths.iter().map(|path| path.to_str().unwrap())).join(" "))
    };
    let shown = Vec::from_iter(lists.iter().filter(|(_, paths)| !paths.is_empty()).map(show));
    shown.join("; ").replace(root.to_str().unwrap(), "/T")
}

/// Each case has the working directory, the command's arguments, the files and the result. Reports all that fail.
#[track_caller]
fn check(cases: &[(&str, &[&str], &str, &str)]) {
    let mut failures = Vec::new();
    for (top, arguments, files, expected) in cases {
        let found = propose(top, arguments, files);
        failures.extend(
            (found != *expected).then(|| format!("{files}\n  expected {expected}\n  found    {found}")),
        );
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn trac_gets_its_environment() {
    let env = "*app/env/db/trac.db <app/env/conf/trac.ini <app/env/VERSION app/env/templates/site.html.sample \
               +app/env/log/trac.log +app/env/files/attachments/wiki/1a/2b.png app/venv/pyvenv.cfg <app/htpasswd";
    let attachment = format!("{env} <app/env/files/attachments/ticket/3c/4d.py");
    let outside = "*disk/env/db/trac.db disk/env/conf/trac.ini <disk/users/htpasswd";
    check(&[
        ("app", &["env"], env, "files: env; ignore: ./env/log/; keys: htpasswd"),
        (
            "app",
            &["env"],
            &attachment,
            "files: env; ignore: ./env/log/; code?: env/files/attachments/ticket/3c/4d.py; keys: htpasswd",
        ),
        (
            "app",
            &["--basic-auth=*,/T/disk/users/htpasswd,trac", "/T/disk/env"],
            outside,
            "files: /T/disk/env; keys: /T/disk/users/htpasswd",
        ),
    ]);
}

#[test]
fn uploads_outside_a_project_with_its_database_are_proposed_or_named() {
    check(&[
        ("site/src", &[], "*site/src/a.db +site/media/1.png", "lost: /T/site/media/1.png"),
        (
            "site/src",
            &["--uploads=/T/disk/media"],
            "*site/src/a.db +disk/media/1.png",
            "files: /T/disk/media",
        ),
        ("home/shop", &[], "*home/shop/a.db +home/uploads/1.png", "lost: /T/home/uploads/1.png"),
        (
            "home/shop",
            &[],
            "*home/shop/a.db +home/.local/share/shop/1.png",
            "lost: /T/home/.local/share/shop/1.png",
        ),
    ]);
}

/// Another program's database isn't proposed, and a neighbour's writes don't hide the upload.
#[test]
fn the_surroundings_add_no_database_no_log_and_no_other_project() {
    let neighbour =
        "*home/shop/a.db home/blog/manage.py +home/blog/static/a.css +home/logs/a.txt +home/media/1.png";
    check(&[
        ("home/shop", &[], neighbour, "lost: /T/home/media/1.png"),
        ("shop", &["/T/home/.notes"], "*shop/a.db !home/.notes/notes.db", ""),
    ]);
}

/// Its uploads can be outside the working directory.
#[test]
fn shiori_gets_its_directory_in_the_home() {
    let files = "*home/.local/share/shiori/shiori.db +home/.local/share/shiori/archive/2 \
                 home/.local/share/shiori/thumb/1 home/.local/share/notes/a.db ^home/.local/bin/shiori";
    check(&[
        ("app", &[], files, "files: /T/home/.local/share/shiori"),
        ("home", &[], files, "files: .local/share/shiori"),
    ]);
}

/// The key in `config` must be replicated although n8n only reads it.
#[test]
fn n8n_gets_its_directory_with_its_key_and_its_packages() {
    let files = "*home/.n8n/database.sqlite <home/.n8n/config home/.n8n/nodes/package.json +home/.n8n/n8nEventLog.log \
                 home/.n8n/nodes/node_modules/a/index.js +home/.n8n/binaryData/1 app/package.json app/node_modules/n8n/a.js";
    let result =
        "files: /T/home/.n8n; ignore: /T/home/.n8n/n8nEventLog.log; code?: /T/home/.n8n/nodes/node_modules";
    check(&[("app", &[], files, result)]);
}

#[test]
fn wagtail_gets_its_media() {
    let files = "app/manage.py *app/db.sqlite3 <app/site/settings/base.py <app/site/templates/password_required.html \
                 app/site/static/js/site.js app/static/admin/a.js app/home/migrations/0001.py app/env/pyvenv.cfg \
                 +app/home/__pycache__/a.pyc +app/media/original_images/a.png +app/media/images/a.png app/media/documents/a.pdf";
    check(&[("app", &[], files, "files: media")]);
}

/// `tmp` and `log` are ignored although the app writes to them.
#[test]
fn rails_gets_its_storage() {
    let files = "app/Gemfile app/db/schema.rb <app/config/database.yml <app/config/master.key <app/config/credentials.yml.enc \
                 *app/storage/production.sqlite3 *app/storage/production_queue.sqlite3 app/storage/development.sqlite3 \
                 +app/storage/ab/cd/abcd +app/tmp/cache/a +app/tmp/restart.txt +app/log/production.log app/public/assets/a.js";
    check(&[(
        "app",
        &[],
        files,
        "dir: storage; files: storage; ignore: ./log/ ./tmp/; keys: config/master.key",
    )]);
}

#[test]
fn a_databases_directory_is_proposed_wherever_it_is() {
    check(&[
        ("app", &[], "*home/.shop/data/shop.db home/.shop/settings/key", "files: /T/home/.shop"),
        ("app", &[], "*disk/shop/shop.db disk/shop/shop-2026.db disk/blog/a", "files: /T/disk/shop"),
        ("app", &[], "*home/.var/app/shop/a.db", "files: /T/home/.var/app/shop"),
        ("home", &[], "*home/apps/shop/shop.db home/apps/blog/a", "files: apps/shop"),
        ("app", &[], "*disk/a.db *disk/b.db +disk/up/a", "dir: /T/disk; files: /T/disk"),
    ]);
}

/// If code is replicated, a standby undoes each deploy.
#[test]
fn a_directory_with_code_at_any_depth_is_not_proposed() {
    for code in [
        "api/main.py",
        "env/pyvenv.cfg",
        "web/pages/list.php",
        "list.php",
        "web/package.json",
        "a/b/c/d/e.rb",
    ] {
        let files = format!("*app/backend/app.db +app/backend/up/a +app/backend/state app/backend/{code}");
        check(&[("app", &[], &files, "files: backend/up; rejected: backend; lost: backend/state")]);
    }
    let imported = "*app/storage/a.db app/storage/jobs/a.py app/storage/jobs/__pycache__/a.pyc";
    check(&[
        ("app", &[], "*app/backend/app.db ^app/backend/bin/server", "rejected: backend"),
        ("app", &[], "*app/backend/app.db <app/backend/dist/main.js", "rejected: backend"),
        ("app", &[], "*app/data/app.db app/data/api/main.py", "rejected: data"),
        ("app", &[], imported, "rejected: storage"),
        (
            "app",
            &[],
            "*app/backend/db/app.db app/backend/api/main.py",
            "files: backend/db; rejected: backend",
        ),
        ("app", &[], "*home/.shop/shop.db home/.shop/env/pyvenv.cfg", "rejected: /T/home/.shop"),
        ("app", &[], "+app/backend/state app/backend/main.py", "lost: backend/state"),
        (
            "run",
            &["/T/data/app.py"],
            "*data/app.db data/app.py +data/up/a",
            "files: /T/data/up; rejected: /T/data",
        ),
    ]);
}

#[test]
fn a_source_that_may_be_data_is_named() {
    check(&[
        (
            "app",
            &[],
            "app/media/a.js +app/media/2027/a +app/inbox/b.py",
            "files: inbox media; code?: media/a.js",
        ),
        ("app", &[], "app/archive/1/a.js +app/archive/2/a.js", "files: archive; code?: archive/1/a.js"),
        (
            "app",
            &[],
            "app/index.php *app/data/a.db <app/data/config.php",
            "files: data; code?: data/config.php",
        ),
    ]);
}

/// These include the rest of `.local`, a mailbox, and a directory with other programs' databases.
#[test]
fn other_programs_files_are_never_proposed() {
    let local = "*home/.local/share/shop/shop.db home/.local/bin/tool +home/.local/share/notes/a +home/.npm/_logs/a \
                 +home/.cache/b home/.token";
    let home = "*home/a.db *home/b.db =home/uploads/2027/a +home/Maildir/new/1 home/key.pem home/.token home/notes.txt";
    check(&[
        (
            "home",
            &[],
            local,
            "files: .local/share/shop; ignore: ./.cache/; lost: .local/share/notes/a .npm/_logs/a",
        ),
        ("app", &[], home, "files: /T/home/uploads; unconfirmed: /T/home/Maildir; behind: /T/home/key.pem"),
        ("home", &[], home, "files: uploads; unconfirmed: Maildir; behind: key.pem"),
        ("home", &[], "*home/a.db +home/pictures/a +home/data/a", "files: pictures; unconfirmed: data"),
        ("app", &[], "*app/a.db =disk/2027/01/a", "lost: /T/disk/2027/01/a"),
        ("app", &[], "*disk/app.db disk/otherapp.db", "rejected: /T/disk; behind: /T/disk/otherapp.db"),
        ("app", &[], "*disk/a.db *disk/b.db disk/blog/db/blog.db", "rejected: /T/disk"),
        ("app", &["/T/disk"], "*disk/a.db +disk/blog.db", "rejected: /T/disk; lost: /T/disk/blog.db"),
        ("app", &["/T/disk"], "*disk/shop/a.db disk/blog/b.db", "files: /T/disk/shop; rejected: /T/disk"),
        (
            "app",
            &[],
            "*disk/a.db !disk/redis/dump =disk/up/a",
            "files: /T/disk/up; rejected: /T/disk; lost: /T/disk/redis/dump",
        ),
        ("app", &[], "disk/blog.db app/db->disk *app/db/a.db", "rejected: db; behind: /T/disk/blog.db"),
    ]);
}

#[test]
fn what_may_be_another_programs_is_named() {
    check(&[
        ("app", &[], "*disk/a.db +disk/up/a disk/photos/a", "files: /T/disk; unused: /T/disk/photos"),
        ("app", &[], "*home/.shop/a.db home/.shop/b.db", "files: /T/home/.shop; unused: /T/home/.shop/b.db"),
    ]);
}

#[test]
fn beside_code_only_written_directories_are_proposed() {
    let files = "app/manage.py app/keys.py app/README app/shop/__init__.py app/public/index.html *app/app.db app/secret_key \
                 app/media/old +app/shop/uploads/2027/a +app/public/up/a +app/counter";
    check(&[
        ("app", &[], files, "files: public/up shop/uploads; lost: counter; behind: media secret_key"),
        ("app", &[], "*app/db/app.db app/db/schema.rb", "rejected: db"),
        ("app", &[], "*app/db/app.db app/public/uploads/old", "files: db; behind: public/uploads"),
    ]);
}

#[test]
fn logs_caches_and_temporary_files_stay_on_their_machine() {
    check(&[
        ("app", &[], "*app/tmp/a.db *home/.cache/shop/b.db", ""),
        // These are data.
        ("app", &[], "+app/level/000003.log +app/media/ann/logs/a", "files: level media"),
        ("tmp/app", &[], "*tmp/app/data/a.db", "files: data"),
    ]);
}

#[test]
fn a_release_names_the_directories_that_it_links_to() {
    let files = "shared/app.db shared/media/a shared/log/a shared/bundle/a.rb shared/master.key *1/app.db->shared/app.db \
                 1/media->shared/media 1/log->shared/log +1/media/b +1/log/b";
    check(&[("1", &[], files, "files: media; ignore: /T/shared/log/; behind: /T/shared/master.key")]);
}

#[test]
fn data_beside_the_databases_directory_is_proposed_or_named() {
    let linked = "s/shared/db/a.db s/shared/public/uploads/a s/shared/public/system/a s/shared/public/assets/a.js \
                  s/shared/bundle/a.rb s/shared/config/master.key s/releases/1/db->s/shared/db *s/releases/1/db/a.db \
                  s/releases/1/public/uploads->s/shared/public/uploads s/releases/1/public/system->s/shared/public/system \
                  <s/releases/1/config/master.key->s/shared/config/master.key";
    let (release, both) = ("s/releases/1", "files: /T/s/shared/db /T/s/shared/uploads");
    check(&[
        (release, &[], "*s/shared/db/a.db +s/shared/uploads/a", both),
        (release, &[], "*s/shared/db/a.db s/shared/uploads/a", both),
        (
            release,
            &[],
            "*s/shared/db/a.db s/shared/avatars/a",
            "files: /T/s/shared/db; behind: /T/s/shared/avatars",
        ),
        (
            release,
            &[],
            linked,
            "files: db public/uploads; keys: /T/s/shared/config/master.key; behind: /T/s/shared/config public/system",
        ),
        ("app", &[], "*disk/db/a.db =disk/pictures/a", "files: /T/disk/db /T/disk/pictures"),
        ("app", &[], "*disk/db/a.db +disk/pictures/a", "files: /T/disk/db; unconfirmed: /T/disk/pictures"),
        ("app", &[], "*disk/db/a.db disk/uploads/a", "files: /T/disk/db; behind: /T/disk/uploads"),
    ]);
}

/// This holds even if the key isn't beside a database.
#[test]
fn a_key_that_is_only_read_is_named() {
    let read = "*app/data/a.db <app/data/jwt.key <app/config/jwt.key <app/instance/hex app/test/old.key <app/config/app.ini";
    check(&[
        ("app", &[], read, "files: data; keys: config/jwt.key instance/hex"),
        (
            "app",
            &[],
            "*home/.local/share/shop/a.db <home/.config/shop/secret home/.config/blog/secret",
            "files: /T/home/.local/share/shop; behind: /T/home/.config/shop/secret",
        ),
    ]);
}

#[test]
fn two_directories_of_one_name_are_not_both_proposed() {
    check(&[(
        "app",
        &[],
        "*home/.local/share/shop/a.db +app/shop/a",
        "files: /T/home/.local/share/shop; namesakes: shop",
    )]);
}
