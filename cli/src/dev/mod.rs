//! A local development cluster: its processes, and the file `cluster.json` that lists them.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error};
use dagmar_coordinator::auth::authority::{self, Authority};
use dagmar_coordinator::auth::local_token;
use dagmar_storage::files;
use dagmar_storage::ignore_if_empty;
use dagmar_worker::daemon::end_tasks;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

const FILE: &str = "cluster.json";
/// The files to which a coordinator writes its address and its token.
const ADDRESS: &str = "address";
const TOKEN: &str = "token";
/// The directory that several coordinators share.
const STORE: &str = "store";
/// Timeout for a process to start or stop.
const PATIENCE: Duration = Duration::from_secs(20);
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);

/// The contents of `cluster.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub coordinators: Vec<Member>,
    pub workers: Vec<Member>,
    /// The file with the token that every call carries.
    pub token_file: PathBuf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub name: String,
    pub pid: u32,
    /// The address of a coordinator.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// Whether this coordinator is the leader; a single coordinator always is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leads: bool,
}

/// The directory of a cluster.
#[derive(Clone, Debug)]
pub struct DevClusterDir(PathBuf);

impl DevClusterDir {
    pub fn at(directory: &Path) -> Result<DevClusterDir, Error> {
        fs::create_dir_all(directory).map_err(|e| Error::storage("make", directory, &e))?;
        ignore_if_empty(directory).map_err(|e| Error::storage("write into", directory, &e))?;
        let full = directory.canonicalize();
        Ok(DevClusterDir(full.map_err(|error| Error::storage("find", directory, &error))?))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Locks the cluster against concurrent starts and stops until the file is dropped.
    pub fn hold(&self) -> Result<File, Error> {
        let held = File::open(&self.0).and_then(|directory| directory.lock().map(|()| directory));
        held.map_err(|error| Error::storage("lock", &self.0, &error))
    }

    /// Reads `cluster.json`; None if no cluster was started here.
    pub fn read(&self) -> Result<Option<Cluster>, Error> {
        let path = self.0.join(FILE);
        let Some(bytes) = files::read_if_exists(&path)? else { return Ok(None) };
        serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            Error::new(Code::Damaged, "the file of this cluster cannot be read")
                .at(path.display().to_string())
                .with_detail(error.to_string())
        })
    }

    pub fn write(&self, cluster: &Cluster) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(cluster).unwrap_or_default() + "\n";
        files::replace(&self.0.join(FILE), text.as_bytes())
    }

    pub fn token_file(&self, coordinator: &str) -> PathBuf {
        self.0.join(coordinator).join(TOKEN)
    }

    /// Sets up what all coordinators share: the certificate authority, the token and a store.
    pub fn prepare(&self, coordinators: &[String]) -> Result<(), Error> {
        let make = |path: &Path| {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.map_err(|error| Error::storage("make", path, &error))
        };
        make(&self.0.join(STORE))?;
        let Some((first, others)) = coordinators.split_first() else { return Ok(()) };
        let first = self.0.join(first);
        make(&first)?;
        Authority::open(&first)?;
        local_token::token(&first)?;
        for other in others {
            let other = self.0.join(other);
            make(&other)?;
            for name in authority::FILES.into_iter().chain([TOKEN]) {
                let (from, to) = (first.join(name), other.join(name));
                let copied = fs::copy(&from, &to);
                copied.map_err(|error| Error::storage("copy", &from, &error))?;
            }
        }
        Ok(())
    }

    /// Starts a coordinator and waits until it listens. An empty address lets the system choose.
    /// With several coordinators, `members` has all their addresses.
    pub fn start_coordinator(
        &self,
        name: &str,
        address: &str,
        members: &str,
    ) -> Result<(Member, Child), Error> {
        let noted = self.0.join(name).join(ADDRESS);
        // Remove the stale address of an earlier process.
        let _ = fs::remove_file(&noted);
        let listen = if address.is_empty() { "127.0.0.1:0" } else { address };
        let store = format!("file://{}", self.0.join(STORE).display());
        let alone = ["coordinator", "--listen", listen, "--allow-any-url"];
        let several = ["--members", members, "--store", &store];
        let several = if members.contains(',') { &several[..] } else { &[] };
        let mut child = self.start(name, &[&alone, several].concat())?;
        let began = Instant::now();
        loop {
            let text = fs::read_to_string(&noted).unwrap_or_default();
            let address = text.trim().to_owned();
            if !address.is_empty() && std::net::TcpStream::connect(&address).is_ok() {
                let (name, pid) = (name.to_owned(), child.id());
                return Ok((Member { name, pid, address, leads: true }, child));
            }
            if began.elapsed() > PATIENCE || matches!(child.try_wait(), Ok(Some(_))) {
                return Err(self.did_not_start(name));
            }
            std::thread::sleep(BETWEEN_LOOKS);
        }
    }

    pub fn start_worker(&self, name: &str, address: &str) -> Result<(Member, Child), Error> {
        // Steps in a development cluster may write wherever its user may.
        let user = rustix::process::geteuid().as_raw().to_string();
        let worker = ["worker", "--name", name, "--join", address, "--task-user", &user];
        let child = self.start(name, &worker)?;
        Ok((Member { name: name.to_owned(), pid: child.id(), ..Member::default() }, child))
    }

    /// Starts a daemon in a process group of its own, so that a Ctrl-C here does not reach it.
    fn start(&self, name: &str, arguments: &[&str]) -> Result<Child, Error> {
        let log = self.0.join(format!("{name}.log"));
        let open = || File::options().create(true).append(true).open(&log);
        let (out, err) = open()
            .and_then(|out| Ok((out, open()?)))
            .map_err(|error| Error::storage("write", &log, &error))?;
        let program = std::env::current_exe();
        let started = program.and_then(|program| {
            Command::new(program)
                .args(arguments)
                .arg("--data")
                .arg(self.0.join(name))
                .env("DAGMAR_TOKEN_FILE", self.token_file("coordinator-1"))
                .stdin(Stdio::null())
                .stdout(out)
                .stderr(err)
                .process_group(0)
                .spawn()
        });
        started.map_err(|error| Error::new(Code::Internal, format!("cannot start {name}: {error}")))
    }

    /// Whether a member's process is alive, judged by this cluster's directory in its command line.
    pub fn runs(&self, member: &Member) -> bool {
        let line = fs::read(format!("/proc/{}/cmdline", member.pid)).unwrap_or_default();
        let data = self.0.join(&member.name);
        line.split(|byte| *byte == 0).any(|word| word == data.as_os_str().as_encoded_bytes())
    }

    /// Sends a signal; a process that has already exited is ignored.
    pub fn signal(&self, member: &Member, signal: Signal) {
        if self.runs(member)
            && let Some(pid) = i32::try_from(member.pid).ok().and_then(Pid::from_raw)
        {
            // The process may have ended a moment ago.
            let _ = kill_process(pid, signal);
        }
    }

    /// Waits for a member's process to exit, with a timeout.
    pub fn wait_for_end(&self, member: &Member) {
        let began = Instant::now();
        while self.runs(member) && began.elapsed() < PATIENCE {
            std::thread::sleep(BETWEEN_LOOKS);
        }
    }

    /// Stops all processes, including the tasks of killed workers.
    pub fn stop(&self, cluster: &Cluster) -> Result<(), Error> {
        // A worker's tasks would keep running after SIGTERM.
        for (members, signal) in
            [(&cluster.workers, Signal::INT), (&cluster.coordinators, Signal::TERM)]
        {
            members.iter().for_each(|member| self.signal(member, signal));
            let began = Instant::now();
            while let Some(member) = members.iter().find(|member| self.runs(member)) {
                if began.elapsed() > PATIENCE {
                    let message = format!("{} does not stop", member.name);
                    return Err(Error::new(Code::Busy, message)
                        .with_help(format!("dagmar dev kill {}", member.name)));
                }
                std::thread::sleep(BETWEEN_LOOKS);
            }
        }
        let data = cluster.workers.iter().map(|member| self.0.join(&member.name));
        data.filter(|data| data.exists()).try_for_each(|data| end_tasks(&data))
    }

    fn did_not_start(&self, name: &str) -> Error {
        let log = self.0.join(format!("{name}.log"));
        let text = fs::read_to_string(&log).unwrap_or_default();
        let last = text.lines().last().unwrap_or("it said nothing").to_owned();
        Error::new(Code::Unreachable, format!("{name} did not start"))
            .at(log.display().to_string())
            .with_detail(last)
    }
}

impl Cluster {
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.coordinators.iter().chain(&self.workers)
    }

    /// The comma-separated addresses for clients.
    pub fn addresses(&self) -> String {
        let addresses = self.coordinators.iter().map(|coordinator| &*coordinator.address);
        addresses.collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn the_file_names_every_process() {
        let scratch = TempDir::new().unwrap();
        let home = DevClusterDir::at(scratch.path()).unwrap();
        assert_eq!(home.read(), Ok(None));
        let coordinator = Member {
            name: "coordinator-1".to_owned(),
            pid: 7,
            address: "127.0.0.1:9".to_owned(),
            leads: true,
        };
        let worker = Member { name: "worker-1".to_owned(), pid: 8, ..Member::default() };
        let cluster = Cluster {
            coordinators: vec![coordinator],
            workers: vec![worker],
            token_file: "t".into(),
        };
        home.write(&cluster).unwrap();
        assert_eq!(home.read(), Ok(Some(cluster.clone())));
        let text = fs::read_to_string(home.path().join(FILE)).unwrap();
        assert!(text.contains("\"leads\": true") && !text.contains("\"leads\": false"), "{text}");
        // These ids belong to other processes, if to any.
        assert!(!cluster.members().any(|member| home.runs(member)));
    }
}
