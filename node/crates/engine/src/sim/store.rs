//! An object store in memory that loses, delays and repeats requests, as often as the network does.
//!
//! A repeated write arrives seconds after it was answered, and a lost response hides one that has succeeded. Files are
//! too small for multipart uploads, so those have no faults.
//!
//! A create of `M.open` or `M.winner` also arrives if its sender has given up or crashed meanwhile. A pair often
//! waits for the archive's lease, so its store has the simulated clock.
//!
//! A pair's store also has the limits that real ones document: it refuses a second write of an object within a second, and
//! a create while another one of that object is in progress.

use super::witness::Milestone;
use super::world::{World, note};
use super::{Rule, Visit, is_broken};
use crate::runtime::clock;
use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartId, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The store's clock at the start of a run, as the time since 1970.
const CLOCK_AT_START: Duration = Duration::from_secs(4_000_000_000);
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// The store's content, and its outages.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    pub(super) files: Arc<InMemory>,
    /// All requests fail until then.
    pub(super) down_until: Mutex<Option<Instant>>,
    /// All requests of this node fail.
    pub(super) unreachable_from: Mutex<Option<u64>>,
    /// The nodes that have sent a create of `M.winner`, with that name.
    pub(super) contenders: Mutex<BTreeSet<(u64, String)>>,
    /// How much longer than other requests those creates take.
    pub(super) contend_delay: Mutex<Duration>,
    /// When each version of an object was written, by its ETag.
    written: Mutex<BTreeMap<Option<String>, Instant>>,
    /// When each object was last written, and until when a create of it is in progress.
    last_written: Mutex<BTreeMap<Path, Instant>>,
    creating: Mutex<BTreeMap<Path, Instant>>,
}

/// A node's connection to the store.
#[derive(Clone, Debug)]
pub(super) struct FaultyStore {
    pub(super) world: Arc<World>,
    pub(super) node: u64,
}

impl std::fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the simulated store")
    }
}

impl FaultyStore {
    /// Delays a request or a response, and may lose it.
    async fn travel(&self) -> Result<()> {
        let (world, rates) = (&self.world, self.world.rates());
        sleep(world.rng(|rng| if rng.chance(rates.slow) { rng.millis(50, 2500) } else { rng.millis(1, 20) }))
            .await;
        let is_down = *world.bucket.down_until.lock().unwrap() > Some(clock::now())
            || *world.bucket.unreachable_from.lock().unwrap() == Some(self.node);
        match is_down || world.rng(|rng| rng.chance(rates.drop)) {
            true => Err(Error::Generic { store: "simulated", source: "the connection broke".into() }),
            false => Ok(()),
        }
    }

    async fn send<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.travel().await?;
        let response = request.await;
        self.travel().await.and(response)
    }

    /// Sends a write, which may arrive once more later, also if its node has crashed by then.
    async fn write<T: 'static, F>(&self, what: String, request: impl Fn(Arc<InMemory>) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (world, twice) = (self.world.clone(), self.world.rates().twice);
        note!(world, "store: {what}");
        if world.rng(|rng| rng.chance(twice)) {
            let (again, delay) = (request(world.bucket.files.clone()), world.rng(|rng| rng.millis(1, 5000)));
            tokio::spawn(async move {
                sleep(delay).await;
                note!(world, "store: a late {what}");
                let _ = again.await;
            });
        }
        self.send(request(self.world.bucket.files.clone())).await
    }

    async fn send_put(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let is_forgotten =
            is_broken(Rule::Store) && path.extension() != Some("json") && self.world.rates().drop > 0;
        let path = if is_forgotten { Path::from("forgotten") } else { path.clone() };
        let put = |files: Arc<InMemory>| {
            let (path, payload, options) = (path.clone(), payload.clone(), options.clone());
            let FaultyStore { world, node } = self.clone();
            async move {
                if world.profile.is_pair && !is_broken(Rule::AtomicCreate) {
                    enforce_limits(&world, &path, &options).await?;
                }
                let result = files.put_opts(&path, payload, options).await?;
                world.bucket.last_written.lock().unwrap().insert(path.clone(), clock::now());
                world.bucket.written.lock().unwrap().insert(result.e_tag.clone(), clock::now());
                if path.extension() == Some("winner") && world.live(node).is_none() {
                    world.saw(Visit::DeadWinner);
                }
                Ok(result)
            }
        };
        self.write(format!("PUT {path}"), put).await
    }
}

