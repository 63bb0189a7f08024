//! The broker runs the containers of a namespace, whose user must not reach the engine's socket.
//!
//! A client chooses the image and the process. The broker chooses everything that gives access to
//! the host: the user, the privileges, the limits, and the only mount, which is the directory of the
//! namespace. No path of a client is mounted, since a step could replace it with a link.
//!
//! A client first sends the token of its attempt, as the line of a [`StepSocket`]. An attempt with
//! a container gets one process at a time, which outlives the daemon like the step. The client then
//! sends its stdout and stderr, a [`Request`], and later a byte for each SIGTERM. The process
//! removes the container when it has exited or the client has hung up, and then sends a [`Reply`].

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, lchown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use dagmar_common::error::{Code, Error};
use dagmar_daemon::spawn_thread;
use rustix::fs::FileType;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::client::{self, ContainerExit, ContainerProcess, Interrupt};
use super::engine::Engine;
use super::error::ContainerError;
use super::mounts::{Mount, Source};
use super::reaper::Reaper;
use super::spec::{ContainerLimits, ContainerSpec};
use super::{ARGUMENT, images};
use crate::executor::StepLimits;
use crate::limits::LINGERING_CONTAINERS_MAX;
use crate::run_as::{self, RunAs, set_mode};
use crate::stages::Attempts;
use crate::step_socket::{self, Refusal, Slots, StepSocket};
use crate::supervisor::{current_exe, short_socket_path};
use crate::task::variables::DATA_TOKEN;

/// Names the socket of the broker, for clients.
pub const BROKER_VARIABLE: &str = "DAGMAR_CONTAINER_BROKER";
/// The second argument of the process for one connection; its [`Grant`] follows, as JSON, and then
/// the directory of the namespace.
pub const SERVE_ARGUMENT: &str = "serve";

const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/podman/podman.sock"];
/// More than the arguments and variables that Linux passes to a process.
const REQUEST_BYTES_MAX: u32 = 32 << 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
struct Request {
    spec: ContainerSpec,
    process: ContainerProcess,
    /// Those of `spec.hidden` that are directories.
    hidden_dirs: Vec<PathBuf>,
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    NoEngine(String),
    Ended(Result<ContainerExit, String>),
}

/// What the daemon has decided about the container of one attempt.
#[derive(Serialize, Deserialize)]
struct Grant {
    /// `UID:GID`.
    user: String,
    limits: ContainerLimits,
}

/// Accepts connections until it is dropped.
pub struct Broker {
    socket: StepSocket,
    root: PathBuf,
    user: String,
}

/// Decides which connections get a process.
struct Gatekeeper {
    root: PathBuf,
    user: String,
    attempts: Attempts,
    limits: StepLimits,
    processes: Slots,
}

impl Broker {
    pub fn socket_in(root: &Path) -> PathBuf {
        root.join("containers")
    }

    /// Opens the socket of this thread's tenant. Fails if its steps could bypass it.
    pub fn bind(root: &Path, user: &RunAs) -> Result<Broker, Error> {
        let is_open =
            |socket: &PathBuf| run_as::impersonate(|| UnixStream::connect(socket).is_ok());
        if let Some(socket) = engine_sockets().find(is_open) {
            let socket = socket.display();
            let message = format!("steps could use the container engine's socket {socket}");
            return Err(Error::new(Code::Forbidden, message)
                .with_help(format!("chown root:docker {socket} && chmod 660 {socket}")));
        }

        let path = Broker::socket_in(root);
        let listen = || {
            let socket = StepSocket::bind(&path)?;
            lchown(&path, None, Some(user.gid))?;
            set_mode(&path, 0o660).map(|()| socket)
        };

        let socket = listen().map_err(|error| Error::storage("make", &path, &error))?;
        Ok(Broker {
            socket,
            root: root.to_owned(),
            user: format!("{}:{}", user.uid, user.gid),
        })
    }

    /// Starts to serve the clients of these attempts.
    pub fn serve(&self, attempts: Attempts, limits: StepLimits) -> io::Result<()> {
        let gatekeeper = Gatekeeper {
            root: self.root.clone(),
            user: self.user.clone(),
            attempts,
            limits,
            processes: Slots::default(),
        };
        self.socket.serve("broker", move |connection, token| {
            gatekeeper.admit(connection, token)
        })
    }
}

