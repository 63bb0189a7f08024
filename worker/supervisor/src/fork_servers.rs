//! Finds the fork server for a task, and decides which servers run.
//!
//! The first task that needs a server starts it. That task and later ones wait until it has done its
//! imports, which each of them would otherwise repeat. They wait before their pool and their CPUs,
//! so that a rate still spaces their starts. The servers that were used last stay for later tasks.
//!
//! A server has no lease, so its memory is counted in one of three ways:
//!
//! - While it imports, it has the limits of the tasks that wait for it, and ends if none is left.
//! - While it has forks, its pages are theirs too, and count against their limits.
//! - While it is idle, it has to fit into what the tasks leave of this supervisor's share of memory.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::environment::{COLD_START_VARIABLE, Environment, FENCE_VARIABLE};
use crate::fork_server::{ForkServer, Forks};
use crate::limit_enforcement::{Meter, Sample, unreclaimable_memory};
use crate::limits::{
    COLD_KEY_TTL_US, FORK_KEYS_MAX, FORK_SERVER_BYTES_MAX, FORK_SERVERS_MAX, IMPORT_WAIT_MAX_US,
    IMPORT_WAIT_MIN_US,
};
use crate::packed::PackedStrings;
use crate::procfs;
use crate::protocol::{Limits, Spawn};
use crate::spawn::{Job, ServerLaunch};
use crate::spawners::{PendingJob, Spawners};
use crate::sync::lock;
use crate::task_table::TaskTable;

/// A placeholder for the fence in a server's initial environment. Each fork overwrites it.
const FENCE_PLACEHOLDER: &[u8] = b"00000000000000000000";

const UNFINISHED_IMPORTS: &str = "the fork server has not finished its imports";
const ABOVE_LIMITS: &str = "the imports of the fork server exceed the limits of the step";

/// The properties of a fork server. Tasks with equal keys share one.
#[derive(Clone, Debug)]
pub struct ForkKey {
    /// The server's environment is this with `changes` applied: `name=value` sets a variable and
    /// `name` removes one.
    pub(crate) environment: Arc<Environment>,
    pub(crate) changes: PackedStrings,
    /// The server's command line.
    pub(crate) argv: PackedStrings,
    /// Set if only the tasks of one run can use the server.
    pub(crate) run: Option<u64>,
}

impl PartialEq for ForkKey {
    fn eq(&self, other: &ForkKey) -> bool {
        Arc::ptr_eq(&self.environment, &other.environment)
            && self.run == other.run
            && (&self.changes, &self.argv) == (&other.changes, &other.argv)
    }
}

#[derive(Default)]
pub(crate) struct ForkServers {
    /// The one that was used last is at the end.
    entries: Vec<Entry>,
    /// The jobs whose servers are importing, by their fences.
    waiting: BTreeMap<u64, Waiter>,
    forks: Forks,
    /// The memory for the requests of tasks and for idle servers together. None: no limit.
    memory_share: Option<u64>,
    /// Idle servers of up to this size are known to fit, which saves a pass over all tasks.
    fitting_bytes: u64,
}

struct Entry {
    key: ForkKey,
    state: ServerState,
    /// Whether no later task is expected, so that the server ends when it is idle.
    is_released: bool,
}

enum ServerState {
    Importing {
        server: Arc<ForkServer>,
        started_at: u64,
        meter: Meter,
    },
    Ready {
        server: Arc<ForkServer>,
        bytes: u64,
    },
    /// The server could not fork. Another one is tried after `until`.
    Cold {
        reason: String,
        until: u64,
    },
}

struct Waiter {
    key: ForkKey,
    pending: PendingJob,
    /// After this time, the job starts cold.
    until: u64,
}

impl ForkServers {
    /// Returns the job with its server, if it can have one. If the job has to wait,
    /// [`Self::end_waits`] returns it later.
    pub fn request(
        &mut self,
        spawn: &Spawn<'_>,
        key: ForkKey,
        pending: PendingJob,
        spawners: &Spawners,
        now: u64,
    ) -> Option<PendingJob> {
        self.ensure_started(&key, &pending.job, spawners, now);
        let started_at = match self.state_of(&key) {
            Some(ServerState::Importing { started_at, .. }) => *started_at,
            _ => now,
        };
        let time_limit_us = spawn.time_limit_us.unwrap_or(u64::MAX);
        let waiter = Waiter {
            key,
            pending,
            until: started_at + time_limit_us.clamp(IMPORT_WAIT_MIN_US, IMPORT_WAIT_MAX_US),
        };
        self.assign(spawn.fence, waiter, now)
    }