/// Returns once a write may take effect. A create takes time, and has no effect if its sender gives up meanwhile.
async fn enforce_limits(world: &World, path: &Path, options: &PutOptions) -> Result<()> {
    let bucket = &world.bucket;
    if options.mode == PutMode::Create {
        if bucket.creating.lock().unwrap().get(path).is_some_and(|until| *until >= clock::now()) {
            // That is how `object_store` reports S3's 409.
            return Err(Error::AlreadyExists { path: path.to_string(), source: "409 Conflict".into() });
        }
        let slow = world.rates().slow;
        let time = world.rng(|rng| if rng.chance(slow) { rng.millis(50, 2500) } else { rng.millis(1, 10) });
        bucket.creating.lock().unwrap().insert(path.clone(), clock::now() + time);
        sleep(time).await;
    }
    if bucket.last_written.lock().unwrap().get(path).is_some_and(|at| clock::now() < *at + WRITE_INTERVAL) {
        return Err(Error::Generic { store: "simulated", source: "429 Too Many Requests".into() });
    }
    Ok(())
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, mut options: PutOptions) -> Result<PutResult> {
        let mut delay = Duration::ZERO;
        match path.extension() {
            Some("open") => self.world.reach(self.node, Milestone::Open),
            Some("winner") => {
                let name = path.filename().expect("a name").to_owned();
                self.world.bucket.contenders.lock().unwrap().insert((self.node, name));
                self.world.reach(self.node, Milestone::Contend);
                delay = *self.world.bucket.contend_delay.lock().unwrap();
                // Only for these objects, so that the store passes the nodes' own test.
                if is_broken(Rule::AtomicCreate) {
                    options.mode = PutMode::Overwrite;
                }
            }
            _ => return self.send_put(path, payload, options).await,
        }
        let (this, path) = (self.clone(), path.clone());
        let request = async move {
            sleep(delay).await;
            this.send_put(&path, payload, options).await
        };
        tokio::spawn(request).await.expect("a request")
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.world.bucket.files.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let world = &self.world;
        let mut found = self.send(world.bucket.files.get_opts(path, options)).await?;
        if world.profile.is_pair
            && let Some(written) = world.bucket.written.lock().unwrap().get(&found.meta.e_tag)
        {
            found.meta.last_modified =
                (std::time::UNIX_EPOCH + CLOCK_AT_START + (*written - world.start)).into();
        }
        Ok(found)
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let deleted = paths.and_then(move |path| {
            let this = this.clone();
            async move {
                let delete = |files: Arc<InMemory>| {
                    let path = path.clone();
                    async move { files.delete(&path).await.map(|()| path) }
                };
                this.write(format!("DELETE {path}"), delete).await
            }
        });
        deleted.boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let listed =
            async move { this.send(async { Ok(this.world.bucket.files.list(prefix.as_ref())) }).await };
        stream::once(listed).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.send(self.world.bucket.files.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.send(self.world.bucket.files.copy_opts(from, to, options)).await
    }
}

#[async_trait]
impl MultipartStore for FaultyStore {
    async fn create_multipart(&self, path: &Path) -> Result<MultipartId> {
        self.world.bucket.files.create_multipart(path).await
    }

    async fn put_part(
        &self,
        path: &Path,
        id: &MultipartId,
        number: usize,
        data: PutPayload,
    ) -> Result<PartId> {
        self.world.bucket.files.put_part(path, id, number, data).await
    }

    async fn complete_multipart(
        &self,
        path: &Path,
        id: &MultipartId,
        parts: Vec<PartId>,
    ) -> Result<PutResult> {
        self.world.bucket.files.complete_multipart(path, id, parts).await
    }

    async fn abort_multipart(&self, path: &Path, id: &MultipartId) -> Result<()> {
        self.world.bucket.files.abort_multipart(path, id).await
    }
}
