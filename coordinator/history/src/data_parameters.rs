//! Admits a submission only if its `file` and `dir` parameters refer to stored data.
//!
//! The client uploads such data, and replaces each path by a reference to the content. A
//! coordinator must never read a path or list a bucket for a submitter, because it would do so with
//! its own permissions.

use std::collections::HashSet;

use dagmar_run_log::Submission;
use dagmar_storage::BlobSource;
use dagmar_storage::references::BlobUses;
use dagmar_types::data::DataRef;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{self, Parameter};
use dagmar_types::ids::Digest;
use dagmar_types::markers::has_markers;
use dagmar_types::reference::is_reference;
use dagmar_types::value::Value;

/// Returns those of the blobs that the store lacks, and protects the others from garbage collection
/// as if they had just been uploaded.
pub type FindMissing<'a> = &'a dyn Fn(&[Digest]) -> Result<Vec<Digest>, Error>;

pub fn check(
    submission: &Submission,
    source: &dyn BlobSource,
    find_missing: FindMissing<'_>,
) -> Result<(), Error> {
    if let Some((name, _)) = submission
        .parameters
        .iter()
        .find(|(_, value)| has_markers(value))
    {
        let message = format!(
            "parameter {} names data that was not uploaded",
            sanitize(name)
        );
        return Err(Error::new(Code::Usage, message)
            .with_detail("a coordinator does not read paths or list buckets for a submitter")
            .with_help("submit the run with the command line or the Python API"));
    }

    // A malformed graph passes here, because the state machine rejects it with a better message.
    let declared = graph::decode_parameters(&submission.graph).unwrap_or_default();
    for Parameter { name, kind, .. } in declared.iter().filter(|parameter| parameter.kind.is_data())
    {
        // The result of another run is checked when the reference to it is resolved.
        if only_value(submission, name).is_some_and(is_reference) {
            continue;
        }
        let value = only_value(submission, name).filter(|value| kind.accepts(value));
        let name = sanitize(name);
        let kind = kind.as_str();
        let upload_help =
            format!("dagmar run FILE -p {name}=PATH    uploads a path, or pins a URL");
        let Some(reference) = value.and_then(DataRef::from_value) else {
            let message = format!("parameter {name} must refer to a stored {kind}");
            return Err(Error::new(Code::Usage, message)
                .with_detail("a coordinator does not read paths or list buckets for a submitter")
                .with_help(upload_help)
                .with_help("through the API, pass the value that an earlier run has recorded"));
        };

        let is_stored = match is_stored(&reference, source, find_missing) {
            Err(error) if error.code == Code::NotFound => false,
            stored => stored.map_err(|error| error.with_detail(format!("in parameter {name}")))?,
        };
        if !is_stored {
            let message = format!("the data of parameter {name} is not in the catalog");
            return Err(Error::new(Code::FilesMissing, message)
                .with_detail("it was never uploaded here, or has been deleted since")
                .with_help(upload_help));
        }
    }
    Ok(())
}

/// The value of a parameter. None if it is missing, or given more than once.
fn only_value<'a>(submission: &'a Submission, name: &str) -> Option<&'a Value> {
    let mut matching = submission
        .parameters
        .iter()
        .filter(|(other, _)| **other == *name);
    let (_, value) = matching.next()?;
    if matching.next().is_some() {
        return None;
    }
    Some(value)
}

fn is_stored(
    reference: &DataRef,
    source: &dyn BlobSource,
    find_missing: FindMissing<'_>,
) -> Result<bool, Error> {
    if matches!(reference, DataRef::File { content, .. } if !content.is_available()) {
        return Ok(false);
    }
    let uses = BlobUses::collect(source, |references| references.value(&reference.to_value()))?;
    let find_missing = |blobs: &[Digest]| Ok(HashSet::from_iter(find_missing(blobs)?));
    Ok(uses.unsatisfied(&find_missing)?.is_empty())
}
