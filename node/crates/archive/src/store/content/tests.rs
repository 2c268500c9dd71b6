//! Encrypted archives: what is read back, and what a changed object or a wrong key does.

use super::*;
use crate::compaction::{compact, remove_truncated};
use crate::format::chain::JOURNAL;
use crate::history::point_in_time::PointInTime;
use crate::key::{ArchiveKeys, generate};
use crate::store::{Archive, ArchiveManifest, ArchiveWriter, Takeovers, VERSION};
use crate::tests::Fixture;
use futures_util::TryStreamExt as _;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use object_store::path::Path;
use proptest::prelude::*;
use std::collections::BTreeMap;

const CHUNK: usize = CHUNK_BYTES as usize;

fn encrypted(archive: &Archive, keys: &str) -> Archive {
    Archive { cache: Arc::default(), ..archive.clone() }.with_keys(ArchiveKeys::parse(keys))
}

fn in_memory() -> Archive {
    Archive::on_store(Arc::new(InMemory::new()))
}

fn in_directory(directory: &tempfile::TempDir) -> Archive {
    Archive::open(directory.path().to_str().unwrap(), false).unwrap()
}

fn content(size: usize) -> Vec<u8> {
    (0..size).map(|at| (at % 251) as u8).collect()
}

/// Writes a file in pieces, and returns it as it is listed.
async fn write(folder: &Folder, max: u64, content: &[u8], piece: usize) -> File {
    let mut upload = folder.create(File::new(0, 2, max), 0);
    for piece in content.chunks(piece) {
        upload.put(piece.to_vec()).await.unwrap();
    }
    upload.finish(Vec::new()).await.unwrap();
    listed(folder, max).await
}

async fn listed(folder: &Folder, max: u64) -> File {
    *folder.list().await.unwrap().all().find(|file| file.max == max).unwrap()
}

async fn stream(folder: &Folder, file: &File) -> Result<Vec<u8>, ArchiveError> {
    let (mut stream, mut all) = (ContentStream::open(folder, file).await?, Vec::new());
    while let Some(bytes) = stream.next().await? {
        all.extend_from_slice(&bytes);
    }
    Ok(all)
}

async fn get(archive: &Archive, path: &Path) -> Vec<u8> {
    archive.store.get(path).await.unwrap().bytes().await.unwrap().to_vec()
}

async fn objects(archive: &Archive) -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::new();
    for object in archive.store.list(None).try_collect::<Vec<_>>().await.unwrap() {
        all.insert(object.location.to_string(), get(archive, &object.location).await);
    }
    all
}

/// Stores these bytes as a file, and asserts that both kinds of reader call it corrupt.
async fn assert_refused(folder: &Folder, file: &File, stored: Vec<u8>, what: &str) {
    folder.archive.store.put(&folder.path(file), stored.into()).await.unwrap();
    let file = listed(folder, file.max).await;
    let by_range = async { RangeReader::open(folder, &file).await?.read(0..u64::MAX).await.map(drop) };
    for result in [stream(folder, &file).await.map(drop), by_range.await] {
        assert!(matches!(result, Err(ArchiveError::Corrupt { .. })), "{what}: {result:?}");
    }
}

fn near_a_chunk_boundary() -> impl Strategy<Value = usize> {
    prop_oneof![
        (0..6_usize, 0..3_usize).prop_map(|(chunks, at)| (chunks * CHUNK + at).saturating_sub(1)),
        0..6 * CHUNK
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// A directory delivers a file in small pieces, and memory in one.
    #[test]
    fn any_part_of_a_file_is_read_as_it_was_written(
        size in near_a_chunk_boundary(),
        piece in 1000..8 * CHUNK,
        is_directory: bool,
        ranges in prop::collection::vec((near_a_chunk_boundary(), near_a_chunk_boundary()), 6),
    ) {
        let size = size.max(1);
        let (directory, content) = (tempfile::tempdir().unwrap(), content(size));
        let archive = encrypted(&if is_directory { in_directory(&directory) } else { in_memory() }, &generate());
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let folder = Fixture::with_manifest(archive).await.archive.of("app");
            let file = write(&folder, 3, &content, piece).await;
            assert!(stream(&folder, &file).await.unwrap() == content);
            let reader = RangeReader::open(&folder, &file).await.unwrap();
            assert_eq!(reader.size(), size as u64);
            for (one, other) in ranges.into_iter().chain([(0, size)]) {
                let (start, end) = (one.min(other), one.max(other));
                let read = reader.read(start as u64..end as u64).await.unwrap();
                assert!(read == content[start.min(size)..end.min(size)], "{start}..{end}");
            }
        });
    }
}

