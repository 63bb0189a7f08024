//! Which trial gets which GPUs of this worker.
//!
//! The coordinator decides how many devices are in use, and which trials share one. This module
//! picks the devices. A leased trial may still have to wait for one that is held without a lease: by
//! a process that is stopping, by an idle resident process, by another local run, or by a program
//! outside of Dagmar.
//!
//! A resident process keeps its GPUs between trials. Shares of a device are counted in thousandths
//! (`millis`), so half a GPU is 500.

mod devices;
pub(crate) mod frameworks;
mod meter;
mod registry;
pub mod wait_reports;

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dagmar_daemon::clock;
use dagmar_environment::host::gpu_monitor::{GpuMonitor, GpuReading};
use dagmar_environment::host::resources::{BUS_ORDER, GPU_ORDER, VISIBLE_GPUS, gpu_identity};
use dagmar_environment::task::variables::GPUS_HIDDEN;
use dagmar_proto::v1::GpuWait;
use dagmar_supervisor::sync::lock;
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::formatting::{format_count, format_gpus};
use dagmar_types::graph::{GPU_MODEL, GPUS, WHOLE_GPU};
use dagmar_types::ids::Fence;
use dagmar_types::lease::{StartTrial, TenantId};
use dagmar_types::step_path::format_step_reference;
use dagmar_types::time::WallTime;
use devices::Candidate;
pub(crate) use meter::GpuMeter;
pub use registry::GpuRegistry;
use registry::{Entry, LockedRegistry, Registration};

use super::inspector::Inspector;
use super::journal::JournalEntry;

/// How long a resident process must be idle before it gives way to another local run. Otherwise two
/// runs would load their models again after almost every item.
const IDLE_TIME_MIN: Duration = Duration::from_secs(2);

/// The GPUs that tasks may use.
#[derive(Clone, Debug, Default)]
pub struct GpuOffer {
    /// Has their names, and their latest measurements.
    pub(crate) monitor: Arc<GpuMonitor>,
    /// The value of `CUDA_VISIBLE_DEVICES` for tasks that ask for no GPU; None: not set.
    pub(crate) default_visible: Option<String>,
    /// Present if other local runs use the same GPUs.
    pub registry: Option<Arc<GpuRegistry>>,
}

/// Why a trial gets no GPUs.
#[derive(Debug, thiserror::Error)]
pub enum GpuError {
    #[error("its GPUs are in use")]
    InUse,
    #[error(
        "it requests {}, but this machine has {}",
        format_gpus(*.requested_millis),
        format_count(*.offered, "GPU")
    )]
    TooFew { requested_millis: u64, offered: u64 },
    #[error("GPU {0} has fallen off the bus")]
    Lost(String),
    #[error("cannot reserve GPUs in {directory}: {0}", directory = registry::DIRECTORY)]
    Registry(#[from] io::Error),
}

/// One tenant's access to the table of who holds which GPUs, which all tenants of a worker share.
#[derive(Clone, Debug, Default)]
pub struct GpuClaims {
    table: Arc<Mutex<Table>>,
    tenant: TenantId,
}

type Table = SortedMap<TenantId, TenantGpus>;

#[derive(Debug, Default)]
struct TenantGpus {
    trials: SortedMap<Fence, Arc<Grant>>,
    /// What resident processes keep between their trials, by process set.
    process_sets: SortedMap<u64, Arc<Grant>>,
    /// When the latest trial of each of these sets has ended.
    used_at: SortedMap<u64, Instant>,
    waiting: SortedMap<Fence, Waiter>,
}

/// The GPUs of one process. A resident process has the same grant as its current trial.
#[derive(Debug)]
struct Grant {
    names: Vec<String>,
    /// The thousandths that it holds of each device.
    millis: u64,
    /// See [`StartTrial::shared_gpu`].
    shared_gpu: Option<u32>,
    /// Whether its process can wait for other steps of its run.
    may_wait: bool,
    registration: Option<Registration>,
}

#[derive(Debug)]
struct Waiter {
    since: WallTime,
    /// The devices that it could use once Dagmar's other steps have left them, by their identities.
    wanted: Vec<String>,
    /// Asks other runs to end their idle resident processes, and to let this trial go first.
    registration: Option<Registration>,
}

impl Grant {
    fn new(start: &StartTrial, names: Vec<String>) -> Grant {
        Grant {
            names,
            millis: millis_per_device(start),
            shared_gpu: start.shared_gpu,
            may_wait: start.added_work.is_some(),
            registration: None,
        }
    }
}

