//! Layouts of real apps. In each list of files, `*` marks a database that the app has opened, and `+` a file that it has written.

use super::*;

/// What is proposed for an app that runs in `top`, with the home directory `home`. All paths are below `/T`.
fn propose(top: &str, arguments: &[&str], files: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().canonicalize().unwrap();
    let mut written = WrittenFiles::default();
    std::fs::create_dir_all(root.join(top)).unwrap();
    for word in files.split_whitespace() {
        let (name, target) = word.split_once("->").unwrap_or((word, ""));
        let path = root.join(name.trim_start_matches(['*', '+']));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        let is_database = word.starts_with('*') || word.ends_with(".db");
        let header: &[u8] = if is_database { b"SQLite format 3\0" } else { b"text" };
        match target {
            "" => std::fs::write(&path, [header, &[0; 512]].concat()).unwrap(),
            _ => std::os::unix::fs::symlink(root.join(target), &path).unwrap(),
        }
        written.databases.extend(word.starts_with('*').then(|| path.clone()));
        written.others.extend(word.starts_with('+').then_some(path));
    }
    let arguments = Vec::from_iter(arguments.iter().map(|word| word.replace("/T", root.to_str().unwrap())));
    let layout = AppLayout::new(root.join(top), Some(root.join("home")), Path::new("/bin/sh"), &arguments);
    let found = AppFiles::new(&layout, &written);
    let lists: [(_, Vec<PathBuf>); 6] = [
        ("dir", found.dir.into_iter().collect()),
        ("files", found.directories.into_keys().collect()),
        ("ignore", found.ignored.into_iter().map(PathBuf::from).collect()),
        ("namesakes", found.namesakes.into_iter().collect()),
        ("lost", found.uncovered.into_iter().collect()),
        ("behind", found.left_behind.into_iter().collect()),
    ];
    let show = |(key, paths): &(&str, Vec<PathBuf>)| {
        format!("{key}: {}", Vec::from_iter(paths.iter().map(|path| path.to_str().unwrap())).join(" "))
    };
    let shown = Vec::from_iter(lists.iter().filter(|(_, paths)| !paths.is_empty()).map(show));
    shown.join("; ").replace(root.to_str().unwrap(), "/T")
}

/// Regression: uploads outside the working directory were lost, and so was a key that the app only reads.
#[test]
fn a_databases_directory_is_proposed_wherever_it_is() {
    assert_eq!(propose("app", &[], "*home/.local/share/shop/shop.db"), "files: /T/home/.local/share/shop");
    assert_eq!(
        propose(
            "app",
            &[],
            "*home/.n8n/db home/.n8n/config home/.n8n/nodes/package.json home/.n8n/events.log"
        ),
        "files: /T/home/.n8n; ignore: /T/home/.n8n/events.log"
    );
    assert_eq!(
        propose("app", &[], "*home/.shop/data/shop.db home/.shop/settings/key"),
        "files: /T/home/.shop"
    );
    assert_eq!(
        propose("app", &[], "*disk/shop/shop.db disk/shop/old-shop.db disk/blog/a"),
        "files: /T/disk/shop"
    );
    assert_eq!(propose("app", &[], "*app/env/db/trac.db app/env/log/old"), "files: env; ignore: ./env/log/");
    assert_eq!(propose("app", &["--env=/T/disk/env"], "*disk/env/db/trac.db"), "files: /T/disk/env");
}

/// Regression: all of `.local` was proposed.
#[test]
fn other_programs_files_are_never_proposed() {
    let others =
        "home/.local/bin/tool +home/.local/share/notes/a +home/.npm/_logs/a +home/.cache/b home/.token";
    assert_eq!(
        propose("home", &[], &format!("*home/.local/share/shop/shop.db {others}")),
        "files: .local/share/shop; ignore: ./.cache/; lost: .local/share/notes/a .npm/_logs/a"
    );
    assert_eq!(
        propose(
            "app",
            &[],
            "*home/a.db *home/b.db +home/uploads/2027/a home/key.pem home/.token home/notes.txt"
        ),
        "files: /T/home/uploads; behind: /T/home/key.pem"
    );
    assert_eq!(propose("app", &[], "*home/.var/app/shop/a.db"), "files: /T/home/.var/app/shop");
    assert_eq!(propose("home", &[], "*home/apps/shop/shop.db home/apps/blog/a"), "files: apps/shop");
    assert_eq!(
        propose("app", &[], "*disk/shop.db disk/blog.db +disk/pictures/a"),
        "files: /T/disk/pictures; behind: /T/disk/blog.db"
    );
    assert_eq!(propose("app", &[], "*app/a.db +disk/2027/01/a"), "lost: /T/disk/2027/01/a");
}

#[test]
fn beside_code_only_written_directories_are_proposed() {
    let code = "app/manage.py app/keys.py app/README app/shop/__init__.py app/public/index.html";
    let state =
        "*app/app.db app/secret_key app/media/old +app/shop/uploads/2027/a +app/public/up/a +app/counter";
    assert_eq!(
        propose("app", &[], &format!("{code} {state}")),
        "files: public/up shop/uploads; lost: counter; behind: media secret_key"
    );
    assert_eq!(propose("app", &[], "*app/db/app.db app/db/schema.rb"), "");
    assert_eq!(
        propose("run", &["/T/data/app.py"], "*data/app.db data/app.py +data/up/a"),
        "files: /T/data/up"
    );
    // These sources are uploads.
    assert_eq!(
        propose("app", &[], "app/media/a.js +app/media/2027/a +app/shared/b.py"),
        "files: media shared"
    );
}

/// Regression: Rails's `tmp` was proposed.
#[test]
fn logs_caches_and_temporary_files_stay_on_their_machine() {
    let files = "*app/storage/a.db *app/storage/b.db +app/tmp/cache/a +app/tmp/restart.txt +app/log/app.log";
    assert_eq!(propose("app", &[], files), "dir: storage; files: storage; ignore: ./log/ ./tmp/");
    assert_eq!(propose("app", &[], "*app/tmp/a.db *home/.cache/shop/b.db"), "");
    // These are data.
    assert_eq!(propose("app", &[], "+app/level/000003.log +app/media/ann/logs/a"), "files: level media");
    assert_eq!(propose("tmp/app", &[], "*tmp/app/data/a.db"), "files: data");
}

#[test]
fn a_release_names_the_directories_that_it_links_to() {
    let shared = "shared/app.db shared/media/a shared/log/a shared/bundle/a shared/master.key";
    let links = "*1/app.db->shared/app.db 1/media->shared/media 1/log->shared/log +1/media/b +1/log/b";
    assert_eq!(
        propose("1", &[], &format!("{shared} {links}")),
        "files: media; ignore: /T/shared/log/; behind: /T/shared/master.key"
    );
}

#[test]
fn two_directories_of_one_name_are_not_both_proposed() {
    let files = "*home/.local/share/shop/a.db +app/shop/a";
    assert_eq!(propose("app", &[], files), "files: /T/home/.local/share/shop; namesakes: shop");
}
