//! Collects the observations from which a run suggests `cache: {ignore: [...]}`.
//!
//! A side file, such as a log or a tracking database, changes in every run and causes cache misses,
//! although it does not affect the result. One execution cannot tell it from a real input. So the
//! worker compares the step's trace with the previous one (`last` in this file), and finds out who
//! wrote the files that it changed.
//!
//! The findings are stored in the trace as [`Clues`]. `dagmar_cache::advice` draws the
//! conclusions, because those depend on the other steps too.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::io::Read;
use std::path::Path;

use dagmar_environment::host::run_as;
use dagmar_inputs::FileView;
use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::regular_file;
use dagmar_storage::trace::{
    ChangedFile, Clues, Doubt, FileOrigin, FileState, Input, Listing, ListingFilter, Observation,
    Trace, TracedPath, VaryingEntry, inputs_at,
};
use dagmar_tracer::{FileUpdate, IgnoreRules, SideFiles};
use dagmar_types::artifact::{escape_wildcards, pattern_of_name};
use dagmar_types::data::FileContent;
use dagmar_types::encoding;
use dagmar_types::ids::Digest;
use dagmar_types::ignored_paths::{IgnoredPaths, database_of_journal};
use dagmar_types::inputs::StepInput;
use dagmar_types::lease::Outcome;

use super::data_amount;
use super::key::Trial;
use super::view::StepView;

/// A larger file is not read to find out whether it has only grown.
const GROWN_BYTES_MAX: u64 = 16 << 20;

/// An execution that has succeeded.
struct Execution<'a> {
    trial: &'a Trial<'a>,
    /// The new trace, before the inputs that it shares with other traces are split off.
    trace: &'a Trace,
    side_files: &'a SideFiles,
    outcome: &'a Outcome,
    rules: IgnoreRules,
    /// The contents of its artifacts, and of the files that it has returned.
    published: OnceCell<HashMap<Digest, FileContent>>,
}

impl Trial<'_> {
    /// Collects the clues for a successful execution. A read error only leads to fewer clues.
    pub fn clues(&self, trace: &Trace, side_files: &SideFiles, outcome: &Outcome) -> Clues {
        let execution = Execution {
            trial: self,
            trace,
            side_files,
            outcome,
            rules: self.ignore_rules(&[], outcome),
            published: OnceCell::new(),
        };
        let last = self.last_trace();
        let files = self
            .lasting_updates(side_files)
            .map(|update| execution.changed_file(update, last.as_ref()));
        let mut clues = Clues {
            is_first_execution: last.is_none(),
            files: files.collect(),
            own_paths: execution.own_paths(last.as_ref()),
            ..Clues::default()
        };
        if let Some(last) = &last {
            execution.compare_with(last, &mut clues);
        }
        if clues.may_lead_to_advice() {
            clues.home = self.home().map(TracedPath::new);
        }
        clues
    }

    /// The keys of the cache entries that tell later steps who left these versions of the files.
    pub fn file_version_entries(&self, side_files: &SideFiles) -> Vec<Digest> {
        self.lasting_updates(side_files)
            .map(|update| file_version_entry(&update.path, update.after))
            .collect()
    }

    /// Leaves out the files in a copy of the project, which no other step sees, and those of git,
    /// which are never suggested.
    fn lasting_updates<'s>(&self, files: &'s SideFiles) -> impl Iterator<Item = &'s FileUpdate> {
        let updates = files.updates.iter();
        updates
            .filter(|update| self.is_in_place() || !update.path.is_in_project())
            .filter(|update| !is_in_repository(&update.path))
    }

    /// The trace of the step's last execution, with all of its inputs.
    fn last_trace(&self) -> Option<Trace> {
        let (_, mut trace) = self.latest(&self.start.name.path).ok()??;
        let shared = trace.load_shared_inputs(self.workspaces).ok()?;
        trace.inputs.extend(shared.inputs);
        trace.inputs.sort();
        Some(trace)
    }
}

