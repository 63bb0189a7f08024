//! Checkpoints: directories that a step keeps for its next attempt, as in `keep: [ckpt/]`.
//!
//! They are stored while the step runs, so that they survive the loss of the worker. A state file
//! next to each workspace describes them, also for the next daemon.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use dagmar_common::artifact::Artifact;
use dagmar_common::data::TreeRef;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::Task;
use dagmar_common::ids::{Digest, Fence, RunId};
use dagmar_common::lease::{Outcome, StartTrial};
use dagmar_common::step_path::format_step_path;
use dagmar_storage::BlobStore;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::{self, Existing, Tree, Unpacker};
use serde::{Deserialize, Serialize};
use tracing::warn;

use super::catalog_get::parse_pattern;
use super::catalog_put::{OutputWriter, PutSource};
use super::matches::{Match, Matches};
use super::spawn_stage_thread;
use super::workspaces::{Workspaces, is_staging_failure};
use crate::task::location::task_directory;
use crate::{run_as, untrusted_files};

const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
const STATE_FILE_NAME: &str = "note";
/// The name prefix of the directories that hold checkpoint state.
pub const CHECKPOINT_PREFIX: &str = "keeps-";

/// The checkpoint state of one trial.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct CheckpointState {
    /// The hash of the step and its inputs, so that changing either invalidates the checkpoint.
    key: String,

    run: String,
    patterns: Vec<String>,
    directory: PathBuf,
    /// The state of the directories that was stored last.
    stored: String,
}

impl Workspaces {
    /// Restores the previous attempt's checkpoint into a new workspace.
    pub fn restore_checkpoint(&self, start: &StartTrial, workspace: &Path) -> Result<(), Error> {
        if start.task.keep.is_empty() {
            return Ok(());
        }
        let key = checkpoint_key(start);
        let directory = task_directory(&start.task, workspace);
        match self
            .adopt_sent_checkpoint(start, key)
            .and_then(|()| self.unpack_checkpoint(key, &directory))
        {
            Err(error) if is_staging_failure(&error) => return Err(error),
            Err(error) => warn!(
                "cannot restore the checkpoint of {}; starting without it: {error}",
                format_step_path(&start.name.path)
            ),
            Ok(()) => {}
        }

        // Such a trial does not run here, and its checkpoint is about to be moved.
        if self.resident_with_directory(start.fence).is_some() {
            return Ok(());
        }
        self.begin_checkpoints(start, workspace)
    }

    /// From now on, stores the checkpoints that a trial writes in `workspace`.
    pub(super) fn begin_checkpoints(
        &self,
        start: &StartTrial,
        workspace: &Path,
    ) -> Result<(), Error> {
        if start.task.keep.is_empty() {
            return Ok(());
        }
        let directory = task_directory(&start.task, workspace);
        let key = checkpoint_key(start).to_string();
        let patterns = start.task.keep.clone();
        let run = start.name.run_id.to_string();
        self.write_state(
            start.fence,
            &CheckpointState {
                key,
                run,
                patterns,
                directory,
                stored: String::new(),
            },
        )
    }

    /// Passes the checkpoint that came with a sent run to its first attempt on the cluster.
    fn adopt_sent_checkpoint(&self, start: &StartTrial, key: Digest) -> Result<(), Error> {
        let (Some(remote), Some(code)) = (&self.remote, start.code_snapshot) else {
            return Ok(());
        };
        let sent = sent_checkpoint_key(&start.name.run_id, &start.name.path, code);
        let Some(list) = remote.checkpoint(sent)? else {
            return Ok(());
        };
        let trial = (start.name.run_id.as_str(), start.fence);
        remote.set_checkpoint(key, trial, Some(list))?;
        remote.set_checkpoint(sent, trial, None)
    }

    fn unpack_checkpoint(&self, key: Digest, directory: &Path) -> Result<(), Error> {
        let root = match &self.remote {
            Some(remote) => remote.checkpoint(key)?,
            None => untrusted_files::read_own(&self.local_pointer(key))
                .ok()
                .and_then(|hex| Digest::from_hex(&hex)),
        };
        let Some(root) = root else { return Ok(()) };
        Unpacker::new(self, Existing::ReplaceAll).unpack(&Tree::load_root(self, root)?, directory)
    }

