//! Transfers to a store in a directory, through a route that counts requests and can fail.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::TryStreamExt as _;
use tempfile::TempDir;

use super::*;
use crate::hash_memo::ChunkListMemo;
use crate::tree::BlobSink as _;
use crate::{BlobStore, SharedStore};

thread_local! {
    /// How many bytes the transfers that this thread drives have hashed.
    static HASHED_BYTES: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn count_hashed(bytes: u64) {
    HASHED_BYTES.set(HASHED_BYTES.get() + bytes);
}

struct Route {
    dir: TempDir,
    store: SharedStore,
    sent_bytes: AtomicU64,
    questions: AtomicU64,
    /// Uploads fail once this many bytes have been sent.
    outage_from: AtomicU64,
    downloads: AtomicU64,
    /// The download with this number is damaged on its way.
    damaged_download: Option<u64>,
    /// This file is overwritten after its chunks have been hashed.
    overwritten: Option<PathBuf>,
    verifies_uploads: bool,
}

impl Route {
    fn new() -> Route {
        let dir = TempDir::new().unwrap();
        Route {
            store: SharedStore::open(&format!("file://{}", dir.path().display())).unwrap(),
            dir,
            sent_bytes: 0.into(),
            questions: 0.into(),
            outage_from: u64::MAX.into(),
            downloads: 0.into(),
            damaged_download: None,
            overwritten: None,
            verifies_uploads: false,
        }
    }

    fn object(&self, directory: &str, blob: Digest) -> PathBuf {
        let name = blob.to_string();
        let parent = self.dir.path().join(directory).join(&name[..2]);
        fs::create_dir_all(&parent).unwrap();
        parent.join(name)
    }

    async fn upload(&self, content: &[u8]) -> Result<Digest, Error> {
        let local = BlobStore::open(&self.dir.path().join("local"))?;
        let blob = Digest::of(content);
        let mut writer = local.writer()?;
        writer.put_bytes(blob, content.to_vec())?;
        writer.commit()?;
        upload(self, &local, &[blob]).await?;
        Ok(blob)
    }

    /// Downloads a blob, and checks that it appears only if it is intact.
    async fn fetch(&self, blob: Digest) -> Result<(), Code> {
        let dir = TempDir::new().unwrap();
        let local = BlobStore::open(dir.path()).unwrap();
        let fetched = fetch(self, &local, &[blob, blob]).await;
        let content = fs::read(local.path(blob)).ok();
        let hash = content.map(|content| Digest::of(&content));
        assert_eq!(hash, fetched.is_ok().then_some(blob));
        fetched.map_err(|error| error.code)
    }
}

impl BlobTransport for Route {
    fn health(&self) -> &LinkHealth {
        self.store.health()
    }

    fn verifies_uploads(&self) -> bool {
        self.verifies_uploads
    }

    async fn absent(&self, blobs: &[SizedBlob]) -> Result<Vec<Digest>, Error> {
        let is_about_chunks = self.questions.fetch_add(1, Relaxed) > 0;
        if is_about_chunks && let Some(path) = &self.overwritten {
            fs::write(path, chunks(b"xxx")).unwrap();
        }
        self.store.absent(blobs).await
    }

    async fn put(&self, blob: Digest, bytes: Bytes) -> Result<(), Error> {
        let sent_before = self.sent_bytes.fetch_add(bytes.len() as u64, Relaxed);
        if sent_before >= self.outage_from.load(Relaxed) {
            return Err(Error::new(Code::StoreUnavailable, "slow down"));
        }
        if self.verifies_uploads && Digest::of(&bytes) != blob {
            return Err(Error::new(Code::StoreUnavailable, "bad request"));
        }
        self.store.put(blob, bytes).await
    }

    async fn put_list(&self, list: &ChunkList) -> Result<(), Error> {
        self.store.put_list(list).await
    }

    async fn get(&self, blob: Digest) -> Result<Stored, Error> {
        if self.damaged_download == Some(self.downloads.fetch_add(1, Relaxed)) {
            return Ok(Stored::Whole(chunks(b"x").into()));
        }
        self.store.get(blob).await
    }

    async fn get_range(&self, blob: Digest, range: Range<u64>) -> Result<Bytes, Error> {
        self.store.get_range(blob, range).await
    }

    async fn discard_corrupt(&self, blob: Digest) -> Result<bool, Error> {
        self.store.discard_corrupt(blob).await
    }
}

/// A file with one chunk for each of these bytes.
fn chunks(fillers: &[u8]) -> Vec<u8> {
    let chunks = fillers.iter().map(|byte| vec![*byte; CHUNK_BYTES as usize]);
    chunks.collect::<Vec<_>>().concat()
}

#[tokio::test]
async fn files_of_any_size_round_trip() {
    let route = Route::new();
    let content = chunks(b"aba");
    for size in [0, 5, WHOLE_BYTES_MAX, WHOLE_BYTES_MAX + 1, 3 * CHUNK_BYTES] {
        let content = &content[..size as usize];
        let blob = route.upload(content).await.unwrap();
        assert_eq!(route.fetch(blob).await, Ok(()));
        assert_eq!(route.store.sizes(&[blob]).await.unwrap(), [(blob, size)]);
        let pieces: Vec<Bytes> = read(&route, blob).try_collect().await.unwrap();
        assert_eq!(Digest::of(&pieces.concat()), blob);
        let beyond = route.store.read_part(blob, size..size + 1).await;
        assert_eq!(beyond.unwrap_err().code, Code::Damaged);
    }
    let boundary = CHUNK_BYTES - 1..CHUNK_BYTES + 2;
    let part = route.store.read_part(Digest::of(&content), boundary).await;
    assert_eq!(part.unwrap(), b"abb");
}

#[tokio::test]
async fn a_large_file_is_hashed_once_by_its_upload_and_once_by_its_download() {
    for verifies_uploads in [false, true] {
        let mut route = Route::new();
        route.verifies_uploads = verifies_uploads;
        let blob = route.upload(&chunks(b"abc")).await.unwrap();
        assert_eq!(HASHED_BYTES.take(), 3 * CHUNK_BYTES);
        assert_eq!(route.fetch(blob).await, Ok(()));
        assert_eq!(HASHED_BYTES.take(), 3 * CHUNK_BYTES);
    }
}

#[tokio::test]
async fn a_small_blob_is_sent_without_a_question_but_never_under_a_wrong_hash() {
    let route = Route::new();
    let blob = route.upload(b"small").await.unwrap();
    assert_eq!(route.questions.load(Relaxed), 0);

    let forged = upload_bytes(&route, blob, "other".into()).await;
    assert_eq!(forged.unwrap_err().code, Code::Damaged);
    assert_eq!(route.fetch(blob).await, Ok(()));
}

#[tokio::test]
async fn bytes_that_the_receiver_verifies_are_hashed_only_after_a_refusal() {
    let mut route = Route::new();
    route.verifies_uploads = true;
    let wrong = upload_bytes(&route, Digest::of(b"right"), "wrong".into()).await;
    assert_eq!(wrong.unwrap_err().code, Code::Damaged);
    // They were sent unchecked, but only once.
    assert_eq!(route.sent_bytes.load(Relaxed), 5);
    assert!(!route.health().is_failing());
}

#[tokio::test]
async fn neither_an_outage_nor_an_appended_line_repeats_stored_chunks() {
    let route = Route::new();
    let mut content = chunks(b"abc");
    route.outage_from.store(2 * CHUNK_BYTES, Relaxed);
    let error = route.upload(&content).await.unwrap_err();
    assert_eq!(error.code, Code::StoreUnavailable);
    assert_eq!(route.store.list_chunked().await.unwrap(), []);

    route.outage_from.store(u64::MAX, Relaxed);
    route.upload(&content).await.unwrap();
    assert_eq!(route.sent_bytes.swap(0, Relaxed), 4 * CHUNK_BYTES);

    content.extend(b"line\n");
    let blob = route.upload(&content).await.unwrap();
    assert_eq!(route.sent_bytes.load(Relaxed), 5);
    assert_eq!(route.fetch(blob).await, Ok(()));
}

#[tokio::test]
async fn a_forged_list_neither_poisons_nor_blocks_a_file() {
    let route = Route::new();
    let content = chunks(b"aab");
    let blob = Digest::of(&content);
    let other_chunk = route.upload(&chunks(b"x")).await.unwrap();
    let forged = ChunkList::new(blob, 3 * CHUNK_BYTES, vec![other_chunk; 3]).unwrap();
    route.put_list(&forged).await.unwrap();

    assert_eq!(route.fetch(blob).await, Err(Code::Damaged));
    let streamed: Vec<bool> = read(&route, blob)
        .map(|piece| piece.is_ok())
        .collect()
        .await;
    assert_eq!(streamed, [true, true, false]);

    route.upload(&content).await.unwrap();
    let refusal = route.put_list(&forged).await.unwrap_err();
    assert_eq!(refusal.code, Code::Damaged);
    assert_eq!(route.fetch(blob).await, Ok(()));

    fs::write(route.object("chunk-lists", blob), "malformed").unwrap();
    assert_eq!(route.fetch(blob).await, Err(Code::Damaged));
    route.upload(&content).await.unwrap();
    assert_eq!(route.fetch(blob).await, Ok(()));
}

#[tokio::test]
async fn a_list_that_repeats_one_chunk_endlessly_is_refused_unread() {
    let route = Route::new();
    let blob = route.upload(&chunks(b"aab")).await.unwrap();
    // Reading this chunk would fail with another code.
    let missing = Digest::of(b"missing");
    let forged = ChunkList::new(blob, 5_000 * CHUNK_BYTES, vec![missing; 5_000]).unwrap();
    let refusal = route.put_list(&forged).await.unwrap_err();
    assert_eq!(refusal.code, Code::Damaged);
}

#[tokio::test]
async fn an_intact_object_is_not_reported_as_corrupt() {
    let route = Route::new();
    let blob = route.upload(b"intact").await.unwrap();
    let error = download::give_up(&route, blob, &[Digest::of(b"altered")].into()).await;
    assert_eq!(error.code, Code::StoreUnavailable);
}

#[tokio::test]
async fn a_corrupt_chunk_is_deleted_and_is_then_missing_until_the_next_upload() {
    let route = Route::new();
    let content = chunks(b"aab");
    let blob = route.upload(&content).await.unwrap();
    let chunk = Digest::of(&chunks(b"b"));
    assert_eq!(route.discard_corrupt(chunk).await, Ok(false));

    fs::write(route.object("blobs", chunk), chunks(b"x")).unwrap();
    assert_eq!(route.fetch(blob).await, Err(Code::Damaged));
    assert_eq!(route.fetch(blob).await, Err(Code::NotFound));
    assert_eq!(route.store.missing(&[blob]).await.unwrap(), [blob]);

    route.upload(&content).await.unwrap();
    assert_eq!(route.fetch(blob).await, Ok(()));
}

#[tokio::test]
async fn one_upload_repairs_several_corrupt_chunks() {
    let route = Route::new();
    let content = chunks(b"abc");
    let blob = route.upload(&content).await.unwrap();
    // The short object fails first, because it is hashed faster.
    let first = route.object("blobs", Digest::of(&chunks(b"a")));
    fs::write(first, "short").unwrap();
    let last = route.object("blobs", Digest::of(&chunks(b"c")));
    fs::write(last, chunks(b"x")).unwrap();
    assert_eq!(route.fetch(blob).await, Err(Code::Damaged));

    route.upload(&content).await.unwrap();
    assert_eq!(route.fetch(blob).await, Ok(()));
}

#[tokio::test]
async fn a_large_blob_in_one_object_is_reused_and_verified() {
    let route = Route::new();
    let content = chunks(b"abc");
    let blob = Digest::of(&content);
    fs::write(route.object("blobs", blob), &content).unwrap();
    route.upload(&content).await.unwrap();
    assert_eq!(route.sent_bytes.load(Relaxed), 0);
    assert_eq!(route.fetch(blob).await, Ok(()));

    fs::write(route.object("blobs", blob), chunks(b"abx")).unwrap();
    assert_eq!(route.fetch(blob).await, Err(Code::Damaged));
    assert_eq!(route.fetch(blob).await, Err(Code::NotFound));
}

#[tokio::test]
async fn a_blob_that_vanishes_during_its_download_is_missing() {
    let route = Route::new();
    let content = chunks(b"abcdef");
    let blob = Digest::of(&content);
    fs::write(route.object("blobs", blob), &content).unwrap();

    let mut pieces = read(&route, blob);
    pieces.try_next().await.unwrap();
    fs::remove_file(route.object("blobs", blob)).unwrap();
    let rest: Result<Vec<Bytes>, Error> = pieces.try_collect().await;
    assert_eq!(rest.err().map(|error| error.code), Some(Code::NotFound));
}

#[tokio::test]
async fn with_a_remembered_list_only_missing_chunks_are_read() {
    let route = Route::new();
    let memo = ChunkListMemo::new(Some(route.dir.path().join("memos")));
    let path = route.dir.path().join("input");
    let blob = Digest::of(&chunks(b"abc"));
    let size = 3 * CHUNK_BYTES;
    let upload = async |fillers: &[u8]| {
        fs::write(&path, chunks(fillers)).unwrap();
        let file = File::open(&path).unwrap().into();
        upload_hashed(&route, SizedBlob { blob, size }, file, &path, &memo).await
    };
    assert_eq!(upload(b"abx").await.unwrap_err().code, Code::BadProject);
    upload(b"abc").await.unwrap();

    fs::remove_file(route.object("blobs", Digest::of(&chunks(b"b")))).unwrap();
    assert_eq!(upload(b"axc").await.unwrap_err().code, Code::BadProject);
    upload(b"xbx").await.unwrap();
    assert_eq!(route.fetch(blob).await, Ok(()));
}

#[tokio::test]
async fn only_the_chunk_that_was_damaged_on_its_way_is_downloaded_again() {
    let mut route = Route::new();
    let blob = route.upload(&chunks(b"abc")).await.unwrap();
    route.damaged_download = Some(2);
    assert_eq!(route.fetch(blob).await, Ok(()));
    // These are the list, the three chunks, and the repair.
    assert_eq!(route.downloads.load(Relaxed), 5);
}

#[tokio::test]
async fn a_verified_blob_that_changes_during_its_upload_is_not_sent() {
    let mut route = Route::new();
    let content = chunks(b"abc");
    let name = Digest::of(&content).to_string();
    route.overwritten = Some(route.dir.path().join("local").join(name));
    assert_eq!(
        route.upload(&content).await.unwrap_err().code,
        Code::Damaged
    );
    assert_eq!(route.sent_bytes.load(Relaxed), 0);
}

#[test]
fn a_chunk_list_is_stable() {
    let digest = |byte| Digest([byte; 32]);
    let chunks = vec![digest(2), digest(3), digest(4)];
    let list = ChunkList::new(digest(1), 12 << 20, chunks).unwrap();
    let golden = dagmar_support::golden::frozen("chunk-list-v1.bin", &list.to_bytes());
    assert_eq!(list.range_of(1), (4 << 20)..(8 << 20));
    assert_eq!(ChunkList::from_bytes(digest(1), &golden), Ok(list));
}