impl Gatekeeper {
    fn admit(&self, connection: &UnixStream, token: &[u8]) -> Result<(), Refusal> {
        let attempt = self.attempts.authenticate(&String::from_utf8_lossy(token));
        let attempt = attempt.filter(|attempt| attempt.start.task.environment.container.is_some());
        let attempt = attempt.ok_or(Refusal::UnknownStep)?;
        let fence = attempt.start.fence;
        let task = &attempt.start.task;

        // A process lasts as long as its connection, which a step can pass on to another.
        let slot = self.processes.take(fence, |holders| {
            let lingering = holders
                .iter()
                .filter(|holder| !self.attempts.is_running(**holder));
            !holders.contains(&fence) && lingering.count() < LINGERING_CONTAINERS_MAX
        })?;
        let limits = ContainerLimits::new(task, self.limits.for_task(task));
        let grant = Grant {
            user: self.user.clone(),
            limits,
        };
        let mut child = self.spawn(connection, &grant).map_err(|error| {
            tracing::warn!("cannot start a container: {error}; retrying");
            Refusal::Busy
        })?;

        step_socket::send_first_reply(connection, &json!({}));
        // Without this thread, the process stays a zombie until the daemon ends.
        let _ = spawn_thread("broker", move || {
            let _ = child.wait();
            drop(slot);
        });
        Ok(())
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the process needs the daemon's access to the engine"
    )]
    fn spawn(&self, connection: &UnixStream, grant: &Grant) -> io::Result<Child> {
        Command::new(current_exe())
            .arg0("dagmar-broker")
            .args([ARGUMENT, SERVE_ARGUMENT, &serde_json::to_string(grant)?])
            .arg(&self.root)
            .process_group(0)
            .stdin(OwnedFd::from(connection.try_clone()?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
    }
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

/// In a client: runs the command line `argv` in the specified container.
pub async fn request(
    socket: &Path,
    spec: &ContainerSpec,
    argv: Vec<String>,
) -> Result<Reply, ContainerError> {
    let mut declared = spec.variables.clone();
    declared.extend(["HOME", "XDG_CACHE_HOME"].map(str::to_owned));
    let request = Request {
        spec: spec.clone(),
        process: ContainerProcess::of_step(&declared, argv),
        hidden_dirs: spec
            .hidden
            .iter()
            .filter(|path| path.is_dir())
            .cloned()
            .collect(),
    };
    let connection = connect(socket).map_err(ContainerError::BrokerConnection)?;
    let mut next_interrupt = client::supervisor_interrupts()?;
    let reaper = Reaper::for_broker(&connection).map_err(ContainerError::BrokerConnection)?;
    request
        .send(&connection)
        .map_err(ContainerError::BrokerConnection)?;
    let mut connection = into_async(connection).map_err(ContainerError::BrokerConnection)?;
    let mut reply = Vec::new();
    loop {
        tokio::select! {
            read = connection.read_buf(&mut reply) => if !matches!(read, Ok(1..)) { break },
            interrupt = next_interrupt() => match interrupt {
                // This fails only if the reply is on its way.
                Interrupt::Terminate => drop(connection.write_u8(0).await),
                Interrupt::Abandon => return Err(ContainerError::Abandoned),
            },
        }
    }
    reaper.release();
    serde_json::from_slice(&reply).map_err(|error| ContainerError::BrokerConnection(error.into()))
}

/// Returns a connection that has a process of the broker. Waits while the broker is busy, and for
/// the next daemon if there is none.
fn connect(socket: &Path) -> io::Result<UnixStream> {
    use io::ErrorKind::{
        ConnectionRefused, ConnectionReset, NotFound, PermissionDenied, UnexpectedEof,
    };

    let (_directory, socket) = short_socket_path(socket)?;
    let line = format!("{}\n", env::var(DATA_TOKEN).unwrap_or_default());
    loop {
        let answered = UnixStream::connect(&socket).and_then(|mut connection| {
            // If the broker has hung up, the reply says why.
            let _ = connection.write_all(line.as_bytes());
            Ok((step_socket::read_reply(&connection)?, connection))
        });
        match answered {
            Ok((reply, connection)) => {
                if let Some(reason) = reply["error"].as_str() {
                    return Err(io::Error::other(reason.to_owned()));
                }
                if reply.get("busy").is_none() {
                    return Ok(connection);
                }
            }
            Err(error) => match error.kind() {
                ConnectionRefused | ConnectionReset | NotFound | PermissionDenied
                | UnexpectedEof => {}
                _ => return Err(error),
            },
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Serves the connection that is stdin.
pub async fn serve(mut arguments: impl Iterator<Item = OsString>) -> io::Result<()> {
    let grant = arguments.next().ok_or(io::ErrorKind::InvalidInput)?;
    let grant: Grant = serde_json::from_slice(grant.as_encoded_bytes())?;
    let root = arguments.next().ok_or(io::ErrorKind::InvalidInput)?;
    let connection = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let request = Request::receive(&connection)?;
    let mut connection = into_async(connection)?;
    let next_interrupt = async || {
        connection
            .read_u8()
            .await
            .map_or(Interrupt::Abandon, |_| Interrupt::Terminate)
    };

    let reply = match Engine::connect().await {
        Ok(engine) => {
            let exit = request
                .run(&engine, &grant, root.into(), next_interrupt)
                .await;
            Reply::Ended(exit.map_err(|error| error.to_string()))
        }
        Err(error) => Reply::NoEngine(error.to_string()),
    };
    connection.write_all(&serde_json::to_vec(&reply)?).await
}

fn into_async(connection: UnixStream) -> io::Result<tokio::net::UnixStream> {
    connection.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(connection)
}

impl Request {
    fn send(&self, mut connection: &UnixStream) -> io::Result<()> {
        let text = serde_json::to_vec(self)?;
        let length = u32::try_from(text.len()).unwrap_or(u32::MAX).to_le_bytes();
        let outputs = [rustix::stdio::stdout(), rustix::stdio::stderr()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&outputs));
        sendmsg(
            connection,
            &[IoSlice::new(&length)],
            &mut control,
            SendFlags::empty(),
        )?;
        connection.write_all(&text)
    }

    /// Also makes the client's stdout and stderr those of this process.
    fn receive(connection: &UnixStream) -> io::Result<Request> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut length = [0; 4];
        recvmsg(
            connection,
            &mut [IoSliceMut::new(&mut length)],
            &mut control,
            RecvFlags::WAITALL,
        )?;
        let Some(RecvAncillaryMessage::ScmRights(outputs)) = control.drain().next() else {
            return Err(io::ErrorKind::InvalidData.into());
        };

        // Some files and sockets would obey root where they refuse the client.
        let mut pipes = outputs.filter(|output| {
            rustix::fs::fstat(output)
                .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_fifo())
        });
        let (stdout, stderr) = pipes
            .next()
            .zip(pipes.next())
            .ok_or(io::ErrorKind::InvalidData)?;
        rustix::stdio::dup2_stdout(stdout)?;
        rustix::stdio::dup2_stderr(stderr)?;
        let length = u32::from_le_bytes(length).min(REQUEST_BYTES_MAX);
        Ok(serde_json::from_reader(io::BufReader::new(
            connection.take(length.into()),
        ))?)
    }

    async fn run(
        self,
        engine: &Engine,
        grant: &Grant,
        root: PathBuf,
        mut next_interrupt: impl AsyncFnMut() -> Interrupt,
    ) -> Result<ContainerExit, ContainerError> {
        let spec = ContainerSpec {
            tools: None,
            limits: grant.limits,
            ..self.spec
        };
        let mut names = spec.recorded_image.iter().chain([&spec.image]);
        if let Some(invalid) = names.find(|name| !images::is_reference(name)) {
            return Err(ContainerError::InvalidImageName {
                name: invalid.clone(),
            });
        }

        let image = tokio::select! {
            image = images::resolve(engine, &spec) => image?,
            _ = next_interrupt() => return Err(ContainerError::Stopped),
        };
        let mut mounts = vec![Mount {
            source: Source::Host(root.clone()),
            target: root,
            is_read_only: false,
        }];
        let hide = |path: &PathBuf| Mount::hiding(path.clone(), self.hidden_dirs.contains(path));
        mounts.extend(spec.hidden.iter().map(hide));
        let mut body = client::create_body(&spec, self.process, &grant.user, mounts);
        client::forbid_privileges(&mut body);
        body.host_config.get_or_insert_default().cap_drop = Some(vec!["ALL".to_owned()]);
        let random = getrandom::u64().map_err(ContainerError::RandomName)?;
        let name = format!("dagmar-{random:016x}");
        let exit = client::execute(engine, &name, &spec, image, body, next_interrupt).await;
        engine.remove(&name).await;
        exit
    }
}
