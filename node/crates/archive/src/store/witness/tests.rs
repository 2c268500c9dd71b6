//! The witness's objects, on stores with one defect each.

#[path = "../../../../../../tests/golden/golden.rs"]
mod golden;

use super::*;
use async_trait::async_trait;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use std::collections::HashMap;
use std::future::pending;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

const URL: &str = "s3://bucket/a/b";
const INCARNATION: &str = "00000000000000ab";
const MEMBERSHIP: &str = "3.1.17";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    IgnoresCondition,
    /// It checks the condition, and writes a moment later.
    Racy,
    /// It reports the failed condition, but writes anyway.
    WritesWhenRefusing,
    RejectsCondition,
    StaleReads,
    /// A successful create gets no response.
    LosesResponse,
    /// It refuses a second write of an object within a second.
    RateLimited,
    RateLimitedWithoutCondition,
    /// It reports each create as a conflict with an unfinished one.
    Conflicts,
    Fails,
    Hangs,
}

#[derive(Debug)]
struct DefectiveStore(Arc<InMemory>, Option<Defect>, Mutex<HashMap<Path, Instant>>);

impl Display for DefectiveStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.1)
    }
}

fn s3_error(code: &str) -> Error {
    Error::Generic { store: "S3", source: format!("<Error><Code>{code}</Code></Error>").into() }
}

#[async_trait]
impl ObjectStore for DefectiveStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let exists = self.0.head(path).await.is_ok();
        if matches!(self.1, Some(Defect::RateLimited | Defect::RateLimitedWithoutCondition)) {
            let last = self.2.lock().unwrap().insert(path.clone(), Instant::now());
            if last.is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
                return Err(s3_error("SlowDown"));
            }
        }
        match self.1 {
            Some(Defect::Fails) => return Err(s3_error("InternalError")),
            Some(Defect::Hangs) => pending().await,
            _ if options.mode != PutMode::Create => {}
            Some(Defect::IgnoresCondition | Defect::RateLimitedWithoutCondition) => {
                return self.0.put(path, payload).await;
            }
            Some(Defect::Conflicts) => {
                return Err(Error::AlreadyExists { path: path.to_string(), source: "409".into() });
            }
            Some(Defect::Racy) if !exists => {
                tokio::time::sleep(Duration::from_millis(1)).await;
                return self.0.put(path, payload).await;
            }
            Some(Defect::WritesWhenRefusing) if exists => drop(self.0.put(path, payload.clone()).await?),
            Some(Defect::RejectsCondition) => return Err(s3_error("NotImplemented")),
            Some(Defect::LosesResponse) if !exists => {
                self.0.put(path, payload).await?;
                return pending().await;
            }
            _ => {}
        }
        self.0.put_opts(path, payload, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        match self.1 {
            Some(Defect::Fails) => Err(s3_error("InternalError")),
            Some(Defect::Hangs) => pending().await,
            Some(Defect::StaleReads) => InMemory::new().get_opts(path, options).await,
            _ => self.0.get_opts(path, options).await,
        }
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.0.delete_stream(paths)
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!()
    }

    fn list(&self, _: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        unreachable!()
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!()
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!()
    }
}

/// An empty bucket, and the witnesses of the nodes 1 and 2.
fn pair(defect: Option<Defect>) -> (Arc<InMemory>, [WitnessStore; 2]) {
    let bucket = Arc::new(InMemory::new());
    let archive = Archive {
        store: Arc::new(DefectiveStore(bucket.clone(), defect, Mutex::default())),
        ..Archive::in_memory()
    };
    (bucket, [1, 2].map(|node| WitnessStore::new(archive.clone(), URL, INCARNATION, node)))
}

#[tokio::test(start_paused = true)]
async fn the_objects_match_the_golden_file() {
    let (bucket, [first, second]) = pair(None);
    first.write_probe().await.unwrap();
    first.test_race(7).await.unwrap();
    first.open(MEMBERSHIP).await.unwrap();
    second.contend(MEMBERSHIP).await.unwrap();
    let mut listing = String::new();
    for object in bucket.list(None).try_collect::<Vec<_>>().await.unwrap() {
        assert!(first.archive.file_of(&object).is_none(), "no database owns it");
        let content = first.read(&object.location).await.unwrap().unwrap();
        listing += &format!("{} {content:?}\n", object.location);
    }
    golden::golden("witness-1", listing.as_bytes());
}

