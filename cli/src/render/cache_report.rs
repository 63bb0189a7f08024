//! The cache hits and misses of a run, reported when it ends.
//!
//! It also explains why a result could not be stored, since that step will miss again next time.
//! Call `push` with each entry of the run log, then `lines`.

use dagmar_cache::advice::CacheAdvice;
use dagmar_run_log::{NodeRecord, RunLogEntry, RunSummary};
use dagmar_types::cache_status::CacheStatus;
use dagmar_types::error::shell_quote;
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::time::WallTime;

use super::cache_advice;
use super::map_items::item_wildcard_name;
use super::text::{escaped, step_name};

/// Steps that are listed in each part; `dagmar show` has the others.
const STEPS_MAX: usize = 10;

#[derive(Debug, Default)]
pub struct CacheReport {
    /// The start of a retry. Earlier attempts belong to steps that kept their results.
    retried_at: Option<WallTime>,
    total: Lookups,
    /// The steps inside maps and loops, by names such as `each[*].fit`.
    item_lookups: Vec<(String, Lookups)>,
    /// At most one entry for each step, even if several of its items were not stored.
    not_stored: Vec<NotStored>,
    has_more_not_stored: bool,
    /// At most one entry for each step.
    up_to_date: Vec<UpToDate>,
}

/// A step that did not run, although running it would have changed files again.
#[derive(Debug)]
struct UpToDate {
    name: String,
    /// The name without the maps and loops around the step.
    own_name: String,
    files: String,
}

#[derive(Clone, Copy, Debug, Default)]
struct Lookups {
    hits: u64,
    up_to_date: u64,
    misses: u64,
}

/// A step that ran, and whose result cannot be reused.
#[derive(Debug)]
struct NotStored {
    name: String,
    /// The dot path of the first item.
    path: String,
    reason: String,
}

impl CacheReport {
    pub fn of(summary: &RunSummary) -> Self {
        let is_retry = summary.first_submitted_at.is_some();
        let retried_at = is_retry.then_some(summary.submitted_at);
        CacheReport {
            retried_at,
            ..CacheReport::default()
        }
    }

    pub fn push(&mut self, entry: &RunLogEntry) {
        match entry {
            RunLogEntry::Node(node) => self.add(node, &node.path, 1),
            // One entry stands for a range of items with the same outcome.
            RunLogEntry::Repeated(items) => {
                for node in &items.nodes {
                    let path = format!("{}.{}.{}", items.composite, items.first_index, node.path);
                    self.add(node, &path, items.count.into());
                }
            }
            RunLogEntry::Frame(_) => {}
        }
    }

    /// Records `count` steps with the outcome of `node`. `path` is the dot path of the first.
    fn add(&mut self, node: &NodeRecord, path: &str, count: u64) {
        // A result from `--use-cached` has no attempt, and involved no lookup.
        let was_attempted_this_time = node
            .attempts
            .last()
            .is_some_and(|attempt| self.retried_at.is_none_or(|at| attempt.started_at >= at));
        if !was_attempted_this_time {
            return;
        }
        let Some(status) = node.metadata.cache.as_deref() else {
            return;
        };

        self.total.add(status, count);
        if let Some(files) = status.up_to_date_files() {
            self.add_up_to_date(path, &files);
        }
        let wildcard_name = item_wildcard_name(path);
        if let Some(name) = &wildcard_name {
            self.count_item_lookups(name, status, count);
        }
        if let CacheStatus::Miss {
            not_stored: Some(reason),
            ..
        } = status
        {
            let name = wildcard_name.map_or_else(|| step_name(path), |name| escaped(&name));
            self.add_not_stored(name, path, reason.clone());
        }
    }

    fn add_up_to_date(&mut self, path: &str, files: &str) {
        let name = item_wildcard_name(path).map_or_else(|| step_name(path), |name| escaped(&name));
        let is_listed = self.up_to_date.iter().any(|step| step.name == name);
        if !is_listed && self.up_to_date.len() < STEPS_MAX {
            self.up_to_date.push(UpToDate {
                name,
                own_name: escaped(path.rsplit('.').next().unwrap_or(path)),
                files: escaped(files),
            });
        }
    }

    fn count_item_lookups(&mut self, name: &str, status: &CacheStatus, count: u64) {
        if let Some((_, lookups)) = self
            .item_lookups
            .iter_mut()
            .find(|(known, _)| known == name)
        {
            lookups.add(status, count);
        } else if self.item_lookups.len() < STEPS_MAX {
            let mut lookups = Lookups::default();
            lookups.add(status, count);
            self.item_lookups.push((name.to_owned(), lookups));
        }
    }

    fn add_not_stored(&mut self, name: String, path: &str, reason: String) {
        if self.not_stored.iter().any(|step| step.name == name) {
            return;
        }
        if self.not_stored.len() < STEPS_MAX {
            let path = path.to_owned();
            self.not_stored.push(NotStored { name, path, reason });
        } else {
            self.has_more_not_stored = true;
        }
    }

    pub fn lines(&self, run: &RunId, advice: &[CacheAdvice]) -> Vec<String> {
        if self.total.hits + self.total.up_to_date + self.total.misses == 0 {
            return Vec::new();
        }
        let mut lines = vec![format!("  cache  {}", self.total)];
        for (name, lookups) in &self.item_lookups {
            lines.push(format!("         {}: {lookups}", escaped(name)));
        }

        for UpToDate {
            name,
            own_name,
            files,
        } in &self.up_to_date
        {
            lines.push(format!(
                "{name} is up to date, and did not update {files} again"
            ));
            lines.push(format!(
                "  force  dagmar run --force-step {}",
                shell_quote(own_name)
            ));
        }

        for step in &self.not_stored {
            let NotStored { name, path, reason } = step;
            lines.push(format!("{name} was not cached: {}", escaped(reason)));
            if advice.is_empty() {
                let step = escaped(&format_step_reference(run, path));
                lines.push(format!(
                    "  trace  dagmar show {} --trace",
                    shell_quote(&step)
                ));
            }
        }

        if self.has_more_not_stored {
            lines.push(format!("more steps were not cached: dagmar show {run}"));
        }
        lines.extend(cache_advice::lines(advice));
        lines
    }
}

impl Lookups {
    fn add(&mut self, status: &CacheStatus, count: u64) {
        if status.up_to_date_files().is_some() {
            self.up_to_date += count;
        } else if status.is_hit() {
            self.hits += count;
        } else {
            self.misses += count;
        }
    }
}

impl std::fmt::Display for Lookups {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} cached, ", self.hits)?;
        if self.up_to_date > 0 {
            write!(f, "{} up to date, ", self.up_to_date)?;
        }
        write!(f, "{} ran", self.misses)
    }
}
