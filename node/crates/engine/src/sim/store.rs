//! An object store in memory that loses, delays and repeats requests, as often as the network does.
//!
//! A repeated write arrives seconds after it was answered, and a lost response hides one that has succeeded. Files are
//! too small for multipart uploads, so those have no faults.

use super::world::{World, note};
use super::{Rule, is_broken};
use crate::runtime::clock;
use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartId, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use std::sync::{Arc, Mutex};
use std::time::Instant;
use tokio::time::sleep;

/// The store's content, and its outage.
#[derive(Debug, Default)]
pub(super) struct Bucket {
    pub(super) files: Arc<InMemory>,
    /// All requests fail until then.
    pub(super) down_until: Mutex<Option<Instant>>,
}

/// A node's connection to the store.
#[derive(Clone, Debug)]
pub(super) struct FaultyStore(pub(super) Arc<World>);

impl std::fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the simulated store")
    }
}

impl FaultyStore {
    /// Delays a request or a response, and may lose it.
    async fn travel(&self) -> Result<()> {
        let (world, rates) = (&self.0, self.0.rates());
        sleep(world.rng(|rng| if rng.chance(rates.slow) { rng.millis(50, 2500) } else { rng.millis(1, 20) }))
            .await;
        let is_down = *world.bucket.down_until.lock().unwrap() > Some(clock::now());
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
        let (world, twice) = (self.0.clone(), self.0.rates().twice);
        note!(world, "store: {what}");
        if world.rng(|rng| rng.chance(twice)) {
            let (again, delay) = (request(world.bucket.files.clone()), world.rng(|rng| rng.millis(1, 5000)));
            tokio::spawn(async move {
                sleep(delay).await;
                note!(world, "store: a late {what}");
                let _ = again.await;
            });
        }
        self.send(request(self.0.bucket.files.clone())).await
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let is_forgotten =
            is_broken(Rule::Store) && path.extension() != Some("json") && self.0.rates().drop > 0;
        let path = if is_forgotten { Path::from("forgotten") } else { path.clone() };
        let put = |files: Arc<InMemory>| {
            let (path, payload, options) = (path.clone(), payload.clone(), options.clone());
            async move { files.put_opts(&path, payload, options).await }
        };
        self.write(format!("PUT {path}"), put).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.0.bucket.files.put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.send(self.0.bucket.files.get_opts(path, options)).await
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
        let listed = async move { this.send(async { Ok(this.0.bucket.files.list(prefix.as_ref())) }).await };
        stream::once(listed).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.send(self.0.bucket.files.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.send(self.0.bucket.files.copy_opts(from, to, options)).await
    }
}

#[async_trait]
impl MultipartStore for FaultyStore {
    async fn create_multipart(&self, path: &Path) -> Result<MultipartId> {
        self.0.bucket.files.create_multipart(path).await
    }

    async fn put_part(
        &self,
        path: &Path,
        id: &MultipartId,
        number: usize,
        data: PutPayload,
    ) -> Result<PartId> {
        self.0.bucket.files.put_part(path, id, number, data).await
    }

    async fn complete_multipart(
        &self,
        path: &Path,
        id: &MultipartId,
        parts: Vec<PartId>,
    ) -> Result<PutResult> {
        self.0.bucket.files.complete_multipart(path, id, parts).await
    }

    async fn abort_multipart(&self, path: &Path, id: &MultipartId) -> Result<()> {
        self.0.bucket.files.abort_multipart(path, id).await
    }
}
