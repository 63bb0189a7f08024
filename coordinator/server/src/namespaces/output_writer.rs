//! The leader's thread that moves step output from memory to the histories of the namespaces.
//!
//! A worker sends the output of all namespaces mixed, in chunks that name the namespace and the
//! fence of their attempt. This thread finds the run of each chunk in that namespace: in the
//! replicated state, or else among the archived runs that still lack output. A chunk without a run
//! is dropped. It is stored already, or its run was removed, or the worker never had that lease.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use dagmar_daemon::budgets::free_space;
use dagmar_daemon::panics::isolated;
use dagmar_history::cluster::history::output::{AwaitedOutput, OutputByRun};
use dagmar_history::cluster::worker_logs::tail::OutputChunk;
use dagmar_raft_io::peers::is_leader;
use dagmar_results::BuildId;
use dagmar_scheduler::query::{OutputOwner, OutputOwnerSearch, WorkerAttempt};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;

use super::{ClusterResources, NamespaceRegistry};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often the thread checks whether output that an archive lacks has arrived.
const LATE_OUTPUT_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the time for which the search for owners occupies the Raft thread at once.
const ATTEMPTS_PER_READ: usize = 2_048;

type Owners = SortedMap<WorkerAttempt, OutputOwner>;

struct OutputWriter {
    awaited: SortedMap<Namespace, AwaitedOutput>,
    next_late_check: Instant,
}

/// Serves until the registry is dropped.
pub(super) fn serve(registry: &Weak<NamespaceRegistry>) {
    let mut writer = OutputWriter {
        awaited: SortedMap::new(),
        next_late_check: Instant::now(),
    };
    // The closure drops the registry, so that the sleep does not keep it alive.
    let mut poll = |registry: Arc<NamespaceRegistry>| writer.poll(&registry);
    while let Some(delay) = registry.upgrade().map(&mut poll) {
        std::thread::sleep(delay);
    }
}

impl OutputWriter {
    /// Stores the tail if that is due, and returns the time until the next call.
    fn poll(&mut self, registry: &NamespaceRegistry) -> Duration {
        let tail = registry.output_tail();
        let is_leader = is_leader(registry.resources.roster.clone())();
        let now = Instant::now();
        tail.forget_disconnected(now, is_leader);
        if !is_leader || tail.bytes() == 0 {
            tail.set_store_error(None);
            return POLL_INTERVAL;
        }
        let was_failing = tail.store_error().is_some();
        if !was_failing && !tail.is_due(now) && !self.has_late_output(registry, now) {
            return POLL_INTERVAL;
        }

        let result = isolated(|| self.store_tail(registry));
        tail.set_store_error(result.clone().err());
        let Err(error) = result else {
            return POLL_INTERVAL.saturating_sub(now.elapsed());
        };
        // Warn once for each outage, not on every retry.
        if !was_failing {
            tracing::warn!("cannot store step logs, will retry: {error}");
        }
        RETRY_DELAY
    }

    /// Whether the tail has the end of an attempt whose run is archived already.
    fn has_late_output(&mut self, registry: &NamespaceRegistry, now: Instant) -> bool {
        if now < self.next_late_check {
            return false;
        }
        self.next_late_check = now + LATE_OUTPUT_INTERVAL;

        let opened = registry.opened();
        self.awaited.retain(|name, _| opened.contains_key(name));
        for (namespace, services) in opened {
            let awaited = self.awaited.entry(namespace).or_default();
            // A failure only delays the output until the tail is due, and is reported then.
            let _ = awaited.update(&services.history);
        }
        let tail = registry.output_tail();
        self.awaited.iter().any(|(namespace, awaited)| {
            let mut attempts = awaited.attempts();
            attempts.any(|(_, location)| tail.has_end_of(namespace, location))
        })
    }