impl Execution<'_> {
    fn compare_with(&self, last: &Trace, clues: &mut Clues) {
        // After a real change, new names and more data say nothing about side files.
        if !self.has_same_inputs(last) {
            return;
        }
        for file in &mut clues.files {
            let amounts = earlier_amount(last, &file.path).zip(file.amount);
            file.accumulates = amounts.is_some_and(|(earlier, now)| now > earlier);
        }

        let new_entries = self.side_files.new_entries.iter();
        clues.entries = new_entries
            .filter_map(|path| self.varying_entry(path, last))
            .collect();

        // A step that reads back its earlier entries, as of a growing data set, uses them as data.
        let patterns = Vec::from_iter(clues.entries.iter().map(|entry| entry.pattern.clone()));
        let varying = IgnoredPaths::new(&patterns);
        clues
            .own_paths
            .retain(|path| !varying.matches(path.as_path()));
    }

    fn changed_file(&self, update: &FileUpdate, last: Option<&Trace>) -> ChangedFile {
        let location = self.trial.project.join(update.path.as_path());
        let file = run_as::impersonate(|| regular_file::open(&location));
        ChangedFile {
            amount: file.ok().as_ref().and_then(data_amount::measure),
            accumulates: false,
            path: update.path.clone(),
            origin: self.origin_of(update, last),
            was_read: update.was_read,
            is_declared_output: self.is_declared_output(&update.path),
        }
    }

    /// Determines who wrote the version of a file that the step found when it started.
    fn origin_of(&self, update: &FileUpdate, last: Option<&Trace>) -> FileOrigin {
        let before = match update.before {
            Some(before) => before,
            None if update.is_in_run_home => return FileOrigin::MissingFromNewHome,
            None => return FileOrigin::Missing,
        };
        let name = &self.trial.start.name;
        let key = file_version_entry(&update.path, before);
        let entry = self.trial.workspaces.read_entry(key).unwrap_or_default();
        let left_last_time = last.and_then(|last| last.written_state(&update.path));
        let found = read_hash(self.trace, &update.path);
        let is_own = found.is_some() && found == left_last_time.and_then(FileState::hash);

        match entry.results.first() {
            Some(writer) if writer.run == name.run_id => FileOrigin::Unknown,
            Some(_) if is_own => FileOrigin::SameStep,
            Some(_) => FileOrigin::OtherWriter,
            // What the step never reads cannot be its input, whoever has added to it.
            None if !update.was_read && self.has_grown(update, left_last_time) => {
                FileOrigin::OtherWriter
            }
            None => FileOrigin::Unknown,
        }
    }

    /// Whether the file that the step found starts with an `earlier`, shorter version.
    fn has_grown(&self, update: &FileUpdate, earlier: Option<&FileState>) -> bool {
        let Some(FileState::File { hash, size, .. }) = earlier else {
            return false;
        };
        let is_longer = update.before.is_some_and(|before| before.size > *size);
        if !is_longer || *size > GROWN_BYTES_MAX {
            return false;
        }
        let location = self.trial.project.join(update.path.as_path());
        let mut start = Vec::new();
        let file = run_as::impersonate(|| regular_file::open(&location));
        file.is_ok_and(|file| file.take(*size).read_to_end(&mut start).is_ok())
            && Digest::of(&start) == *hash
    }

    fn is_declared_output(&self, path: &TracedPath) -> bool {
        if self
            .rules
            .is_output(&self.trial.project.join(path.as_path()))
        {
            return true;
        }

        // A returned file has lost its path, so it is recognised by its content.
        let published = self
            .published
            .get_or_init(|| self.trial.contents_of(self.outcome).unwrap_or_default());
        if published.is_empty() {
            return false;
        }
        let is_published = |hash: Digest| published.contains_key(&hash);
        let writes = self.trace.writes.iter();
        let hashes: Vec<Digest> = writes
            .filter(|write| write.path.as_path().starts_with(path.as_path()))
            .filter_map(|write| write.state.hash())
            .collect();
        if hashes.is_empty() {
            // The trace has no write if another process changed the file at the same time.
            let current = StepView::of(self.trial, None).state(path);
            return current
                .and_then(|state| state.hash())
                .is_some_and(is_published);
        }
        hashes.into_iter().all(is_published)
    }

    /// See [`Clues::own_paths`].
    fn own_paths(&self, last: Option<&Trace>) -> Vec<TracedPath> {
        let new_entries = &self.side_files.new_entries;
        let mut paths = Vec::new();
        if let Some(last) = last {
            let has_new_entry =
                |own: &&TracedPath| new_entries.iter().any(|new| is_below(new, own));
            let directories = Vec::from_iter(last.clues.own_paths.iter().filter(has_new_entry));
            paths.extend(directories.iter().copied().cloned());
            for input in &self.trace.inputs {
                let is_inside = directories.iter().any(|own| is_below(&input.path, own));
                if is_inside && is_own_file(input, last) {
                    paths.push(input.path.clone());
                }
            }
        }
        paths.extend(
            new_entries
                .iter()
                .filter(|new| wrote_directory(self.trace, new))
                .cloned(),
        );
        paths.truncate(Clues::ITEMS_MAX);
        paths
    }

    fn may_be_side_file(&self, path: &TracedPath) -> bool {
        let file = database_of_journal(path.as_path()).unwrap_or(path.as_path());
        let is_updated =
            |update: &FileUpdate| update.before.is_some() && update.path.as_path() == file;
        is_in_repository(path) || self.side_files.updates.iter().any(is_updated)
    }

    /// Whether nothing differs from the last execution, apart from variables and possible side files.
    fn has_same_inputs(&self, last: &Trace) -> bool {
        let changes = last.key.changes(&self.trace.key);
        if changes.iter().any(|change| !is_variable(&change.input)) {
            return false;
        }
        self.trace.inputs.iter().all(|input| {
            let Some(hash) = input.observed.hash() else {
                return true;
            };
            let written = last.written_state(&input.path).and_then(FileState::hash);
            let read = read_hash(last, &input.path);
            let is_same = match written.or(read) {
                Some(earlier) => earlier == hash,
                // A file may be read for the first time only because a side file exists now.
                None => !was_added(&input.path, last),
            };
            is_same || self.may_be_side_file(&input.path)
        })
    }

    /// Detects a file or directory that gets a new name in each run, such as `run-17.log`. Returns
    /// None unless the last execution wrote a similar entry that this one has not written.
    fn varying_entry(&self, path: &TracedPath, last: &Trace) -> Option<VaryingEntry> {
        if last.written_state(path).is_some() || is_in_repository(path) {
            return None;
        }
        let parent = path.as_path().parent()?;
        let name = path.as_path().file_name()?.to_str()?;
        let is_directory = wrote_directory(self.trace, path);
        let earlier_names = last
            .writes
            .iter()
            .filter(|write| write.path.as_path().parent() == Some(parent))
            .filter(|write| (write.state == FileState::Directory) == is_directory)
            .filter(|write| self.trace.written_state(&write.path).is_none())
            .filter_map(|write| write.path.as_path().file_name()?.to_str());
        let name_pattern = earlier_names
            .map(|earlier| common_pattern(name, earlier))
            .max_by_key(String::len)?;

        let mut pattern = Path::new(&pattern_of_name(parent)).join(name_pattern);
        if is_directory {
            pattern.push("**");
        }
        let pattern = pattern.to_str()?.to_owned();
        Some(VaryingEntry {
            path: path.clone(),
            causes_misses: self.has_listed_more(&TracedPath::new(parent), &pattern, last),
            pattern,
            is_declared_output: self.is_declared_output(path),
        })
    }

    /// Whether the step lists a directory that has gained entries which match `pattern`.
    fn has_listed_more(&self, directory: &TracedPath, pattern: &str, last: &Trace) -> bool {
        let Some(listing) = full_listing(self.trace, directory) else {
            return false;
        };
        if self
            .trace
            .doubts
            .contains(&Doubt::ChangedWhileRunning(directory.clone()))
        {
            return true;
        }
        let matcher = IgnoredPaths::new(&[pattern.to_owned()]);
        let known = full_listing(last, directory).map_or(&[][..], |earlier| &earlier.names);
        listing.names.iter().any(|name| {
            let entry = directory.join(name);
            known.binary_search(name).is_err()
                && matcher.matches_entry(entry.as_path(), name.is_directory())
        })
    }
}

