//! Sets up the tenants of a daemon: their directories, rights, variables and grants.
//!
//! The unconfined tenant lives in the data directory itself. The others, including a confined
//! `default`, have the same layout in `namespaces/NAME`.
//!
//! The steps of a tenant may be sandboxed to keep namespaces apart (see `confinement`).

use std::ffi::OsString;
use std::os::unix::fs::lchown;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use crossbeam_channel::Sender;
use dagmar_api::client::connection::{AddressList, Credentials};
use dagmar_environment::container::{ContainerAccess, PrivateImages};
use dagmar_environment::host::confinement::Confinement;
use dagmar_environment::host::gpu_monitor::GpuMonitor;
use dagmar_environment::host::limits::TENANT_STALLED_AFTER;
use dagmar_environment::host::run_as::{self, RunAs, StepRights, set_mode};
use dagmar_environment::host::supervisor::{OnDisconnect, SupervisorClient};
use dagmar_environment::host::trial_records::{self, Leftovers};
use dagmar_environment::task::homes::{HOMES_DIR, RunHomes};
use dagmar_environment::task::ranks::HostAddress;
use dagmar_environment::task::secret_grants::HostSecrets;
use dagmar_environment::task::thread_counts;
use dagmar_files::{STEP_DIRS, Stages, StorageSettings};
use dagmar_leases::WorkerIdentity;
use dagmar_storage::bucket::AllowedInputs;
use dagmar_storage::files::create_private_dir;
use dagmar_types::error::{Code, Error};
use dagmar_types::inherited_variables;
use dagmar_types::lease::TenantId;
use dagmar_types::limits::{CACHE_BYTES_DEFAULT, TERMINATION_GRACE_PERIOD};
use dagmar_types::namespace::{Granted, NAMESPACES_DIR, Namespace};

use super::cluster_store::ClusterStore;
use super::users::TaskUsers;
use super::{DaemonEvent, WorkerArguments};
use crate::driver::{DaemonTenants, TenantParts, TenantSource, WorkerDriver};
use crate::executor::StepLimits;
use crate::executor::container_broker::Broker;
use crate::executor::gpus::GpuOffer;
use crate::executor::inspector::Inspector;
use crate::executor::preemption::Preemption;
use crate::executor::process::ExecutorConfig;

/// The socket through which the next daemon reconnects to a tenant's supervisor.
const SOCKET: &str = "supervisor";
/// How long tasks keep running without a daemon before they are killed.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// The directory of steps without a workspace, and the home of an unconfined task user.
const WORK_DIR: &str = "work";
/// The `XDG_CACHE_HOME` of a namespace.
const CACHE_DIR: &str = "work/.cache";

const ROOT_UID: u32 = 0;
const ROOT_GID: u32 = 0;

pub struct Tenants {
    pub(crate) arguments: WorkerArguments,
    pub(crate) data_dir: PathBuf,
    pub(crate) users: TaskUsers,
    pub(crate) gpus: Arc<GpuMonitor>,
    pub(crate) endpoints: AddressList,
    pub(crate) credentials: Credentials,
    pub(crate) events: Sender<DaemonEvent>,
    pub(crate) inspector: Arc<Inspector>,
}

impl TenantSource for Tenants {
    fn prepare(&self, id: &TenantId) -> Result<TenantParts, Error> {
        let arguments = &self.arguments;
        let namespace = id.namespace();
        let root = directory(&self.data_dir, id);
        create_private_dir(&root.join(WORK_DIR))?;
        let user = self.users.user_for(id, &root)?;
        let environment = environment(id, &root, user.as_ref());
        let rights = Arc::new(self.step_rights(id, &root, user, &environment)?);
        // The rest of this function runs with the tenant's rights as those of the current thread.
        let _entered = rights.enter();

        let secrets = HostSecrets {
            grants: arguments.secrets.clone(),
            namespace: namespace.clone(),
        };
        let max_processes = arguments.max_processes;
        let min_free_bytes = arguments.min_free_space;
        let mut limits = StepLimits::set_up(!arguments.no_cgroups, max_processes, min_free_bytes);
        let containers = self.container_access(&namespace)?;
        let mut broker = None;
        if id.is_confined() {
            // Errors are ignored: steps own the parent directory, and must not be able to keep the
            // worker from starting.
            let _ = run_as::impersonate(|| create_private_dir(&root.join(CACHE_DIR)));
            if let Some(user) = &rights.user {
                secrets.check_files_are_private()?;
                broker = Some(Broker::bind(&root, user, containers.clone())?);
                limits.group_cpu_time();
                limits.cap_processes();
            }
        }

        // A step that asks for no GPU sees none, so that no GPU is shared by accident.
        let default_visible = (!self.gpus.names().is_empty()).then(String::new);
        let config = ExecutorConfig {
            namespace: namespace.clone(),
            environment,
            secrets: secrets.variables(),
            homes: id
                .is_confined()
                .then(|| Arc::new(RunHomes::open(root.join(HOMES_DIR)))),
            limits: Some(limits),
            containers,
            on_disconnect: keep_running(&root),
            host_address: self.host_address(),
            inspector: self.inspector.clone(),
            gpus: GpuOffer {
                monitor: self.gpus.clone(),
                default_visible,
                registry: None,
            },
            ..ExecutorConfig::in_place(root.clone(), root.join(WORK_DIR))
        };

        let stages = self.stages(&root, namespace, secrets)?;
        Ok(TenantParts {
            rights,
            config,
            stages,
            broker,
        })
    }