fn millis_per_device(start: &StartTrial) -> u64 {
    start.task.placement.gpu_share().unwrap_or(WHOLE_GPU)
}

impl TenantGpus {
    /// All grants of the tenant, each once. A resident process shares its grant with its trials.
    fn grants(&self) -> impl Iterator<Item = &Arc<Grant>> {
        let mut seen = SortedSet::new();
        let all = self.trials.values().chain(self.process_sets.values());
        all.filter(move |grant| seen.insert(Arc::as_ptr(grant)))
    }

    /// When a trial has asked for its GPUs. The ranks of a local attempt get theirs together, and ask
    /// again until all do, so they have one place.
    fn place_in_queue(&self, start: &StartTrial) -> WallTime {
        let is_own = |fence: &Fence| *fence == start.fence || start.local_rank().is_some();
        let waiters = self.waiting.iter().filter(|(fence, _)| is_own(fence));
        let earliest = waiters.map(|(_, waiter)| waiter.since).min();
        earliest.unwrap_or_else(clock::wall)
    }

    /// The devices that steps of other runs have asked for before this time.
    fn promised_devices<'a>(&self, other_runs: &'a [Entry], since: WallTime) -> Vec<&'a String> {
        // They may be waiting for a step of ours that is itself waiting for the trial.
        if self.grants().any(|grant| grant.may_wait) {
            return Vec::new();
        }
        let is_ahead = |entry: &&Entry| entry.is_waiting() && entry.since < since.0;
        let ahead = other_runs.iter().filter(is_ahead);
        ahead.flat_map(|entry| &entry.devices).collect()
    }

    fn has_long_idle_process_set(&self) -> bool {
        self.idle_process_sets().any(|(process_set, _)| {
            let used_at = self.used_at.get(process_set);
            used_at.is_none_or(|time| time.elapsed() >= IDLE_TIME_MIN)
        })
    }

    fn idle_process_sets(&self) -> impl Iterator<Item = (&u64, &Arc<Grant>)> {
        // A running trial holds a second reference to the grant, so a count of 1 means idle.
        self.process_sets
            .iter()
            .filter(|(_, grant)| Arc::strong_count(grant) == 1)
    }
}

impl Waiter {
    /// Shows other runs that the trial is still waiting, and for which devices.
    fn register(
        &mut self,
        start: &StartTrial,
        wanted: Vec<String>,
        locked: &LockedRegistry<'_>,
    ) -> io::Result<()> {
        match &self.registration {
            Some(registration) if wanted == self.wanted => registration.refresh(),
            _ => {
                let entry = entry_for(start, wanted.clone(), Entry::WAITING, self.since);
                self.registration = Some(locked.add(entry)?);
                self.wanted = wanted;
            }
        }
        Ok(())
    }
}

impl GpuClaims {
    pub fn of_tenant(&self, tenant: &TenantId) -> GpuClaims {
        GpuClaims {
            table: self.table.clone(),
            tenant: tenant.clone(),
        }
    }

    /// Frees everything that the tenant holds, because its processes are gone.
    pub fn clear(&self) {
        lock(&self.table).remove(&self.tenant);
    }

    /// Replaces what the tenant holds with the GPUs of the trials that an earlier daemon started.
    pub fn restore<'a>(&self, entries: impl Iterator<Item = &'a JournalEntry>) {
        let mut restored = TenantGpus::default();
        for entry in entries.filter(|entry| !entry.allocation.gpus.is_empty()) {
            let grant = Grant::new(&entry.start, entry.allocation.gpus.clone());
            restored.trials.insert(entry.start.fence, Arc::new(grant));
        }
        lock(&self.table).insert(self.tenant.clone(), restored);
    }

    /// The names of a trial's GPUs.
    pub fn allocated_to(&self, fence: Fence) -> Vec<String> {
        self.with_own(|own| own.trials.get(&fence).map(|grant| grant.names.clone()))
            .unwrap_or_default()
    }

    fn with_own<T>(&self, access: impl FnOnce(&mut TenantGpus) -> T) -> T {
        access(lock(&self.table).entry(self.tenant.clone()).or_default())
    }
}

