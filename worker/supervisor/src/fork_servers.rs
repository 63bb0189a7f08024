//! Finds the fork server for a task, and decides which servers run.
//!
//! The first task that needs a server starts it. That task and later ones wait until it has done its
//! imports, which each of them would otherwise repeat. They wait before their pool and their CPUs,
//! so that a rate still spaces their starts. The servers that were used last stay for later tasks.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::environment::{COLD_START_VARIABLE, Environment, FENCE_VARIABLE};
use crate::fork_server::{ForkServer, Forks};
use crate::limit_enforcement::unreclaimable_memory;
use crate::limits::{
    COLD_KEY_TTL_US, FORK_KEYS_MAX, FORK_SERVER_BYTES_MAX, FORK_SERVERS_MAX, IMPORT_TIME_MAX_US,
    IMPORT_WAIT_US,
};
use crate::packed::PackedStrings;
use crate::spawn::{Job, ServerLaunch};
use crate::spawners::{PendingJob, Spawners};
use crate::sync::lock;

/// A placeholder for the fence in a server's initial environment. Each fork overwrites it.
const FENCE_PLACEHOLDER: &[u8] = b"00000000000000000000";

const UNFINISHED_IMPORTS: &str = "the fork server has not finished its imports";

/// The properties of a fork server. Tasks with equal keys share one.
#[derive(Clone, Debug)]
pub struct ForkKey {
    /// The server's environment is this with `changes` applied: `name=value` sets a variable and
    /// `name` removes one.
    pub environment: Arc<Environment>,
    pub changes: PackedStrings,
    /// The server's command line.
    pub argv: PackedStrings,
}

impl PartialEq for ForkKey {
    fn eq(&self, other: &ForkKey) -> bool {
        Arc::ptr_eq(&self.environment, &other.environment)
            && (&self.changes, &self.argv) == (&other.changes, &other.argv)
    }
}

#[derive(Default)]
pub(crate) struct ForkServers {
    /// The one that was used last is at the end.
    servers: Vec<(ForkKey, ServerState)>,
    /// The jobs whose servers are importing, by their fences.
    waiting: BTreeMap<u64, (ForkKey, PendingJob)>,
    forks: Forks,
}

enum ServerState {
    Importing {
        server: Arc<ForkServer>,
        /// After this time, tasks start cold instead of waiting.
        wait_until: u64,
        /// After this time, the imports are taken to hang.
        stop_at: u64,
    },
    Ready(Arc<ForkServer>),
    /// The server could not fork. Another one is tried after `until`.
    Cold {
        reason: String,
        until: u64,
    },
}

