//! Finds the steps of a run whose uses of a file conflict.
//!
//! Each attempt is added when it has ended, and is compared with those that ended before it. This
//! module knows no graph, so the caller discards the conflicts between steps that are ordered.
//! `docs/design/cache.md` gives the reasons for the rules in [`judge`].

#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_storage::trace::{Content, FileRole, FileUse, TracedPath, UseKind, UseTiming};
use dagmar_types::collections::SortedMap;
use dagmar_types::race::Race;
use dagmar_types::step_path::wildcard_path;

/// Further files are not compared.
const FILES_MAX: usize = 1_000_000;
/// A file remembers the latest readers among the items of a task, which stand for the others.
const READERS_PER_TASK_MAX: usize = 4;
/// It remembers more writers, since each may have to be taken out of the cache.
const WRITERS_PER_TASK_MAX: usize = 256;
/// A longer path is cut off in a [`Race`].
const PATH_CHARS_MAX: usize = 200;

/// The uses of files by the ended attempts of one run.
#[derive(Default)]
pub struct RaceDetector {
    files: HashMap<TracedPath, Vec<Access>>,
}

/// A race, unless something orders its steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    pub race: Race,
    pub severity: Severity,
}

/// What a conflict means for [`Race::step`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Another order could give another result.
    Warning,
    /// Besides, the step's trace may have the other step's content as its own.
    Uncacheable,
    /// The step has used content that the other one changed.
    Error,
}

struct Attempt {
    step: Arc<str>,
    /// `step` with `*` for its items.
    task: String,
    has_succeeded: bool,
}

/// One use of a file.
struct Access {
    attempt: Arc<Attempt>,
    kind: UseKind,
    content: Content,
    role: FileRole,
    timing: UseTiming,
}

impl RaceDetector {
    /// Adds an attempt of the step at a dot path. Returns its worst conflict with each earlier
    /// step, in both directions.
    pub fn add(
        &mut self,
        step: Arc<str>,
        has_succeeded: bool,
        uses: Vec<(FileUse, UseTiming)>,
    ) -> Vec<Conflict> {
        let attempt = Arc::new(Attempt {
            task: wildcard_path(&step),
            step,
            has_succeeded,
        });
        let mut worst = WorstConflicts::default();
        for (used, timing) in uses {
            if self.files.len() >= FILES_MAX && !self.files.contains_key(&used.path) {
                continue;
            }
            let access = Access {
                attempt: attempt.clone(),
                kind: used.kind,
                content: used.content,
                role: used.role,
                timing,
            };
            let earlier = self.files.entry(used.path.clone()).or_default();
            for other in earlier.iter() {
                worst.compare(&used.path, &access, other);
                worst.compare(&used.path, other, &access);
            }
            remember(earlier, access);
        }
        worst.by_steps.into_values().collect()
    }
}

/// Adds an access to those of a file, in place of the oldest of its sort if there are too many.
fn remember(accesses: &mut Vec<Access>, new: Access) {
    let is_alike = |access: &Access| {
        access.is_write() == new.is_write() && access.attempt.task == new.attempt.task
    };
    let count_max = if new.is_write() {
        WRITERS_PER_TASK_MAX
    } else {
        READERS_PER_TASK_MAX
    };
    if accesses.iter().filter(|access| is_alike(access)).count() >= count_max
        && let Some(oldest) = accesses.iter().position(is_alike)
    {
        accesses.remove(oldest);
    }
    accesses.push(new);
}

#[derive(Default)]
struct WorstConflicts {
    by_steps: SortedMap<[Arc<str>; 2], Conflict>,
}

impl WorstConflicts {
    fn compare(&mut self, path: &TracedPath, user: &Access, writer: &Access) {
        if !writer.is_write() || user.attempt.step == writer.attempt.step {
            return;
        }
        let Some(mut severity) = judge(user, writer) else {
            return;
        };
        // Without a result, nothing is wrong or cached. The warning may explain the failure.
        if !user.attempt.has_succeeded {
            severity = Severity::Warning;
        }

        let steps = [user.attempt.step.clone(), writer.attempt.step.clone()];
        let known = self.by_steps.get(&steps);
        if known.is_some_and(|known| known.severity >= severity) {
            return;
        }
        let race = Race {
            path: path.to_string().chars().take(PATH_CHARS_MAX).collect(),
            step: user.attempt.step.clone(),
            other: writer.attempt.step.clone(),
            is_written_by_both: user.is_write(),
            is_error: severity == Severity::Error,
        };
        self.by_steps.insert(steps, Conflict { race, severity });
    }
}

/// What `writer` means for `user`, if nothing orders them.
fn judge(user: &Access, writer: &Access) -> Option<Severity> {
    let severity = judge_project_file(user, writer)?;
    match user.role {
        FileRole::Project => Some(severity),
        // Steps may use these one after the other.
        _ if !writer.changes_during(user) => None,
        // `put` reads the file when the step has ended.
        FileRole::Artifact if severity == Severity::Uncacheable => Some(Severity::Error),
        FileRole::Artifact => Some(severity),
        FileRole::Shared if severity == Severity::Warning => None,
        FileRole::Shared => Some(Severity::Uncacheable),
    }
}

fn judge_project_file(user: &Access, writer: &Access) -> Option<Severity> {
    let has_changed_during = writer.changes_during(user);
    if has_changed_during && user.timing.needs_exclusive_use {
        return Some(Severity::Error);
    }
    // Locks and temporary files pass on nothing.
    if user.content == Content::Empty && writer.content == Content::Empty {
        return None;
    }

    let is_same = user.content.is_known_to_equal(writer.content);
    match user.kind {
        // The reader has got all of an earlier writer's file, and that race is judged on its own.
        UseKind::Read if writer.timing.is_duplicate => Some(Severity::Warning),
        UseKind::Read if writer.changes_after_start_of(user) && !is_same => Some(Severity::Error),
        // A database is made for concurrent updates, but not for being written anew.
        UseKind::Query | UseKind::Update if writer.replaces_after(user) && !is_same => {
            Some(Severity::Error)
        }
        UseKind::Append if writer.kind == UseKind::Append => None,
        // Each has recorded what the last writer left, so equal contents prove nothing.
        UseKind::Write if has_changed_during => Some(Severity::Uncacheable),
        UseKind::Write if is_same => None,
        _ => Some(Severity::Warning),
    }
}

impl Access {
    fn is_write(&self) -> bool {
        !matches!(self.kind, UseKind::Read | UseKind::Query)
    }

    fn changes_after_start_of(&self, other: &Access) -> bool {
        let changed_until = self.timing.changed_until;
        changed_until.is_some_and(|until| until > other.timing.since)
    }

    fn changes_during(&self, other: &Access) -> bool {
        self.changes_after_start_of(other) && self.timing.since < other.timing.until
    }

    fn replaces_after(&self, other: &Access) -> bool {
        self.kind == UseKind::Write
            && self.timing.changed_until.is_some()
            && self.timing.since > other.timing.since
    }
}
