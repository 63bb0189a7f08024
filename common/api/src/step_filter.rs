//! Selection of one step, or one attempt, from a run log.
//!
//! Steps are named by dot paths. Selecting `each.3` keeps that item of the map, the steps in it
//! such as `each.3.fit`, and the enclosing `each`, but not `each.4`.

use dagmar_run_log::{RunLogEntry, unfold};
use dagmar_types::error::{Code, Error, escape_invisible, shell_quote};
use dagmar_types::graph::is_inside;
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_path;

/// Keeps the entries at or below a dot path, and those that lead to it.
#[derive(Debug)]
pub struct StepFilter {
    path: Option<String>,
    attempt: Option<u32>,
    found_step: bool,
    found_attempt: bool,
    /// The first step with the same last name component, for a "did you mean" hint.
    namesake: Option<String>,
}

impl StepFilter {
    /// Without a path, every entry is kept.
    pub fn new(path: Option<String>, attempt: Option<u32>) -> Self {
        StepFilter {
            path,
            attempt,
            found_step: false,
            found_attempt: false,
            namesake: None,
        }
    }

    /// Passes the selected parts of the next entry to `emit`.
    pub fn apply<E>(
        &mut self,
        entry: RunLogEntry,
        emit: &mut dyn FnMut(RunLogEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(selected) = self.path.as_deref() else {
            return emit(entry);
        };
        // Similar items of a map are stored as one `Repeated` entry. `unfold` expands it into
        // nodes and frames, whose paths can be matched.
        unfold(entry, &mut |mut entry| {
            let path = match &entry {
                RunLogEntry::Node(node) => node.path.clone(),
                RunLogEntry::Frame(frame) => frame.path.clone(),
                RunLogEntry::Repeated(_) => return Ok(()),
            };
            // The path of a rank selects its step.
            let is_selected = *path == *selected || has_rank_at(&entry, selected);
            self.found_step |= is_selected;

            if let RunLogEntry::Node(node) = &mut entry {
                if is_selected && let Some(number) = self.attempt {
                    node.attempts = node.attempt(number).cloned().into_iter().collect();
                    self.found_attempt |= !node.attempts.is_empty();
                }
                if self.namesake.is_none() && last_component(&path) == last_component(selected) {
                    self.namesake = Some(path.to_string());
                }
            }

            if is_inside(&path, selected) || is_inside(selected, &path) {
                emit(entry)?;
            }
            Ok(())
        })
    }

    /// Fails if the step or the attempt was not among the entries.
    pub fn check_found(&self, run: &RunId) -> Result<(), Error> {
        match (&self.path, self.attempt) {
            (Some(path), _) if !self.found_step => {
                let mut error = no_such_step(run, path);
                if let Some(namesake) = &self.namesake {
                    let suggestion = escape_invisible(&format_step_path(namesake));
                    error = error.with_detail(format!("did you mean `{suggestion}`?"));
                }
                Err(error)
            }
            (Some(path), Some(number)) if !self.found_attempt => {
                Err(no_such_attempt(run, path, number))
            }
            _ => Ok(()),
        }
    }
}

fn has_rank_at(entry: &RunLogEntry, path: &str) -> bool {
    let RunLogEntry::Node(node) = entry else {
        return false;
    };
    node.attempts
        .iter()
        .any(|attempt| attempt.has_rank_at(&node.path, path))
}

fn last_component(dot_path: &str) -> &str {
    dot_path.rsplit('.').next().unwrap_or_default()
}

pub fn no_such_step(run: &RunId, path: &str) -> Error {
    Error::new(
        Code::NotFound,
        format!(
            "{run} has no step {}",
            escape_invisible(&format_step_path(path))
        ),
    )
    .with_help(format!("dagmar show {run}"))
}

pub fn no_such_attempt(run: &RunId, path: &str, number: u32) -> Error {
    let step = format!("{run}/{}", format_step_path(path));
    Error::new(Code::NotFound, format!("{step} has no attempt {number}"))
        .with_help(format!("dagmar show {}", shell_quote(&step)))
}