    fn directory(&self, tenant: &TenantId) -> PathBuf {
        directory(&self.data_dir, tenant)
    }

    fn cache_bytes_max(&self) -> u64 {
        self.arguments.cache_size.unwrap_or(CACHE_BYTES_DEFAULT)
    }
}

impl Tenants {
    /// Starts all tenants that an earlier daemon had. Others start with their first trial.
    pub fn start_driver(
        self,
        identity: WorkerIdentity,
        unconfined: TenantParts,
        preemption: Option<Arc<Preemption>>,
    ) -> Result<WorkerDriver, Error> {
        let existing = existing(&self.data_dir);
        if !self.users.can_separate()
            && let Some(other) = existing
                .iter()
                .find(|namespace| !identity.namespaces.contains(namespace))
        {
            let data_dir = self.data_dir.display();
            let message = format!("{data_dir} has the files of the namespace `{other}`");
            return Err(Error::new(Code::Usage, message)
                .with_detail("steps run as the worker's user, and could read them")
                .with_help(format!(
                    "--namespace {other}    or another --data directory"
                )));
        }

        let events = self.events.clone();
        // Sending fails only when the daemon has left its event loop, and needs no more wakeups.
        let wake = move || events.send(DaemonEvent::Wake).unwrap_or_default();
        let tenants = DaemonTenants {
            unconfined,
            source: Arc::new(self),
            existing,
            adoption_timeout: TENANT_STALLED_AFTER.as_std(),
            preemption,
        };
        WorkerDriver::start_daemon(identity, tenants, wake)
    }

    fn host_address(&self) -> HostAddress {
        if let Some(address) = self.arguments.advertise {
            return HostAddress::Fixed(address);
        }
        let coordinators = self.endpoints.all().into_iter();
        HostAddress::Towards(coordinators.map(|address| address.host).collect())
    }

    /// Opens the tenant's directory to its user, and confines the steps of a namespace to it.
    fn step_rights(
        &self,
        id: &TenantId,
        root: &Path,
        mut user: Option<RunAs>,
        environment: &[(OsString, OsString)],
    ) -> Result<StepRights, Error> {
        let mut overlays = Vec::new();
        if let Some(user) = &mut user {
            grant_access(user, id, root).map_err(|error| Error::storage("open", root, &error))?;
            let accounts = self.users.write_account_files(id, user, root);
            overlays = accounts.map_err(|error| Error::storage("write to", root, &error))?;
            user.environment = environment.to_vec();
        }

        let mut writable = granted(&self.arguments.allow_write, &id.namespace());
        writable.push(root.to_owned());
        let confinement = id
            .is_confined()
            .then(|| Confinement::new(writable, overlays));
        Ok(StepRights {
            user: user.map(Arc::new),
            confinement,
        })
    }

    fn container_access(&self, namespace: &Namespace) -> Result<ContainerAccess, Error> {
        let private_images = if self.users.can_separate() {
            Some(PrivateImages::open(&self.data_dir, namespace)?)
        } else {
            None
        };
        Ok(ContainerAccess {
            grants: Some(self.arguments.containers.clone()),
            namespace: namespace.clone(),
            private_images,
        })
    }

    fn stages(
        &self,
        root: &Path,
        namespace: Namespace,
        secrets: HostSecrets,
    ) -> Result<Stages, Error> {
        let allowed_inputs = if self.arguments.allow_any_input {
            AllowedInputs::Any
        } else {
            AllowedInputs::Below(granted(&self.arguments.allow_input, &namespace))
        };
        let settings = StorageSettings {
            allowed_inputs,
            secrets,
            cache_bytes_max: self.cache_bytes_max(),
            min_free_bytes: self.arguments.min_free_space,
        };
        let store = ClusterStore::new(&self.endpoints, &self.credentials, namespace)?;
        Stages::isolated(root, Box::new(store), settings)
    }
}

