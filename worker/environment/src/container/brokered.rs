//! Runs a container on behalf of a step whose user has no access to the container engine.
//!
//! The step's process calls [`request`]. The broker in the worker daemon authenticates it, and
//! starts a privileged process that calls [`serve`].
//!
//! A client first sends the token of its attempt, as the line of a `StepSocket`. An attempt with a
//! container gets one process at a time, which outlives the daemon like the step. The client then
//! sends its stdout and stderr, a [`Request`], and later a byte for each SIGTERM. The process
//! removes the container when it has exited or the client has hung up, and then sends a [`Reply`].

use std::collections::HashSet;
use std::env;
use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_supervisor::descriptors::{receive_two_files, send_files};
use dagmar_types::json_scan::{self, Token};
use rustix::fs::FileType;
use rustix::net::SendFlags;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::access::NamedMount;
use super::client::{self, ContainerExit, ContainerProcess, Interrupt};
use super::engine::Engine;
use super::error::ContainerError;
use super::images::{self, ImageResolver};
use super::mounts::{Mount, Source};
use super::private_files::PrivateFiles;
use super::private_images::PrivateImages;
use super::reaper::Reaper;
use super::registry::RegistryLogin;
use super::spec::{ContainerLimits, ContainerSpec};
use super::user::ContainerUser;
use crate::host::step_socket;
use crate::host::supervisor::short_socket_path;
use crate::task::variables::DATA_TOKEN;

/// Names the socket of the broker, for clients.
pub const BROKER_VARIABLE: &str = "DAGMAR_CONTAINER_BROKER";
/// The second argument of the process for one connection; its [`Grant`] follows, as JSON, and then
/// the directory of the namespace.
pub const SERVE_ARGUMENT: &str = "serve";

/// More than the arguments and variables that Linux passes to a process.
const REQUEST_BYTES_MAX: u32 = 8 << 20;
/// A string takes 3 bytes in a request, and twenty times as much in memory.
const REQUEST_STRINGS_MAX: usize = 200_000;
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
struct Request {
    spec: ContainerSpec,
    process: ContainerProcess,
    /// The paths in `spec.hidden` that are directories.
    hidden_dirs: HashSet<PathBuf>,
}

/// The broker's last message. Errors are sent as text, which the client only prints.
#[derive(Serialize, Deserialize)]
pub enum Reply {
    NoEngine(String),
    NotStarted(String),
    Ended(Result<ContainerExit, String>),
}

/// What the daemon has decided about the container of one attempt.
#[derive(Serialize, Deserialize)]
pub struct Grant {
    pub user: ContainerUser,
    pub extra_mounts: Vec<NamedMount>,
    /// The name of the step's registry credentials.
    pub credentials: Option<String>,
    pub private_images: Option<PrivateImages>,
    pub limits: ContainerLimits,
    /// The step's GPUs, as `CUDA_VISIBLE_DEVICES` names them on the host.
    pub gpus: Vec<String>,
    pub has_host_network: bool,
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
            match exit {
                Err(ContainerError::Start(reason)) => Reply::NotStarted(reason),
                exit => Reply::Ended(exit.map_err(|error| error.to_string())),
            }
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
        send_files(connection, &length, &outputs, SendFlags::empty())?;
        connection.write_all(&text)
    }

    /// Reads a request, and redirects this process's stdout and stderr to the client's.
    fn receive(connection: &UnixStream) -> io::Result<Request> {
        let mut length = [0; 4];
        let outputs = receive_two_files(connection, &mut length)?;

        // Accept only pipes: some files and sockets allow a write by root that they refuse the
        // client.
        let is_pipe = |output: &OwnedFd| {
            rustix::fs::fstat(output)
                .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_fifo())
        };
        let pipes = outputs.filter(|outputs| outputs.iter().all(is_pipe));
        let [stdout, stderr] = pipes.ok_or(io::ErrorKind::InvalidData)?;
        rustix::stdio::dup2_stdout(stdout)?;
        rustix::stdio::dup2_stderr(stderr)?;
        let length = u32::from_le_bytes(length).min(REQUEST_BYTES_MAX);
        let mut text = String::new();
        connection.take(length.into()).read_to_string(&mut text)?;
        Request::parse(&text)
    }

    fn parse(text: &str) -> io::Result<Request> {
        let strings = json_scan::tokens(text).filter(|(token, _)| *token == Token::Text);
        if strings.count() > REQUEST_STRINGS_MAX {
            return Err(io::Error::other(format!(
                "the container has more than {REQUEST_STRINGS_MAX} arguments, variables and paths"
            )));
        }
        Ok(serde_json::from_str(text)?)
    }

    async fn run(
        mut self,
        engine: &Engine,
        grant: &Grant,
        root: PathBuf,
        mut next_interrupt: impl AsyncFnMut() -> Interrupt,
    ) -> Result<ContainerExit, ContainerError> {
        let spec = ContainerSpec {
            tools: None,
            limits: grant.limits,
            gpus: grant.gpus.clone(),
            ..self.spec
        };
        let mut names = spec.recorded_image.iter().chain([&spec.image]);
        if let Some(invalid) = names.find(|name| !images::is_reference(name)) {
            return Err(ContainerError::InvalidImageName {
                name: invalid.clone(),
            });
        }

        let images = ImageResolver {
            engine,
            login: RegistryLogin::received(),
            credentials: grant.credentials.as_deref(),
            private_images: grant.private_images.as_ref(),
        };
        let image = tokio::select! {
            image = images.resolve(&spec) => image?,
            _ = next_interrupt() => return Err(ContainerError::Stopped),
        };

        // Steps cannot write to `root`, so they cannot put links among these files.
        let files = PrivateFiles::create(&root).map_err(ContainerError::Mounts)?;
        let mut mounts = vec![Mount {
            source: Source::Host(root.clone()),
            target: root,
            is_read_only: false,
        }];
        for path in &spec.hidden {
            mounts.push(Mount::hiding(path.clone(), self.hidden_dirs.contains(path)));
        }
        mounts.extend(grant.extra_mounts.iter().map(NamedMount::to_mount));
        let accounts = self.process.log_in(&grant.user, &files);
        mounts.extend(accounts.map_err(ContainerError::Mounts)?);
        let binds = files.binds(&mounts).map_err(ContainerError::Mounts)?;

        let mut body = client::create_body(&spec, self.process, &grant.user, binds);
        client::forbid_privileges(&mut body);
        body.host_config.get_or_insert_default().cap_drop = Some(vec!["ALL".to_owned()]);
        if grant.has_host_network {
            body.host_config.get_or_insert_default().network_mode = Some("host".to_owned());
        }
        let random = getrandom::u64().map_err(ContainerError::RandomName)?;
        let name = format!("dagmar-{random:016x}");
        let exit = client::execute(engine, &name, &spec, image, body, next_interrupt).await;
        engine.remove(&name).await;
        exit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_with_too_many_paths_is_refused_before_it_is_decoded() {
        let paths = vec!["a"; REQUEST_STRINGS_MAX];
        let text = serde_json::json!({"spec": {"hidden": paths}}).to_string();
        let error = Request::parse(&text).err().unwrap();
        assert!(error.to_string().contains("more than 200000"), "{error}");
    }
}