#[tokio::test(start_paused = true)]
async fn the_first_create_wins_even_if_its_response_is_lost() {
    for defect in [None, Some(Defect::LosesResponse)] {
        let (_, [first, second]) = pair(defect);
        first.test_race(7).await.unwrap();
        assert!(!second.is_open(MEMBERSHIP).await.unwrap());
        first.open(MEMBERSHIP).await.unwrap();
        assert!(second.is_open(MEMBERSHIP).await.unwrap());
        assert_eq!(second.winner(MEMBERSHIP).await.unwrap(), None);
        for node in [&second, &first] {
            node.contend(MEMBERSHIP).await.unwrap();
            node.delete_open(MEMBERSHIP).await.unwrap();
            assert_eq!(node.winner(MEMBERSHIP).await.unwrap(), Some(2));
            assert!(!node.is_open(MEMBERSHIP).await.unwrap());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_cannot_arbitrate_is_refused_with_the_reason() {
    for (defect, reason) in [
        (Defect::IgnoresCondition, "lets several conditional writes create"),
        (Defect::Racy, "lets several conditional writes create"),
        (Defect::RateLimitedWithoutCondition, "lets several conditional writes create"),
        (Defect::WritesWhenRefusing, "doesn't return an object"),
        (Defect::StaleReads, "doesn't return an object"),
    ] {
        let result = pair(Some(defect)).1[0].test_race(7).await;
        assert!(
            matches!(result, Err(WitnessError::Unfit(why)) if why.contains(reason)),
            "{defect:?}: {result:?}"
        );
    }
    assert!(matches!(
        pair(Some(Defect::RejectsCondition)).1[0].test_race(7).await,
        Err(WitnessError::Unsupported)
    ));
    assert!(matches!(WitnessStore::check_url("file:///archive"), Err(WitnessError::Unfit(_))));
    WitnessStore::check_url(URL).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_node_must_see_the_probe_of_its_peer_and_fail_to_replace_it() {
    let (_, [first, second]) = pair(None);
    for _ in 0..2 {
        assert!(!first.test_peer(2).await.unwrap(), "the test itself creates no probe");
    }
    second.write_probe().await.unwrap();
    assert!(first.test_peer(2).await.unwrap());

    let (_, [first, second]) = pair(Some(Defect::IgnoresCondition));
    second.write_probe().await.unwrap();
    assert!(matches!(first.test_peer(2).await, Err(WitnessError::Unfit(_))));
}

#[tokio::test(start_paused = true)]
async fn a_membership_is_not_open_in_a_copy_or_for_another_incarnation() {
    let (bucket, [first, _]) = pair(None);
    first.open(MEMBERSHIP).await.unwrap();
    let copy = Archive { store: Arc::new(bucket.fork()), ..Archive::in_memory() };
    let copy = WitnessStore::new(copy, "s3://copy/a/b", INCARNATION, 2);
    let restored = WitnessStore::new(first.archive.clone(), URL, "00000000000000cd", 2);
    for witness in [copy, restored] {
        assert!(!witness.is_open(MEMBERSHIP).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_is_neither_a_missing_object_nor_an_unfit_store() {
    for defect in [Defect::Fails, Defect::Hangs] {
        let (_, [node, _]) = pair(Some(defect));
        node.is_open(MEMBERSHIP).await.unwrap_err();
        node.winner(MEMBERSHIP).await.unwrap_err();
        node.open(MEMBERSHIP).await.unwrap_err();
        node.write_probe().await.unwrap_err();
        assert!(matches!(node.test_race(7).await, Err(WitnessError::Archive(_))));
        assert!(matches!(node.test_peer(2).await, Err(WitnessError::Archive(_))));
    }
    let (bucket, [node, _]) = pair(None);
    bucket.put(&node.path(MEMBERSHIP, "winner"), "".into()).await.unwrap();
    assert!(matches!(node.winner(MEMBERSHIP).await, Err(ArchiveError::Corrupt { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_store_with_a_rate_limit_passes() {
    let (_, [node, _]) = pair(Some(Defect::RateLimited));
    node.test_race(7).await.unwrap();
    for _ in 0..30 {
        node.write_probe().await.unwrap();
        sleep(Duration::from_millis(100)).await;
    }
}

/// All racers can conflict with an unfinished write, which says nothing about whether the store is fit.
#[tokio::test(start_paused = true)]
async fn a_conflict_is_neither_an_existing_object_nor_an_unfit_store() {
    let (_, [node, _]) = pair(Some(Defect::Conflicts));
    assert!(matches!(node.test_race(7).await, Err(WitnessError::Archive(_))));
    node.open(MEMBERSHIP).await.unwrap_err();
    node.contend(MEMBERSHIP).await.unwrap_err();
}