    /// Starts a server for this key if it has none, and there is room.
    fn ensure_started(&mut self, key: &ForkKey, job: &Job, spawners: &Spawners, now: u64) {
        self.entries.retain(|entry| !entry.state.is_expired(now));
        if let Some(index) = self.index_of(key) {
            self.entries[index].is_released = false;
            // Moves it to the end.
            self.entries[index..].rotate_left(1);
            return;
        }
        if !self.make_room() {
            return;
        }

        // The server starts in the task's directory. It reads the task's module there, and shims such
        // as pyenv's choose the interpreter by it.
        let environment = key.environment.with_changes(key.changes.view());
        let launch = ServerLaunch {
            argv: key.argv.clone(),
            environment: environment.with_variable(FENCE_VARIABLE, FENCE_PLACEHOLDER),
            path: job.full_environment().path().to_vec(),
            directory: job.directory.clone(),
            forks: self.forks.clone(),
        };
        // After an error the task starts cold, and reports its own.
        if let Some(server) = spawners.start_fork_server(launch) {
            let state = ServerState::Importing {
                server: server.into(),
                started_at: now,
                meter: Meter::default(),
            };
            self.entries.push(Entry {
                key: key.clone(),
                state,
                is_released: false,
            });
        }
    }

    fn assign(&mut self, fence: u64, mut waiter: Waiter, now: u64) -> Option<PendingJob> {
        let job = &mut waiter.pending.job;
        match self.state_of(&waiter.key) {
            Some(ServerState::Ready { bytes, .. }) if exceeds(*bytes, job.limits) => {
                explain_cold_start(job, ABOVE_LIMITS);
            }
            Some(ServerState::Ready { server, .. }) => job.server = Some(server.clone()),
            Some(ServerState::Importing { .. }) if now < waiter.until => {
                self.waiting.insert(fence, waiter);
                return None;
            }
            Some(ServerState::Importing { .. }) => explain_cold_start(job, UNFINISHED_IMPORTS),
            Some(ServerState::Cold { reason, .. }) => explain_cold_start(job, reason),
            None => explain_cold_start(job, "no fork server was available"),
        }
        Some(waiter.pending)
    }

    /// Takes the jobs that need not wait any longer.
    pub fn end_waits(&mut self, now: u64) -> Vec<PendingJob> {
        let mut jobs = Vec::new();
        for (fence, waiter) in std::mem::take(&mut self.waiting) {
            jobs.extend(self.assign(fence, waiter, now));
        }
        jobs
    }

    /// Removes a waiting job; false if there is none with this fence.
    pub fn withdraw(&mut self, fence: u64) -> bool {
        let Some(Waiter { key, .. }) = self.waiting.remove(&fence) else {
            return false;
        };
        if self.waiters_of(&key).next().is_none()
            && let Some(index) = self.index_of(&key)
            && let ServerState::Importing { server, .. } = self.entries.remove(index).state
        {
            server.abort_imports();
        }
        true
    }

    /// When a job has first waited long enough.
    pub fn due(&self) -> Option<u64> {
        self.waiting.values().map(|waiter| waiter.until).min()
    }

    /// Notes which servers are ready, stops those that hang, and forgets those that have exited.
    /// Returns the reasons of those that could not fork.
    pub fn refresh(&mut self, now: u64) -> Vec<String> {
        let mut reasons = Vec::new();
        for mut entry in std::mem::take(&mut self.entries) {
            if let ServerState::Importing { server, .. } = &entry.state {
                match self.check_imports(&entry.key, server, now) {
                    Ok(None) => {}
                    Ok(Some(ready)) => entry.state = ready,
                    Err(reason) => {
                        server.abort_imports();
                        reasons.push(reason.clone());
                        entry.state = ServerState::cold(reason, now);
                    }
                }
            }
            match &entry.state {
                // Dropping the state would not reap the server while its forks still refer to it.
                ServerState::Ready { server, .. } if server.has_exited() => server.kill(),
                _ => self.entries.push(entry),
            }
        }
        reasons
    }

    /// The state of a server that has finished its imports, or why it has to be given up.
    fn check_imports(
        &self,
        key: &ForkKey,
        server: &Arc<ForkServer>,
        now: u64,
    ) -> Result<Option<ServerState>, String> {
        if server.take_ready() {
            // The imports may have taken less time than there is between two samples.
            let bytes = unreclaimable_memory(server.pid);
            if exceeds(bytes, self.import_limits(key)) {
                return Err(ABOVE_LIMITS.to_owned());
            }
            let server = server.clone();
            return Ok(Some(ServerState::Ready { server, bytes }));
        }
        if server.has_exited() {
            return Err(server.failure_reason());
        }
        if self.waiters_of(key).all(|waiter| now >= waiter.until) {
            return Err(UNFINISHED_IMPORTS.to_owned());
        }
        Ok(None)
    }

