//! `dagmar coordinator restore --check`: a restore in memory, which also reads every file that the
//! restored cluster would need. It writes nothing, so it is safe on the store of a running cluster.

use std::path::Path;

use dagmar_raft_io::backup;
use dagmar_storage::SharedStore;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use tokio::runtime::Handle;

use super::recovery::{self, is_url};
use super::restore_report::{contents, print_line};
use super::{CoordinatorArguments, RestoreArguments, leaked_runtime};
use crate::restore::{self, BlobLocation, Depth, Evidence, Inventory, RestoredCluster};

/// A running cluster may replace a segment of its history while the check reads it.
const ATTEMPTS_MAX: u32 = 5;

pub fn check(options: &RestoreArguments, arguments: &CoordinatorArguments) -> Result<(), Error> {
    let source = options.from.as_str();
    let runtime = leaked_runtime()?.handle();
    let url = if is_url(source) {
        Some(source)
    } else {
        arguments.store.as_deref()
    };
    let store = match url {
        Some(url) => Some(runtime.block_on(SharedStore::open(url)?.read_only())?),
        None => None,
    };
    let location = store
        .as_ref()
        .map_or(BlobLocation::DataDir(&arguments.data), BlobLocation::Store);

    let mut attempt = 1;
    let mut restored = loop {
        match restore_in_memory(source, location, runtime) {
            Err(error) if error.code == Code::Busy && attempt < ATTEMPTS_MAX => attempt += 1,
            restored => break restored?,
        }
    };
    print_line(&format!(
        "a restore would create a cluster {}",
        contents(&restored.summary)
    ))?;

    let inventory = Inventory::take(&mut restored.state, location, Depth::Content, runtime)?;
    let problems = [restored.summary.damage, inventory.problems].concat();
    if problems.is_empty() {
        let blobs = format_count(inventory.blobs as u64, "blob");
        return print_line(&format!("the backup is complete: verified {blobs}"));
    }
    for problem in &problems {
        print_line(problem)?;
    }
    Err(incomplete_error(problems.len(), location))
}

fn restore_in_memory(
    source: &str,
    location: BlobLocation<'_>,
    runtime: &Handle,
) -> Result<RestoredCluster, Error> {
    let cluster = restore::new_cluster_id()?;
    if let BlobLocation::Store(store) = location
        && is_url(source)
    {
        let newest = recovery::newest_backup(store, runtime)?;
        let evidence = Evidence::after_newest(&newest, store, runtime)?;
        print_line(&format!(
            "the newest backup was taken at {}",
            newest.time.rfc3339()
        ))?;
        return RestoredCluster::new(newest.state, cluster, evidence);
    }
    let state = backup::load_file(Path::new(source))?;
    let evidence = recovery::evidence_in(location, &state, runtime)?;
    RestoredCluster::new(state, cluster, evidence)
}

fn incomplete_error(problems: usize, location: BlobLocation<'_>) -> Error {
    let count = format_count(problems as u64, "problem");
    let error = Error::new(
        Code::FilesMissing,
        format!("the backup is incomplete: found {count}"),
    );
    match location {
        BlobLocation::Store(store) => error
            .at(store.url())
            .with_help("bring back the listed objects, or deploy and run again what needs them"),
        BlobLocation::DataDir(data_dir) => error
            .at(data_dir.display().to_string())
            .with_help("--store URL    if the cluster has a shared store")
            .with_help("--data DIR    with the coordinator's data directory, or a copy of it"),
    }
}