fn earlier_amount(last: &Trace, path: &TracedPath) -> Option<u64> {
    let changed = last.clues.files.iter().find(|file| file.path == *path);
    match (changed, last.written_state(path)) {
        (Some(file), _) => file.amount,
        // The last execution has created the file in one go, as is usual for a text.
        (None, Some(FileState::File { size, .. })) => Some(*size),
        _ => None,
    }
}

fn file_version_entry(path: &TracedPath, version: FileStamp) -> Digest {
    let mut bytes = b"file version".to_vec();
    encoding::encode_into(&(path, version), &mut bytes);
    Digest::of(&bytes)
}

/// Whether it is an inherited or passed variable. Those under `env` are part of the pipeline.
fn is_variable(part: &StepInput) -> bool {
    match part {
        StepInput::Variable(name) => !name.starts_with("DAGMAR_"),
        StepInput::Definition(field) => field.starts_with("pass_env."),
        _ => false,
    }
}

fn is_in_repository(path: &TracedPath) -> bool {
    path.as_path().iter().any(|name| name == ".git")
}

fn is_below(path: &TracedPath, directory: &TracedPath) -> bool {
    path != directory && path.as_path().starts_with(directory.as_path())
}

fn wrote_directory(trace: &Trace, path: &TracedPath) -> bool {
    trace.written_state(path) == Some(&FileState::Directory)
}

