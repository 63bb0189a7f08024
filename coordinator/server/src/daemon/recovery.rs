//! Offline commands on a coordinator's data: restore and recover.
//!
//! Both create a new cluster from a state that may be outdated: `restore` from a backup, and
//! `recover` from the log of the last surviving coordinator. The new cluster must take over the
//! store, and reconcile the state with what the store knows. The restore of a store does both at
//! once. The other commands leave that to the first start, which has the store's credentials.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

use dagmar_access::auth::authority::CertificateAuthority;
use dagmar_daemon::{clock, host_name};
use dagmar_raft_io::backup::{self, StoredBackup};
use dagmar_raft_io::store::LocalLogStore;
use dagmar_state_machine::State;
use dagmar_storage::epochs::EpochClaim;
use dagmar_storage::{SharedStore, files};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::ClusterId;
use dagmar_types::time::WallTime;
use tokio::runtime::{Handle, Runtime};

use super::restore_report::{print_summary, warnings};
use super::{RestoreArguments, STORE_FILE, leaked_runtime};
use crate::restore::{self, BlobLocation, Depth, Evidence, Inventory, RestoredCluster, Survivor};

/// Exists until the first start. It is a backup of the state as it was before the restore, from
/// which that start repeats the restore, this time with the store.
const PENDING_FILE: &str = "restored.backup";
/// Exists beside [`PENDING_FILE`] if the operator has allowed the first start to take over.
const TAKEOVER_FILE: &str = "restored.take-over";
const LOST_AFTER_BACKUP: &str = "only changes made after the backup was taken are lost";
const LOCK_ATTEMPTS_MAX: u32 = 100;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Refuses to create a new CA for an old state: nobody could authenticate any more.
pub fn require_authority(data_dir: &Path) -> Result<(), Error> {
    if CertificateAuthority::exists_in(data_dir) {
        return Ok(());
    }
    let display = data_dir.display();
    Err(Error::new(Code::Usage, format!("no certificate authority found in {display}"))
        .with_detail("workers and users hold certificates from the original certificate authority")
        .with_help(format!("copy your authority.pem and authority.key into {display}"))
        .with_help(
            "dagmar coordinator init --data DIR    creates a new one; all workers and users must rejoin",
        ))
}

/// Takes the lock that keeps `restore` out while a daemon runs. The log's own lock is not enough: a
/// daemon that still waits for its peers has no log.
pub fn exclude_restores(data_dir: &Path) -> Result<File, Error> {
    let to_error = |error| Error::storage("lock", data_dir, &error);
    let directory = File::open(data_dir).map_err(to_error)?;
    directory.lock_shared().map_err(to_error)?;
    Ok(directory)
}

/// Locks the data directory against daemons until the result is dropped. Fails if one is running.
fn exclude_daemons(data_dir: &Path) -> Result<File, Error> {
    let directory =
        File::open(data_dir).map_err(|error| Error::storage("lock", data_dir, &error))?;
    // A daemon that was killed a moment ago may not be gone yet.
    for _ in 0..LOCK_ATTEMPTS_MAX {
        match directory.try_lock() {
            Ok(()) => return Ok(directory),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_DELAY),
            Err(TryLockError::Error(error)) => {
                return Err(Error::storage("lock", data_dir, &error));
            }
        }
    }

    Err(Error::new(
        Code::Usage,
        "a coordinator is running in this data directory",
    )
    .at(data_dir.display().to_string())
    .with_help("stop all coordinators, and run the command again"))
}

pub fn is_url(source: &str) -> bool {
    source.contains("://")
}

/// Creates a new cluster from a backup in a file or a store.
pub fn restore(options: &RestoreArguments, data_dir: &Path) -> Result<(), Error> {
    if !LocalLogStore::is_uninitialized(&data_dir.join("log")) {
        return Err(
            Error::new(Code::Usage, "this coordinator already has a log")
                .at(data_dir.display().to_string())
                .with_help("choose an empty directory with --data"),
        );
    }

    let _lock = exclude_daemons(data_dir)?;
    let runtime = leaked_runtime()?.handle();
    if is_url(&options.from) {
        restore_from_store(options, data_dir, runtime)
    } else {
        restore_from_file(options, data_dir, runtime)
    }
}