#[tokio::test]
async fn a_file_larger_than_a_batch_is_read_whole() {
    let (folder, content) = (encrypted(&in_memory(), &generate()).of("app"), content(40 * CHUNK + 5));
    let file = write(&folder, 3, &content, 4096).await;
    assert!(stream(&folder, &file).await.unwrap() == content);
}

#[tokio::test]
async fn flipped_truncated_and_extended_files_are_refused() {
    let folder = encrypted(&in_memory(), &generate()).of("app");
    for size in [2 * CHUNK, 2 * CHUNK + 100] {
        let file = write(&folder, 3, &content(size), CHUNK).await;
        let stored = get(&folder.archive, &folder.path(&file)).await;
        let header = stored.len() - size - 16 * size.div_ceil(CHUNK);
        let [second, third] = [1, 2].map(|chunk| header + chunk * STORED_CHUNK_BYTES as usize);
        for at in (0..header).step_by(23).chain([header - 1, header, second, stored.len() - 1]) {
            let mut flipped = stored.clone();
            flipped[at] ^= 1;
            assert_refused(&folder, &file, flipped, &format!("byte {at} flipped")).await;
        }
        for length in
            [0, 20, header - 1, header, header + 16, second, second + 1, second + 16, stored.len() - 1]
        {
            assert_refused(&folder, &file, stored[..length].to_vec(), &format!("cut to {length}")).await;
        }
        assert_refused(&folder, &file, [&stored[..], b"x"].concat(), "extended").await;
        let reordered =
            [&stored[..header], &stored[second..third], &stored[header..second], &stored[third..]];
        assert_refused(&folder, &file, reordered.concat(), "reordered").await;
        assert_refused(&folder, &file, content(size), "plain").await;
    }
}

#[tokio::test]
async fn a_file_is_refused_under_another_name() {
    let archive = encrypted(&in_memory(), &generate());
    let (app, other) = (archive.of("app"), archive.of("other"));
    let stored = get(&archive, &app.path(&write(&app, 3, b"rows", 9).await)).await;
    assert_refused(&app, &write(&app, 4, b"rows", 9).await, stored.clone(), "other entries").await;
    assert_refused(&other, &write(&other, 3, b"rows", 9).await, stored, "another database").await;
}

#[tokio::test]
async fn a_file_that_another_leader_replaces_during_a_read_is_not_corrupt() {
    let (folder, content) = (encrypted(&in_memory(), &generate()).of("app"), content(3 * CHUNK));
    let reader = RangeReader::open(&folder, &write(&folder, 3, &content, CHUNK).await).await.unwrap();
    write(&folder, 3, &content, CHUNK).await;
    let result = reader.read(CHUNK_BYTES..2 * CHUNK_BYTES).await;
    assert!(matches!(result, Err(ArchiveError::Replaced(_))), "{result:?}");
}

#[tokio::test]
async fn only_the_manifest_and_tombstones_are_plain() {
    let mut fixture = Fixture::with_manifest(encrypted(&in_memory(), &generate())).await;
    fixture.write(5, 3).await;
    fixture.drop_database(6).await;
    let mut plain = objects(&fixture.archive).await;
    assert_eq!(plain.len(), 4);
    plain.retain(|name, bytes| !(name.ends_with(".age") && bytes.starts_with(b"age-encryption.org/v1\n")));
    assert_eq!(
        Vec::from_iter(plain.keys()),
        ["app/journal/0000000000000006-0000000000000006.zst", "quire.json"]
    );
    assert!(listed(&fixture.archive.of("app"), 6).await.is_tombstone());
}