    /// Stores a trial's checkpoint if it has changed. After a success, clears it instead.
    pub fn store_checkpoint(&self, fence: Fence, has_succeeded: bool) -> Result<(), Error> {
        let state_file = self.checkpoint_dir(fence).join(STATE_FILE_NAME);
        let Ok(text) = untrusted_files::read_own(&state_file) else {
            return Ok(());
        };
        let checkpoint: CheckpointState = serde_json::from_str(&text)
            .map_err(|error| Error::new(Code::Damaged, error.to_string()))?;
        let Some(key) = Digest::from_hex(&checkpoint.key) else {
            return Ok(());
        };
        if has_succeeded {
            return self.set_pointer(key, (&checkpoint.run, fence), None);
        }

        let state = fingerprint(&checkpoint.patterns, &checkpoint.directory)?;
        if state.is_empty() || state == checkpoint.stored {
            return Ok(());
        }
        let mut writer = OutputWriter::new(self.store()?);
        let list = store_tree(&mut writer, &checkpoint.patterns, &checkpoint.directory)?.root;

        // In the directory of a resident process, these may be the files of the next trial.
        if !checkpoint.directory.starts_with(self.workspace_of(fence))
            && self.attempts.get(fence).is_none()
        {
            return Ok(());
        }

        let blobs = writer.commit()?;
        if let Some(remote) = &self.remote {
            remote.send(self.store()?, &blobs)?;
        }
        self.set_pointer(key, (&checkpoint.run, fence), Some(list))?;
        self.write_state(
            fence,
            &CheckpointState {
                stored: state,
                ..checkpoint
            },
        )
    }

    /// Registers the files of a failed trial with the coordinator under its run, because a run log
    /// names only those of the last attempt.
    pub fn register_failed_files(&self, run: &RunId, outcome: &Outcome) -> Result<(), Error> {
        let artifacts = outcome
            .outputs
            .iter()
            .filter_map(|output| Artifact::from_output(&output.key, &output.value));
        let artifacts: Vec<_> = artifacts.filter(Artifact::is_stored).collect();
        let Some(remote) = &self.remote else {
            return Ok(());
        };

        let trace = outcome
            .outputs
            .iter()
            .find_map(|output| Trace::named_by(&output.key, &output.value));
        let trace = trace.map(|blob| Trace::load(self, blob)).transpose()?;
        let mut trees = Vec::from_iter(trace.and_then(|trace| trace.written_files));
        if !artifacts.is_empty() {
            let mut writer = OutputWriter::new(self.store()?);
            let all =
                tree::overlay(self, &artifacts, Path::new(""))?.store_listing(writer.blobs()?)?;
            let _pinned = writer.commit()?;
            let listing = Vec::from_iter(all.blobs.difference(&all.tree.content_blobs()).copied());
            remote.send(self.store()?, &listing)?;
            trees.extend(artifacts.iter().filter_map(|artifact| match artifact {
                Artifact::Tree(artifact) => Some(artifact.tree.root),
                Artifact::File(_) => None,
            }));
            trees.push(all.reference.root);
        }

        if trees.is_empty() {
            return Ok(());
        }
        let key = Digest::of(format!("{run} {}", outcome.fence).as_bytes());
        let trial = (run.as_str(), outcome.fence);

        // The coordinator remembers each tree of a run, also one that no attempt needs any more.
        for root in trees {
            remote.set_checkpoint(key, trial, Some(root))?;
        }
        remote.set_checkpoint(key, trial, None)
    }

    fn set_pointer(
        &self,
        key: Digest,
        trial: (&str, Fence),
        list: Option<Digest>,
    ) -> Result<(), Error> {
        if let Some(remote) = &self.remote {
            return remote.set_checkpoint(key, trial, list);
        }
        let path = self.local_pointer(key);
        let written = match list {
            None => fs::remove_file(&path).or(Ok(())),
            Some(list) => fs::create_dir_all(path.parent().unwrap_or(&path)).and_then(|()| {
                AtomicFile::write(&path, list.to_string().as_bytes(), Durability::None).map(drop)
            }),
        };
        written.map_err(|error| Error::storage("write", &path, &error))
    }

    /// The path of a local checkpoint pointer, which is removed with its run.
    fn local_pointer(&self, key: Digest) -> PathBuf {
        self.directory.with_file_name("kept").join(key.to_string())
    }

    pub fn checkpoint_dir(&self, fence: Fence) -> PathBuf {
        self.directory.join(format!("{CHECKPOINT_PREFIX}{fence}"))
    }

    fn write_state(&self, fence: Fence, checkpoint: &CheckpointState) -> Result<(), Error> {
        let dir = self.checkpoint_dir(fence);
        let text = serde_json::to_vec(checkpoint).map_err(std::io::Error::from);
        let written = text.and_then(|text| {
            fs::create_dir_all(&dir)?;
            AtomicFile::write(&dir.join(STATE_FILE_NAME), &text, Durability::None).map(drop)
        });
        written.map_err(|error| Error::storage("write", &dir, &error))
    }