/// Gives the trials of one tenant their GPUs.
#[derive(Default)]
pub struct GpuAllocator {
    offered: GpuOffer,
    /// The names of the offered GPUs in the registry, in the same order.
    identities: Vec<String>,
    claims: GpuClaims,
    /// Learns why trials wait.
    inspector: Arc<Inspector>,
}

impl GpuAllocator {
    pub fn new(offered: GpuOffer, claims: GpuClaims, inspector: Arc<Inspector>) -> Self {
        let names = offered.monitor.names().iter();
        GpuAllocator {
            identities: names.map(|name| gpu_identity(name)).collect(),
            offered,
            claims,
            inspector,
        }
    }

    fn names(&self) -> &[String] {
        self.offered.monitor.names()
    }

    /// Allocates the GPUs of a trial, unless it has them. All trials of a resident `process_set` get
    /// the same ones. After [`GpuError::InUse`], the trial counts as waiting until it gets them or
    /// is released.
    pub fn allocate(&self, start: &StartTrial, process_set: Option<u64>) -> Result<(), GpuError> {
        let placement = &start.task.placement;
        let count = placement.whole_amount(GPUS);
        if count == 0 {
            return Ok(());
        }
        let offered = self.names().len() as u64;
        if start.local_rank().is_some() && placement.gpus_of_all_ranks() > offered {
            return Err(GpuError::TooFew {
                requested_millis: placement.gpus_of_all_ranks().saturating_mul(WHOLE_GPU),
                offered,
            });
        }
        if count > offered {
            return Err(GpuError::TooFew {
                requested_millis: placement.gpu_millis(),
                offered,
            });
        }

        let reading = self.offered.monitor.reading();
        let mut table = lock(&self.claims.table);
        let own = self.own(&mut table);
        let of_process = process_set.and_then(|set| own.process_sets.get(&set));
        let grant = match own.trials.get(&start.fence).or(of_process).cloned() {
            Some(grant) => grant,
            None => Arc::new(self.new_grant(&mut table, start, &reading)?),
        };

        let own = self.own(&mut table);
        self.stop_waiting(own, start.fence);
        if let Some(process_set) = process_set {
            own.process_sets.insert(process_set, grant.clone());
        }
        if let Some(registry) = &self.offered.registry {
            registry.set_allocated(start.fence, grant.names.clone());
        }
        own.trials.insert(start.fence, grant);
        Ok(())
    }

