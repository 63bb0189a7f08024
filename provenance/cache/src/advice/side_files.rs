//! Decides which paths of a run can be suggested for `cache: {ignore: [...]}`.
//!
//! Such a file, for example a log or the database of an experiment tracker, causes cache misses
//! without being a real input or output. The evidence comes from the steps' traces.
//!
//! A path is judged by how steps use it, never by the tool to which it belongs. It qualifies if it
//! is a file that several writers keep adding to, or a directory that they keep filling with new
//! names. What a step only reads never qualifies, so an edited input is never suggested.

use std::path::Path;

use dagmar_storage::trace::{ChangedFile, FileOrigin, TracedPath, VaryingEntry};
use dagmar_types::artifact::{PathPattern, escape_wildcards, pattern_of_name};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::Graph;
use dagmar_types::ignored_paths::IgnoredPaths;

use super::SuggestedPath;
use super::executions::Execution;

/// Limits the work for one run: each pattern is compared with all of its paths.
const PATTERNS_MAX: usize = 128;

pub(super) struct SideFile {
    pub(crate) suggestion: SuggestedPath,
    /// The steps that should ignore it.
    pub(crate) steps: SortedSet<String>,
}

/// The working state of [`find`].
struct Review<'a> {
    executions: &'a [Execution],
    outputs: &'a [PathPattern],
    is_in_place: bool,
    /// The changed files that have qualified.
    files: SortedSet<&'a TracedPath>,
    /// The steps that should ignore each pattern.
    patterns: SortedMap<String, SortedSet<String>>,
}

/// An execution that has changed a file.
struct Writer<'a> {
    execution: &'a Execution,
    file: &'a ChangedFile,
}

/// The patterns of every `put` in a graph, relative to the project.
pub(super) fn declared_outputs(graph: &Graph) -> Vec<PathPattern> {
    let mut outputs = Vec::new();
    for task in &graph.tasks {
        let directory = escape_wildcards(task.environment.working_dir.as_deref().unwrap_or("."));
        for pattern in &task.catalog.put {
            outputs.extend(PathPattern::new(&format!("{directory}/{pattern}")));
        }
    }
    outputs
}

pub(super) fn find(
    executions: &[Execution],
    outputs: &[PathPattern],
    is_in_place: bool,
) -> Vec<SideFile> {
    let mut review = Review {
        executions,
        outputs,
        is_in_place,
        files: SortedSet::new(),
        patterns: SortedMap::new(),
    };
    review.add_changed_files();
    review.add_varying_entries();

    let patterns = review.patterns.iter().take(PATTERNS_MAX);
    let side_files = patterns.map(|(pattern, steps)| SideFile {
        suggestion: review.suggestion(pattern),
        steps: steps.clone(),
    });
    side_files.collect()
}

impl<'a> Review<'a> {
    fn misses(&self) -> impl Iterator<Item = &'a Execution> + use<'a> {
        self.executions
            .iter()
            .filter(|execution| execution.has_missed)
    }

    /// Adds the files that cause misses because steps keep adding to them.
    fn add_changed_files(&mut self) {
        let mut by_path = SortedMap::<&TracedPath, Vec<Writer<'a>>>::new();
        for execution in self.executions {
            for file in &execution.clues.files {
                by_path
                    .entry(&file.path)
                    .or_default()
                    .push(Writer { execution, file });
            }
        }

        for (path, writers) in by_path {
            let is_output = self.is_declared_output(path)
                || writers.iter().any(|writer| writer.file.is_declared_output);
            let may_be_data = is_output || self.is_produced_anew(path) || !is_append_only(&writers);
            if self.causes_misses(&writers) && !may_be_data {
                let steps = writers.iter().map(|writer| writer.execution.step.clone());
                self.patterns
                    .insert(pattern_of_name(path.as_path()), steps.collect());
                self.files.insert(path);
            }
        }
    }

