//! An interactive shell in the environment of a step of an earlier run.
//!
//! The step runs alone, with a command that saves its environment and waits. The shell starts with
//! that environment on the user's terminal, and the step ends when the shell exits.
//!
//! The two communicate through files in [`SHELL_DIR`]. The step, which runs the worker's
//! `DUMP_ENVIRONMENT_SCRIPT`, writes its real command line to `words`, its working directory to
//! `directory`, and finally its variables to `environment`. It then waits for a file named `end`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use dagmar_api::{Notices, RunService, StartedRun, new_request_id};
use dagmar_diff::recorded_run::images;
use dagmar_run_log::Submission;
use dagmar_run_log::watch::WatchDetail;
use dagmar_runs::{RunLaunch, check_no_secret_files, code_snapshots, remove_destinations};
use dagmar_storage::code_snapshot;
use dagmar_storage::tree::BlobSink as _;
use dagmar_submission::run_names;
use dagmar_submission::single_step::{SingleStep, StepInputs};
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::graph;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::limits::SNAPSHOT_HASHED_BYTES_MAX;
use dagmar_types::step_path::format_step_path;

use crate::foreground::{self, FirstCommand};
use crate::hash_only_files::HashOnlyFiles;
use crate::live_directory::LiveRun;
use crate::stamp::Stamp;
use crate::{StandaloneBackend, archiving, download};

/// The subdirectory of a live run through which the step and the shell communicate.
const SHELL_DIR: &str = "shell";
/// The program that runs the command of the step.
const STEP_COMMAND: &str = "step";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A run of one step that only provides its environment.
pub struct StepShell {
    /// Still has the id of the earlier run.
    submission: Submission,
}

impl StepShell {
    /// With `is_in_place` the shell starts in the working tree, and gets no artifacts.
    pub fn prepare(
        runs: &dyn RunService,
        run: &RunId,
        path: &str,
        attempt: Option<u32>,
        is_in_place: bool,
    ) -> Result<Self, Error> {
        let pinned = images::pinned_graph(runs.run_log(run)?, Some(path))?;
        let run_log = runs.run_log(run)?;
        let record = run_log.record.clone();
        let mut inputs = StepInputs::recorded(run_log, path, attempt)?;
        let values = std::mem::take(&mut inputs.values);
        let snapshot = inputs.snapshot;
        let mut step =
            SingleStep::extract(&pinned, Some(&format_step_path(path)), values, inputs, runs)?;
        step.make_interactive();
        let task = step.task();
        // The step's real command may never run, so it must not be expected to produce anything.
        task.catalog.put.clear();
        task.returns.clear();
        if is_in_place {
            task.catalog.get.clear();
        }

        let graph = graph::encode(&step.graph).into();
        let mut recorded = Submission::from_record(record, graph, new_request_id()?);
        recorded.context.given_artifacts = step.given_artifacts();
        let mut submission = Submission {
            parameters: step.parameters,
            ..recorded
        };
        let context = &mut submission.context;
        if snapshot.is_none() && !is_in_place {
            return Err(unrecorded_code_error(run, path, context));
        }

        remove_destinations(context);
        context.clear_code();
        context.code_snapshot = if is_in_place { None } else { snapshot };
        context.preceding_steps = step.preceding_steps.or(context.preceding_steps.take());
        Ok(StepShell { submission })
    }

    /// Fails if somebody else's step would get secrets from the user's files.
    pub fn check_secret_files(&self, source: &dyn RunService) -> Result<(), Error> {
        if self.is_own(source) {
            return Ok(());
        }
        check_no_secret_files(&self.submission, "--allow-secret-files    allows that")
    }

    /// Whether the user has submitted the earlier run in this directory.
    fn is_own(&self, source: &dyn RunService) -> bool {
        source
            .local_worker()
            .is_some_and(|worker| worker.is_own(&self.submission.run))
    }

    /// Starts the run and the shell in `backend`, with the step's inputs from `source`.
    pub fn start(
        mut self,
        source: &dyn RunService,
        backend: &StandaloneBackend,
    ) -> Result<StartedRun, Error> {
        backend.project.prepare()?;
        if !source.shares_working_tree() {
            download::step_inputs(source, backend, &self.submission)?;
        }
        archiving::clean_up(&backend.project)?;
        if let Some(snapshot) = self.submission.context.code_snapshot {
            self.prepare_snapshot(backend, snapshot)?;
        }

        let is_generated_name = true;
        let live = foreground::claim(&backend.project, &run_names::generate(), is_generated_name)?;
        // The new run repeats a recorded command, so it is the user's own only if that record is.
        if self.is_own(source) {
            Stamp::Own.put_on(live.dir())?;
        }

        backend.notices.info(format!(
            "type `{STEP_COMMAND}` to run the step's command, or `exit` to leave"
        ));
        let shell_dir = spawn_shell(&live, backend.notices.clone())?;
        live.record_terminal(Some(&shell_dir))?;
        let submission = Submission {
            run: live.run().clone(),
            ..self.submission
        };
        let command = FirstCommand::Launch(Box::new(RunLaunch {
            submission,
            import: None,
        }));
        foreground::start(backend, live, command, WatchDetail::Steps)
    }

