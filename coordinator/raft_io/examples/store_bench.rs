//! The cost of a durable commit of the log store, compared with a bare append with fdatasync.
//!
//! `cargo run --release -p dagmar-raft-io --example store_bench -- DIRECTORY [COMMITS]`

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use dagmar_raft::replica::{PersistRequest, RecoveredLog, Replica, ReplicaConfig};
use dagmar_raft_io::store::{LocalLogStore, LogOwner, RaftLogStore};
use dagmar_types::ids::{ClusterId, ReplicaId, StorageId};

const OWNER: LogOwner = LogOwner {
    cluster: ClusterId(1),
    replica: ReplicaId(1),
    storage: StorageId(1),
};

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let parent = arguments
        .next()
        .context("name a directory on the disk to measure")?;
    let commits = arguments.next().map_or(Ok(1_000), |text| text.parse())?;
    let directory = Path::new(&parent).join(format!("dagmar-store-bench-{}", std::process::id()));
    std::fs::create_dir_all(&directory)?;
    let measured = measure(&directory, commits);
    std::fs::remove_dir_all(&directory)?;
    measured
}

fn measure(directory: &Path, commits: usize) -> anyhow::Result<()> {
    println!(
        "{:>8}  {:>30}  {:>30}",
        "entry", "log store p50 / p99", "append + fdatasync p50 / p99"
    );
    let mut baseline_file = File::create(directory.join("bare"))?;
    let (mut replica, mut store, created) = create_store(&directory.join("log"))?;
    for bytes in [512, 64 << 10] {
        let data = vec![7; bytes];
        let mut store_times = Vec::new();
        let mut baseline_times = Vec::new();

        // Alternate, so that other load on the machine affects both equally.
        for _ in 0..commits {
            let persist = propose(&mut replica, &data)?;
            store_times.push(timed(|| store.persist(&persist))?);
            process_ready(&mut replica, persist);
            baseline_times.push(timed(|| {
                baseline_file
                    .write_all(&data)
                    .and_then(|()| baseline_file.sync_data())
            })?);
        }

        println!(
            "{bytes:>8}  {:>30}  {:>30}",
            percentiles(store_times),
            percentiles(baseline_times)
        );
    }

    drop(store);
    let started_at = Instant::now();
    let opened = LocalLogStore::open(&directory.join("log"))?;
    let opening = started_at.elapsed();
    let entries = opened.recovered.entries.len();
    println!("created with its first transaction in {created:.2?}");
    println!("opened, {entries} entries verified, in {opening:.2?}");
    Ok(())
}

fn create_store(directory: &Path) -> anyhow::Result<(Replica, LocalLogStore, Duration)> {
    let recovered = RecoveredLog::bootstrap(&[OWNER.replica]);
    let base = recovered.base.clone();
    let config = ReplicaConfig {
        id: OWNER.replica,
        seed: 1,
        boot_nonce: 1,
    };
    let mut replica = Replica::new(config, recovered)?;
    replica.campaign();
    let first = propose(&mut replica, b"first")?;
    let started_at = Instant::now();
    let (store, _) = LocalLogStore::create(directory, OWNER, &base, &first)?;
    let created = started_at.elapsed();
    process_ready(&mut replica, first);
    Ok((replica, store, created))
}

fn propose(replica: &mut Replica, data: &[u8]) -> anyhow::Result<PersistRequest> {
    replica.propose(data.to_vec())?;
    let ready = replica.ready().context("a proposal makes work")?;
    ready.persist.context("a proposal is written")
}

fn process_ready(replica: &mut Replica, persist: PersistRequest) {
    replica.on_persisted(persist.token);
    while let Some(ready) = replica.ready() {
        if let Some(last) = ready.committed.last() {
            replica.on_applied(last.index);
        }
    }
}

fn timed<E>(operation: impl FnOnce() -> Result<(), E>) -> Result<Duration, E> {
    let started_at = Instant::now();
    operation().map(|()| started_at.elapsed())
}

fn percentiles(mut samples: Vec<Duration>) -> String {
    samples.sort_unstable();
    let at = |percent: usize| samples[(samples.len() - 1) * percent / 100];
    format!(
        "{:.3} / {:.3} ms",
        at(50).as_secs_f64() * 1e3,
        at(99).as_secs_f64() * 1e3
    )
}
