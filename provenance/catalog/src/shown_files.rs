//! Finds the files that an approval step asks its approver to review.
//!
//! The step's `show` key lists path patterns, which are matched against the data that the step can
//! see. While the step waits, the matches count as its artifacts. So `dagmar catalog get RUN/STEP`
//! downloads exactly the version that is to be approved.

use std::collections::HashSet;
use std::path::Path;

use dagmar_api::RunAccess;
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{ApprovalPrompt, RunStatus, ShowRequest, ShownFile};
use dagmar_storage::BlobSource;
use dagmar_storage::tree::Overlay;
use dagmar_types::artifact::PathPattern;
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;
use dagmar_types::limits::SHOWN_FILES_MAX;

use super::namespace::Namespace;

/// How many directory entries are examined for one step. Its patterns get equal shares.
const SEARCHED_ENTRIES_MAX: usize = 50_000;

/// The first files that one pattern matches.
struct Matches {
    files: Vec<ShownFile>,
    /// The search has reached its end, so no other file matches.
    is_complete: bool,
}

/// Finds the files of an approval's prompt, unless the process that owns the run has done so. A
/// failure becomes a detail, because the question matters even without its files.
pub fn resolve(source: &dyn BlobSource, explanation: &mut Explanation) {
    let Some(prompt) = &mut explanation.approval else {
        return;
    };
    let Some(request) = prompt.request.take() else {
        return;
    };

    if let Err(error) = add_files(source, &request, prompt) {
        explanation.details.push(format!(
            "cannot list the files to review: {}",
            error.message
        ));
        prompt.missing = request.patterns;
    }
}

/// None unless the step waits for an approval. `step` is a dot path.
pub(super) fn of_step(
    runs: &dyn RunAccess,
    run: &RunId,
    step: &str,
) -> Result<Option<Vec<ShownFile>>, Error> {
    // Only a running run can wait for an approval. Check that first, because `explain` scans the
    // whole run log of an ended run.
    if runs.summary(run)?.status != RunStatus::Running {
        return Ok(None);
    }
    let prompt = runs
        .explain(run, Some(step))?
        .into_iter()
        .find_map(|explanation| explanation.approval);
    Ok(prompt.map(|prompt| prompt.files))
}

fn add_files(
    source: &dyn BlobSource,
    request: &ShowRequest,
    prompt: &mut ApprovalPrompt,
) -> Result<(), Error> {
    let patterns: Vec<_> = request
        .patterns
        .iter()
        .map(|pattern| PathPattern::new(pattern).ok())
        .collect();
    let bases: Vec<&Path> = patterns
        .iter()
        .flatten()
        .map(|pattern| Path::new(pattern.base()))
        .collect();
    let namespace = Namespace::of_scope(source, &request.scope, &bases)?;
    let budget = SEARCHED_ENTRIES_MAX / patterns.len().max(1);
    let mut files_by_pattern = Vec::new();
    for (text, pattern) in request.patterns.iter().zip(&patterns) {
        let Matches { files, is_complete } = match pattern {
            Some(pattern) => search(source, &namespace, pattern, budget)?,
            None => Matches {
                files: Vec::new(),
                is_complete: true,
            },
        };
        if files.is_empty() && is_complete {
            prompt.missing.push(text.clone());
        }
        prompt.is_truncated |= !is_complete;
        files_by_pattern.push(files);
    }

    show_in_turns(files_by_pattern, prompt);
    Ok(())
}

/// Puts up to `SHOWN_FILES_MAX` files into the prompt. The patterns take turns to choose one, so
/// that a large directory cannot displace the files of later patterns.
fn show_in_turns(files_by_pattern: Vec<Vec<ShownFile>>, prompt: &mut ApprovalPrompt) {
    let mut chosen = HashSet::new();
    for turn in 0..SHOWN_FILES_MAX {
        for file in files_by_pattern.iter().filter_map(|files| files.get(turn)) {
            if chosen.len() < SHOWN_FILES_MAX {
                chosen.insert(file.path.clone());
            } else if !chosen.contains(&file.path) {
                prompt.is_truncated = true;
            }
        }
    }

    // List the files in the order of the patterns, each under the first pattern that matches it.
    let mut shown = Vec::new();
    for file in files_by_pattern.into_iter().flatten() {
        if chosen.remove(&file.path) {
            shown.push(file);
        }
    }
    prompt.files = shown;
}

