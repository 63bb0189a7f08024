//! A development cluster on this machine: real coordinator and worker processes, with their data
//! and logs in one directory.
//!
//! `dagmar dev` starts it. The processes can outlive that command, so `cluster.json` records their
//! pids and addresses for the commands that later stop, kill or restart them.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dagmar_access::auth::authority::{self, CertificateAuthority};
use dagmar_access::auth::local_token;
use dagmar_agent::daemon::stop_tasks;
use dagmar_api::WorkerRegistry;
use dagmar_api::client::Client;
use dagmar_api::client::connection::{
    AddressList, Credentials, LocalToken, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE, is_serving,
};
use dagmar_proto::v1;
use dagmar_storage::{files, ignore_if_empty};
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Granted;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::directories::{canonical, lock};
use crate::signals;

const MANIFEST_FILE: &str = "cluster.json";
/// The files to which a coordinator writes its address and its token.
const ADDRESS_FILE: &str = "address";
const TOKEN_FILE: &str = "token";
const FIRST_WORKER: &str = "worker-1";
/// The directory that several coordinators share.
const STORE_DIR: &str = "store";
/// The address with which the system chooses a free port.
const ANY_PORT: &str = "127.0.0.1:0";
/// Timeout for a process to start or stop.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(35);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for the first worker, and for an election.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
const REAP_INTERVAL: Duration = Duration::from_millis(200);

/// The contents of `cluster.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevManifest {
    pub coordinators: Vec<DevProcess>,
    pub workers: Vec<DevProcess>,
    /// The labels of the first worker, each as `KEY=VALUE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    labels: Vec<String>,
    /// What all workers get as `--secret`: the names of variables, never their values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    secrets: Vec<String>,
    /// The file with the token that every call carries.
    pub token_file: PathBuf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DevProcess {
    pub name: String,
    pub pid: u32,
    /// The address of a coordinator.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    address: String,
    /// Whether this coordinator is the leader; a single coordinator always is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    leads: bool,
}

/// A cluster that this process has started. Dropping it leaves the processes running.
pub struct StartedCluster {
    pub manifest: DevManifest,
    cluster: DevCluster,
    children: Vec<Child>,
    interrupts: Receiver<()>,
}

/// The directory of a cluster.
#[derive(Clone, Debug)]
pub struct DevCluster {
    directory: PathBuf,
}

impl DevCluster {
    pub fn open(directory: &Path) -> Result<DevCluster, Error> {
        fs::create_dir_all(directory).map_err(|e| Error::storage("create", directory, &e))?;
        // Give a new directory a `.gitignore`, so that the cluster's data is not committed.
        ignore_if_empty(directory).map_err(|e| Error::storage("write to", directory, &e))?;
        let directory = canonical(directory)?;
        Ok(DevCluster { directory })
    }

    pub fn path(&self) -> &Path {
        &self.directory
    }

    /// The manifest of the last start.
    pub fn manifest(&self) -> Result<DevManifest, Error> {
        self.read_manifest()?.ok_or_else(|| {
            Error::new(
                Code::NotFound,
                format!("no cluster found in {}", self.directory.display()),
            )
            .with_help("dagmar dev --detach")
        })
    }

    /// Starts all processes, and waits until the cluster is ready. Catches SIGINT and SIGTERM.
    /// Only the first worker gets the `labels`, so that steps can select it.
    pub fn start(
        &self,
        coordinators: usize,
        workers: usize,
        labels: Vec<String>,
        secrets: Vec<String>,
    ) -> Result<StartedCluster, Error> {
        check_secrets(&secrets)?;
        let _lock = lock(&self.directory)?;
        let previous = self.read_manifest()?.unwrap_or_default();
        if previous.processes().any(|process| self.is_running(process)) {
            let message = format!(
                "a cluster is already running in {}",
                self.directory.display()
            );
            return Err(Error::new(Code::StillRunning, message).with_help("dagmar dev stop"));
        }

        let mut started = StartedCluster {
            manifest: DevManifest {
                labels,
                secrets,
                token_file: self.token_file(),
                ..DevManifest::default()
            },
            cluster: self.clone(),
            children: Vec::new(),
            interrupts: signals::listen(),
        };
        if let Err(error) = started.bring_up(previous, coordinators, workers) {
            self.stop_all(&started.manifest)?;
            return Err(error);
        }
        Ok(started)
    }

