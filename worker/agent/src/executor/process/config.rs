//! The settings with which a `TrialRunner` starts the processes of steps.
//!
//! [`ExecutorConfig::in_place`] has the defaults, which suit a local run. A worker daemon overrides
//! them for each namespace, for example with resource limits and a clean environment.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use crossbeam_channel::Sender;
use dagmar_environment::container::ContainerAccess;
use dagmar_environment::host::gpu_monitor::{GpuMonitor, Submitters};
use dagmar_environment::host::resources::{self, VISIBLE_GPUS};
use dagmar_environment::host::supervisor::{OnDisconnect, UNREAD_FILE, current_exe};
use dagmar_environment::task::environment::Environments;
use dagmar_environment::task::homes::RunHomes;
use dagmar_environment::task::pass_env::PassEnvRules;
use dagmar_environment::task::python::PythonSdk;
use dagmar_environment::task::ranks::HostAddress;
use dagmar_environment::task::secret_cache::SecretCaches;
use dagmar_environment::task::thread_counts;
use dagmar_files::Attempts;
use dagmar_supervisor::protocol::RequestBatch;
use dagmar_types::error::Error;
use dagmar_types::large_value;
use dagmar_types::limits::TERMINATION_GRACE_PERIOD;
use dagmar_types::namespace::Namespace;
use dagmar_types::time::Span;

use crate::executor::StepLimits;
use crate::executor::gpus::{GpuAllocator, GpuClaims, GpuOffer};
use crate::executor::inspector::Inspector;
use crate::executor::resident_assignment::Residents;

/// Asks for a sync of all that steps have written so far, and is called with the result.
pub type SyncRequest = Box<dyn FnOnce(Result<(), Error>) + Send>;

#[derive(Clone)]
pub struct ExecutorConfig {
    /// Whose tasks it runs.
    pub(crate) namespace: Namespace,
    /// The worker's own directory, for records, logs, and the files of tasks.
    pub(crate) root: PathBuf,
    /// The working directory of tasks.
    pub directory: PathBuf,
    /// Variables that tasks inherit from their worker.
    pub environment: Vec<(OsString, OsString)>,
    pub(crate) containers: ContainerAccess,
    pub pass_env: PassEnvRules,
    /// Further variables of the worker, visible only to steps that declare them as secrets.
    pub(crate) secrets: Vec<(OsString, OsString)>,
    /// The program started as supervisor; it must call [`dagmar_supervisor::main`] first.
    pub(crate) supervisor_binary: PathBuf,
    /// The time between TERM and KILL.
    pub grace: Span,
    /// Whether tasks keep running when this process ends. Tasks of a local run end with it;
    /// exclusive ones then need no deadline, because their coordinator ends too.
    pub on_disconnect: OnDisconnect,
    /// The directory of locks that several workers share. None: the coordinator alone decides who
    /// holds one.
    pub mutexes: Option<PathBuf>,
    /// Where the other ranks of a step with `nodes` reach this host.
    pub(crate) host_address: HostAddress,
    pub gpus: GpuOffer,
    pub(crate) gpu_claims: GpuClaims,
    /// None: tasks are measured, but not limited.
    pub(crate) limits: Option<StepLimits>,
    /// Where the Python SDK is installed for all runs of a user. None: in `root`.
    pub shared_python: Option<PathBuf>,
    /// Gives trials their scratch directories and their data. None: they have neither.
    pub(crate) attempts: Option<Attempts>,
    /// None: tasks inherit `HOME` and `TMPDIR`.
    pub(crate) homes: Option<Arc<RunHomes>>,
    /// Reads the texts of large values.
    pub(crate) read_large_value: large_value::LargeValueReader,
    /// Secrets fetched from commands and services.
    pub(crate) secret_caches: Arc<SecretCaches>,
    /// Code that needs both locks must lock the trials of the runner first.
    pub(crate) residents: Arc<Mutex<Residents>>,
    /// The same for all tenants of a worker.
    pub inspector: Arc<Inspector>,
    /// The terminal that tasks read and write instead of pipes, for debuggers. A directory: the
    /// task writes its environment there instead of running, and waits for a file `end`.
    pub terminal: Option<PathBuf>,
    /// Set for a local run, which syncs before and after each step with `idempotent: false`.
    pub sync_requests: Option<Sender<SyncRequest>>,
}