fn search(
    source: &dyn BlobSource,
    namespace: &Namespace,
    pattern: &PathPattern,
    entries_max: usize,
) -> Result<Matches, Error> {
    let base = Path::new(pattern.base());
    let layers = namespace.layers.iter().cloned();
    let mut overlay = Overlay::new(source, layers, base)?;
    let mut files = Vec::new();
    for _ in 0..entries_max {
        let Some(entry) = overlay.next(source)? else {
            return Ok(Matches {
                files,
                is_complete: true,
            });
        };

        // A directory that matches shows its files.
        let mut paths = entry
            .path
            .ancestors()
            .filter(|path| !path.as_os_str().is_empty());
        if let Some(content) = entry.content()
            && paths.any(|path| pattern.matches(path))
        {
            if files.len() == SHOWN_FILES_MAX {
                break;
            }
            let path = entry.path.to_path_buf();
            let is_object = namespace.objects.contains(&content.hash);
            files.push(ShownFile {
                path,
                content: content.clone(),
                is_object,
            });
        }
    }

    Ok(Matches {
        files,
        is_complete: false,
    })
}

#[cfg(test)]
mod tests {
    use dagmar_storage::BlobStore;
    use dagmar_types::artifact::Artifact;
    use dagmar_types::artifact::ArtifactFile;
    use dagmar_types::data::{DataRef, display_path};
    use dagmar_types::ids::Digest;
    use dagmar_types::scope::FileEntry;
    use dagmar_types::scope::{Scope, ValueView};

    use super::*;

    fn file(path: &str) -> ArtifactFile {
        let blob = Digest::of(path.as_bytes());
        ArtifactFile {
            path: path.into(),
            blob,
            size: 1,
            is_executable: false,
            is_stored: true,
        }
    }

    /// The step sees 30 files in `many`, two in `out`, and one in the parameter `model`.
    fn show(patterns: &[&str]) -> (Vec<String>, ApprovalPrompt) {
        let model = DataRef::File {
            name: Path::new("a.bin").into(),
            content: file("a").content(),
        };
        let mut overlay = ValueView::default().with(&"model".into(), 0, model.to_value());
        let many = (10..40).map(|number| format!("many/{number}.png"));
        for path in many.chain(["out/a.png".to_owned(), "out/b/c.csv".to_owned()]) {
            let entry = FileEntry::artifact(Artifact::File(file(&path)));
            overlay = overlay.with_entry(entry.into(), 0);
        }

        let patterns = patterns
            .iter()
            .map(|pattern| (*pattern).to_owned())
            .collect();
        let request = ShowRequest {
            patterns,
            scope: Scope {
                overlay,
                base: None,
            },
        };
        let dir = tempfile::tempdir().unwrap();
        let mut prompt = ApprovalPrompt::default();
        add_files(&BlobStore::open(dir.path()).unwrap(), &request, &mut prompt).unwrap();
        (
            prompt
                .files
                .iter()
                .map(|file| display_path(&file.path))
                .collect(),
            prompt,
        )
    }

    #[test]
    fn each_file_is_shown_once_in_the_order_of_the_entries() {
        let (paths, prompt) = show(&["o*/b", "model", "out", "out/*.jpg"]);
        assert_eq!(paths, ["out/b/c.csv", "model/a.bin", "out/a.png"]);
        assert_eq!(
            (prompt.missing, prompt.is_truncated),
            (vec!["out/*.jpg".to_owned()], false)
        );
    }

    #[test]
    fn a_large_directory_leaves_room_for_later_entries() {
        let (paths, prompt) = show(&["many", "out/a.png"]);
        assert_eq!(paths[18..], ["many/28.png", "out/a.png"]);
        assert!(prompt.is_truncated);
        assert!(!show(&["many/[12]*"]).1.is_truncated);
    }
}
