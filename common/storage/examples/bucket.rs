//! The rate at which files go to a bucket and come back, beside a bare loop of `object_store`.
//!
//! `cargo run --release -p dagmar-storage --example bucket -- BUCKET [FILES]`, with the server and
//! the credentials in the environment.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_common::ids::Digest;
use dagmar_storage::{BlobStore, SharedStore};
use object_store::aws::AmazonS3Builder;
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::task::JoinSet;

type Done = Result<(), Box<dyn Error + Send + Sync>>;

const FILE_BYTES: usize = 10_000;
/// As many requests at the same time as a shared store has.
const AT_ONCE: usize = 16;
const ROUNDS: u32 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Done {
    let mut arguments = std::env::args().skip(1);
    let bucket = arguments.next().ok_or("name a bucket")?;
    let files: u32 = arguments.next().map_or(Ok(10_000), |text| text.parse())?;
    let dir = tempfile::tempdir()?;
    measure(dir.path(), &bucket, files).await
}

async fn measure(root: &Path, bucket: &str, files: u32) -> Done {
    let options = object_store::ClientOptions::new().with_allow_http(true);
    let bare = AmazonS3Builder::from_env().with_bucket_name(bucket).with_client_options(options);
    let bare: Arc<dyn ObjectStore> = Arc::new(bare.build()?);
    println!("{:>10} {:>10} {:>6}   {:>10} {:>10} {:>6}", "put", "bare", "", "get", "bare", "");
    for round in 0..ROUNDS {
        // In turn, so that whatever else the machine does falls on both.
        let here = made(&root.join(format!("here-{round}")), files, round)?;
        let shared = SharedStore::open(&format!("s3://{bucket}/ours-{round}"))?;
        let key = |blob: &Digest| Key::from(format!("bare-{round}/{blob}"));
        let (store, blobs) = &here;
        let began = Instant::now();
        shared.send(store, blobs).await?;
        let put = began.elapsed();
        let began = Instant::now();
        let work = blobs.iter().map(|blob| (bare.clone(), key(blob), store.path(*blob)));
        at_once(work, put_bare).await?;
        let bare_put = began.elapsed();

        let there = BlobStore::open(&directory(root, &format!("there-{round}"))?)?;
        let began = Instant::now();
        shared.fetch(&there, blobs).await?;
        let get = began.elapsed();
        let copies = directory(root, &format!("copies-{round}"))?;
        let began = Instant::now();
        let work =
            blobs.iter().map(|blob| (bare.clone(), key(blob), copies.join(blob.to_string())));
        at_once(work, get_bare).await?;
        let (bare_get, rate) =
            (began.elapsed(), |took: Duration| f64::from(files) / took.as_secs_f64());
        println!(
            "{:>8.0}/s {:>8.0}/s {:>4.2} x   {:>8.0}/s {:>8.0}/s {:>4.2} x",
            rate(put),
            rate(bare_put),
            rate(put) / rate(bare_put),
            rate(get),
            rate(bare_get),
            rate(get) / rate(bare_get),
        );
    }
    Ok(())
}

fn directory(root: &Path, name: &str) -> std::io::Result<PathBuf> {
    let path = root.join(name);
    std::fs::create_dir_all(&path)?;
    Ok(path)
}

/// A store with files that no round before had.
fn made(
    place: &Path,
    files: u32,
    round: u32,
) -> Result<(BlobStore, Vec<Digest>), Box<dyn Error + Send + Sync>> {
    std::fs::create_dir_all(place)?;
    let store = BlobStore::open(place)?;
    let mut writer = store.writer()?;
    let mut blobs = Vec::new();
    for number in 0..files {
        let mut bytes = format!("{round} {number} ").into_bytes();
        bytes.resize(FILE_BYTES, b'.');
        let blob = Digest::of(&bytes);
        writer.append(blob, &bytes, true)?;
        blobs.push(blob);
    }
    writer.commit()?;
    Ok((store, blobs))
}

type Work = (Arc<dyn ObjectStore>, Key, PathBuf);

async fn put_bare((store, key, path): Work) -> Done {
    store.put(&key, std::fs::read(path)?.into()).await?;
    Ok(())
}

async fn get_bare((store, key, path): Work) -> Done {
    std::fs::write(path, store.get(&key).await?.bytes().await?)?;
    Ok(())
}

async fn at_once<F>(work: impl Iterator<Item = Work>, perform: impl Fn(Work) -> F) -> Done
where
    F: Future<Output = Done> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for one in work {
        if tasks.len() == AT_ONCE
            && let Some(ended) = tasks.join_next().await
        {
            ended??;
        }
        tasks.spawn(perform(one));
    }
    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}
