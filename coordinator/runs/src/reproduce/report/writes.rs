//! Compares the files that one step wrote in the original run and in its reproduction.
//!
//! The traces of the two attempts list these files. Artifacts are left out here, because they are
//! compared with the step's other declared outputs.
//!
//! Which files cannot be compared is decided as for `dagmar diff`. This module adds what holds only
//! for a reproduction: it starts without the original's results, so it must write or delete each of
//! them again, though perhaps under another name.

use std::ffi::OsStr;
use std::path::Path;

use dagmar_diff::compare::{OutputComparison, Outputs};
use dagmar_diff::writes::{is_empty_outside_file, observations, uncertainty, unsettled_files};
use dagmar_storage::trace::{FileState, Observation, Trace, TracedPath};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::display_path;
use dagmar_types::formatting::format_bytes;

use super::generated_names::{
    WrittenFiles, are_names_ignored, common_path, names_pattern, renamed_files,
};

/// The traces of a step in the original (`old`) and in the reproduction (`new`), and the rules for
/// comparing their files.
pub(super) struct StepWrites<'a> {
    /// None if the original was not traced.
    pub(crate) old: Option<&'a Trace>,
    pub(crate) new: &'a Trace,
    /// The values of `--ignore`.
    pub(crate) ignored: &'a [String],
    /// Whether a path is not to be compared here.
    pub(crate) is_skipped: &'a dyn Fn(&Path) -> bool,
    /// Whether a file is expected to differ between runs.
    pub(crate) varies: &'a dyn Fn(&Path) -> bool,
    /// Whether the reproduction had a file at a path before the step.
    pub(crate) existed: &'a dyn Fn(&Path) -> bool,
    /// Whether a file outside the project is the user's data, and does not belong to a tool.
    pub(crate) is_data: &'a dyn Fn(&TracedPath) -> bool,
}

#[derive(Default)]
pub(super) struct ComparedWrites<'a> {
    pub(crate) outputs: Outputs,
    /// The files of which one run has no hash that could be compared.
    pub(crate) unknown: SortedSet<&'a TracedPath>,
    /// The files of tools outside the project that only the reproduction wrote, such as a cache.
    pub(crate) added: Vec<&'a TracedPath>,
    pub(crate) suggestion: Suggestion,
}

/// The values of `--ignore` with which the remaining files would be equal.
#[derive(Default)]
pub(super) struct Suggestion {
    pub(crate) patterns: SortedSet<String>,
    /// Whether they show a file to be equal that differs only in its name.
    pub(crate) reveals_equal_file: bool,
}

impl<'a> StepWrites<'a> {
    pub fn compare(&self) -> ComparedWrites<'a> {
        let before = self.old.map(|old| self.files(old)).unwrap_or_default();
        let mut after = self.files(self.new);
        match_moved_files(&before, &mut after);
        for pair in renamed_files([&before, &after]) {
            if are_names_ignored(self.ignored, pair.directory)
                && let Some(state) = after.remove(pair.new)
            {
                after.insert(pair.old, state);
            }
        }

        let mut unequal = Vec::new();
        let mut compared = ComparedWrites::default();
        for trace in self.old.into_iter().chain([self.new]) {
            for file in unsettled_files(trace) {
                if !(self.is_skipped)(file.as_path()) && !(self.varies)(file.as_path()) {
                    compared.unknown.insert(file);
                }
            }
        }
        let files: SortedSet<_> = before.keys().chain(after.keys()).copied().collect();
        for file in files {
            if compared.unknown.contains(file) {
                continue;
            }
            let states = [&before, &after].map(|side| side.get(file).copied());
            let result = self.compare_file(file, states);
            let is_unequal = match &result {
                Some(result) => matches!(result, OutputComparison::Different(_)),
                None => self.old.is_some() && (states[0].is_some() || (self.is_data)(file)),
            };
            if is_unequal {
                unequal.push(file);
            }
            match result {
                Some(result) => compared.outputs.push((format!("file {file}"), result)),
                None if self.old.is_some() && !is_unequal => compared.added.push(file),
                None => {
                    compared.unknown.insert(file);
                }
            }
        }
        compared.suggestion = suggest(&unequal, [&before, &after]);
        compared
    }

    /// None if the two states cannot be compared.
    fn compare_file(
        &self,
        file: &TracedPath,
        states: [Option<&FileState>; 2],
    ) -> Option<OutputComparison> {
        if states[0] == states[1] {
            return Some(OutputComparison::Same);
        }
        if (self.varies)(file.as_path()) {
            return Some(OutputComparison::Varies);
        }
        let old = self.old?;
        match states {
            // If the original rewrote the file with the content that it already had, its trace
            // lists the file as an input and not as a write.
            [None, Some(new)] if has_read(old, file, new) => Some(OutputComparison::Same),
            _ if uncertainty([old, self.new], file, states).is_some() => None,
            _ => Some(OutputComparison::Different(
                states.map(|state| state.map(describe)),
            )),
        }
    }

    fn files(&self, trace: &'a Trace) -> WrittenFiles<'a> {
        let mut files = written_files(trace);
        // A deletion is a result only if the reproduction had something to delete.
        for write in &trace.writes {
            if write.state == FileState::Absent && (self.existed)(write.path.as_path()) {
                files.insert(&write.path, &write.state);
            }
        }
        files.retain(|path, state| {
            !(self.is_skipped)(path.as_path()) && !is_empty_outside_file(path, state)
        });
        files
    }
}

