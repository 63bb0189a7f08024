//! Keeps the files in the scratch directory of a failed attempt, such as a model that it has saved.
//!
//! The newest files have priority, since a step usually fetches its data first and saves its result
//! last. Nothing here changes how the attempt has ended: a problem becomes a note on dropped files.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_environment::task::secrets::mask_text;
use dagmar_leases::default_min_free_bytes;
use dagmar_storage::credential_files::{is_credential, is_private_state};
use dagmar_storage::disk_space::{Disk, Footprint};
use dagmar_storage::tree::{Found, Walk};
use dagmar_supervisor::masks::Masks;
use dagmar_supervisor::sync::lock;
use dagmar_types::data::{TreeRef, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_first_names;
use dagmar_types::lease::{ExitReason, Outcome, TrialStatus, truncate_reason};
use dagmar_types::limits::{KEPT_SCRATCH_FILES_MAX, OUTCOME_BYTES_MAX};
use dagmar_types::scratch_files::ScratchFiles;

use super::attempts::Attempt;
use super::catalog_put::{Keep, OutputWriter, PutSource};
use super::matches::Match;
use super::workspaces::Workspaces;

/// How many dropped files are named; the rest are counted.
const NAMED_MAX: usize = 3;
const OVER_LIMIT: &str = "over the limit of the run";

/// A file or a link in a scratch directory. The newest is the least.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    modified: Reverse<(i64, i64)>,
    path: PathBuf,
    footprint_bytes: u64,
    link_target: Option<PathBuf>,
}

#[derive(Default)]
struct Dropped {
    named: Vec<String>,
    count: u64,
}

impl Dropped {
    fn add(&mut self, path: &Path, reason: &str) {
        self.add_note(format!("{} ({reason})", display_path(path)));
    }

    fn add_note(&mut self, note: String) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(note);
        }
    }

    /// `.env (credentials), data.bin (over the limit of the run) and 2 more`
    fn text(&self, masks: Option<&Masks>) -> Option<String> {
        let text = mask_text(masks, &format_first_names(&self.named, self.count));
        (self.count > 0).then(|| truncate_reason(&text).into())
    }
}

impl Attempt {
    /// Whether the step has left anything in its scratch directory, and may keep it if it fails.
    pub fn has_scratch_files(&self) -> bool {
        // A poll fails to say "not yet", and may do so for days.
        if !self.start.gives_result() || self.start.task.poll.is_some() {
            return false;
        }
        // The step may have replaced the directory with a link to one that its container hides.
        if self.scratch.is_symlink() {
            return false;
        }
        let entries = fs::read_dir(&self.scratch).into_iter().flatten().flatten();
        entries
            .map(|entry| entry.file_name())
            .any(|name| !is_internal(name.as_ref()))
    }
}

/// Whether Dagmar itself has written a path: pickles, the files of a container, or the copies of
/// what awaited calls have returned.
fn is_internal(path: &Path) -> bool {
    path.starts_with(".results") || path.as_os_str().as_encoded_bytes().starts_with(b".dagmar")
}

impl Workspaces {
    /// If an attempt has failed, stores its scratch files and adds them to its outcome.
    pub(super) fn keep_scratch_files(
        &self,
        outcome: &mut Outcome,
        masks: Option<&Masks>,
        is_awaited: &AtomicBool,
    ) {
        let TrialStatus::Failed(reason) = outcome.status else {
            return;
        };
        let attempt = self.attempts.get(outcome.fence);
        let Some(attempt) = attempt.filter(|attempt| attempt.has_scratch_files()) else {
            return;
        };

        let mut dropped = Dropped::default();
        let stored = if reason == ExitReason::OutOfDisk {
            Err(disk_is_short())
        } else {
            self.store_scratch(&attempt, masks, &mut dropped, is_awaited)
        };
        let kept = stored.unwrap_or_else(|error| {
            // If this fails too, the run merely keeps less than it could.
            let _ = self.reserve(&attempt, &[]);
            dropped = Dropped::default();
            dropped.add_note(format!("all ({})", error.message));
            None
        });

        let dropped = dropped.text(masks);
        let mut extended = outcome.clone();
        extended.metadata.scratch_files = Some(Box::new(ScratchFiles { kept, dropped }));
        if extended.bytes() <= OUTCOME_BYTES_MAX {
            *outcome = extended;
        }
    }

