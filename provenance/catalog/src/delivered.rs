//! Selects the files of a run that are delivered to external destinations such as a bucket or an
//! experiment tracker.
//!
//! The files have the paths at which `dagmar catalog` shows them. Files whose content Dagmar has
//! not stored are left out.

use std::path::Path;

use dagmar_api::RunLog;
use dagmar_run_log::NodeRecord;
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{self, Entry, Tree};
use dagmar_types::data::FileLocation;
use dagmar_types::error::Error;

use super::namespace::{DataFinder, Namespace, directory_name, layer_at, may_hold_data};

/// What the steps of a run have stored or returned.
pub fn of_run(source: &dyn BlobSource, mut run_log: RunLog) -> Result<Tree, Error> {
    // The inputs of a run are not among its results.
    run_log.record.initial_parameters.clear();
    run_log.record.context.given_artifacts.clear();
    let namespace = Namespace::load(source, run_log, None, Path::new(""))?;
    tree::flatten(source, namespace.layers, Path::new(""), &is_stored)
}

/// The files in the values that a step has returned.
pub fn returned_by(source: &dyn BlobSource, step: &NodeRecord) -> Result<Tree, Error> {
    let mut layers = Vec::new();
    let mut finder = DataFinder::new(source);
    for (name, value) in &step.outputs {
        if may_hold_data(value) {
            finder.visit(directory_name(name), value, &mut |place, data| {
                layers.push(layer_at(&place, &data));
            })?;
        }
    }
    tree::flatten(source, layers, Path::new(""), &is_stored)
}

/// False after `store_copy: false`, and for an input in a bucket that a step has passed on.
fn is_stored(entry: &Entry) -> bool {
    entry.content().is_none_or(|content| {
        content.is_available() && !matches!(content.location, FileLocation::Bucket(_))
    })
}