impl ForkServers {
    /// Starts a server for this key if it has none, and there is room.
    pub fn ensure_started(&mut self, key: &ForkKey, job: &Job, spawners: &Spawners, now: u64) {
        self.servers.retain(|(_, state)| !state.is_expired(now));
        if let Some(index) = self.index_of(key) {
            // Moves it to the end.
            self.servers[index..].rotate_left(1);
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
                wait_until: now + IMPORT_WAIT_US,
                stop_at: now + IMPORT_TIME_MAX_US,
            };
            self.servers.push((key.clone(), state));
        }
    }

    /// Returns the job with its server, if it can have one. If the job has to wait,
    /// [`Self::end_waits`] returns it later.
    pub fn assign(
        &mut self,
        fence: u64,
        key: ForkKey,
        mut pending: PendingJob,
        now: u64,
    ) -> Option<PendingJob> {
        let job = &mut pending.job;
        match self.state_of(&key) {
            Some(ServerState::Ready(server)) => job.server = Some(server.clone()),
            Some(ServerState::Importing { wait_until, .. }) if now < *wait_until => {
                self.waiting.insert(fence, (key, pending));
                return None;
            }
            Some(ServerState::Importing { .. }) => explain_cold_start(job, UNFINISHED_IMPORTS),
            Some(ServerState::Cold { reason, .. }) => explain_cold_start(job, reason),
            None => explain_cold_start(job, "no fork server was available"),
        }
        Some(pending)
    }

    /// Takes the jobs that need not wait any longer.
    pub fn end_waits(&mut self, now: u64) -> Vec<PendingJob> {
        let mut jobs = Vec::new();
        for (fence, (key, pending)) in std::mem::take(&mut self.waiting) {
            jobs.extend(self.assign(fence, key, pending, now));
        }
        jobs
    }

    /// Removes a waiting job; false if there is none with this fence.
    pub fn withdraw(&mut self, fence: u64) -> bool {
        self.waiting.remove(&fence).is_some()
    }

    /// When a job has first waited long enough, or a server has imported for too long.
    pub fn due(&self) -> Option<u64> {
        let wait_until = |(key, _): &(ForkKey, PendingJob)| match self.state_of(key)? {
            ServerState::Importing { wait_until, .. } => Some(*wait_until),
            ServerState::Ready(_) | ServerState::Cold { .. } => None,
        };
        let stop_at = |(_, state): &(ForkKey, ServerState)| match state {
            ServerState::Importing { stop_at, .. } => Some(*stop_at),
            ServerState::Ready(_) | ServerState::Cold { .. } => None,
        };
        let waits = self.waiting.values().filter_map(wait_until);
        waits.chain(self.servers.iter().filter_map(stop_at)).min()
    }

    /// Notes which servers are ready, stops those that hang, and forgets those that have exited.
    /// Returns the reasons of those that could not fork.
    pub fn refresh(&mut self, now: u64) -> Vec<String> {
        let mut reasons = Vec::new();
        for (key, state) in std::mem::take(&mut self.servers) {
            let state = match state {
                ServerState::Importing { server, .. } if server.take_ready() => {
                    ServerState::Ready(server)
                }
                ServerState::Importing { server, .. } if server.has_exited() => {
                    let reason = server.failure_reason();
                    reasons.push(reason.clone());
                    let until = now + COLD_KEY_TTL_US;
                    ServerState::Cold { reason, until }
                }
                // Dropping the server kills it.
                ServerState::Importing { stop_at, .. } if now >= stop_at => {
                    reasons.push(UNFINISHED_IMPORTS.to_owned());
                    let reason = UNFINISHED_IMPORTS.to_owned();
                    let until = now + COLD_KEY_TTL_US;
                    ServerState::Cold { reason, until }
                }
                other => other,
            };
            match &state {
                // Dropping the state would not reap the server while its forks still refer to it.
                ServerState::Ready(server) if server.has_exited() => server.kill(),
                _ => self.servers.push((key, state)),
            }
        }
        reasons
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
        self.servers.clear();
    }

    fn state_of(&self, key: &ForkKey) -> Option<&ServerState> {
        self.index_of(key).map(|index| &self.servers[index].1)
    }

    fn index_of(&self, key: &ForkKey) -> Option<usize> {
        self.servers.iter().rposition(|(other, _)| other == key)
    }

    fn running(&self) -> impl Iterator<Item = &ForkServer> {
        self.servers.iter().filter_map(|(_, state)| state.server())
    }

    /// Stops the servers that have not been used for longest, until another one may start. Their
    /// forks keep running. Returns false if all servers are still importing.
    fn make_room(&mut self) -> bool {
        if self.servers.len() >= FORK_KEYS_MAX {
            self.servers.retain(|(_, state)| state.server().is_some());
        }
        while self.is_full() {
            let is_ready = |(_, state): &(_, ServerState)| matches!(state, ServerState::Ready(_));
            let Some(oldest) = self.servers.iter().position(is_ready) else {
                return false;
            };
            if let (_, ServerState::Ready(server)) = self.servers.remove(oldest) {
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
    fn server(&self) -> Option<&ForkServer> {
        match self {
            ServerState::Importing { server, .. } | ServerState::Ready(server) => Some(server),
            ServerState::Cold { .. } => None,
        }
    }

    fn is_expired(&self, now: u64) -> bool {
        matches!(self, ServerState::Cold { until, .. } if now > *until)
    }
}

fn explain_cold_start(job: &mut Job, reason: &str) {
    let variable = format!("{COLD_START_VARIABLE}={reason}");
    job.additions.push(variable.as_bytes());
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rustix::event::epoll;

    use super::*;
    use crate::spawn::SpawnContext;

    fn packed(words: &[&str]) -> PackedStrings {
        let mut packed = PackedStrings::new();
        for word in words {
            packed.push(word.as_bytes());
        }
        packed
    }

    #[test]
    fn a_server_whose_imports_hang_is_stopped() {
        let key = ForkKey {
            environment: Arc::default(),
            changes: PackedStrings::new(),
            argv: packed(&["sleep", "1000"]),
        };
        let launch = ServerLaunch {
            argv: key.argv.clone(),
            environment: Environment::default(),
            path: key.environment.path().to_vec(),
            directory: packed(&["/"]),
            forks: Forks::default(),
        };
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC).unwrap();
        let context = SpawnContext::new(epoll.into()).unwrap();
        let server = context.start_fork_server(launch).unwrap();
        let process = format!("/proc/{}", server.pid);
        let state = ServerState::Importing {
            server: server.into(),
            wait_until: 1,
            stop_at: 10,
        };
        let mut servers = ForkServers::default();
        servers.servers.push((key, state));

        assert!(servers.refresh(9).is_empty());
        assert_eq!(servers.due(), Some(10));
        assert_eq!(servers.refresh(10), [UNFINISHED_IMPORTS]);
        assert_eq!(servers.due(), None);
        assert!(!Path::new(&process).exists());
    }
}
