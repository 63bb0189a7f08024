//! A temporary project in which the real binary runs, as it would in a user's terminal.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use dagmar_suites::project_mark::{PROJECT_PREFIX, ProjectMark};
use dagmar_supervisor::procfs;
use rustix::io::retry_on_intr;
use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use serde_json::Value as Json;
use tempfile::TempDir;

use super::python;

/// The timeout of every wait; far longer than any should take.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(150);

/// The second step writes a line to `ran` when it starts, and then waits for a file `go`.
pub const TWO_STEPS: &str = "
steps:
  one: {command: 'echo value=first >> $DAGMAR_OUTPUT; echo said by one'}
  two: {needs: [one], command: 'echo two >> ran; until [ -e go ]; do sleep 0.01; done'}
";

/// The step logs its start and its end, and ends when there is a file `go-RUN`.
pub const HOLDER: &str = r#"
steps:
  load:
    mutex: db
    command: |
      cd "${dir:-.}"
      echo "$DAGMAR_RUN begins" >> told
      until [ -e "go-$DAGMAR_RUN" ]; do sleep 0.01; done
      echo "$DAGMAR_RUN ends" >> told
"#;

/// The directory; dropping it removes all files and ends all processes in it.
pub struct TestProject {
    dir: PathBuf,
    mark: ProjectMark,
    _temp: TempDir,
}

/// The exit code and the output of a process.
#[derive(Debug)]
pub struct CommandOutput {
    /// None if a signal ended the process.
    pub code: Option<i32>,
    pub out: String,
    pub err: String,
}

/// A running `dagmar` process.
pub struct RunningCommand {
    child: Child,
    out: Option<JoinHandle<String>>,
    err: Option<JoinHandle<String>>,
}

impl TestProject {
    pub fn new() -> TestProject {
        python::compile_sdk();
        let temp = TempDir::with_prefix(PROJECT_PREFIX).expect("a temporary directory");
        TestProject {
            dir: temp.path().canonicalize().expect("it exists"),
            mark: ProjectMark::of_directory(temp.path()).expect("it has the prefix"),
            _temp: temp,
        }
    }

    /// Creates a directory with one file, `pipeline.yaml`.
    pub fn with(pipeline: &str) -> TestProject {
        let project = TestProject::new();
        project.write("pipeline.yaml", pipeline);
        project
    }

    /// Creates a directory with two runs of the pipeline, such as [`TWO_STEPS`]. `other` has ended.
    /// The owner of `r` was killed during the second step, and nothing will hold up its `resume`.
    pub fn interrupted(pipeline: &str) -> TestProject {
        let project = TestProject::with(pipeline);
        project.write("go", "");
        assert_eq!(project.dagmar(&["run", "--run-id", "other"]).code, Some(0));

        project.remove("go");
        project.remove("ran");
        let owner = project.start_run("r");
        wait_until("the second step runs", || {
            (project.read("ran") == "two\n").then_some(())
        });
        owner.signal(Signal::KILL);
        owner.wait();
        project.wait_until_idle();
        project.write("go", "");
        project
    }

    /// The path of a file as seen from another test project.
    pub fn sibling_path(&self, name: &str) -> String {
        let project = self
            .dir
            .file_name()
            .expect("it has a name")
            .to_string_lossy();
        format!("../{project}/{name}")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("the directory is writable");
    }

    pub fn remove(&self, name: &str) {
        fs::remove_file(self.path(name)).expect("it exists");
    }

    /// Empty if the file does not exist.
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Empty if the file does not exist.
    pub fn read_bytes(&self, dir: &str, name: &str) -> Vec<u8> {
        fs::read(self.path(dir).join(name)).unwrap_or_default()
    }

