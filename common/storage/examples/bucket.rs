//! Upload and download throughput of a bucket, compared with plain `object_store` calls.
//!
//! `cargo run --release -p dagmar-storage --example bucket -- BUCKET [FILES]`, with the server and
//! the credentials in the environment.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_storage::{BlobStore, SharedStore};
use dagmar_types::ids::Digest;
use object_store::aws::AmazonS3Builder;
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::task::JoinSet;

type BenchResult = Result<(), Box<dyn Error + Send + Sync>>;

const FILE_BYTES: usize = 10_000;
/// The same as that of a shared store.
const CONCURRENCY: usize = 16;
const ROUNDS: u32 = 5;

#[tokio::main(flavor = "current_thread")]
async fn main() -> BenchResult {
    let mut arguments = std::env::args().skip(1);
    let bucket = arguments.next().ok_or("missing bucket argument")?;
    let files: u32 = arguments.next().map_or(Ok(10_000), |text| text.parse())?;
    let dir = tempfile::tempdir()?;
    measure(dir.path(), &bucket, files).await
}

async fn measure(root: &Path, bucket: &str, files: u32) -> BenchResult {
    let options = object_store::ClientOptions::new().with_allow_http(true);
    let baseline = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_client_options(options);
    let baseline: Arc<dyn ObjectStore> = Arc::new(baseline.build()?);
    println!(
        "{:>10} {:>10} {:>6}   {:>10} {:>10} {:>6}",
        "put", "bare", "", "get", "bare", ""
    );
    for round in 0..ROUNDS {
        // Alternate, so that other load on the machine affects both equally.
        let source = populated_store(&root.join(format!("here-{round}")), files, round)?;
        let shared = SharedStore::open(&format!("s3://{bucket}/ours-{round}"))?;
        let key = |blob: &Digest| Key::from(format!("bare-{round}/{blob}"));
        let (store, blobs) = &source;
        let started_at = Instant::now();
        shared.upload(store, blobs).await?;
        let put = started_at.elapsed();
        let started_at = Instant::now();
        let transfers = blobs
            .iter()
            .map(|blob| (baseline.clone(), key(blob), store.path(*blob)));
        run_concurrently(transfers, put_baseline).await?;
        let baseline_put = started_at.elapsed();

        let destination = BlobStore::open(&directory(root, &format!("there-{round}"))?)?;
        let started_at = Instant::now();
        shared.fetch(&destination, blobs).await?;
        let get = started_at.elapsed();
        let copies = directory(root, &format!("copies-{round}"))?;
        let started_at = Instant::now();
        let transfers = blobs
            .iter()
            .map(|blob| (baseline.clone(), key(blob), copies.join(blob.to_string())));
        run_concurrently(transfers, get_baseline).await?;
        let baseline_get = started_at.elapsed();
        let rate = |took: Duration| f64::from(files) / took.as_secs_f64();
        println!(
            "{:>8.0}/s {:>8.0}/s {:>4.2} x   {:>8.0}/s {:>8.0}/s {:>4.2} x",
            rate(put),
            rate(baseline_put),
            rate(put) / rate(baseline_put),
            rate(get),
            rate(baseline_get),
            rate(get) / rate(baseline_get),
        );
    }
    Ok(())
}

fn directory(root: &Path, name: &str) -> std::io::Result<PathBuf> {
    let path = root.join(name);
    std::fs::create_dir_all(&path)?;
    Ok(path)
}

/// A store with blobs that are unique to this round.
fn populated_store(
    dir: &Path,
    files: u32,
    round: u32,
) -> Result<(BlobStore, Vec<Digest>), Box<dyn Error + Send + Sync>> {
    std::fs::create_dir_all(dir)?;
    let store = BlobStore::open(dir)?;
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

type Transfer = (Arc<dyn ObjectStore>, Key, PathBuf);

async fn put_baseline((store, key, path): Transfer) -> BenchResult {
    store.put(&key, std::fs::read(path)?.into()).await?;
    Ok(())
}

async fn get_baseline((store, key, path): Transfer) -> BenchResult {
    std::fs::write(path, store.get(&key).await?.bytes().await?)?;
    Ok(())
}

async fn run_concurrently<F>(
    transfers: impl Iterator<Item = Transfer>,
    perform: impl Fn(Transfer) -> F,
) -> BenchResult
where
    F: Future<Output = BenchResult> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for transfer in transfers {
        if tasks.len() == CONCURRENCY
            && let Some(joined) = tasks.join_next().await
        {
            joined??;
        }
        tasks.spawn(perform(transfer));
    }

    while let Some(joined) = tasks.join_next().await {
        joined??;
    }
    Ok(())
}
