//! The broker runs the containers of a namespace, whose user must not reach the engine's socket.
//!
//! A client chooses the image and the process. The broker chooses everything that gives access to
//! the host: the user, the privileges, the limits, and the mounts, which are the directory of the
//! namespace and those that the operator has named. No path of a client is mounted, since a step
//! could replace it with a link.
//!
//! This is the daemon's part. `container/brokered.rs` has the protocol and both of its ends.

use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::{env, fs, io};

use dagmar_daemon::spawn_thread;
use dagmar_environment::container::{
    ARGUMENT, ContainerAccess, ContainerLimits, ContainerUser, Grant, LOGIN_VARIABLE,
    SERVE_ARGUMENT,
};
use dagmar_environment::host::limits::LINGERING_CONTAINERS_MAX;
use dagmar_environment::host::log_context::trial_span;
use dagmar_environment::host::run_as::{self, RunAs, set_mode};
use dagmar_environment::host::step_socket::{self, AttemptPermits, Refusal, StepSocket};
use dagmar_environment::host::supervisor::current_exe;
use dagmar_files::Attempts;
use dagmar_types::error::{Code, Error};
use serde_json::json;

use crate::executor::StepLimits;
use crate::executor::gpus::GpuClaims;

const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];

/// Accepts connections until it is dropped.
pub struct Broker {
    socket: StepSocket,
    root: PathBuf,
    user: ContainerUser,
    access: ContainerAccess,
}

/// Decides which connections get a process.
struct Gatekeeper {
    root: PathBuf,
    user: ContainerUser,
    access: ContainerAccess,
    attempts: Attempts,
    limits: StepLimits,
    gpus: GpuClaims,
    processes: AttemptPermits,
}

impl Broker {
    pub fn socket_in(root: &Path) -> PathBuf {
        root.join("containers")
    }

    /// Opens the socket of this thread's tenant. Fails if its steps could bypass it.
    pub fn bind(root: &Path, user: &RunAs, access: ContainerAccess) -> Result<Broker, Error> {
        let is_open =
            |socket: &PathBuf| run_as::impersonate(|| UnixStream::connect(socket).is_ok());
        if let Some(socket) = engine_sockets().find(is_open) {
            let socket = socket.display();
            let message = format!("steps could use the container engine's socket {socket}");
            return Err(Error::new(Code::Forbidden, message)
                .with_help(format!("chown root:docker {socket} && chmod 660 {socket}")));
        }

        let path = Broker::socket_in(root);
        let socket = bind_for_group(&path, user.gid)
            .map_err(|error| Error::storage("make", &path, &error))?;
        Ok(Broker {
            socket,
            root: root.to_owned(),
            user: ContainerUser::of_namespace(user),
            access,
        })
    }

    /// Starts to serve the clients of these attempts.
    pub fn serve(&self, attempts: Attempts, limits: StepLimits, gpus: GpuClaims) -> io::Result<()> {
        let gatekeeper = Gatekeeper {
            root: self.root.clone(),
            access: self.access.clone(),
            user: self.user.clone(),
            attempts,
            limits,
            gpus,
            processes: AttemptPermits::default(),
        };
        self.socket.serve("broker", move |connection, token| {
            gatekeeper.admit(connection, token)
        })
    }
}

impl Gatekeeper {
    /// Authenticates a step by its token, and starts a process that runs its container.
    fn admit(&self, connection: &UnixStream, token: &[u8]) -> Result<(), Refusal> {
        let attempt = self
            .attempts
            .authenticate(&String::from_utf8_lossy(token))
            .filter(|attempt| attempt.start.task.environment.container.is_some())
            .ok_or(Refusal::UnknownStep)?;
        let _span = trial_span(&attempt.start.name).entered();
        let fence = attempt.start.fence;
        let task = &attempt.start.task;

        // A process lasts as long as its connection, which a step can pass on to another step. So
        // the processes of ended attempts are limited too.
        let permit = self.processes.take(fence, |holders| {
            let lingering = holders
                .iter()
                .filter(|holder| !self.attempts.is_running(**holder));
            !holders.contains(&fence) && lingering.count() < LINGERING_CONTAINERS_MAX
        })?;
        let limits = ContainerLimits::new(task, self.limits.for_task(task));

        // The names are resolved again, because a client could claim any mounts.
        let selected = match self.access.select(task) {
            Ok(selected) => selected,
            Err(error) => {
                step_socket::send_first_reply(connection, &json!({"error": error.message}));
                return Ok(());
            }
        };
        // The ranks of a step connect to each other on ports that they choose. But the host's network
        // includes the abstract sockets of other namespaces, so the operator has to allow it.
        let has_host_network = task.placement.nodes.is_some();
        if has_host_network && !self.access.allows_host_network() {
            let message = format!(
                "a step with `nodes` needs the host's network; start the worker with `--allow-host-network {}`",
                self.access.namespace
            );
            step_socket::send_first_reply(connection, &json!({"error": message}));
            return Ok(());
        }

        let login = selected
            .login
            .map(|login| login.to_variable())
            .unwrap_or_default();
        let grant = Grant {
            has_host_network,
            gpus: self.gpus.allocated_to(fence),
            extra_mounts: selected.mounts,
            credentials: task.environment.registry_credentials.clone(),
            private_images: self.access.private_images.clone(),
            user: self.user.clone(),
            limits,
        };
        let mut child = self.spawn(connection, &grant, &login).map_err(|error| {
            tracing::warn!("cannot start a container: {error}; retrying");
            Refusal::Busy
        })?;

        step_socket::send_first_reply(connection, &json!({}));
        // Without this thread, the process stays a zombie until the daemon ends.
        let _ = spawn_thread("broker", move || {
            let _ = child.wait();
            drop(permit);
        });
        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the process needs the daemon's access to the engine"
    )]
    fn spawn(&self, connection: &UnixStream, grant: &Grant, login: &str) -> io::Result<Child> {
        Command::new(current_exe())
            .arg0("dagmar-broker")
            .args([ARGUMENT, SERVE_ARGUMENT, &serde_json::to_string(grant)?])
            .arg(&self.root)
            .env(LOGIN_VARIABLE, login)
            .process_group(0)
            .stdin(OwnedFd::from(connection.try_clone()?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
    }
}

fn bind_for_group(path: &Path, gid: u32) -> io::Result<StepSocket> {
    let socket = StepSocket::bind(path)?;
    lchown(path, None, Some(gid))?;
    set_mode(path, 0o660)?;
    Ok(socket)
}

fn engine_sockets() -> impl Iterator<Item = PathBuf> {
    let host = env::var("DOCKER_HOST").unwrap_or_default();
    let chosen = host.strip_prefix("unix://").map(PathBuf::from);
    chosen.into_iter().chain(ENGINE_SOCKETS.map(PathBuf::from))
}

/// The groups whose members can use an engine of this host.
pub fn engine_groups() -> impl Iterator<Item = u32> {
    engine_sockets()
        .flat_map(fs::metadata)
        .map(|socket| socket.gid())
}