    /// A namespace that fails does not hold up the others. The first error is returned at the end.
    fn store_tail(&mut self, registry: &NamespaceRegistry) -> Result<(), Error> {
        let tail = registry.output_tail();
        let _storing = tail.lock_for_storing();
        let chunks = tail.all_chunks();
        let sources: SortedSet<WorkerAttempt> = chunks.iter().map(source_of).collect();

        // Find the run of each chunk. Search live runs before archived ones: in the other order, a
        // run that is archived between the searches would be missed, and its output dropped.
        let search = OutputOwnerSearch::new(sources.clone());
        let mut owners = registry
            .driver()
            .read_in_parts(search, |state, search| {
                search.advance(state, ATTEMPTS_PER_READ)
            })?
            .owners;
        let mut result = Ok(());
        let mut unreadable = SortedSet::new();
        let without_owner = sources.iter().filter(|source| !owners.contains_key(source));
        let to_search = SortedSet::from_iter(without_owner.map(|source| source.namespace.clone()));
        if !to_search.is_empty() {
            for namespace in registry.existing()? {
                if to_search.contains(&namespace)
                    && let Err(error) = self.add_archived_owners(registry, &namespace, &mut owners)
                {
                    unreadable.insert(namespace);
                    result = result.and(Err(error));
                }
            }
        }

        let mut by_namespace = SortedMap::<Namespace, OutputByRun>::new();
        let mut unowned = Vec::new();
        for chunk in chunks {
            let Some(owner) = owners.get(&source_of(&chunk)) else {
                unowned.push(chunk);
                continue;
            };
            let run = BuildId {
                run: owner.run.clone(),
                generation: owner.generation,
            };
            let by_run = by_namespace.entry(chunk.namespace.clone()).or_default();
            by_run.entry(run).or_default().push(chunk);
        }

        // The runs of some chunks may be in a history that could not be read.
        unowned.retain(|chunk| !unreadable.contains(&chunk.namespace));
        tail.release(&unowned);
        for (namespace, output) in by_namespace {
            let _span = tracing::error_span!("output", %namespace).entered();
            result = result.and(self.store(registry, &namespace, output));
        }
        result
    }

    fn add_archived_owners(
        &mut self,
        registry: &NamespaceRegistry,
        namespace: &Namespace,
        owners: &mut Owners,
    ) -> Result<(), Error> {
        let history = &registry.open(namespace)?.history;
        history.index_committed()?;
        let awaited = self.awaited.entry(namespace.clone()).or_default();
        awaited.update(history)?;
        for (owner, location) in awaited.attempts() {
            let source = WorkerAttempt {
                worker: location.worker,
                fence: location.fence,
                namespace: namespace.clone(),
            };
            owners.entry(source).or_insert_with(|| OutputOwner {
                run: owner.run.clone(),
                generation: owner.generation,
            });
        }
        Ok(())
    }

    fn store(
        &mut self,
        registry: &NamespaceRegistry,
        namespace: &Namespace,
        output: OutputByRun,
    ) -> Result<(), Error> {
        // Without a durable store, the history shares the disk with the Raft log.
        let ClusterResources {
            store, data_dir, ..
        } = &registry.resources;
        if store.as_ref().is_none_or(|named| named.store.is_private()) {
            let bytes: usize = output.values().flatten().map(OutputChunk::memory).sum();
            free_space::check_room(data_dir, bytes as u64)?;
        }

        let history = &registry.open(namespace)?.history;
        let awaited = self.awaited.entry(namespace.clone()).or_default();
        awaited.update(history)?;
        let runs = Vec::from_iter(output.keys().map(|owner| owner.run.clone()));
        // The archives that this write completes are marked by the next one, to save a request.
        history.store_output(output, &awaited.completed())?;
        for run in runs {
            awaited.remove_stored(history, &run)?;
        }
        Ok(())
    }
}

fn source_of(chunk: &OutputChunk) -> WorkerAttempt {
    WorkerAttempt {
        worker: chunk.worker,
        fence: chunk.fence,
        namespace: chunk.namespace.clone(),
    }
}