fn restore_from_store(
    options: &RestoreArguments,
    data_dir: &Path,
    runtime: &Handle,
) -> Result<(), Error> {
    let url = &options.from;
    let store = SharedStore::open(url)?;
    // A takeover cannot be undone, so first make sure that there is something to restore.
    newest_backup(&runtime.block_on(store.read_only())?, runtime)?;
    if !options.take_over {
        return Err(takeover_error(url)
            .with_help("--check    verifies the backup, and writes nothing")
            .with_help("--take-over    if the old cluster is lost, or may be stopped"));
    }
    let cluster = restore::new_cluster_id()?;
    take_over(&store, cluster, runtime)?;

    // Read the backup again, because the old cluster may have written another before it stopped.
    let store = runtime.block_on(store.read_only())?;
    let newest = newest_backup(&store, runtime)?;
    let evidence = Evidence::after_newest(&newest, &store, runtime)?;
    let mut restored = RestoredCluster::new(newest.state, cluster, evidence)?;
    clear_pending(data_dir)?;
    restored.create_log(&data_dir.join("log"))?;

    let problems = missing_files(&mut restored, BlobLocation::Store(&store), runtime);
    let lost = format!("only changes made {} are lost", format_after(newest.time));
    print_summary(&restored.summary, &lost, &problems)
}

fn restore_from_file(
    options: &RestoreArguments,
    data_dir: &Path,
    runtime: &Handle,
) -> Result<(), Error> {
    let file = Path::new(&options.from);
    let location = BlobLocation::DataDir(data_dir);
    let state = backup::load_file(file)?;
    let evidence = evidence_in(location, &state, runtime)?;
    let mut restored = RestoredCluster::new(state, restore::new_cluster_id()?, evidence)?;

    // The log comes last, so that it can never start without being reconciled.
    set_takeover(data_dir, options.take_over)?;
    set_pending(data_dir, file)?;
    restored.create_log(&data_dir.join("log"))?;

    let problems = missing_local_files(&mut restored, options.take_over, data_dir, runtime);
    print_summary(&restored.summary, LOST_AFTER_BACKUP, &problems)
}

/// The URL of the shared store that a coordinator has used last.
fn last_store(data_dir: &Path) -> Result<Option<String>, Error> {
    let record = files::read_if_exists(&data_dir.join(STORE_FILE))?.unwrap_or_default();
    let record = String::from_utf8_lossy(&record);
    let url = record.lines().next().filter(|url| is_url(url));
    Ok(url.map(str::to_owned))
}

pub fn newest_backup(store: &SharedStore, runtime: &Handle) -> Result<StoredBackup, Error> {
    backup::load_newest(store, runtime)?.ok_or_else(|| no_backup_error(store.url()))
}

/// Collects what has happened since `state`, according to a store or a data directory.
pub fn evidence_in(
    location: BlobLocation<'_>,
    state: &State,
    runtime: &Handle,
) -> Result<Evidence, Error> {
    match location {
        BlobLocation::Store(store) => Evidence::after(state, store, runtime),
        BlobLocation::DataDir(data_dir) if !data_dir.exists() => Ok(Evidence::default()),
        BlobLocation::DataDir(data_dir) => {
            let path = data_dir
                .canonicalize()
                .map_err(|error| Error::storage("open", data_dir, &error))?;
            let store = SharedStore::open(&format!("file://{}", path.display()))?;
            Evidence::after(state, &store, runtime)
        }
    }
}

pub fn claim_for(cluster: ClusterId) -> EpochClaim {
    EpochClaim {
        cluster,
        host: host_name(),
        time: clock::wall(),
    }
}

