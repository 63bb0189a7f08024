//! The inputs and writes of a cached container step. No tracer sees into a container, so all files
//! that it is given count, and its writes are the differences between two scans.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt;

use dagmar_storage::trace::{
    BYTECODE_DIR, Doubt, EntryName, FileState, Input, Listing, Observation, Trace, TracedPath,
    Write,
};
use dagmar_tracer::Observed;
use walkdir::WalkDir;

use super::key::Trial;
use crate::container::hidden_paths;
use crate::run_as;

/// A project with more entries is not cached.
const ENTRIES_MAX: usize = 200_000;

/// The files that a container sees.
#[derive(Default)]
pub struct MountedFiles {
    files: BTreeMap<TracedPath, ScannedFile>,
    /// What the container does not see, such as secret files.
    hidden: Vec<(TracedPath, bool)>,
}

#[derive(PartialEq)]
struct ScannedFile {
    state: FileState,
    mode: u16,
    /// The inode and the modification time of a regular file, which show that it was rewritten.
    stamp: Option<(u64, i64, i64)>,
}

impl MountedFiles {
    pub fn scan(trial: &Trial<'_>) -> io::Result<MountedFiles> {
        let project = trial.project;
        let hashes = trial.workspaces.file_hashes();
        run_as::impersonate(|| {
            let hidden = hidden_paths(&trial.start.task, project);
            let entries = WalkDir::new(project)
                .min_depth(1)
                .into_iter()
                .filter_entry(|entry| {
                    entry.file_name() != BYTECODE_DIR
                        && !hidden.iter().any(|path| path == entry.path())
                });
            let root = ScannedFile {
                state: FileState::Directory,
                mode: 0,
                stamp: None,
            };
            let mut files = BTreeMap::from([(TracedPath::default(), root)]);
            for entry in entries {
                if files.len() > ENTRIES_MAX {
                    return Err(io::Error::other(format!(
                        "it has more than {ENTRIES_MAX} files"
                    )));
                }

                let entry = entry?;
                let (state, Some(metadata)) = hashes.state(entry.path())? else {
                    continue;
                };
                let mode = (metadata.mode() & 0o777) as u16;
                let stamp = metadata
                    .is_file()
                    .then(|| (metadata.ino(), metadata.mtime(), metadata.mtime_nsec()));
                let path = TracedPath::within(project, entry.path());
                files.insert(path, ScannedFile { state, mode, stamp });
            }

            let hidden = hidden
                .iter()
                .map(|path| (TracedPath::within(project, path), path.is_dir()));
            Ok(MountedFiles {
                files,
                hidden: hidden.collect(),
            })
        })
    }

    /// Compares these files with those `after` the step.
    ///
    /// A file that the step has changed may also have been read. It is a mere output only if the
    /// step's `previous` trace shows that the step has created it.
    pub fn observe(&self, after: &MountedFiles, previous: Option<&Trace>) -> Observed {
        let mut observed = Observed::default();
        let mut listings: BTreeMap<TracedPath, Listing> = BTreeMap::new();
        let paths: BTreeSet<&TracedPath> = self.files.keys().chain(after.files.keys()).collect();
        for path in paths {
            let old = self.files.get(path);
            let new = after.files.get(path);
            let state = new.map_or(FileState::Absent, |file| file.state.clone());
            let is_output = old != new && old.is_none_or(|old| was_created(previous, path, old));
            if old != new {
                let mode = new.map_or(0, |file| file.mode);
                observed.writes.push(Write {
                    path: path.clone(),
                    state: state.clone(),
                    mode,
                });
            }

            if old != new && state == FileState::Special {
                observed.doubts.push(Doubt::UnrestorableWrite(path.clone()));
            }
            let is_directory = old
                .or(new)
                .is_some_and(|scanned| scanned.state == FileState::Directory);
            if let Some((parent, name)) = split(path, is_directory) {
                let listing = listings.entry(parent).or_default();
                if is_output {
                    listing.ignored.push(name);
                } else {
                    listing.names.push(name);
                }
            }

            if is_directory {
                listings.entry(path.clone()).or_default().may_be_absent = is_output;
            }
            if let Some(old) = old
                && !is_output
            {
                if old.state != state {
                    observed.doubts.push(Doubt::ModifiedInput(path.clone()));
                }
                let input = Observation::State(old.state.clone());
                observed.inputs.push(Input {
                    path: path.clone(),
                    observed: input,
                });
            }
        }

        for (path, is_dir) in &self.hidden {
            if let Some((parent, name)) = split(path, *is_dir) {
                listings.entry(parent).or_default().ignored.push(name);
            }
        }

        for (path, mut listing) in listings {
            listing.names.sort_unstable();
            listing.ignored.sort_unstable();
            observed.inputs.push(Input {
                path,
                observed: Observation::Listing(listing),
            });
        }
        observed.inputs.sort_unstable();
        observed
    }
}

fn was_created(previous: Option<&Trace>, path: &TracedPath, file: &ScannedFile) -> bool {
    previous.is_some_and(|Trace { inputs, writes, .. }| {
        let write = writes.binary_search_by(|write| write.path.cmp(path));
        write.is_ok_and(|index| writes[index].state == file.state)
            && inputs
                .binary_search_by(|input| input.path.cmp(path))
                .is_err()
    })
}

fn split(path: &TracedPath, is_directory: bool) -> Option<(TracedPath, EntryName)> {
    let path = path.as_path();
    Some((
        TracedPath::new(path.parent()?),
        EntryName::new(path.file_name()?, is_directory),
    ))
}
