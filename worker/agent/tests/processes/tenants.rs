//! A driver with two namespaces, of which one is stuck. The tests pass the time in.

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_agent::driver::{DaemonTenants, TenantParts, TenantSource, WorkerDriver};
use dagmar_daemon::clock;
use dagmar_environment::host::limits::{TENANT_LOST_AFTER, TENANT_STALLED_AFTER};
use dagmar_environment::host::run_as::StepRights;
use dagmar_environment::host::supervisor::OnDisconnect;
use dagmar_files::Stages;
use dagmar_leases::WorkerIdentity;
use dagmar_types::error::Error;
use dagmar_types::ids::{Fence, Session, StreamNo};
use dagmar_types::lease::{LeaseState, Sequenced, TenantId, ToWorker};
use dagmar_types::time::{Now, Span};
use tempfile::TempDir;

use crate::fixture::{self, CPU_MILLIS, TIMEOUT, eventually, live_pids, script};

const STUCK: &str = "stuck";
const OTHER: &str = "other";
const HOLD: &str = "until [ -e go ]; do sleep 0.02; done";

/// Prepares tenants, and blocks the thread of [`STUCK`] on request.
struct Source {
    directory: TempDir,
    stuck_rights: Arc<StepRights>,
    is_armed: AtomicBool,
    is_blocking: AtomicBool,
    release: Sender<()>,
    released: Receiver<()>,
}

impl Source {
    fn new() -> Arc<Source> {
        let (release, released) = unbounded();
        Arc::new(Source {
            directory: TempDir::with_prefix("dagmar-world-").unwrap(),
            stuck_rights: Arc::default(),
            is_armed: AtomicBool::new(false),
            is_blocking: AtomicBool::new(false),
            release,
            released,
        })
    }

    fn block_if_armed(&self) {
        if self.is_armed.swap(false, Ordering::SeqCst) {
            self.is_blocking.store(true, Ordering::SeqCst);
            let _ = self.released.recv_timeout(10 * TIMEOUT);
        }
    }

    fn marker(&self, tenant: &TenantId) -> String {
        self.directory(tenant).display().to_string()
    }
}

impl TenantSource for Source {
    fn prepare(&self, tenant: &TenantId) -> Result<TenantParts, Error> {
        let mut rights = Arc::default();
        if *tenant == confined(STUCK) {
            self.block_if_armed();
            rights = self.stuck_rights.clone();
        }

        let root = self.directory(tenant);
        fs::create_dir_all(root.join("here")).unwrap();
        let mut config = fixture::config(&root, &self.marker(tenant));
        config.on_disconnect = OnDisconnect::Keep {
            socket: root.join("socket"),
            wait: TIMEOUT,
        };
        let stages = Stages::in_place(&root, &root.join("workspaces"), &root.join("blobs"));
        Ok(TenantParts {
            rights,
            config,
            stages,
            broker: None,
        })
    }

    fn directory(&self, tenant: &TenantId) -> PathBuf {
        self.directory.path().join(tenant.namespace().as_str())
    }

    fn cache_bytes_max(&self) -> u64 {
        1 << 30
    }
}

fn confined(namespace: &str) -> TenantId {
    TenantId::Confined(namespace.parse().unwrap())
}

struct Worker {
    driver: WorkerDriver,
    source: Arc<Source>,
    woken: Receiver<()>,
    now: Now,
    last_fence: u64,
}

impl Worker {
    fn start(source: &Arc<Source>, existing: &[&str]) -> Worker {
        let (wake, woken) = unbounded();
        let own_source = source.clone();
        // A tenant calls this on its own thread, in the middle of a turn.
        let wake = move || {
            let _ = wake.send(());
            if Arc::ptr_eq(&StepRights::current(), &own_source.stuck_rights) {
                own_source.block_if_armed();
            }
        };

        let tenants = DaemonTenants {
            unconfined: source.prepare(&TenantId::Unconfined).unwrap(),
            source: source.clone(),
            existing: existing.iter().map(|name| name.parse().unwrap()).collect(),
            adoption_timeout: if existing.is_empty() {
                TIMEOUT
            } else {
                Duration::ZERO
            },
            preemption: None,
        };
        let identity = WorkerIdentity {
            cpu_millis: CPU_MILLIS,
            ..WorkerIdentity::default()
        };
        let driver = WorkerDriver::start_daemon(identity, tenants, wake).unwrap();
        let last_fence = driver.held_fences().len() as u64;
        Worker {
            driver,
            source: source.clone(),
            woken,
            now: clock::now(),
            last_fence,
        }
    }

    /// Each message has a stream of its own, so that no heartbeat needs an answer.
    fn grant(&mut self, namespace: &str, text: &str) -> Fence {
        self.last_fence += 1;
        let mut start = script(self.last_fence, text);
        start.name.namespace = namespace.parse().unwrap();
        start.name.path = format!("step{}", self.last_fence).into();
        let stream = StreamNo(self.last_fence);
        self.driver.connected(stream, Some(Session(1)));
        self.driver.received(
            stream,
            Sequenced {
                sequence: 1,
                message: ToWorker::Start(vec![start]),
            },
        );
        self.tick();
        Fence(self.last_fence)
    }