fn take_over(store: &SharedStore, cluster: ClusterId, runtime: &Handle) -> Result<(), Error> {
    let seconds = store.takeover_delay().as_secs();
    tracing::info!(
        "taking over {}; waiting {seconds} seconds for its old cluster to stop",
        store.url()
    );
    runtime.block_on(store.take_over(&claim_for(cluster)))
}

fn takeover_error(url: &str) -> Error {
    Error::new(Code::Usage, format!("{url} belongs to another cluster"))
        .with_detail("a restored cluster is a new one, and only one cluster may write to a store")
        .with_detail("taking over the store stops the old cluster permanently, if it still runs")
}

/// Describes the files that the new cluster lacks. The rest of it works, so this is never an error.
fn missing_files(
    restored: &mut RestoredCluster,
    location: BlobLocation<'_>,
    runtime: &Handle,
) -> Vec<String> {
    match Inventory::take(&mut restored.state, location, Depth::Existence, runtime) {
        Ok(inventory) => inventory.problems,
        Err(error) => vec![format!("cannot check for missing files: {error}")],
    }
}

fn missing_local_files(
    restored: &mut RestoredCluster,
    has_store: bool,
    data_dir: &Path,
    runtime: &Handle,
) -> Vec<String> {
    if has_store {
        return vec!["the first start takes over the store, and logs any missing files".to_owned()];
    }
    missing_files(restored, BlobLocation::DataDir(data_dir), runtime)
}

fn set_takeover(data_dir: &Path, is_allowed: bool) -> Result<(), Error> {
    let path = data_dir.join(TAKEOVER_FILE);
    if is_allowed {
        return files::replace_durably(&path, &[]);
    }
    files::remove_if_exists(&path)?;
    files::sync(data_dir)
}

/// Keeps a copy of the backup, from which the first start completes the restore.
fn set_pending(data_dir: &Path, backup: &Path) -> Result<(), Error> {
    let bytes = std::fs::read(backup).map_err(|error| Error::storage("read", backup, &error))?;
    files::replace_durably(&data_dir.join(PENDING_FILE), &bytes)
}

fn clear_pending(data_dir: &Path) -> Result<(), Error> {
    files::remove_if_exists(&data_dir.join(PENDING_FILE))?;
    set_takeover(data_dir, false)
}

pub fn is_pending(data_dir: &Path) -> Result<bool, Error> {
    restore::refuse_interrupted(&data_dir.join("log"))?;
    Ok(data_dir.join(PENDING_FILE).exists())
}

/// Completes the `restore` or `recover` that has prepared this data directory. It can be
/// repeated after a crash, because the new cluster serves nobody until it has returned.
pub fn finish_pending(
    store: Option<&SharedStore>,
    data_dir: &Path,
    runtime: &Handle,
) -> Result<(), Error> {
    let pending = data_dir.join(PENDING_FILE);
    let log_dir = data_dir.join("log");
    if LocalLogStore::is_uninitialized(&log_dir) {
        return Err(Error::new(Code::Damaged, "a restore was interrupted")
            .at(data_dir.display().to_string())
            .with_help("repeat the restore")
            .with_help(format!("rm {}    abandons it", pending.display())));
    }

    let state = backup::load_file(&pending)?;
    let cluster = restore::new_cluster_id()?;
    // Only a store that a cluster has owned needs a takeover. An unused store is about to be filled
    // from the data directory, so in that case the state is compared with that directory.
    let inherited = match store {
        Some(store) if runtime.block_on(store.has_owner())? => {
            require_takeover(store, data_dir)?;
            take_over(store, cluster, runtime)?;
            Some(runtime.block_on(store.read_only())?)
        }
        _ => None,
    };
    let location = inherited
        .as_ref()
        .map_or(BlobLocation::DataDir(data_dir), BlobLocation::Store);
    let evidence = evidence_in(location, &state, runtime)?;
    let mut restored = RestoredCluster::new(state, cluster, evidence)?;

    let old_log = data_dir.join(format!("log-uncompared-{}", clock::wall().0));
    restored.replace_log(&log_dir, &old_log)?;
    // The new log has the contents, so a leftover directory only wastes space.
    let _ = std::fs::remove_dir_all(old_log);
    clear_pending(data_dir)?;

    tracing::info!(
        live_runs = restored.summary.live_runs,
        "completed the restore"
    );
    let problems = missing_files(&mut restored, location, runtime);
    for warning in warnings(&restored.summary).iter().chain(&problems) {
        tracing::warn!("{warning}");
    }
    Ok(())
}