    /// Stops all processes, and keeps their data.
    pub fn stop(&self) -> Result<(), Error> {
        let _lock = lock(&self.directory)?;
        self.stop_all(&self.manifest()?)
    }

    /// Sends a signal to the process with this name, or to the `leader`.
    pub fn kill(&self, name: &str, signal: Signal) -> Result<DevProcess, Error> {
        let mut manifest = self.manifest()?;
        let leader = if name == "leader" {
            self.record_leader(&mut manifest)?;
            manifest.coordinators.iter().find(|process| process.leads)
        } else {
            None
        };
        let process = match leader {
            Some(leader) => leader,
            None => manifest.process(name)?,
        };
        self.signal(process, signal);

        // Wait, or an immediate restart would be refused because the process is still running.
        if [Signal::KILL, Signal::TERM, Signal::INT].contains(&signal) {
            self.wait_for_exit(std::slice::from_ref(process));
        }
        Ok(process.clone())
    }

    /// Starts a process again that has exited.
    pub fn restart(&self, name: &str) -> Result<DevProcess, Error> {
        let mut manifest = self.manifest()?;
        let process = manifest.process(name)?;
        if self.is_running(process) {
            return Err(Error::new(
                Code::StillRunning,
                format!("{name} is already running"),
            ));
        }

        // Only coordinators have an address.
        let (restarted, _child) = if process.address.is_empty() {
            check_secrets(&manifest.secrets)?;
            self.spawn_worker(name, &manifest)?
        } else {
            self.spawn_coordinator(name, &process.address, &manifest.addresses())?
        };

        let processes = manifest
            .coordinators
            .iter_mut()
            .chain(&mut manifest.workers);
        for process in processes.filter(|process| process.name == name) {
            *process = restarted.clone();
        }
        self.write_manifest(&manifest)?;
        Ok(restarted)
    }