    /// The pids and the limits of the servers that are importing.
    pub fn importing(&self) -> impl Iterator<Item = (u32, Limits)> {
        self.entries.iter().filter_map(|entry| {
            let ServerState::Importing { server, .. } = &entry.state else {
                return None;
            };
            Some((server.pid, self.import_limits(&entry.key)))
        })
    }

    /// Stops an importing server if a sample is above its limits, and returns whether it did.
    pub fn stop_if_above(&mut self, pid: u32, sample: &Sample, limits: Limits, now: u64) -> bool {
        for entry in &mut self.entries {
            if let ServerState::Importing { server, meter, .. } = &mut entry.state
                && server.pid == pid
            {
                // The first mark fails if it comes before the end of the server's exec.
                procfs::mark_best_effort(pid);
                if meter.judge(sample, limits).is_some() {
                    server.abort_imports();
                    entry.state = ServerState::cold(ABOVE_LIMITS.to_owned(), now);
                    return true;
                }
            }
        }
        false
    }

    /// The highest limits of the jobs that wait for a server. They use none of their memory meanwhile.
    fn import_limits(&self, key: &ForkKey) -> Limits {
        let all = self.waiters_of(key).map(|waiter| waiter.pending.job.limits);
        let highest = all.max_by_key(|limits| limits.memory.unwrap_or(u64::MAX));
        Limits {
            // The watchdog would mark the descendants too, among which may soon be forks.
            is_best_effort: false,
            ..highest.unwrap_or_default()
        }
    }

    fn waiters_of(&self, key: &ForkKey) -> impl Iterator<Item = &Waiter> {
        self.waiting.values().filter(|waiter| waiter.key == *key)
    }

    /// Makes the selected servers end when they are idle.
    pub fn release(&mut self, is_selected: impl Fn(&ForkKey) -> bool) {
        for entry in &mut self.entries {
            entry.is_released |= is_selected(&entry.key);
        }
    }

    pub fn set_memory_share(&mut self, bytes: u64) {
        self.memory_share = Some(bytes);
        self.note_less_room();
    }

    /// Call it when a task with a request of memory arrives.
    pub fn note_less_room(&mut self) {
        self.fitting_bytes = 0;
    }

    /// Stops the idle servers that are released, and those whose memory the tasks need.
    pub fn stop_surplus(&mut self, tasks: &TaskTable) {
        // Dropping a server kills it.
        self.entries
            .retain(|entry| !entry.is_released || entry.state.idle_bytes().is_none());

        let Some(share) = self.memory_share else {
            return;
        };
        if self.idle_bytes() <= self.fitting_bytes {
            return;
        }
        // The items of a shared process hold their memory once, through the entry of that process.
        let holders = tasks.iter().filter(|task| task.item.is_none());
        let requests = holders.filter_map(|task| task.limits.memory);
        self.fitting_bytes = requests.fold(share, u64::saturating_sub);

        let is_idle = |entry: &Entry| entry.state.idle_bytes().is_some();
        while self.idle_bytes() > self.fitting_bytes
            && let Some(oldest) = self.entries.iter().position(is_idle)
        {
            self.entries.remove(oldest);
        }
    }

    fn idle_bytes(&self) -> u64 {
        let states = self.entries.iter().map(|entry| &entry.state);
        states.filter_map(ServerState::idle_bytes).sum()
    }

    /// The pids of servers and forks, which must not be treated as orphans.
    pub fn pids(&self) -> Vec<u32> {
        let mut pids: Vec<u32> = self.running().map(|server| server.pid).collect();
        pids.extend(lock(&self.forks).iter());
        pids
    }

    pub fn stop_all(&mut self) {
        for server in self.running() {
            server.kill();
        }
        self.entries.clear();
    }

    fn state_of(&self, key: &ForkKey) -> Option<&ServerState> {
        self.index_of(key).map(|index| &self.entries[index].state)
    }

    fn index_of(&self, key: &ForkKey) -> Option<usize> {
        self.entries.iter().rposition(|entry| entry.key == *key)
    }

    fn running(&self) -> impl Iterator<Item = &ForkServer> {
        self.entries.iter().filter_map(|entry| entry.state.server())
    }

    /// Stops the servers that have not been used for longest, until another one may start. Their
    /// forks keep running. Returns false if all servers are still importing.
    fn make_room(&mut self) -> bool {
        if self.entries.len() >= FORK_KEYS_MAX {
            self.entries.retain(|entry| entry.state.server().is_some());
        }
        while self.is_full() {
            let is_ready = |entry: &Entry| matches!(entry.state, ServerState::Ready { .. });
            let Some(oldest) = self.entries.iter().position(is_ready) else {
                return false;
            };
            if let ServerState::Ready { server, .. } = self.entries.remove(oldest).state {
                server.kill();
            }
        }
        true
    }

