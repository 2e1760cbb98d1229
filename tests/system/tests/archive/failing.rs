//! A store in memory whose requests fail or hang.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use synod_archive::object_store::memory::InMemory;
use synod_archive::object_store::path::Path;
use synod_archive::object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use synod_sim::disk::Dice;

#[derive(Debug)]
pub(super) struct Failing {
    objects: InMemory,
    dice: Mutex<Dice>,
    percent: AtomicUsize,
    hangs: AtomicBool,
}

impl Failing {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            objects: InMemory::new(),
            dice: Dice::new(seed).into(),
            percent: 0.into(),
            hangs: false.into(),
        })
    }

    pub(super) fn fail(&self, percent: usize) {
        self.percent.store(percent, Ordering::Relaxed);
    }

    pub(super) fn hang_next_write(&self) {
        self.hangs.store(true, Ordering::Relaxed);
    }

    fn roll(&self) -> Result<()> {
        let fails = self.dice.lock().unwrap().below(100) < self.percent.load(Ordering::Relaxed);
        if fails { Err(Error::Generic { store: "failing", source: "an injected fault".into() }) } else { Ok(()) }
    }

    /// Lets other callers overtake, too.
    async fn pass(&self) -> Result<()> {
        tokio::task::yield_now().await;
        self.roll()
    }

    /// May end a stream with an error after its first item.
    fn interrupt<T: Send + 'static>(&self, items: BoxStream<'static, Result<T>>) -> BoxStream<'static, Result<T>> {
        match self.roll() {
            Ok(()) => items,
            Err(error) => items.take(1).chain(stream::iter([Err(error)])).boxed(),
        }
    }
}

impl std::fmt::Display for Failing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("memory")
    }
}

#[async_trait::async_trait]
impl ObjectStore for Failing {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        if self.hangs.swap(false, Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        self.pass().await?;
        let result = self.objects.put_opts(path, payload, options).await;
        self.pass().await.and(result)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.pass().await?;
        self.objects.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.interrupt(self.objects.delete_stream(paths))
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.interrupt(self.objects.list(prefix))
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("an archive needs no multipart uploads")
    }

    async fn list_with_delimiter(&self, _: Option<&Path>) -> Result<ListResult> {
        unreachable!("an archive needs no delimiters")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("an archive needs no copies")
    }
}