    /// The only writer of a file is up to date without any declaration, if it runs in place.
    fn causes_misses(&self, writers: &[Writer<'_>]) -> bool {
        let mut misses = writers.iter().filter(|writer| writer.execution.has_missed);
        misses.any(|writer| match writer.file.origin {
            _ if writers.len() > 1 => true,
            FileOrigin::OtherWriter => !writer.execution.clues.is_first_execution,
            FileOrigin::SameStep => !self.is_in_place,
            _ => false,
        })
    }

    fn is_declared_output(&self, path: &TracedPath) -> bool {
        path.is_in_project()
            && self
                .outputs
                .iter()
                .any(|output| output.matches(path.as_path()))
    }

    /// Whether a step has replaced or deleted the file without regard to its content.
    fn is_produced_anew(&self, path: &TracedPath) -> bool {
        self.executions.iter().any(|execution| {
            let is_update = execution.clues.files.iter().any(|file| file.path == *path);
            execution.deleted.contains(path) || (execution.written.contains(path) && !is_update)
        })
    }

    /// Adds patterns for the directory entries that get a new name in every execution.
    fn add_varying_entries(&mut self) {
        let entries = self.misses().flat_map(|execution| &execution.clues.entries);
        let entries = Vec::from_iter(entries);
        let offending = entries.iter().filter(|entry| entry.causes_misses);

        // A step that lists a directory must also ignore the names that other steps put there.
        let directories =
            SortedSet::from_iter(offending.map(|entry| entry.path.as_path().parent()));
        let by_pattern: SortedMap<&String, &VaryingEntry> = entries
            .into_iter()
            .filter(|entry| directories.contains(&entry.path.as_path().parent()))
            .map(|entry| (&entry.pattern, entry))
            .collect();

        for entry in by_pattern.into_values().take(PATTERNS_MAX) {
            let steps = self.steps_filling(entry.path.as_path().parent().unwrap_or(Path::new("")));
            let candidates = self.own_directory_above(entry).into_iter();
            let mut candidates = candidates.chain([entry.pattern.clone()]);
            if let Some(pattern) = candidates.find(|pattern| self.covers_only_side_files(pattern)) {
                self.patterns.entry(pattern).or_default().extend(steps);
            }
        }
    }

    /// The steps that list a directory, and write varying names into it or next to it.
    fn steps_filling(&self, directory: &Path) -> SortedSet<String> {
        let fills = |execution: &&Execution| {
            let entries = self.varying_entries_of(execution);
            execution.listed.contains(&TracedPath::new(directory))
                && entries
                    .iter()
                    .any(|entry| entry.starts_with(directory.parent().unwrap_or(directory)))
        };
        self.executions
            .iter()
            .filter(fills)
            .map(|execution| execution.step.clone())
            .collect()
    }

    fn varying_entries_of(&self, execution: &'a Execution) -> SortedSet<&'a Path> {
        if !execution.clues.entries.is_empty() {
            let entries = execution
                .clues
                .entries
                .iter()
                .filter(|entry| !entry.is_declared_output);
            return entries.map(|entry| entry.path.as_path()).collect();
        }

        // A cache hit or a new item had nothing to compare its names with. They count as varying if
        // they look like those of the others, and if it lists their directory as the others do.
        let shape = |path: &'a Path| (path.parent(), path.extension(), path.as_os_str().len());
        let known = self.misses().flat_map(|other| &other.clues.entries);
        let shapes = SortedSet::from_iter(known.map(|entry| shape(entry.path.as_path())));
        let is_listed = |directory: &Path| execution.listed.contains(&TracedPath::new(directory));
        let written = execution
            .written
            .iter()
            .flat_map(|path| path.as_path().ancestors());
        written
            .filter(|path| shapes.contains(&shape(path)) && path.parent().is_some_and(is_listed))
            .collect()
    }

    /// The pattern of the highest directory above an entry that a step has created.
    fn own_directory_above(&self, entry: &VaryingEntry) -> Option<String> {
        let above = entry.path.as_path().ancestors().skip(1);
        let highest = above
            .filter(|directory| self.is_created_by_step(directory))
            .last()?;
        Some(format!("{}/**", pattern_of_name(highest)))
    }

    /// Whether a step that writes varying names has created this path.
    fn is_created_by_step(&self, path: &Path) -> bool {
        let clues = self.executions.iter().map(|execution| &execution.clues);
        clues
            .filter(|clues| !clues.entries.is_empty())
            .any(|clues| clues.own_paths.iter().any(|own| own.as_path() == path))
    }

    /// Whether a pattern with wildcards matches no real input or output of any step.
    fn covers_only_side_files(&self, pattern: &str) -> bool {
        let matcher = IgnoredPaths::new(&[pattern.to_owned()]);
        let is_other_match =
            |path: &&TracedPath| matcher.matches(path.as_path()) && !self.files.contains(*path);
        let is_unaffected = |execution: &'a Execution| {
            let entries = self.varying_entries_of(execution);
            let varies = |path: &TracedPath| {
                path.as_path()
                    .ancestors()
                    .any(|above| entries.contains(above))
            };
            // A step that rotates its logs looks at the old ones only to delete them.
            let mut read = execution
                .read
                .difference(&execution.deleted)
                .filter(is_other_match);
            let mut written = execution.written.iter().filter(is_other_match);
            read.all(|path| {
                self.is_created_by_step(path.as_path()) && !self.is_declared_output(path)
            }) && written.all(|path| varies(path) && !self.is_declared_output(path))
        };
        !matcher.is_empty() && self.executions.iter().all(is_unaffected)
    }

    fn suggestion(&self, pattern: &str) -> SuggestedPath {
        let matcher = IgnoredPaths::new(&[pattern.to_owned()]);
        let has_read = |execution: &&Execution| {
            execution
                .read
                .iter()
                .any(|path| matcher.matches(path.as_path()))
        };
        let readers = self.executions.iter().filter(has_read);
        let mut read_by = Vec::from_iter(readers.map(|execution| execution.step.clone()));
        read_by.dedup();

        let mut homes = self
            .executions
            .iter()
            .filter_map(|execution| execution.clues.home.as_ref());
        let in_home = homes.find_map(|home| {
            pattern
                .strip_prefix(&pattern_of_name(home.as_path()))?
                .strip_prefix('/')
        });
        SuggestedPath {
            pattern: in_home.map_or_else(|| pattern.to_owned(), |rest| format!("~/{rest}")),
            read_by,
        }
    }
}

/// Whether steps only add to a file, and nobody else does. Otherwise the user may have edited it, or
/// its first writer may create it for the others in every run.
fn is_append_only(writers: &[Writer<'_>]) -> bool {
    let mut misses = writers.iter().filter(|writer| writer.execution.has_missed);
    misses.any(|first| match first.file.origin {
        FileOrigin::SameStep | FileOrigin::OtherWriter => only_accumulates(writers),
        FileOrigin::MissingFromNewHome => true,
        FileOrigin::Missing | FileOrigin::Unknown => false,
    })
}

/// Whether the file gains data whenever its readers run again. Otherwise they may rebuild tables in
/// it for each other.
fn only_accumulates(writers: &[Writer<'_>]) -> bool {
    let mut readers = writers
        .iter()
        .filter(|writer| writer.execution.has_missed && writer.file.was_read);
    readers.all(|reader| reader.file.accumulates)
}