    /// A snapshot may have only the hashes of large files. This stores those that are unchanged in
    /// the working tree, so that the step's copy of the project has them.
    fn prepare_snapshot(&mut self, backend: &StandaloneBackend, root: Digest) -> Result<(), Error> {
        let StandaloneBackend {
            project, notices, ..
        } = backend;
        let Submission { run, context, .. } = &mut self.submission;
        code_snapshots::use_recorded(backend, run, context)?;
        notices.info(format!(
            "using a temporary copy of the code snapshot of {run}"
        ));

        let store = backend.catalog()?;
        let mut files = HashOnlyFiles::new(project.root(), store, &[]);
        let mut writer = store.writer()?;
        files.add_snapshot(&code_snapshot::load(store, root)?);
        let is_secret = |_: &Path| false;
        let omissions = files.collect(
            SNAPSHOT_HASHED_BYTES_MAX,
            |hash| store.contains(hash),
            is_secret,
            |file, opened| writer.put_hashed(file.hash, file.size, opened, &file.path),
        )?;
        writer.commit()?;
        let lines = omissions.lines();
        if !lines.is_empty() {
            let lines = lines.join("\n  ");
            notices.warn(format!(
                "the copy lacks large files that {run} recorded by hash\n  {lines}"
            ));
        }
        Ok(())
    }
}

fn unrecorded_code_error(run: &RunId, path: &str, context: &RunContext) -> Error {
    let step = shell_quote(&format!("{run}/{}", format_step_path(path)));
    let error = Error::new(
        Code::FilesMissing,
        format!("the code of {step} was not recorded"),
    );
    let gaps = context
        .snapshot_gaps
        .iter()
        .map(|gap| format!("not recorded: {gap}"));
    gaps.fold(error, Error::with_detail).with_help(format!(
        "dagmar shell --in-place {step}    starts the shell in this directory"
    ))
}

/// Creates and returns the directory to which the step writes its environment. A thread waits for
/// that, runs the shell, and then lets the step end.
fn spawn_shell(live: &LiveRun, notices: Notices) -> Result<PathBuf, Error> {
    let dir = live.dir().join(SHELL_DIR);
    let to_error = |error| Error::storage("create", &dir, &error);
    fs::create_dir(&dir).map_err(to_error)?;
    let shared = dir.clone();
    let session = move || {
        // The directory is removed with the run, if that ends before the step starts.
        while shared.exists() && !shared.join("environment").exists() {
            std::thread::sleep(POLL_INTERVAL);
        }
        if let Err(error) = run_shell(&shared) {
            notices.warn(format!("cannot start a shell for this step: {error}"));
        }
        // If the directory is gone, nobody waits for this.
        let _ = fs::write(shared.join("end"), "");
    };

    std::thread::Builder::new()
        .name("shell".to_owned())
        .spawn(session)
        .map_err(to_error)?;
    Ok(dir)
}

/// Runs the user's shell with the environment that the step has written to `shell_dir`.
fn run_shell(shell_dir: &Path) -> io::Result<()> {
    let read = |name: &str| fs::read(shell_dir.join(name));
    let host_argv = parse_words(&read("words")?);
    let environment = read("environment")?;
    let variables = parse_variables(&environment);
    let user_shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());

    // For a step in a container, the shell runs in the container too.
    let (shell_argv, step_argv) =
        dagmar_environment::container::shell_command(&host_argv, shell_dir)
            .unwrap_or((vec![user_shell], host_argv));
    write_step_script(shell_dir, &step_argv)?;
    let search_path = search_path(shell_dir, &variables);

    let pwd_output = read("directory")?;
    let working_dir = OsStr::from_bytes(pwd_output.strip_suffix(b"\n").unwrap_or(&pwd_output));
    Command::new(&shell_argv[0])
        .args(&shell_argv[1..])
        .env_clear()
        .envs(variables)
        .env("PATH", search_path)
        .current_dir(working_dir)
        .status()
        .map(drop)
}

/// Parses words that each end with NUL. A word can be empty.
fn parse_words(words: &[u8]) -> Vec<String> {
    String::from_utf8_lossy(words)
        .split_terminator('\0')
        .map(str::to_owned)
        .collect()
}

/// Parses the output of `env -0` into names and values.
fn parse_variables(environment: &[u8]) -> Vec<(&OsStr, &OsStr)> {
    environment
        .split(|byte| *byte == 0)
        .filter_map(|entry| {
            let equals = entry.iter().position(|byte| *byte == b'=')?;
            Some((
                OsStr::from_bytes(&entry[..equals]),
                OsStr::from_bytes(&entry[equals + 1..]),
            ))
        })
        .collect()
}

fn write_step_script(shell_dir: &Path, argv: &[String]) -> io::Result<()> {
    let quoted: Vec<_> = argv.iter().map(|word| shell_quote(word)).collect();
    let script = shell_dir.join(STEP_COMMAND);
    fs::write(&script, format!("#!/bin/sh\nexec {}\n", quoted.join(" ")))?;
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755))
}

/// The step's `PATH` with `shell_dir` in front, so that typing `step` finds the script.
fn search_path(shell_dir: &Path, variables: &[(&OsStr, &OsStr)]) -> OsString {
    let inherited = variables
        .iter()
        .find(|(name, _)| *name == "PATH")
        .map(|(_, value)| *value);
    let mut path = shell_dir.as_os_str().to_owned();
    path.push(":");
    path.push(inherited.unwrap_or(OsStr::new("/usr/local/bin:/usr/bin:/bin")));
    path
}