fn require_takeover(store: &SharedStore, data_dir: &Path) -> Result<(), Error> {
    if data_dir.join(TAKEOVER_FILE).exists() {
        return Ok(());
    }
    Err(takeover_error(store.url()).with_help(format!(
        "dagmar coordinator recover --force --take-over --data {}    then start again",
        data_dir.display()
    )))
}

/// Refuses to start a single coordinator with an empty log while its store has something to
/// restore: its own backups would replace the old ones.
pub fn protect_backups(
    store: Option<&SharedStore>,
    data_dir: &Path,
    runtime: &Runtime,
) -> Result<(), Error> {
    let Some(store) = store else { return Ok(()) };
    if !LocalLogStore::is_uninitialized(&data_dir.join("log")) {
        return Ok(());
    }

    match runtime.block_on(backup::unrestored(store))? {
        Some(error) => Err(error.at(data_dir.display().to_string())),
        None => Ok(()),
    }
}

fn no_backup_error(store: &str) -> Error {
    Error::new(Code::NotFound, format!("no backup found in {store}"))
        .with_detail("a coordinator started with --store writes a backup every few seconds")
}

/// Creates a new cluster from the log of a surviving coordinator.
pub fn recover(may_take_over: bool, data_dir: &Path) -> Result<(), Error> {
    let log_dir = data_dir.join("log");

    let _lock = exclude_daemons(data_dir)?;
    let Survivor {
        mut state,
        last_time,
    } = Survivor::read(&log_dir)?;
    if !may_take_over && let Some(url) = last_store(data_dir)? {
        return Err(takeover_error(&url).with_help("--take-over    if the others are lost"));
    }

    // The log comes last, so that it can never start without being reconciled.
    set_takeover(data_dir, may_take_over)?;
    let pending = data_dir.join(PENDING_FILE);
    // If an earlier restore is still pending, keep its backup: the first start needs the state from
    // before both that restore and this recovery.
    if !pending.exists() {
        let file = backup::write_backup(state.freeze(), &data_dir.join("backup"))?;
        restore::rename_durably(&file, &pending)?;
    }
    let mut restored =
        RestoredCluster::new(state, restore::new_cluster_id()?, Evidence::default())?;
    let old_log = data_dir.join(format!("log-until-{}", clock::wall().0));
    restored.replace_log(&log_dir, &old_log)?;

    let problems = missing_local_files(
        &mut restored,
        may_take_over,
        data_dir,
        leaked_runtime()?.handle(),
    );
    let since = last_time.map_or("after its last entry".to_owned(), format_after);
    let lost = format!(
        "changes made by the other coordinators {since} may be lost; the old log is in {}",
        old_log.display()
    );
    print_summary(&restored.summary, &lost, &problems)
}

/// Explains what `recover` would lose, to an operator who has not passed `--force`.
pub fn unconfirmed_recovery_error() -> Error {
    Error::new(
        Code::Usage,
        "recovery permanently abandons the other coordinators",
    )
    .with_detail("changes that were not yet replicated to this coordinator will be lost")
    .with_help("dagmar coordinator recover --force --take-over    if the others are lost")
    .with_help("restart the others if you can: two of three are enough, and nothing is lost")
}

fn format_after(time: WallTime) -> String {
    format!("after {}", time.rfc3339())
}