    fn is_full(&self) -> bool {
        let memory = |server: &ForkServer| unreclaimable_memory(server.pid);
        let bytes: u64 = self.running().map(memory).sum();
        self.running().count() >= FORK_SERVERS_MAX || bytes >= FORK_SERVER_BYTES_MAX
    }
}

impl ServerState {
    fn cold(reason: String, now: u64) -> ServerState {
        let until = now + COLD_KEY_TTL_US;
        ServerState::Cold { reason, until }
    }

    fn server(&self) -> Option<&ForkServer> {
        match self {
            ServerState::Importing { server, .. } | ServerState::Ready { server, .. } => {
                Some(server)
            }
            ServerState::Cold { .. } => None,
        }
    }

    /// The memory of a server that is ready, if no fork and no queued job refers to it.
    fn idle_bytes(&self) -> Option<u64> {
        match self {
            ServerState::Ready { server, bytes } if Arc::strong_count(server) == 1 => Some(*bytes),
            _ => None,
        }
    }

    fn is_expired(&self, now: u64) -> bool {
        matches!(self, ServerState::Cold { until, .. } if now > *until)
    }
}

fn exceeds(bytes: u64, limits: Limits) -> bool {
    limits.memory.is_some_and(|limit| bytes > limit)
}

fn explain_cold_start(job: &mut Job, reason: &str) {
    let variable = format!("{COLD_START_VARIABLE}={reason}");
    job.additions.push(variable.as_bytes());
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rustix::event::{EventfdFlags, epoll, eventfd};

    use super::*;
    use crate::packed::PackedView;

    fn packed(words: &[&str]) -> PackedStrings {
        let mut packed = PackedStrings::new();
        for word in words {
            packed.push(word.as_bytes());
        }
        packed
    }

    /// Lets a job for each time limit wait for a server that never gets ready. Returns its path in
    /// /proc. The fences count from 0.
    fn wait_for_hanging_server(servers: &mut ForkServers, time_limits: &[Option<u64>]) -> String {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).unwrap();
        let waker = eventfd(0, EventfdFlags::CLOEXEC).unwrap();
        let spawners = Spawners::start(epoll.into(), waker.into()).unwrap();
        let key = ForkKey {
            environment: Arc::default(),
            changes: PackedStrings::new(),
            argv: packed(&["sleep", "1000"]),
            run: None,
        };
        for (fence, time_limit_us) in (0..).zip(time_limits.iter().copied()) {
            let spawn = Spawn {
                fence,
                environment: 0,
                additions: PackedView::default(),
                directory: PackedView::default(),
                argv: PackedView::default(),
                time_limit_us,
                grace_us: 0,
                output_max: 0,
                exclusive: false,
                cpu_millis: 0,
                limits: Limits::default(),
            };
            let job = Job {
                task_index: 0,
                cpu_millis: 0,
                exit_wait_us: 0,
                fence: 0,
                guard_mark: None,
                environment: Arc::default(),
                additions: PackedStrings::new(),
                directory: packed(&["/"]),
                argv: packed(&["true"]),
                server: None,
                limits: spawn.limits,
                resident: None,
                awaits_released: false,
                cgroup_parents: None,
                lock: None,
            };
            let pending = PendingJob {
                job,
                lock: None,
                pace: None,
            };
            let assigned = servers.request(&spawn, key.clone(), pending, &spawners, 0);
            assert!(assigned.is_none());
        }
        format!("/proc/{}", servers.pids()[0])
    }

    #[test]
    fn a_server_whose_imports_hang_is_stopped_when_the_last_job_gives_up() {
        let mut servers = ForkServers::default();
        let process = wait_for_hanging_server(&mut servers, &[Some(1), None]);

        assert_eq!(servers.due(), Some(IMPORT_WAIT_MIN_US));
        assert!(servers.refresh(IMPORT_WAIT_MIN_US).is_empty());
        assert_eq!(servers.end_waits(IMPORT_WAIT_MIN_US).len(), 1);
        assert!(Path::new(&process).exists());

        assert_eq!(servers.due(), Some(IMPORT_WAIT_MAX_US));
        assert_eq!(servers.refresh(IMPORT_WAIT_MAX_US), [UNFINISHED_IMPORTS]);
        assert_eq!(servers.end_waits(IMPORT_WAIT_MAX_US).len(), 1);
        assert!(!Path::new(&process).exists());
    }

    #[test]
    fn an_importing_server_is_stopped_when_the_last_job_is_withdrawn() {
        let mut servers = ForkServers::default();
        let process = wait_for_hanging_server(&mut servers, &[None, None]);

        assert!(servers.withdraw(0));
        assert!(Path::new(&process).exists());
        assert!(servers.withdraw(1));
        assert!(!Path::new(&process).exists());
    }
}