#[tokio::test]
async fn plain_files_beside_encrypted_ones_are_never_read() {
    let (store, key) = (in_memory(), generate());
    let mut fixture = Fixture::with_manifest(encrypted(&store, &key)).await;
    fixture.write(5, 3).await;
    let (folder, state) = (fixture.archive.of("app"), fixture.states[&5]);
    fixture.archive = store.clone();
    fixture.write(6, 3).await;
    fixture.archive = folder.archive.clone();
    assert_eq!(fixture.restored(PointInTime::Newest).await, Ok((5, state)));
    // The store may list a tombstone, and then return something else.
    let why = crate::format::chain::records(&folder, &File::new(JOURNAL, 6, 6)).await.unwrap_err();
    assert!(why.to_string().contains("is not encrypted"), "{why}");
}

#[tokio::test]
async fn a_wrong_key_or_url_changes_no_object() {
    let manifest = ArchiveManifest { version: VERSION, ..ArchiveManifest::default() };
    for (is_encrypted, has_manifest) in [(true, true), (true, false), (false, true), (false, false)] {
        let (directory, key) = (tempfile::tempdir().unwrap(), generate());
        let plain = || in_directory(&directory);
        let mut fixture =
            Fixture::with_manifest(if is_encrypted { encrypted(&plain(), &key) } else { plain() }).await;
        fixture.write(5, 3).await;
        let files = fixture.archive.of("app").list().await.unwrap();
        if !has_manifest {
            std::fs::remove_file(directory.path().join(crate::MANIFEST)).unwrap();
        }
        let before = objects(&plain()).await;
        let fingerprint = ArchiveKeys::parse(&key).unwrap().first().fingerprint().to_owned();
        let mistakes = match is_encrypted {
            true => vec![
                (encrypted(&plain(), &generate()), KeyError::Wrong(fingerprint)),
                (encrypted(&plain(), ""), KeyError::Missing),
                (plain(), KeyError::Encrypted),
            ],
            false => vec![(encrypted(&plain(), &key), KeyError::NotEncrypted)],
        };
        for (archive, expected) in mistakes {
            let is_expected = |why: ArchiveError| matches!(&why, ArchiveError::Key(why) if *why == expected);
            fixture.archive = archive.clone();
            assert_eq!(fixture.restored(PointInTime::Newest).await, Err(expected.to_string()));
            if is_encrypted {
                assert!(is_expected(
                    remove_truncated(&archive.of("app"), &mut files.clone(), 0).await.unwrap_err()
                ));
            }
            // Without a manifest, the owner of a plain archive lists it first.
            if has_manifest || expected != KeyError::Encrypted {
                assert!(is_expected(archive.create_manifest(&manifest).await.unwrap_err()), "{expected}");
            }
            if expected != KeyError::Encrypted {
                let claim =
                    archive.claim(&Takeovers::default(), 5, "a".into(), &ArchiveWriter::default(), 0).await;
                assert!(is_expected(claim.unwrap_err()), "{expected}");
            }
            let _ = compact(&archive.of("app"), None).await;
            assert!(objects(&plain()).await == before, "{expected}");
        }
    }
}

#[tokio::test]
async fn an_archive_keeps_its_key_when_another_comes_first() {
    for has_manifest in [true, false] {
        let (store, old) = (in_memory(), generate());
        let mut fixture = Fixture::with_manifest(encrypted(&store, &old)).await;
        fixture.write(5, 3).await;
        if !has_manifest {
            store.store.delete(&store.manifest_path()).await.unwrap();
        }
        fixture.archive = encrypted(&store, &format!("{},{old}", generate()));
        fixture.record(5, 5000).await;
        fixture.write(6, 3).await;
        fixture.record(6, 6000).await;
        fixture.archive = encrypted(&store, &old);
        fixture.has_entry(6, 6).await;
    }
}

#[tokio::test]
async fn ownership_needs_no_key() {
    let store = in_memory();
    Fixture::with_manifest(encrypted(&store, &generate())).await;
    assert!(encrypted(&store, "").manifest_without_key().await.unwrap().is_some());
}