    /// Stores the checkpoints of all running trials.
    fn checkpoint_all(&self) {
        let names = self.list().into_iter().filter_map(|path| {
            path.file_name()?
                .to_str()?
                .strip_prefix(CHECKPOINT_PREFIX)?
                .parse()
                .ok()
                .map(Fence)
        });
        for fence in names {
            if let Err(error) = self.store_checkpoint(fence, false) {
                warn!("cannot save the checkpoint of lease {fence}: {error}; retrying");
            }
        }
    }
}

/// Starts the thread that stores checkpoints periodically. It exits when the workspaces are
/// dropped.
pub fn start_checkpoint_thread(
    workspaces: &Arc<Workspaces>,
    has_started: &AtomicBool,
) -> std::io::Result<()> {
    if has_started.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let workspaces: Weak<Workspaces> = Arc::downgrade(workspaces);
    let work = move || {
        loop {
            std::thread::sleep(CHECKPOINT_INTERVAL);
            let Some(workspaces) = workspaces.upgrade() else {
                return;
            };
            workspaces.checkpoint_all();
        }
    };
    spawn_stage_thread("progress", work).map(|_| ())
}

/// Stores the checkpoint of a task that ran in its project directory. Returns the root of its tree,
/// or None if there are no files.
pub fn store_local_checkpoint(
    store: &BlobStore,
    task: &Task,
    project: &Path,
) -> Result<Option<Digest>, Error> {
    let directory = task_directory(task, project);
    if !directory.is_dir() || fingerprint(&task.keep, &directory)?.is_empty() {
        return Ok(None);
    }
    let mut writer = OutputWriter::new(store);
    let tree = store_tree(&mut writer, &task.keep, &directory)?;
    writer.commit().map(|_| Some(tree.root))
}

/// The matches of all patterns, each path once.
fn matches(patterns: &[String], directory: &Path) -> Result<Vec<Match>, Error> {
    let mut all = Vec::new();
    for text in patterns {
        for found in Matches::new(&parse_pattern(text)?, directory, false)? {
            all.push(found?);
        }
    }
    all.sort_by(|a, b| a.path.cmp(&b.path));
    // One pattern may reach through a link that another one stores as a link.
    all.dedup_by(|later, earlier| later.path.starts_with(&earlier.path));
    Ok(all)
}

fn store_tree(
    writer: &mut OutputWriter<'_>,
    patterns: &[String],
    directory: &Path,
) -> Result<TreeRef, Error> {
    let matches = matches(patterns, directory)?.into_iter().map(Ok);
    Ok(writer
        .put_tree(Path::new(""), matches, &PutSource::live(directory), false)?
        .reference)
}

/// A hash of the names, sizes and times of the matches; empty if there are none.
fn fingerprint(patterns: &[String], directory: &Path) -> Result<String, Error> {
    let mut state = Vec::new();
    for Match { path, found } in matches(patterns, directory)? {
        // The file may have been deleted in the meantime.
        let metadata = run_as::impersonate(|| fs::metadata(directory.join(&path))).ok();
        let stamp =
            metadata.map(|metadata| (metadata.len(), metadata.mtime(), metadata.mtime_nsec()));
        state.extend(format!("{path:?} {found:?} {stamp:?}\n").bytes());
    }
    Ok(if state.is_empty() {
        String::new()
    } else {
        Digest::of(&state).to_string()
    })
}

/// The key of a checkpoint from the directory that a run was sent from. The sender cannot compute
/// the regular key, because a run log lacks some inputs of a step.
pub fn sent_checkpoint_key(run: &RunId, path: &str, project: Digest) -> Digest {
    Digest::of(format!("sent {run}\n{path}\n{project}").as_bytes())
}

/// The checkpoint key: a hash of the run, the step, its values and its artifacts. Project files do
/// not count, so that a step continues after the bug that crashed it was fixed.
fn checkpoint_key(start: &StartTrial) -> Digest {
    let mut text = format!("{}\n{}\n", start.name.run_id, start.name.path);
    text += &format!("{:?}\n{:?}\n", start.task.function, start.task.environment);
    for (name, value) in start.scope.flatten() {
        text += &format!("{name}={}\n", value.raw_json());
    }
    for artifact in start.scope.artifacts() {
        text += &format!("{} {}\n", artifact.path(), artifact.hash());
    }
    Digest::of(text.as_bytes())
}