    /// None if no file can be kept.
    fn store_scratch(
        &self,
        attempt: &Attempt,
        masks: Option<&Masks>,
        dropped: &mut Dropped,
        is_awaited: &AtomicBool,
    ) -> Result<Option<TreeRef>, Error> {
        let scratch = &attempt.scratch;
        let candidates = run_as::impersonate(|| newest_files(scratch, dropped));
        let sizes = Vec::from_iter(candidates.iter().map(|file| file.footprint_bytes));
        let granted = self.repeat_during_outage(is_awaited, || self.reserve(attempt, &sizes))?;

        let mut selected = Vec::new();
        for (file, is_granted) in candidates.into_iter().zip(granted) {
            // The limit comes first, so that a huge file is not searched for secrets in vain.
            if !is_granted {
                dropped.add(&file.path, OVER_LIMIT);
            } else if let Some(reason) = reason_to_withhold(scratch, &file, masks) {
                dropped.add(&file.path, reason);
            } else {
                selected.push(file);
            }
        }
        if selected.is_empty() {
            return Ok(None);
        }
        self.check_room(&selected)?;

        selected.sort_by(|a, b| a.path.cmp(&b.path));
        let matches = selected.into_iter().map(|file| {
            let found = file.link_target.map_or(Found::File, Found::Link);
            Ok(Match {
                path: file.path,
                found,
            })
        });
        let source = PutSource {
            // A resident process lives on, and may still write to a file that it has left open.
            disposable: attempt.resident.get().is_none().then_some(scratch),
            masks,
            ..PutSource::live(scratch)
        };
        let mut writer = OutputWriter::new(self.store()?);
        let stored = writer.put_tree(Path::new(""), matches, None, &source, Keep::Content)?;
        self.upload(attempt.start.fence, &writer.commit()?, is_awaited)?;
        Ok(Some(stored.reference))
    }

    /// Asks whoever sees all failures of the run which of these files fit into its limit.
    fn reserve(&self, attempt: &Attempt, sizes: &[u64]) -> Result<Vec<bool>, Error> {
        let name = &attempt.start.name;
        match &self.remote {
            Some(remote) => remote.reserve_scratch(attempt.start.fence, sizes),
            None => Ok(lock(&self.scratch_budget).reserve(&name.run_id, &name.path, sizes)),
        }
    }

    /// Nobody has asked for these files, so they must leave a reserve even in a local run.
    fn check_room(&self, files: &[Candidate]) -> Result<(), Error> {
        let disk = Disk::measure(self.store()?.root())?;
        let reserve =
            default_min_free_bytes(disk.total_bytes).max(self.min_free_bytes.unwrap_or(0));
        let bytes: u64 = files.iter().map(|file| file.footprint_bytes).sum();
        let needed = Footprint {
            bytes: bytes.saturating_add(reserve),
            inodes: files.len() as u64,
        };
        disk.check(needed).map_err(|_| disk_is_short())
    }
}

fn disk_is_short() -> Error {
    Error::new(Code::Storage, "the disk is short of space")
}