impl ExecutorConfig {
    /// Settings for tasks that run in `directory` with the environment of this process.
    pub fn in_place(root: PathBuf, directory: PathBuf) -> Self {
        let on_disconnect = OnDisconnect::Exit {
            unread_file: root.join(UNREAD_FILE),
        };
        let default_visible = std::env::var(VISIBLE_GPUS).ok();
        ExecutorConfig {
            namespace: Namespace::DEFAULT,
            attempts: None,
            homes: None,
            root,
            directory,
            environment: thread_counts::own_environment()
                .filter(|(name, _)| name != VISIBLE_GPUS)
                .collect(),
            gpus: GpuOffer {
                monitor: GpuMonitor::new(resources::detect_gpus(), Submitters::of_this_process()),
                default_visible,
                registry: None,
            },
            gpu_claims: GpuClaims::default(),
            containers: ContainerAccess::default(),
            pass_env: PassEnvRules::default(),
            secrets: Vec::new(),
            supervisor_binary: current_exe(),
            grace: TERMINATION_GRACE_PERIOD,
            on_disconnect,
            mutexes: None,
            host_address: HostAddress::LOOPBACK,
            limits: None,
            shared_python: None,
            read_large_value: large_value::no_catalog(),
            secret_caches: Arc::default(),
            residents: Arc::default(),
            inspector: Arc::default(),
            terminal: None,
            sync_requests: None,
        }
    }

    /// Keeps these variables from all tasks that do not name them as secrets.
    pub fn hide(&mut self, names: &[String]) {
        let is_named = |variable: &OsString| names.iter().any(|name| variable == name.as_str());
        self.secrets.extend(
            self.environment
                .iter()
                .filter(|(name, _)| is_named(name))
                .cloned(),
        );
        self.environment.retain(|(name, _)| !is_named(name));
    }

    /// The Python side of this worker.
    pub(super) fn install_python(&self) -> io::Result<PythonSdk> {
        PythonSdk::install(&self.root, self.shared_python.as_deref(), &self.environment)
            .map(|python| python.in_place(&self.directory))
    }

    /// The environments of tasks. The base environment is added to `hello`.
    pub(super) fn environments(
        &self,
        python: &PythonSdk,
        hello: &mut RequestBatch,
    ) -> Environments {
        let inherited = self.environment.iter().cloned();
        let input_paths = self.attempts.as_ref().map(Attempts::input_paths);
        Environments::new(self.root.join("tasks"), inherited, python.library(), hello)
            .on_cluster(self.outlives_daemon())
            .with_pass_env(self.pass_env.clone())
            .with_data(self.read_large_value.clone(), input_paths)
    }

    /// The variables that a task finds without declaring them, unless it asks for GPUs.
    pub fn inherited_variables(&self) -> Vec<(OsString, OsString)> {
        let gpus = self
            .gpus
            .default_visible
            .iter()
            .map(|devices| (VISIBLE_GPUS.into(), devices.into()));
        self.environment.iter().cloned().chain(gpus).collect()
    }

    /// All variables in which secrets are looked up.
    pub fn secret_variables(&self) -> Vec<(OsString, OsString)> {
        self.environment
            .iter()
            .chain(&self.secrets)
            .cloned()
            .collect()
    }

    pub fn gpu_allocator(&self) -> GpuAllocator {
        let claims = self.gpu_claims.clone();
        GpuAllocator::new(self.gpus.clone(), claims, self.inspector.clone())
    }

    /// Whether tasks keep running when this process ends. Their supervisor then keeps each end
    /// until it is acknowledged.
    pub(super) fn outlives_daemon(&self) -> bool {
        matches!(self.on_disconnect, OnDisconnect::Keep { .. })
    }
}
