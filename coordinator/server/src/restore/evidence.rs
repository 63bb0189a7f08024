//! Collects what happened after a backup was taken, so that a restore does not repeat runs that
//! have finished since, or give back access that has been revoked.
//!
//! There are three sources: the history of finished runs, a later backup, and the audit log. A
//! coordinator without `--store` has the first and the last in its data directory.

use std::ops::Range;

use dagmar_automation::deployment::HandledEvent;
use dagmar_history::Archive;
use dagmar_history::cluster::history::SEGMENT_BYTES;
use dagmar_history::cluster::history::store::{SegmentStore, position_of};
use dagmar_history::store::segment::{EntryKind, HistoryEntry, PackedArchive};
use dagmar_history::store::segment_index::StoredSegment;
use dagmar_raft_io::backup::{self, StoredBackup};
use dagmar_results::ResultRegistry;
use dagmar_run_log::RunStatus;
use dagmar_state_machine::State;
use dagmar_state_machine::members::MemberTable;
use dagmar_state_machine::query::NamespaceView;
use dagmar_storage::SharedStore;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{Span, WallTime};
use tokio::runtime::Handle;

use super::revocations;

/// The audit log is read from this long before a backup, in case the coordinators' clocks differed.
const CLOCK_MARGIN: Span = Span::from_secs(24 * 3_600);

#[derive(Default)]
pub struct Evidence {
    pub(super) finished_runs: Vec<FinishedRun>,
    /// When each run id was last removed.
    pub(super) removals: SortedMap<Namespace, SortedMap<RunId, WallTime>>,
    /// The newest backup in the store, if it is newer than the restored state or from another
    /// cluster.
    pub(super) later_state: Option<State>,
    /// The members of the backup, after the revocations in the audit log.
    pub(super) audited_members: MemberTable,
    /// The latest aliases and invalidations of the namespaces that have any.
    pub(super) registries: SortedMap<Namespace, ResultRegistry>,
    /// Describes each object that could not be read, so that its evidence is missing.
    pub(crate) damage: Vec<String>,
}

pub(super) struct FinishedRun {
    pub(crate) namespace: Namespace,
    pub(crate) run: RunId,
    pub(crate) generation: u32,
    pub(crate) status: RunStatus,
    /// None if the run was removed.
    pub(crate) ended_at: Option<WallTime>,
    pub(crate) event: Option<HandledEvent>,
}

impl Evidence {
    /// Collects what happened after `backup`, which must be the newest one in `store`.
    pub fn after_newest(
        backup: &StoredBackup,
        store: &SharedStore,
        runtime: &Handle,
    ) -> Result<Evidence, Error> {
        let mut evidence = Evidence {
            damage: backup.skipped.clone(),
            ..Evidence::default()
        };
        evidence.read_logs(&backup.state, backup.time, store, runtime)?;
        Ok(evidence)
    }

    /// Collects what happened after a state that comes from a backup file, or from the log of a
    /// surviving coordinator. The store may have a later backup.
    pub fn after(state: &State, store: &SharedStore, runtime: &Handle) -> Result<Evidence, Error> {
        let mut evidence = Evidence::default();
        let mut known_until = WallTime(0);
        match backup::load_newest(store, runtime) {
            Ok(Some(newest)) => {
                evidence.damage = newest.skipped;
                // The backup of another cluster may descend from an older state than this one. It
                // then lacks members that were never removed, so the whole audit log must tell.
                let is_same_cluster = state.is_same_cluster(&newest.state);
                if is_same_cluster {
                    known_until = newest.time;
                }
                if !is_same_cluster || newest.state.last_applied() > state.last_applied() {
                    evidence.later_state = Some(newest.state);
                }
            }
            Ok(None) => {}
            // An unusable backup in the store is a common reason to restore a file.
            Err(error) if error.code == Code::Damaged => {
                evidence.damage.push(error.message);
            }
            Err(error) => return Err(error),
        }
        evidence.read_logs(state, known_until, store, runtime)?;
        Ok(evidence)
    }

    fn read_logs(
        &mut self,
        state: &State,
        known_until: WallTime,
        store: &SharedStore,
        runtime: &Handle,
    ) -> Result<(), Error> {
        let latest = self.later_state.as_ref().unwrap_or(state);
        let since = known_until.minus(CLOCK_MARGIN);
        let page = runtime.block_on(revocations::read(store, latest, since))?;
        self.audited_members = revocations::replay(state, latest, page.records.values());
        self.damage.extend(page.warnings);

        let history = SegmentStore::new(store.clone(), runtime.clone());
        for namespace in state.namespaces().names() {
            let history = history.for_namespace(namespace);
            self.read_history(state.within(namespace), &history)?;
            self.read_registry(namespace, &history)?;
        }
        Ok(())
    }