/// Lists the files and the links that stay in the directory, the newest first.
fn newest_files(scratch: &Path, dropped: &mut Dropped) -> Vec<Candidate> {
    let mut newest = BinaryHeap::new();
    for found in Walk::new(scratch) {
        let (path, link_target) = match found {
            Ok((path, _)) if is_internal(&path) => continue,
            Ok((path, Found::File)) => (path, None),
            Ok((path, Found::Link(target))) => (path, Some(target)),
            // Neither has content that would be lost.
            Ok((_, Found::EmptyDir | Found::Unsupported(_))) => continue,
            Err(error) => {
                dropped.add_note(error.message);
                continue;
            }
        };
        let Ok(metadata) = scratch.join(&path).symlink_metadata() else {
            dropped.add(&path, "unreadable");
            continue;
        };

        let mut footprint = Footprint::default();
        footprint.add_entry(metadata.len());
        newest.push(Candidate {
            modified: Reverse((metadata.mtime(), metadata.mtime_nsec())),
            path,
            footprint_bytes: footprint.bytes,
            link_target,
        });
        if newest.len() > KEPT_SCRATCH_FILES_MAX
            && let Some(oldest) = newest.pop()
        {
            dropped.add(&oldest.path, "too many files");
        }
    }
    newest.into_sorted_vec()
}

fn reason_to_withhold(
    scratch: &Path,
    file: &Candidate,
    masks: Option<&Masks>,
) -> Option<&'static str> {
    if file.link_target.is_some() {
        return None;
    }
    if is_private_state(&file.path) || run_as::impersonate(|| is_credential(scratch, &file.path)) {
        return Some("credentials");
    }
    let has_secret = untrusted_files::open(&scratch.join(&file.path))
        .and_then(|opened| masks.map_or(Ok(false), |masks| masks.occur_in(opened)));
    match has_secret {
        Ok(false) => None,
        Ok(true) => Some("contains a secret"),
        Err(_) => Some("unreadable"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use dagmar_fixtures::trials;
    use dagmar_types::ids::Fence;
    use dagmar_types::limits::KEPT_SCRATCH_BYTES_MAX;
    use tempfile::TempDir;

    use super::*;
    use crate::tests::outcome;

    fn workspaces(directory: &TempDir) -> Workspaces {
        let root = directory.path();
        Workspaces::in_place(root, &root.join("workspaces"), &root.join("blobs"))
    }

    /// Fails a step that has written these files, one after the other.
    fn fail(workspaces: &Workspaces, reason: ExitReason, names: &[&str]) -> ScratchFiles {
        let attempt = workspaces.attempts.register(&trials::start(1, "false"));
        fs::create_dir_all(&attempt.scratch).unwrap();
        for (name, seconds) in names.iter().zip(0..) {
            let path = attempt.scratch.join(name);
            fs::write(&path, "text").unwrap();
            let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::open(path)
                .unwrap()
                .set_modified(modified)
                .unwrap();
        }

        let mut outcome = outcome(Fence(1), TrialStatus::Failed(reason));
        workspaces.keep_scratch_files(&mut outcome, None, &AtomicBool::new(true));
        *outcome.metadata.scratch_files.clone().unwrap_or_default()
    }

    #[test]
    fn the_newest_file_gets_what_other_steps_have_left_of_the_limit() {
        let directory = TempDir::new().unwrap();
        let workspaces = workspaces(&directory);
        let run = trials::start(1, "false").name.run_id;
        lock(&workspaces.scratch_budget).reserve(&run, "other", &[KEPT_SCRATCH_BYTES_MAX - 5_000]);

        let files = fail(&workspaces, ExitReason::Code(1), &["data", "model"]);
        assert_eq!(files.kept.unwrap().files, 1);
        assert_eq!(files.dropped.unwrap(), "data (over the limit of the run)");
    }

    #[test]
    fn nothing_is_kept_if_the_disk_is_short() {
        let nothing = ScratchFiles {
            kept: None,
            dropped: Some("all (the disk is short of space)".to_owned()),
        };
        let directory = TempDir::new().unwrap();
        let mut workspaces = workspaces(&directory);
        assert_eq!(
            fail(&workspaces, ExitReason::OutOfDisk, &["model"]),
            nothing
        );

        workspaces.min_free_bytes = Some(u64::MAX);
        assert_eq!(fail(&workspaces, ExitReason::Code(1), &["model"]), nothing);
    }
}