/// A step that names its project by an absolute path writes to the original's directory again. The
/// original's trace has relative paths for those files, so this gives them the same paths.
pub(super) fn with_project_paths(
    trace: &Trace,
    in_original_project: impl Fn(&Path) -> Option<&Path>,
) -> Trace {
    let taken: SortedSet<&Path> = trace
        .writes
        .iter()
        .map(|write| write.path.as_path())
        .collect();
    let mut changed = trace.clone();
    for write in &mut changed.writes {
        if let Some(relative) = in_original_project(write.path.as_path())
            && !taken.contains(relative)
        {
            write.path = TracedPath::new(relative);
        }
    }
    changed
}

/// Suggests the `--ignore` values that would exclude the `unequal` files. A directory with an equal
/// file is never named as a whole, because that file may be the result that matters.
fn suggest(unequal: &[&TracedPath], sides: [&WrittenFiles<'_>; 2]) -> Suggestion {
    let [before, after] = sides;
    let pairs = renamed_files(sides);
    let mut pair_of = SortedMap::new();
    for pair in &pairs {
        pair_of.extend([(pair.old, pair), (pair.new, pair)]);
    }

    let mut with_equal_file = SortedSet::new();
    for (&old, state) in before {
        let new = pair_of.get(old).map_or(old, |pair| pair.new);
        let is_empty = matches!(state, FileState::Absent | FileState::File { size: 0, .. });
        if old.is_in_project() && !is_empty && after.get(new) == Some(state) {
            with_equal_file.extend(old.as_path().ancestors());
        }
    }

    let mut suggestion = Suggestion::default();
    for &file in unequal {
        let common = common_path(file, sides).filter(|path| !with_equal_file.contains(path));
        match (common, pair_of.get(file)) {
            (None, Some(pair)) => {
                suggestion.patterns.insert(names_pattern(pair.directory));
                if before[pair.old] == after[pair.new] {
                    suggestion.reveals_equal_file = true;
                } else {
                    suggestion.patterns.insert(display_path(pair.old.as_path()));
                }
            }
            (common, _) => {
                suggestion
                    .patterns
                    .insert(display_path(common.unwrap_or(file.as_path())));
            }
        }
    }
    suggestion
}

/// A file such as `../model` or `~/model` has another absolute path for another user. If each run
/// has written exactly one outside file of a name, this gives the new one the path of the old one.
fn match_moved_files<'t>(before: &WrittenFiles<'t>, after: &mut WrittenFiles<'t>) {
    let new_paths = outside_files_by_name(after);
    for (name, old_paths) in outside_files_by_name(before) {
        if let [old] = old_paths[..]
            && let Some([new]) = new_paths.get(&name).map(Vec::as_slice)
            && let Some(state) = after.remove(new)
        {
            after.insert(old, state);
        }
    }
}

fn outside_files_by_name<'t>(
    files: &WrittenFiles<'t>,
) -> SortedMap<Option<&'t OsStr>, Vec<&'t TracedPath>> {
    let mut by_name = SortedMap::<_, Vec<_>>::new();
    for &file in files.keys().filter(|file| !file.is_in_project()) {
        let name = file.as_path().file_name();
        by_name.entry(name).or_default().push(file);
    }
    by_name
}