    fn read_registry(
        &mut self,
        namespace: &Namespace,
        history: &SegmentStore,
    ) -> Result<(), Error> {
        match history.load_registry() {
            Ok(Some(registry)) => {
                self.registries.insert(namespace.clone(), registry);
            }
            Ok(None) => {}
            Err(error) if error.code == Code::Damaged => {
                self.damage.push(format!(
                    "the aliases of {namespace} may be out of date: {error}"
                ));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Reads only the segments that are newer than the backup, however long the history is.
    fn read_history(
        &mut self,
        state: NamespaceView<'_>,
        history: &SegmentStore,
    ) -> Result<(), Error> {
        for segment in &history.list()? {
            if position_of(segment) >= Some(state.history_position()) {
                self.read_segment(state, history, segment)?;
            }
        }
        Ok(())
    }

    fn read_segment(
        &mut self,
        state: NamespaceView<'_>,
        history: &SegmentStore,
        segment: &StoredSegment,
    ) -> Result<(), Error> {
        let has_pipelines = state.deployments().iter().next().is_some();
        let read = history.sequential_reader(segment);
        let entries = self.unless_damaged(history.contents(segment))?;
        for entry in entries.unwrap_or_default() {
            if let EntryKind::Removal(time) = entry.kind {
                let removals = self.removals.entry(state.name().clone()).or_default();
                let latest = removals.entry(entry.run.clone()).or_default();
                *latest = time.max(*latest);
            }
            let Some(mut finished) = FinishedRun::unless_known(state, &entry) else {
                continue;
            };
            if has_pipelines && finished.ended_at.is_some() {
                let archive = self.unless_damaged(open_archive(history, segment, &entry, &read))?;
                finished.event =
                    archive.and_then(|archive| HandledEvent::of(&archive.manifest.record));
            }
            self.finished_runs.push(finished);
        }
        Ok(())
    }

    /// Records corruption in `damage` and returns None, because one corrupt object must not prevent
    /// the restore of a cluster. Other errors are passed on.
    fn unless_damaged<T>(&mut self, result: Result<T, Error>) -> Result<Option<T>, Error> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) if error.code == Code::Damaged => {
                self.damage
                    .push(format!("some finished runs may run again: {error}"));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

impl FinishedRun {
    /// Converts an entry of the history that archives or removes a run. Returns None for other
    /// entries, and for an archive that the restored state already knows of.
    fn unless_known(state: NamespaceView<'_>, entry: &HistoryEntry) -> Option<FinishedRun> {
        // A merged segment also has runs that were archived before the backup.
        let known_since = state.find_summary(&entry.run).map(|known| known.submitted);
        let summary = match &entry.kind {
            EntryKind::Archive { run, .. } if Some(run.summary.submitted_at) > known_since => {
                Some(&run.summary)
            }
            EntryKind::Removal(_) => None,
            _ => return None,
        };
        Some(FinishedRun {
            namespace: state.name().clone(),
            run: entry.run.clone(),
            generation: entry.generation,
            // The status of a removed run is no longer known.
            status: summary.map_or(RunStatus::Cancelled, |run| run.status),
            ended_at: summary.and_then(|run| run.ended_at),
            event: None,
        })
    }
}

/// Opens the archive of one run. A segment can hold thousands of small archives, so those are
/// loaded with `read`, which reads ahead.
fn open_archive(
    history: &SegmentStore,
    segment: &StoredSegment,
    entry: &HistoryEntry,
    read: &impl Fn(Range<u64>) -> Result<Vec<u8>, Error>,
) -> Result<Archive, Error> {
    let length = entry.body.end - entry.body.start;
    if length > SEGMENT_BYTES {
        return history.open(segment, entry);
    }
    let name = format!(
        "the archive of {} in {}",
        entry.run,
        history.describe(segment)
    );
    let truncated = Error::new(Code::Damaged, format!("{name} is truncated"));
    let body = read(entry.body.clone())?;
    let read_part = move |range: Range<u64>| {
        let part = body.get(range.start as usize..range.end as usize);
        part.map(<[u8]>::to_vec).ok_or_else(|| truncated.clone())
    };
    Archive::packed(PackedArchive::open(name, length, Box::new(read_part))?)
}