    /// Reads `cluster.json`; None if no cluster was started here.
    fn read_manifest(&self) -> Result<Option<DevManifest>, Error> {
        let path = self.directory.join(MANIFEST_FILE);
        let Some(bytes) = files::read_if_exists(&path)? else {
            return Ok(None);
        };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            Error::new(Code::Damaged, "cannot read cluster.json")
                .at(path.display().to_string())
                .caused_by(error)
        })
    }

    fn write_manifest(&self, manifest: &DevManifest) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(manifest).unwrap_or_default() + "\n";
        files::replace(&self.directory.join(MANIFEST_FILE), text.as_bytes())
    }

    /// All coordinators have the same token, so we use the first one's file.
    fn token_file(&self) -> PathBuf {
        self.directory.join("coordinator-1").join(TOKEN_FILE)
    }

    /// Sets up what all coordinators share: the certificate authority, the token and a store.
    fn create_shared_state(&self, coordinators: &[String]) -> Result<(), Error> {
        files::create_private_dir(&self.directory.join(STORE_DIR))?;
        let Some((first, others)) = coordinators.split_first() else {
            return Ok(());
        };
        let first = self.directory.join(first);
        files::create_private_dir(&first)?;
        create_missing_credentials(&first)?;
        for other in others {
            let other = self.directory.join(other);
            files::create_private_dir(&other)?;
            for name in authority::FILES.into_iter().chain([TOKEN_FILE]) {
                let from = first.join(name);
                let to = other.join(name);
                let copied = fs::copy(&from, &to);
                copied.map_err(|error| Error::storage("copy", &from, &error))?;
            }
        }
        Ok(())
    }

    /// Starts a coordinator and waits until it serves. `members` has the comma-separated addresses
    /// of all coordinators, and is not used if there is only one.
    fn spawn_coordinator(
        &self,
        name: &str,
        listen: &str,
        members: &str,
    ) -> Result<(DevProcess, Child), Error> {
        let address_file = self.directory.join(name).join(ADDRESS_FILE);
        // Remove the stale address of an earlier process.
        let _ = fs::remove_file(&address_file);

        let store = format!("file://{}", self.directory.join(STORE_DIR).display());
        let mut arguments = vec![
            "coordinator",
            "--listen",
            listen,
            "--allow-any-url",
            "--allow-any-input",
        ];
        let has_peers = members.contains(',');
        if has_peers {
            arguments.extend(["--members", members, "--store", &store]);
        }
        let mut child = self.spawn(name, &arguments)?;
        let address = self.wait_until_serving(name, &address_file, &mut child, PROCESS_TIMEOUT)?;
        let process = DevProcess {
            name: name.to_owned(),
            pid: child.id(),
            address,
            // A coordinator with peers starts as a follower. `record_leader` updates this field
            // after the election.
            leads: !has_peers,
        };
        Ok((process, child))
    }

    /// Returns the address that a new coordinator has written, once it serves there.
    fn wait_until_serving(
        &self,
        name: &str,
        address_file: &Path,
        child: &mut Child,
        timeout: Duration,
    ) -> Result<String, Error> {
        let start = Instant::now();
        loop {
            let text = fs::read_to_string(address_file).unwrap_or_default();
            let address = text.trim();
            if !address.is_empty() && is_serving(address) {
                return Ok(address.to_owned());
            }

            if start.elapsed() >= timeout || matches!(child.try_wait(), Ok(Some(_))) {
                // The process is not in the manifest yet, so nothing else would ever stop it.
                let _ = child.kill();
                let _ = child.wait();
                return Err(self.start_failure(name));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn spawn_worker(
        &self,
        name: &str,
        manifest: &DevManifest,
    ) -> Result<(DevProcess, Child), Error> {
        let coordinators = manifest.addresses();
        // Steps in a development cluster may write and read whatever its user may.
        let user = rustix::process::geteuid().as_raw().to_string();
        let worker = [
            "worker",
            "--name",
            name,
            "--join",
            &coordinators,
            "--task-user",
            &user,
        ];
        let grants = ["--allow-any-input", "--allow-write=*:/", "--mix-namespaces"];
        let mut arguments = [&worker[..], &grants].concat();
        for secret in &manifest.secrets {
            arguments.extend(["--secret", secret.as_str()]);
        }
        if name == FIRST_WORKER {
            for label in &manifest.labels {
                arguments.extend(["--label", label.as_str()]);
            }
        }
        let child = self.spawn(name, &arguments)?;
        Ok((
            DevProcess {
                name: name.to_owned(),
                pid: child.id(),
                ..DevProcess::default()
            },
            child,
        ))
    }

    /// Starts a daemon in a process group of its own, so that a Ctrl-C here does not reach it.
    fn spawn(&self, name: &str, arguments: &[&str]) -> Result<Child, Error> {
        let log = self.directory.join(format!("{name}.log"));
        let open = || File::options().create(true).append(true).open(&log);
        let to_error = |error| Error::storage("write", &log, &error);
        let out = open().map_err(to_error)?;
        let err = open().map_err(to_error)?;
        let program = std::env::current_exe();
        let started = program.and_then(|program| {
            let mut command = Command::new(program);
            // SAFETY: the function makes one call, which is safe after a fork.
            unsafe { command.pre_exec(stop_ignoring_interrupts) };
            command
                .args(arguments)
                .arg("--data")
                .arg(self.directory.join(name))
                .env(TOKEN_FILE_VARIABLE, self.token_file())
                .env_remove(TOKEN_VARIABLE)
                .stdin(Stdio::null())
                .stdout(out)
                .stderr(err)
                .process_group(0)
                .spawn()
        });
        started.map_err(|error| Error::wrap(Code::Internal, format!("cannot start {name}"), error))
    }

    /// Whether a process is alive, judged by this cluster's directory in its command line.
    fn is_running(&self, process: &DevProcess) -> bool {
        // The pid alone is not enough: an unrelated process may have it by now.
        let line = fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
        let data = self.directory.join(&process.name);
        line.split(|byte| *byte == 0)
            .any(|word| word == data.as_os_str().as_encoded_bytes())
    }

    /// Sends a signal; a process that has already exited is ignored.
    fn signal(&self, process: &DevProcess, signal: Signal) {
        if self.is_running(process)
            && let Some(pid) = i32::try_from(process.pid).ok().and_then(Pid::from_raw)
        {
            // The process may have ended a moment ago.
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits for processes to exit. Returns one that is still running at the timeout.
    fn wait_for_exit<'a>(&self, processes: &'a [DevProcess]) -> Option<&'a DevProcess> {
        let start = Instant::now();
        loop {
            let running = processes.iter().find(|process| self.is_running(process));
            if running.is_none() || start.elapsed() > PROCESS_TIMEOUT {
                return running;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Stops all processes, including the tasks of killed workers.
    fn stop_all(&self, manifest: &DevManifest) -> Result<(), Error> {
        // On SIGTERM, a worker leaves its tasks running for a successor to adopt. We send SIGINT,
        // which stops them too.
        self.stop_processes(&manifest.workers, Signal::INT)?;
        self.stop_processes(&manifest.coordinators, Signal::TERM)?;

        // A worker that was killed earlier had no chance to stop its tasks.
        for worker in &manifest.workers {
            let data = self.directory.join(&worker.name);
            if data.exists() {
                stop_tasks(&data)?;
            }
        }
        Ok(())
    }

    fn stop_processes(&self, processes: &[DevProcess], signal: Signal) -> Result<(), Error> {
        for process in processes.iter() {
            self.signal(process, signal);
        }
        if let Some(DevProcess { name, .. }) = self.wait_for_exit(processes) {
            return Err(Error::new(Code::Busy, format!("{name} did not stop"))
                .with_help(format!("dagmar dev kill {name}")));
        }
        Ok(())
    }

    /// Records the leader in `cluster.json`, waiting for an election if there is none.
    fn record_leader(&self, manifest: &mut DevManifest) -> Result<(), Error> {
        if manifest.coordinators.len() == 1 {
            return Ok(());
        }
        let client = manifest.connect()?;
        let leader = wait_for_leader(&client)?;
        for coordinator in &mut manifest.coordinators {
            coordinator.leads = coordinator.address == leader;
        }
        self.write_manifest(manifest)
    }

    fn start_failure(&self, name: &str) -> Error {
        let log = self.directory.join(format!("{name}.log"));
        let text = fs::read_to_string(&log).unwrap_or_default();
        let last = text.lines().last().unwrap_or("the log is empty").to_owned();
        Error::new(Code::Unreachable, format!("{name} did not start"))
            .at(log.display().to_string())
            .with_detail(last)
    }
}

impl StartedCluster {
    /// Waits for SIGINT or SIGTERM, and then stops the cluster.
    pub fn run_until_interrupted(mut self) -> Result<(), Error> {
        // Reap processes that were killed, or they remain as zombies.
        while self.interrupts.recv_timeout(REAP_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            self.children
                .retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        }
        // Read the manifest again: processes that were restarted since have new pids.
        let manifest = self.cluster.read_manifest()?.unwrap_or(self.manifest);
        self.cluster.stop_all(&manifest)
    }

    /// Starts the processes, and waits until they can run a task. After an error, the caller has to
    /// stop those that are in `self.manifest` by then.
    fn bring_up(
        &mut self,
        previous: DevManifest,
        coordinators: usize,
        workers: usize,
    ) -> Result<(), Error> {
        let addresses = allocate_addresses(previous, coordinators)?;
        self.spawn_all(&addresses, workers)?;
        wait_for_worker(&self.manifest.connect()?)?;
        self.cluster.record_leader(&mut self.manifest)
    }

    /// Starts a coordinator for each address, and the workers.
    fn spawn_all(&mut self, addresses: &[String], workers: usize) -> Result<(), Error> {
        let StartedCluster {
            manifest,
            cluster,
            children,
            ..
        } = self;
        let names: Vec<_> = (1..=addresses.len())
            .map(|number| format!("coordinator-{number}"))
            .collect();
        if names.len() > 1 {
            cluster.create_shared_state(&names)?;
        }

        let members = addresses.join(",");
        for (name, address) in names.iter().zip(addresses) {
            let (coordinator, child) = match cluster.spawn_coordinator(name, address, &members) {
                // The port of the last start may be taken. Without peers, any other port will do.
                Err(_) if names.len() == 1 => {
                    cluster.spawn_coordinator(name, ANY_PORT, &members)?
                }
                spawned => spawned?,
            };
            children.push(child);
            manifest.coordinators.push(coordinator);
        }

        for number in 1..=workers {
            let (worker, child) = cluster.spawn_worker(&format!("worker-{number}"), manifest)?;
            children.push(child);
            manifest.workers.push(worker);
        }
        cluster.write_manifest(manifest)
    }
}

/// A shell starts its background jobs with SIGINT ignored. A worker that is still starting would
/// then miss the signal that stops it.
#[expect(clippy::unnecessary_wraps, reason = "it is passed to `pre_exec`")]
fn stop_ignoring_interrupts() -> std::io::Result<()> {
    // SAFETY: the default action runs no code.
    unsafe { libc::signal(libc::SIGINT, libc::SIG_DFL) };
    Ok(())
}

impl DevManifest {
    /// The comma-separated addresses for clients.
    pub fn addresses(&self) -> String {
        let addresses = self
            .coordinators
            .iter()
            .map(|coordinator| &*coordinator.address);
        addresses.collect::<Vec<_>>().join(",")
    }

    fn processes(&self) -> impl Iterator<Item = &DevProcess> {
        self.coordinators.iter().chain(&self.workers)
    }

    fn process(&self, name: &str) -> Result<&DevProcess, Error> {
        self.processes()
            .find(|process| process.name == name)
            .ok_or_else(|| {
                let names: Vec<&str> = self.processes().map(|process| &*process.name).collect();
                Error::new(
                    Code::NotFound,
                    format!("the cluster has no process {name:?}"),
                )
                .with_detail(format!("available processes: {}", names.join(", ")))
            })
    }

    fn connect(&self) -> Result<Client, Error> {
        let token = Credentials::Token(LocalToken::read(&self.token_file)?);
        Client::connect(&AddressList::parse(&self.addresses())?, &token)
    }
}

/// A worker would only note a missing variable in its log, and steps would wait for it forever.
fn check_secrets(secrets: &[String]) -> Result<(), Error> {
    for secret in secrets {
        if secret.contains('=') {
            let message = "`--secret` takes the name of an environment variable, without a value";
            return Err(Error::new(Code::Usage, message));
        }
        let name = Granted::parse(secret, |name| Ok(name.to_owned()))?.value;
        if std::env::var_os(&name).is_none() {
            let message = format!("the secret {name} is not set in this shell");
            return Err(Error::new(Code::Usage, message).with_help(format!("export {name}=VALUE")));
        }
    }
    Ok(())
}

/// Makes sure that a coordinator's data directory has a certificate authority and a token. Both are
/// created when they are first opened.
fn create_missing_credentials(data_dir: &Path) -> Result<(), Error> {
    CertificateAuthority::open(data_dir)?;
    local_token::token(data_dir)?;
    Ok(())
}

/// Chooses an address for each of `count` coordinators. We reuse those of the last start, because
/// the user may still have them set in a shell, and find free ports for the rest.
fn allocate_addresses(previous: DevManifest, count: usize) -> Result<Vec<String>, Error> {
    let mut all: Vec<_> = previous
        .coordinators
        .into_iter()
        .map(|coordinator| coordinator.address)
        .take(count)
        .collect();
    let mut listeners = Vec::new();
    let to_error = |error: std::io::Error| {
        Error::new(Code::Unreachable, "cannot find a free port").with_detail(error.to_string())
    };
    while all.len() < count {
        let listener = TcpListener::bind(ANY_PORT).map_err(to_error)?;
        let address = listener.local_addr().map_err(to_error)?;
        // Keep each port bound until all are allocated, or one could be returned twice.
        listeners.push(listener);
        all.push(address.to_string());
    }
    Ok(all)
}

/// Polls until the coordinators have elected a leader, and returns its address.
fn wait_for_leader(client: &Client) -> Result<String, Error> {
    let start = Instant::now();
    loop {
        let members = client.members()?;
        if let Some(leader) = members.into_iter().find(|member| member.is_leader) {
            return Ok(leader.address);
        }
        if start.elapsed() > READY_TIMEOUT {
            return Err(
                Error::new(Code::Unreachable, "the coordinators have no leader")
                    .with_help("dagmar cluster status"),
            );
        }
        std::thread::sleep(READY_POLL_INTERVAL);
    }
}

/// Polls until a worker has joined.
fn wait_for_worker(client: &Client) -> Result<(), Error> {
    let start = Instant::now();
    let is_ready = |worker: &v1::WorkerSummary| worker.status() == v1::WorkerStatus::Ready;
    while !client.workers()?.iter().any(is_ready) {
        if start.elapsed() > READY_TIMEOUT {
            let message = "the cluster started, but no worker is ready";
            return Err(Error::new(Code::Unreachable, message)
                .with_detail("see the process logs next to cluster.json"));
        }
        std::thread::sleep(READY_POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn the_manifest_lists_every_process() {
        let directory = TempDir::new().unwrap();
        let cluster = DevCluster::open(directory.path()).unwrap();
        assert_eq!(cluster.read_manifest(), Ok(None));

        let coordinator = DevProcess {
            name: "coordinator-1".to_owned(),
            pid: 7,
            address: "127.0.0.1:9".to_owned(),
            leads: true,
        };
        let worker = DevProcess {
            name: "worker-1".to_owned(),
            pid: 8,
            ..DevProcess::default()
        };
        let manifest = DevManifest {
            coordinators: vec![coordinator],
            workers: vec![worker],
            labels: Vec::new(),
            secrets: Vec::new(),
            token_file: "t".into(),
        };
        cluster.write_manifest(&manifest).unwrap();
        assert_eq!(cluster.read_manifest(), Ok(Some(manifest.clone())));

        let text = fs::read_to_string(cluster.path().join(MANIFEST_FILE)).unwrap();
        assert!(
            text.contains("\"leads\": true") && !text.contains("\"leads\": false"),
            "{text}"
        );

        // These ids belong to other processes, if to any.
        assert!(
            !manifest
                .processes()
                .any(|process| cluster.is_running(process))
        );
    }

    #[test]
    fn a_coordinator_that_does_not_listen_is_killed() {
        let directory = TempDir::new().unwrap();
        let cluster = DevCluster::open(directory.path()).unwrap();
        let address_file = cluster.path().join(ADDRESS_FILE);
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();

        let serving =
            cluster.wait_until_serving("stuck", &address_file, &mut child, Duration::ZERO);
        assert_eq!(serving.unwrap_err().code, Code::Unreachable);
        // `wait` closes the input, so a surviving `cat` would exit with 0.
        assert_eq!(child.wait().unwrap().code(), None);
    }
}