pub fn directory(data_dir: &Path, id: &TenantId) -> PathBuf {
    match id {
        TenantId::Unconfined => data_dir.to_owned(),
        TenantId::Confined(namespace) => data_dir.join(NAMESPACES_DIR).join(namespace.as_str()),
    }
}

/// The namespaces for which an earlier daemon has started a tenant.
pub fn existing(data_dir: &Path) -> Vec<Namespace> {
    let entries = fs::read_dir(data_dir.join(NAMESPACES_DIR))
        .into_iter()
        .flatten()
        .flatten();
    let started = entries.filter(|entry| entry.path().join(trial_records::FILE).exists());
    started
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Ends the tasks that a daemon has left in the directory of a tenant.
pub fn stop_tasks(root: &Path) -> Result<(), Error> {
    let records = root.join(trial_records::FILE);
    let leftovers = Leftovers::read(&records).map_err(|e| Error::storage("read", &records, &e))?;
    let on_disconnect = keep_running(root);
    let Some(mark) = leftovers.mark().cloned() else {
        return Ok(());
    };

    // The supervisor is adopted only to be shut down, so it gets no CPUs and no listener.
    let cpu_millis = 0;
    let adopted = SupervisorClient::connect(mark, cpu_millis, &on_disconnect)
        .and_then(|adoptable| adoptable.adopt(|_| ()));
    match adopted {
        Ok(supervisor) => supervisor.shut_down(TERMINATION_GRACE_PERIOD.as_std()),
        // No supervisor answers, so find and kill its processes directly.
        Err(_) => {
            leftovers.sweep();
        }
    }
    Ok(())
}

fn keep_running(root: &Path) -> OnDisconnect {
    OnDisconnect::Keep {
        socket: root.join(SOCKET),
        wait: ADOPTION_TIMEOUT,
    }
}

fn granted<T: Clone>(grants: &[Granted<T>], namespace: &Namespace) -> Vec<T> {
    grants
        .iter()
        .filter_map(|grant| grant.to(namespace))
        .cloned()
        .collect()
}

/// Lets the user, and no other, reach the directories of steps in `root`. Everything else there is
/// inaccessible, including later files.
fn grant_access(user: &RunAs, id: &TenantId, root: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        let is_for_steps = STEP_DIRS
            .iter()
            .chain(&[WORK_DIR, NAMESPACES_DIR])
            .any(|name| path.ends_with(name));
        if !is_for_steps {
            lchown(&path, Some(ROOT_UID), None)?;
            set_mode(&path, 0o700)?;
        }
    }

    // The setgid bit gives new files in these directories the user's group.
    for name in STEP_DIRS {
        create_root_owned_dir(&root.join(name), user.gid, 0o2710)?;
    }
    user.chown_tree(&root.join(WORK_DIR))?;
    set_mode(&root.join(WORK_DIR), 0o700)?;
    if id.is_confined() {
        return create_root_owned_dir(root, user.gid, 0o710);
    }

    // Here `root` is the data directory, which the users of all namespaces must be able to traverse
    // to reach `namespaces/NAME`.
    create_root_owned_dir(&root.join(NAMESPACES_DIR), ROOT_GID, 0o711)?;
    create_root_owned_dir(root, user.gid, 0o711)
}

fn create_root_owned_dir(directory: &Path, gid: u32, mode: u32) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    // The directory may have belonged to the task user, who could then change its mode back.
    lchown(directory, Some(ROOT_UID), Some(gid))?;
    set_mode(directory, mode)
}

/// The variables that all processes of a tenant get.
fn environment(id: &TenantId, root: &Path, user: Option<&RunAs>) -> Vec<(OsString, OsString)> {
    let mut environment = inherited_variables();
    let mut set = |name: &str, value: OsString| {
        environment.retain(|(other, _)| other != name);
        environment.push((name.into(), value));
    };
    if let Some(user) = user {
        set("HOME", root.join(WORK_DIR).into());
        set("USER", user.name.clone().into());
    }

    if id.is_confined() {
        // Only the worker's helper processes keep this `HOME`, since each step gets the home of its
        // run. A step thus cannot leave files in the home of a helper.
        set("HOME", root.join(HOMES_DIR).into());
        set("XDG_CACHE_HOME", root.join(CACHE_DIR).into());
        if user.is_some() {
            set(
                dagmar_environment::container::BROKER_VARIABLE,
                Broker::socket_in(root).into(),
            );
        }
    }
    environment
}

/// Tasks get a clean environment, with only those variables of the daemon that programs expect.
fn inherited_variables() -> Vec<(OsString, OsString)> {
    thread_counts::own_environment()
        .filter(|(name, _)| {
            name.to_str()
                .is_some_and(inherited_variables::is_inherited_on_cluster)
        })
        .collect()
}
