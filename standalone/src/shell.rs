//! An interactive shell in the environment of a step of an earlier run.
//!
//! The step runs alone, with a command that saves its environment and waits. The shell starts with
//! that environment on the user's terminal, and the step ends when the shell exits.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use dagmar_api::{Notices, RunService, StartedRun, new_request_id};
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::graph;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::limits::SNAPSHOT_HASHED_BYTES_MAX;
use dagmar_common::record::Submission;
use dagmar_common::record::watch::WatchDetail;
use dagmar_common::step_path::format_step_path;
use dagmar_runs::{RunLaunch, code_snapshots, images, remove_destinations};
use dagmar_storage::code_snapshot;
use dagmar_storage::tree::BlobSink as _;
use dagmar_submission::run_names;
use dagmar_submission::single_step::{SingleStep, StepInputs};
use dagmar_worker::container;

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
        let recorded = Submission::from_record(record, graph, new_request_id()?);
        let mut submission = Submission {
            parameters: step.parameters,
            ..recorded
        };
        let context = &mut submission.context;
        if snapshot.is_none() && !is_in_place {
            let step = shell_quote(&format!("{run}/{}", format_step_path(path)));
            let error = Error::new(
                Code::FilesMissing,
                format!("the code of {step} was not recorded"),
            );
            let gaps = context
                .snapshot_gaps
                .iter()
                .map(|gap| format!("not recorded: {gap}"));
            return Err(gaps.fold(error, Error::with_detail).with_help(format!(
                "dagmar shell --in-place {step}    starts the shell in this directory"
            )));
        }

        remove_destinations(context);
        context.clear_code();
        context.code_snapshot = if is_in_place { None } else { snapshot };
        context.preceding_steps = step.preceding_steps.or(context.preceding_steps.take());
        Ok(StepShell { submission })
    }

    /// Starts the run and the shell in `directory`, with the step's inputs from `source`.
    pub fn start(
        mut self,
        source: &dyn RunService,
        directory: &StandaloneBackend,
    ) -> Result<StartedRun, Error> {
        directory.project.prepare()?;
        if !source.shares_working_tree() {
            download::step_inputs(source, directory, &self.submission)?;
        }
        archiving::clean_up(&directory.project)?;
        if let Some(snapshot) = self.submission.context.code_snapshot {
            self.prepare_snapshot(directory, snapshot)?;
        }

        let live = foreground::claim(&directory.project, &run_names::generate(), true)?;
        if source
            .local_worker()
            .is_some_and(|worker| worker.is_own(&self.submission.run))
        {
            Stamp::Own.put_on(live.dir())?;
        }

        directory.notices.info(format!(
            "type `{STEP_COMMAND}` to run the step's command, or `exit` to leave"
        ));
        live.record_terminal(Some(&spawn_shell(&live, directory.notices.clone())?))?;
        let submission = Submission {
            run: live.run().clone(),
            ..self.submission
        };
        let command = FirstCommand::Launch(Box::new(RunLaunch {
            submission,
            import: None,
        }));
        foreground::start(directory, live, command, WatchDetail::Steps)
    }

    /// Stores the large files of the snapshot that are unchanged, so that the copy has them.
    fn prepare_snapshot(
        &mut self,
        directory: &StandaloneBackend,
        root: Digest,
    ) -> Result<(), Error> {
        let StandaloneBackend {
            project, notices, ..
        } = directory;
        let Submission { run, context, .. } = &mut self.submission;
        code_snapshots::use_recorded(directory, run, context)?;
        notices.info(format!(
            "using a temporary copy of the code snapshot of {run}"
        ));
        let store = directory.catalog()?;
        let mut files = HashOnlyFiles::new(project.root(), store, &[]);
        let mut writer = store.writer()?;
        files.add_snapshot(&code_snapshot::load(store, root)?);
        let omissions = files.collect(
            SNAPSHOT_HASHED_BYTES_MAX,
            |hash| store.contains(hash),
            |_| false,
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

/// Creates the directory to which the step writes its environment, then starts the shell.
fn spawn_shell(live: &LiveRun, notices: Notices) -> Result<PathBuf, Error> {
    let dir = live.dir().join(SHELL_DIR);
    let to_error = |error| Error::storage("create", &dir, &error);
    fs::create_dir(&dir).map_err(to_error)?;
    let shared = dir.clone();
    let wait = move || {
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
        .spawn(wait)
        .map_err(to_error)?;
    Ok(dir)
}

fn run_shell(dir: &Path) -> io::Result<()> {
    let read = |name: &str| fs::read(dir.join(name));
    let words = read("words")?;
    let environment = read("environment")?;
    let argv: Vec<_> = words
        .split(|byte| *byte == 0)
        .filter(|word| !word.is_empty())
        .map(|word| String::from_utf8_lossy(word).into_owned())
        .collect();
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());

    // For a step in a container, the shell runs in the container too.
    let (shell, argv) = container::shell_command(&argv, dir).unwrap_or((vec![shell], argv));
    let quoted: Vec<_> = argv.iter().map(|word| shell_quote(word)).collect();
    let step = dir.join(STEP_COMMAND);
    fs::write(&step, format!("#!/bin/sh\nexec {}\n", quoted.join(" ")))?;
    fs::set_permissions(&step, fs::Permissions::from_mode(0o755))?;

    let entries = environment.split(|byte| *byte == 0).filter_map(|entry| {
        let equals = entry.iter().position(|byte| *byte == b'=')?;
        Some((
            OsStr::from_bytes(&entry[..equals]),
            OsStr::from_bytes(&entry[equals + 1..]),
        ))
    });
    // Put the directory first in `PATH`, so that typing `step` finds the script.
    let mut path = dir.as_os_str().to_owned();
    let inherited = entries
        .clone()
        .find(|(name, _)| *name == "PATH")
        .map(|(_, value)| value);
    path.push(":");
    path.push(inherited.unwrap_or(OsStr::new("/usr/local/bin:/usr/bin:/bin")));
    let directory = read("directory")?;
    let directory = OsStr::from_bytes(directory.strip_suffix(b"\n").unwrap_or(&directory));
    let mut command = Command::new(&shell[0]);
    command
        .args(&shell[1..])
        .env_clear()
        .envs(entries)
        .env("PATH", path);
    command.current_dir(directory).status().map(|_| ())
}