    fn own<'t>(&self, table: &'t mut Table) -> &'t mut TenantGpus {
        table.entry(self.claims.tenant.clone()).or_default()
    }

    fn new_grant(
        &self,
        table: &mut Table,
        start: &StartTrial,
        reading: &GpuReading,
    ) -> Result<Grant, GpuError> {
        let count = start.task.placement.whole_amount(GPUS) as usize;
        if let Some(lost) = reading.lost.first()
            && self.names().len() < count + reading.lost.len()
        {
            return Err(GpuError::Lost(lost.clone()));
        }

        // Hold the registry's lock until the grant is registered, so that two local runs cannot
        // pick the same free device.
        let locked = match &self.offered.registry {
            Some(registry) => Some(registry.try_lock()?.ok_or(GpuError::InUse)?),
            None => None,
        };
        let other_runs = match &locked {
            Some(locked) => locked.other_entries()?,
            None => Vec::new(),
        };

        let millis = millis_per_device(start);
        let since = self.own(table).place_in_queue(start);
        let candidates = self.candidates(table, &other_runs, start, reading);
        let promised = self.own(table).promised_devices(&other_runs, since);
        let mut usable = Vec::from_iter(candidates.iter().filter(|device| {
            device.fits(millis) && !promised.contains(&&self.identities[device.index])
        }));
        usable.sort_by_key(|device| device.rank());

        let Some(chosen) = usable.get(..count) else {
            let waiter = self
                .own(table)
                .waiting
                .entry(start.fence)
                .or_insert(Waiter {
                    since,
                    wanted: Vec::new(),
                    registration: None,
                });
            if let Some(locked) = &locked {
                waiter.register(start, self.wanted_devices(start, &candidates), locked)?;
            }
            self.report_wait(start, &other_runs, &candidates);
            return Err(GpuError::InUse);
        };

        let pick = |all: &[String]| {
            let picked = chosen.iter().map(|device| all[device.index].clone());
            picked.collect()
        };
        let mut grant = Grant::new(start, pick(self.names()));
        if let Some(locked) = locked {
            let entry = entry_for(start, pick(&self.identities), millis, since);
            grant.registration = Some(locked.add(entry)?);
        }
        Ok(grant)
    }

    /// Whether a trial would have to wait for its GPUs, while other runs or programs use some.
    pub fn are_held_by_others(&self, start: &StartTrial) -> bool {
        let count = start.task.placement.whole_amount(GPUS) as usize;
        if count == 0 {
            return false;
        }
        let reading = self.offered.monitor.reading();
        let other_runs = self.entries_of_other_runs();
        let candidates = self.candidates(&lock(&self.claims.table), &other_runs, start, &reading);

        let millis = millis_per_device(start);
        let usable = candidates.iter().filter(|device| device.fits(millis));
        let is_occupied = candidates.iter().any(|device| device.is_occupied(millis));
        let is_holder = |entry: &Entry| !entry.is_waiting() && self.names_offered_device(entry);
        // A trial that is waiting already is about to take a device that has just become free.
        let is_first = self.claims.with_own(|own| own.waiting.is_empty());
        let must_wait = usable.count() < count || !is_first;
        must_wait && (is_occupied || other_runs.iter().any(is_holder))
    }

    /// Empty if the registry is busy or unreadable. The callers look again soon.
    fn entries_of_other_runs(&self) -> Vec<Entry> {
        let registry = self.offered.registry.as_ref();
        let locked = registry.and_then(|registry| registry.try_lock().ok()?);
        let entries = locked.and_then(|locked| locked.other_entries().ok());
        entries.unwrap_or_default()
    }

    /// The working devices that suit a trial, whether or not they have room for it.
    fn candidates<'a>(
        &'a self,
        table: &Table,
        other_runs: &[Entry],
        start: &StartTrial,
        reading: &'a GpuReading,
    ) -> Vec<Candidate<'a>> {
        let mut candidates = Vec::new();
        for (index, name) in self.names().iter().enumerate() {
            let room_millis = other_runs
                .iter()
                .filter(|entry| entry.devices.contains(&self.identities[index]))
                .map(|entry| entry.millis)
                .fold(self.room_on(name, table, start), u64::saturating_sub);
            if !reading.lost.contains(name) {
                candidates.push(Candidate {
                    index,
                    name,
                    room_millis,
                    state: reading.devices.get(name),
                });
            }
        }

        // A local run ignores the labels that it cannot satisfy, so it must never wait for a model.
        let placement = &start.task.placement;
        if let Some((_, model)) = placement.requires.iter().find(|(key, _)| key == GPU_MODEL) {
            let matching = candidates.iter().filter(|device| device.has_model(model));
            if matching.count() as u64 >= placement.gpus_of_all_ranks() {
                candidates.retain(|device| device.has_model(model));
            }
        }
        candidates
    }

    /// The thousandths of a device that this worker's processes leave for a trial.
    fn room_on(&self, name: &String, table: &Table, start: &StartTrial) -> u64 {
        let mut room = WHOLE_GPU;
        for (tenant, gpus) in table {
            for grant in gpus.grants().filter(|grant| grant.names.contains(name)) {
                // Share a device only among trials that the coordinator has grouped together.
                // Otherwise the coordinator could lease a trial for which no single device has
                // room.
                if *tenant != self.claims.tenant || grant.shared_gpu != start.shared_gpu {
                    return 0;
                }
                room = room.saturating_sub(grant.millis);
            }
        }
        room
    }

    /// The devices that later steps of other runs have to leave to a trial. Empty if foreign
    /// programs would keep it waiting anyway.
    fn wanted_devices(&self, start: &StartTrial, candidates: &[Candidate<'_>]) -> Vec<String> {
        let millis = millis_per_device(start);
        let suitable = candidates.iter().filter(|device| device.could_fit(millis));
        let wanted = Vec::from_iter(suitable.map(|device| self.identities[device.index].clone()));
        if (wanted.len() as u64) < start.task.placement.whole_amount(GPUS) {
            return Vec::new();
        }
        wanted
    }

    /// Tells `dagmar why`, and the user of a local run, who else uses the devices.
    fn report_wait(&self, start: &StartTrial, other_runs: &[Entry], candidates: &[Candidate<'_>]) {
        let fence = start.fence;
        let millis = millis_per_device(start);
        let mut wait = GpuWait::default();
        for entry in other_runs {
            if !entry.is_waiting() && self.names_offered_device(entry) {
                wait.steps.push(entry.step.clone());
            }
        }
        for device in candidates
            .iter()
            .filter(|device| device.is_occupied(millis))
        {
            wait.devices.extend(device.describe_foreign_use());
            wait.processes.extend(device.describe_foreign_processes());
        }
        if wait == GpuWait::default() {
            return self.inspector.end_gpu_wait(fence);
        }

        if let Some(registry) = &self.offered.registry {
            // One notice is enough for all the items of a map.
            if !self.inspector.has_gpu_waits() {
                registry.announce_wait(&wait);
            }
            // The user of a local run sees all processes of the machine anyway.
            wait.devices.append(&mut wait.processes);
        }
        self.inspector.set_gpu_wait(fence, wait);
    }

    fn names_offered_device(&self, entry: &Entry) -> bool {
        entry
            .devices
            .iter()
            .any(|device| self.identities.contains(device))
    }

    fn stop_waiting(&self, own: &mut TenantGpus, fence: Fence) {
        if own.waiting.remove(&fence).is_some() {
            self.inspector.end_gpu_wait(fence);
        }
    }

    pub fn has_idle_holder(&self) -> bool {
        !self.names().is_empty()
            && self
                .claims
                .with_own(|own| own.idle_process_sets().next().is_some())
    }

    /// Whether an idle process should give way to a trial of any tenant, or of another local run.
    pub fn is_contended(&self) -> bool {
        if lock(&self.claims.table)
            .values()
            .any(|gpus| !gpus.waiting.is_empty())
        {
            return true;
        }
        if !self.claims.with_own(|own| own.has_long_idle_process_set()) {
            return false;
        }
        self.entries_of_other_runs()
            .iter()
            .any(|entry| entry.is_waiting() && self.names_offered_device(entry))
    }

    pub fn refresh_registrations(&self) {
        self.claims.with_own(|own| {
            for registration in own.grants().filter_map(|grant| grant.registration.as_ref()) {
                registration.refresh();
            }
        });
    }

    /// Frees the GPUs of a resident process that has exited.
    pub fn release_process_set(&self, process_set: u64) {
        self.claims.with_own(|own| {
            own.process_sets.remove(&process_set);
            own.used_at.remove(&process_set);
        });
    }

    pub fn release(&self, fence: Fence) {
        if let Some(registry) = &self.offered.registry {
            registry.set_allocated(fence, Vec::new());
        }
        self.claims.with_own(|own| {
            if let Some(grant) = own.trials.remove(&fence) {
                let mut sets = own.process_sets.iter();
                if let Some((set, _)) = sets.find(|(_, held)| Arc::ptr_eq(held, &grant)) {
                    own.used_at.insert(*set, Instant::now());
                }
            }
            self.stop_waiting(own, fence);
        });
    }

    pub fn allocated_to(&self, fence: Fence) -> Vec<String> {
        self.claims.allocated_to(fence)
    }

    /// Starts to measure what the process of a trial makes of its GPUs; None if it has none.
    pub(crate) fn meter(&self, fence: Fence, pid: u32, started_at: WallTime) -> Option<GpuMeter> {
        let grant = self.grant_of(fence)?;
        let millis = grant.millis * grant.names.len() as u64;
        let monitor = self.offered.monitor.clone();
        let names = grant.names.clone();
        Some(GpuMeter::new(monitor, names, millis, pid, started_at))
    }

    fn grant_of(&self, fence: Fence) -> Option<Arc<Grant>> {
        if self.names().is_empty() {
            return None;
        }
        self.claims.with_own(|own| own.trials.get(&fence).cloned())
    }

    /// The variables that tell the frameworks in a trial about its share of a GPU, or that it lacks
    /// the GPUs of this worker. `is_inherited` says which ones the worker passes on.
    pub fn framework_variables(
        &self,
        start: &StartTrial,
        is_inherited: impl Fn(&str) -> bool,
    ) -> Vec<(&'static str, String)> {
        let is_declared = |name: &str| start.task.environment.variable(name).is_some();
        let Some(grant) = self.grant_of(start.fence) else {
            let hides_gpus = self.offered.default_visible.as_deref() == Some("");
            if hides_gpus && !self.names().is_empty() && !is_declared(VISIBLE_GPUS) {
                return vec![(GPUS_HIDDEN, "1".to_owned())];
            }
            return Vec::new();
        };

        match self.offered.monitor.reading().devices.get(&grant.names[0]) {
            Some(state) if grant.millis < WHOLE_GPU && state.total_memory > 0 => {
                let is_set = |name: &str| is_declared(name) || is_inherited(name);
                frameworks::share_variables(grant.millis, state.total_memory, is_set)
            }
            _ => Vec::new(),
        }
    }

    /// The value of `CUDA_VISIBLE_DEVICES` for a grant. Many programs accept only numbers, but CUDA
    /// counts differently once it has lost a device.
    fn visible_devices(&self, grant: &Grant) -> String {
        if self.offered.monitor.reading().lost.is_empty() {
            return grant.names.join(",");
        }
        let offered = self.names().iter().zip(&self.identities);
        let granted = offered.filter(|(name, _)| grant.names.contains(name));
        Vec::from_iter(granted.map(|(_, identity)| identity.as_str())).join(",")
    }

    /// Adds the variables that name the GPUs of a trial, except those that its step sets.
    pub fn add_variables(&self, start: &StartTrial, additions: &mut Variables) {
        let mut set = |variable: &str, value: &str| {
            if start.task.environment.variable(variable).is_none() {
                additions.set(variable, value.as_bytes());
            }
        };

        let Some(grant) = self.grant_of(start.fence) else {
            if let Some(visible) = &self.offered.default_visible {
                set(VISIBLE_GPUS, visible);
            }
            return;
        };
        set(VISIBLE_GPUS, &self.visible_devices(&grant));
        set(GPU_ORDER, BUS_ORDER);
        if let Some(registration) = &grant.registration {
            set(registry::ENTRY_VARIABLE, &registration.name);
        }
    }
}

fn entry_for(start: &StartTrial, devices: Vec<String>, millis: u64, since: WallTime) -> Entry {
    Entry {
        step: format_step_reference(&start.name.run_id, &start.name.path),
        devices,
        millis,
        since: since.0,
    }
}

#[cfg(test)]
mod tests {
    use dagmar_environment::host::gpu_monitor::Submitters;
    use dagmar_fixtures::trials;
    use dagmar_types::graph::GPU_SHARE;
    use dagmar_types::namespace::Namespace;

    use super::*;

    fn three_gpus(claims: GpuClaims) -> GpuAllocator {
        let names = ["0", "1", "2"].map(str::to_owned).to_vec();
        let offer = GpuOffer {
            monitor: GpuMonitor::new(names, Submitters::default()),
            ..GpuOffer::default()
        };
        GpuAllocator::new(offer, claims, Arc::default())
    }

    fn trial(fence: u64, resource: &str, amount: u64) -> StartTrial {
        let mut start = trials::start(fence, "true");
        Arc::make_mut(&mut start.task).placement.amounts = vec![(resource.to_owned(), amount)];
        start
    }

    fn half(fence: u64, shared_gpu: u32) -> StartTrial {
        StartTrial {
            shared_gpu: Some(shared_gpu),
            ..trial(fence, GPU_SHARE, 500)
        }
    }

    fn allocate(gpus: &GpuAllocator, start: &StartTrial) -> String {
        match gpus.allocate(start, None) {
            Ok(()) => gpus.allocated_to(start.fence).join(","),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn each_gpu_belongs_to_one_trial() {
        let gpus = three_gpus(GpuClaims::default());
        assert_eq!(allocate(&gpus, &trial(1, GPUS, 2)), "0,1");
        assert_eq!(allocate(&gpus, &trial(2, GPUS, 2)), "its GPUs are in use");
        assert_eq!(allocate(&gpus, &trial(3, GPUS, 1)), "2");
        assert!(gpus.is_contended());

        gpus.release(Fence(1));
        assert_eq!(allocate(&gpus, &trial(2, GPUS, 2)), "0,1");
        assert!(!gpus.is_contended());
    }

    #[test]
    fn shares_are_packed_as_the_coordinator_says_and_within_a_tenant() {
        let claims = GpuClaims::default();
        let other = three_gpus(claims.of_tenant(&TenantId::Confined(Namespace::DEFAULT)));
        let gpus = three_gpus(claims);
        assert_eq!(allocate(&gpus, &half(1, 7)), "0");
        assert_eq!(allocate(&gpus, &half(2, 8)), "1");
        assert_eq!(allocate(&other, &half(3, 7)), "2");

        gpus.release(Fence(1));
        assert_eq!(allocate(&gpus, &half(4, 8)), "1");
    }
}