/// Whether an input has the content that the last execution, or one before it, wrote there.
fn is_own_file(input: &Input, last: &Trace) -> bool {
    let Some(hash) = input.observed.hash() else {
        return false;
    };
    match last.written_state(&input.path) {
        Some(written) => written.hash() == Some(hash),
        None => {
            last.clues.own_paths.contains(&input.path) && input_at(last, &input.path) == Some(input)
        }
    }
}

/// Whether a file is new in a directory that the last execution has listed.
fn was_added(path: &TracedPath, last: &Trace) -> bool {
    let Some(parent) = path.as_path().parent().map(TracedPath::new) else {
        return false;
    };
    full_listing(last, &parent)
        .is_some_and(|listing| listing.names.iter().all(|name| parent.join(name) != *path))
}

fn read_hash(trace: &Trace, path: &TracedPath) -> Option<Digest> {
    input_at(trace, path)?.observed.hash()
}

fn input_at<'t>(trace: &'t Trace, path: &TracedPath) -> Option<&'t Input> {
    inputs_at(&trace.inputs, path).next()
}

fn full_listing<'t>(trace: &'t Trace, directory: &TracedPath) -> Option<&'t Listing> {
    inputs_at(&trace.inputs, directory).find_map(|input| match &input.observed {
        Observation::Listing(listing) if listing.filter == ListingFilter::All => Some(listing),
        _ => None,
    })
}

/// A pattern for two generated names, such as `run-*.log`. It keeps the leading words and the
/// extension that they share. Words with digits are left out, since a date will change one day.
fn common_pattern(name: &str, other: &str) -> String {
    let is_fixed = |word: &str| !word.contains(|character: char| character.is_ascii_digit());
    let separators = ['-', '_', '.'];
    let prefix: String = name
        .split_inclusive(separators)
        .zip(other.split_inclusive(separators))
        .take_while(|(word, other_word)| word == other_word && is_fixed(word))
        .map(|(word, _)| word)
        .collect();

    let rest = &name[prefix.len()..];
    let extension = rest.rfind('.').map(|dot| &rest[dot..]);
    let suffix = extension.filter(|extension| other.ends_with(extension) && is_fixed(extension));
    format!(
        "{}*{}",
        escape_wildcards(&prefix),
        escape_wildcards(suffix.unwrap_or_default())
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_keeps_only_the_parts_of_names_that_will_not_change() {
        let cases = [
            ("run-2026-01.log", "run-2026-02.log", "run-*.log"),
            ("ab12", "ab34", "*"),
            ("version_1", "version_2", "version_*"),
            ("tmp.abc", "tmp.abd", "tmp.*"),
            ("a.1", "b.1", "*"),
            ("[a]-1.x", "[a]-2.y", "\\[a\\]-*"),
        ];
        for (name, other, expected) in cases {
            assert_eq!(common_pattern(name, other), expected);
        }
    }
}