    fn tick(&mut self) {
        self.driver.tick(self.now, &mut Vec::new()).unwrap();
    }

    fn state(&self, fence: Fence) -> LeaseState {
        self.driver
            .held_fences()
            .iter()
            .find(|held| held.fence == fence)
            .unwrap()
            .state
    }

    fn await_end(&mut self, fence: Fence) -> LeaseState {
        while self.state(fence) == LeaseState::Running {
            self.woken.recv_timeout(TIMEOUT).unwrap();
            self.tick();
        }
        self.state(fence)
    }

    fn run(&mut self, namespace: &str) -> LeaseState {
        let fence = self.grant(namespace, "true");
        self.await_end(fence)
    }

    /// Lets a bit more than this time pass, and runs a step of the other namespace in each second.
    fn pass(&mut self, time: Span) {
        let end = self.now.boot + time + Span::from_secs(3);
        while self.now.boot < end {
            self.now.boot = self.now.boot + Span::from_secs(1);
            assert_eq!(self.run(OTHER), LeaseState::Finished);
        }
    }

    fn has_stuck_processes(&self) -> bool {
        !live_pids(&self.source.marker(&confined(STUCK))).is_empty()
    }

    fn start_long_step(&mut self) -> Fence {
        let fence = self.grant(STUCK, HOLD);
        eventually("the step runs", || self.has_stuck_processes());
        fence
    }

    fn get_stuck(&mut self) {
        self.source.is_armed.store(true, Ordering::SeqCst);
        self.grant(STUCK, "true");
        eventually("the tenant is stuck", || {
            self.source.is_blocking.load(Ordering::SeqCst)
        });
    }
}

pub fn a_stuck_tenant_costs_only_its_own_steps_and_recovers() {
    let source = Source::new();
    let mut worker = Worker::start(&source, &[]);
    let running = worker.start_long_step();
    worker.get_stuck();
    let untaken = worker.grant(STUCK, "touch ran");

    worker.pass(TENANT_STALLED_AFTER);
    assert_eq!(worker.state(untaken), LeaseState::Gone);
    assert_eq!(worker.run(STUCK), LeaseState::Gone);
    assert!(worker.state(running) == LeaseState::Running && worker.has_stuck_processes());

    worker.pass(TENANT_LOST_AFTER);
    assert_eq!(worker.await_end(running), LeaseState::Gone);
    assert!(!worker.has_stuck_processes());

    source.release.send(()).unwrap();
    eventually("the tenant runs steps again", || {
        worker.now.boot = worker.now.boot + Span::from_secs(1);
        worker.run(STUCK) == LeaseState::Finished
    });
    assert!(!source.directory(&confined(STUCK)).join("here/ran").exists());
    worker.driver.shut_down();
}

pub fn a_shutdown_ends_the_steps_of_a_stuck_tenant() {
    let source = Source::new();
    let mut worker = Worker::start(&source, &[]);
    worker.start_long_step();
    worker.get_stuck();
    worker.pass(TENANT_STALLED_AFTER);

    worker.driver.shut_down();
    assert_eq!(live_pids(&source.marker(&confined(STUCK))), [0; 0]);
    source.release.send(()).unwrap();
}

pub fn a_slow_adoption_delays_no_other_tenant_and_loses_no_step() {
    let source = Source::new();
    let mut first = Worker::start(&source, &[]);
    let running = first.start_long_step();
    first.driver.detach();

    source.is_armed.store(true, Ordering::SeqCst);
    let mut second = Worker::start(&source, &[STUCK]);
    assert_eq!(second.run(OTHER), LeaseState::Finished);
    assert_eq!(second.state(running), LeaseState::Running);

    source.release.send(()).unwrap();
    fs::write(source.directory(&confined(STUCK)).join("here/go"), "").unwrap();
    assert_eq!(second.await_end(running), LeaseState::Finished);
    second.driver.shut_down();
}

pub fn a_tenant_that_hangs_during_adoption_is_killed_and_recovers() {
    let source = Source::new();
    let mut first = Worker::start(&source, &[]);
    let running = first.start_long_step();
    first.driver.detach();

    source.is_armed.store(true, Ordering::SeqCst);
    let mut second = Worker::start(&source, &[STUCK]);
    second.pass(TENANT_LOST_AFTER);
    assert_eq!(second.await_end(running), LeaseState::Gone);
    assert!(!second.has_stuck_processes());
    // A supervisor that survived could start the trials in its queue.
    let socket = source.directory(&confined(STUCK)).join("socket");
    eventually("the supervisor is gone", || {
        UnixStream::connect(&socket).is_err()
    });

    source.release.send(()).unwrap();
    eventually("the tenant runs steps again", || {
        second.now.boot = second.now.boot + Span::from_secs(1);
        second.run(STUCK) == LeaseState::Finished
    });
    second.driver.shut_down();
}
