//! Compares the project files of two submissions, such as two versions of a deployed pipeline in
//! `dagmar pipeline diff`.
//!
//! The files come from the submissions' code snapshots. Each changed file is reported with the
//! `Cause` message that `dagmar diff` uses, with a unified diff unless it holds credentials.

use std::path::Path;

use dagmar_proto::v1::{self, CauseKind};
use dagmar_run_log::Submission;
use dagmar_storage::BlobSource;
use dagmar_storage::trace::FileState;
use dagmar_storage::tree::{Entry, Tree};
use dagmar_types::data::display_path;
use dagmar_types::error::Error;
use dagmar_types::inputs::StepInput;

use super::causes::changed_entries;
use super::reads::describe_state;
use super::{text, to_message};
use crate::compare::Difference;
use crate::recorded_run::recorded_inputs::{CredentialPaths, if_available};

const FILES_MAX: usize = 100;

/// Returns the first changed files, sorted by path, or none unless both snapshots are stored.
pub fn project_files(
    blobs: &dyn BlobSource,
    [left, right]: [&Submission; 2],
) -> Result<Vec<v1::Cause>, Error> {
    let credentials = CredentialPaths::of(&[left.decode_graph()?, right.decode_graph()?]);
    let load = |side: &Submission| match side.context.snapshot() {
        Some(root) => if_available(Tree::load_root(blobs, root)),
        None => Ok(None),
    };
    let (Some(left), Some(right)) = (load(left)?, load(right)?) else {
        return Ok(Vec::new());
    };
    let changes = changed_entries([&left, &right]).into_iter().take(FILES_MAX);
    changes
        .map(|(path, entries)| compare(blobs, &credentials, path, entries))
        .collect()
}

fn compare(
    blobs: &dyn BlobSource,
    credentials: &CredentialPaths,
    path: &Path,
    entries: [Option<&Entry>; 2],
) -> Result<v1::Cause, Error> {
    let read = |entry: Option<&Entry>| match entry {
        Some(entry) => entry
            .content()
            .map_or(Ok(None), |content| text::read(blobs, content)),
        None => Ok(Some(String::new())),
    };

    let texts = [read(entries[0])?, read(entries[1])?];
    let is_credential = credentials.contains(path)
        || texts
            .iter()
            .flatten()
            .any(|text| text::has_credential(path, text));
    let file = StepInput::File(path.to_owned());
    let (kind, subject) = if is_credential {
        (CauseKind::CredentialFile, format!("credential {file}"))
    } else {
        (CauseKind::ProjectFile, file.to_string())
    };

    // Show not even the hash of a credential file, which would help to guess its content.
    let values = if is_credential {
        [None, None]
    } else {
        entries.map(|entry| describe_state(&FileState::of(entry?)))
    };
    let name = display_path(path);
    Ok(v1::Cause {
        kind: kind.into(),
        difference: Some(to_message(Difference {
            name: subject,
            values,
        })),
        text_diff: match &texts {
            [Some(left), Some(right)] if !is_credential => text::unified_diff(left, right),
            _ => String::new(),
        },
        name,
        ..v1::Cause::default()
    })
}