/// The files and links that a step has left.
pub(super) fn written_files(trace: &Trace) -> WrittenFiles<'_> {
    let writes = trace.writes.iter().filter(|write| {
        matches!(
            write.state,
            FileState::File { .. } | FileState::Credential(_) | FileState::Link(_)
        )
    });
    writes.map(|write| (&write.path, &write.state)).collect()
}

fn has_read(trace: &Trace, path: &TracedPath, state: &FileState) -> bool {
    observations(&trace.inputs, path)
        .any(|observed| matches!(observed, Observation::State(found) if found == state))
}

fn describe(state: &FileState) -> String {
    match state {
        FileState::File {
            hash,
            size,
            is_executable,
        } => {
            let mode = if *is_executable { ", executable" } else { "" };
            format!("{hash:.12} ({}{mode})", format_bytes(*size))
        }
        FileState::Link(target) => format!("link to {}", String::from_utf8_lossy(target)),
        FileState::Absent => "deleted".to_owned(),
        _ => "credentials".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use dagmar_storage::trace::{Doubt, Input, Write};

    use super::*;

    /// Each word is `PATH=CONTENT` for a write, `PATH<CONTENT` for a read, or the path of a file
    /// that another process changed. An empty content is a deletion.
    fn trace(words: &str) -> Trace {
        let state = |content: &str| match content {
            "" => FileState::Absent,
            _ => FileState::Link(content.into()),
        };
        let mut trace = Trace::default();
        for word in words.split_whitespace() {
            if let Some((path, content)) = word.split_once('=') {
                trace.writes.push(Write {
                    path: TracedPath::new(path),
                    state: state(content),
                    mode: 0,
                });
            } else if let Some((path, content)) = word.split_once('<') {
                trace.inputs.push(Input {
                    path: TracedPath::new(path),
                    observed: Observation::State(state(content)),
                });
            } else {
                trace
                    .doubts
                    .push(Doubt::ChangedWhileRunning(TracedPath::new(word)));
            }
        }
        trace
    }

    #[test]
    fn every_written_file_is_compared_or_named() {
        for (old, new, expected) in [
            (Some("a=1"), "a=1", "same"),
            (Some("a=1"), "a=2", "different"),
            (Some("a=1"), "", "different"),
            (Some("a<1"), "a=1", "same"),
            (Some("a<2"), "a=1", "different"),
            (Some("existing="), "", "different"),
            (Some("a="), "", ""),
            (Some("a"), "a=1", "unknown"),
            (Some(""), "/a skipped varying", ""),
            (Some("v/1/m=1"), "v/2/m=1", "same"),
            (Some("v/1/m=1"), "v/2/m=2", "different"),
            (Some("w/1/m=1"), "w/2/m=1", "different different"),
            (Some("v/1/m=1 v/2/m=2"), "v/3/m=2 v/4/m=1", "same same"),
            (
                Some("v/1/a=1 v/1/b=2"),
                "v/2/a=2 v/2/b=1",
                "different different",
            ),
            (Some("v/1/m=1"), "v/2/m=1 v/3/m=1", "same different"),
            (None, "a=1", "unknown"),
            (None, "varying=1 skipped=1", "varies"),
            (Some(""), "/x/data=1", "unknown"),
            (Some("/x/a=1"), "/y/a=1", "same"),
            (Some("/x/a=1"), "/y/a=2", "different"),
            (Some("/x/a=1"), "/x/b=1", "unknown added"),
            (Some("/x/a=1 /z/a=1"), "/y/a=1", "unknown unknown added"),
        ] {
            let old_trace = old.map(trace);
            let writes = StepWrites {
                old: old_trace.as_ref(),
                new: &trace(new),
                ignored: &["names:v".to_owned()],
                is_skipped: &|path| path.ends_with("skipped"),
                varies: &|path| path.ends_with("varying"),
                existed: &|path| path.ends_with("existing"),
                is_data: &|path| path.as_path().ends_with("data"),
            };
            let compared = writes.compare();
            let mut found =
                Vec::from_iter(compared.outputs.iter().map(|(_, result)| match result {
                    OutputComparison::Same => "same",
                    OutputComparison::Different(_) => "different",
                    OutputComparison::Varies => "varies",
                }));
            found.extend(compared.unknown.iter().map(|_| "unknown"));
            found.extend(compared.added.iter().map(|_| "added"));
            assert_eq!(found.join(" "), expected, "{old:?} and {new}");
        }
    }
}