    /// The names in a directory, without hidden ones.
    pub fn list(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(dir)).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        let mut names: Vec<_> = names.filter(|name| !name.starts_with('.')).collect();
        names.sort();
        names
    }

    /// Whether a file below a directory contains the text.
    pub fn contains(&self, dir: &str, text: &str) -> bool {
        let entries = walkdir::WalkDir::new(self.path(dir))
            .follow_links(true)
            .into_iter()
            .flatten();
        // A name with `#` is an object that is still being written.
        let complete = entries.filter(|entry| !entry.file_name().to_string_lossy().contains('#'));
        let mut contents = complete.filter_map(|entry| fs::read(entry.path()).ok());
        contents.any(|bytes| {
            bytes
                .windows(text.len())
                .any(|part| part == text.as_bytes())
        })
    }

    /// The runs that have a live directory.
    pub fn live_runs(&self) -> Vec<String> {
        self.list(".dagmar/live")
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_test-dagmar"));
        command
            .args(arguments)
            .current_dir(&self.dir)
            .env_remove("DAGMAR_LOG")
            .env_remove("COLUMNS")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        command
    }

    /// Runs a command to its end.
    pub fn dagmar(&self, arguments: &[&str]) -> CommandOutput {
        self.start(arguments).wait()
    }

    pub fn start(&self, arguments: &[&str]) -> RunningCommand {
        RunningCommand::start(self.command(arguments))
    }

    /// Starts a run with this name, and returns when its process owns it.
    pub fn start_run(&self, run: &str) -> RunningCommand {
        let process = self.start(&["run", "--run-id", run]);
        let log = self.path(&format!(".dagmar/live/{run}/log/log.redb"));
        wait_until("the run starts", || log.exists().then_some(()));
        process
    }

    /// The log of the run with this name, or None if there is none.
    pub fn run_log(&self, run: &str) -> Option<Json> {
        let output = self.dagmar(&["show", run, "-o", "json"]);
        let log: Json = (output.code == Some(0))
            .then(|| serde_json::from_str(&output.out).expect("stdout is JSON"))?;
        // `show` also accepts a prefix, and a generated name can start with any letter.
        (log["run_id"] == run).then_some(log)
    }

    /// Running processes of this directory, without zombies.
    pub fn processes(&self) -> Vec<u32> {
        procfs::all_pids()
            .filter(|pid| self.has_process(*pid))
            .collect()
    }

    fn has_process(&self, pid: u32) -> bool {
        match fs::read_link(format!("/proc/{pid}/cwd")) {
            Ok(cwd) => cwd.starts_with(&self.dir),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                ProjectMark::of_process(pid) == Some(self.mark)
                    && procfs::stat(pid).is_some_and(|process| !process.is_zombie())
            }
            Err(_) => false,
        }
    }

    /// Running processes with this first argument.
    pub fn processes_of(&self, argument: &str) -> Vec<u32> {
        let has_argument = |pid: &u32| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            line.split(|byte| *byte == 0).nth(1) == Some(argument.as_bytes())
        };
        self.processes().into_iter().filter(has_argument).collect()
    }

    pub fn wait_until_idle(&self) {
        wait_until("no process is left", || {
            self.processes().is_empty().then_some(())
        });
    }
}

impl Drop for TestProject {
    fn drop(&mut self) {
        // Daemons remain, and anything after a failed test. Kill them by id until none is left.
        let started_at = Instant::now();
        while started_at.elapsed() < TIMEOUT {
            let remaining = self.processes();
            if remaining.is_empty() {
                break;
            }
            for pid in remaining {
                signal(pid, Signal::KILL);
            }
            sleep(POLL_INTERVAL);
        }
    }
}

impl RunningCommand {
    pub fn start(mut command: Command) -> RunningCommand {
        RunningCommand::from_child(command.spawn().expect("the program starts"))
    }

    pub fn from_child(mut child: Child) -> RunningCommand {
        let out = child.stdout.take();
        let err = child.stderr.take();
        RunningCommand {
            child,
            out: out.map(spawn_reader),
            err: err.map(spawn_reader),
        }
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, kind: Signal) {
        signal(self.child.id(), kind);
    }

    pub fn has_exited(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    pub fn wait(self) -> CommandOutput {
        self.wait_with_timeout(TIMEOUT)
    }

    pub fn wait_with_timeout(mut self, timeout: Duration) -> CommandOutput {
        let exit_status = || self.child.try_wait().expect("it is ours");
        let status = poll_until("the process ends", timeout, exit_status);
        let text = |reader: Option<JoinHandle<String>>| {
            reader.map_or_else(String::new, |reader| reader.join().expect("a reader reads"))
        };
        let out = text(self.out.take());
        let err = text(self.err.take());
        CommandOutput {
            code: status.code(),
            out,
            err,
        }
    }
}

impl Drop for RunningCommand {
    /// The process lives on until its project is dropped, and must not stay as a zombie then.
    fn drop(&mut self) {
        if !self.has_exited() {
            let pid = Pid::from_child(&self.child);
            std::thread::spawn(move || retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty())));
        }
    }
}

/// Signals a process by its id. A process that has already exited is ignored.
pub fn signal(pid: u32, kind: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = rustix::process::kill_process(pid, kind);
    }
}

/// Calls `poll` until it returns a value.
#[track_caller]
pub fn wait_until<T>(condition: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_until(condition, TIMEOUT, poll)
}

#[track_caller]
pub fn poll_until<T>(condition: &str, timeout: Duration, mut poll: impl FnMut() -> Option<T>) -> T {
    let started_at = Instant::now();
    loop {
        let polled_at = Instant::now();
        if let Some(value) = poll() {
            return value;
        }
        assert!(
            started_at.elapsed() < timeout,
            "timed out waiting until {condition}"
        );
        // A poll that starts a process or calls a server must leave the CPU to what it waits for.
        sleep((polled_at.elapsed() * 4).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX));
    }
}

pub fn example(name: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.join("examples").join(name).display().to_string()
}

fn spawn_reader(mut pipe: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        pipe.read_to_end(&mut bytes).expect("a pipe can be read");
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Runs a command that starts a shell, with `text` as its input.
pub fn run_with_input(mut command: Command, text: &str) -> CommandOutput {
    let mut child = command
        .env("SHELL", "/bin/sh")
        .stdin(Stdio::piped())
        .spawn()
        .expect("it starts");
    let mut input = child.stdin.take().expect("it is piped");
    input.write_all(text.as_bytes()).expect("it reads");
    drop(input);
    RunningCommand::from_child(child).wait()
}
