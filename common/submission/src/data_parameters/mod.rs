//! Turns the paths and URLs given for `file` and `dir` parameters into references (decision 0056),
//! and likewise the markers in any parameter.
//!
//! A local path is uploaded, and a bucket URL is pinned to its current contents. The run gets a
//! `DataRef`, so the coordinator never opens a path for a user. A *marker* is a placeholder inside
//! a value for a path or a pickled Python object that has yet to be stored.

mod local;
mod meter;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use dagmar_common::context::RunContext;
use dagmar_common::data::{DataRef, FileContent, display_path, is_plain_path};
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::graph::{Parameter, ParameterKind, decode_parameters};
use dagmar_common::markers::{Marker, replace_markers};
use dagmar_common::value::Value;
use dagmar_compiler::{CompiledPipeline, GivenData};
use dagmar_storage::bucket;
use dagmar_storage::tree::{BlobSink, StoredTree, Tree};
use dagmar_storage::upload::HashOnly;
use local::LocalInput;
use meter::Meter;

use crate::{ProjectDir, SubmissionBuilder};

/// A smaller file stays in the code snapshot, because it may be a part of the code as well.
const PROJECT_FILE_BYTES_MAX: u64 = 1_000_000;

/// Further inputs of one parameter stay in the snapshot too, since the context of a run is limited.
const DATA_PATHS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataMode {
    Upload,
    /// Computes the references, and stores nothing.
    DryRun,
    /// Stores only the listings of directories, from which the items of a map are predicted.
    Listings,
}

/// What a path or a URL held when it was listed.
enum Input {
    Local(LocalInput),
    BucketFile(FileContent),
    BucketDir(Tree),
}

impl SubmissionBuilder<'_> {
    /// Uploads the data ahead of [`Self::build`], so that [`Self::select_step`] can find the item of
    /// a map over a directory.
    pub fn upload_data(&self, pipeline: &mut CompiledPipeline) -> Result<(), Error> {
        self.resolve_data(pipeline, DataMode::Upload)
    }

    /// Replaces the paths and URLs that the user has given by references.
    pub(crate) fn resolve_data(
        &self,
        pipeline: &mut CompiledPipeline,
        mode: DataMode,
    ) -> Result<(), Error> {
        let given_data = std::mem::take(&mut pipeline.given_data);
        let declared = decode_parameters(&pipeline.graph).unwrap_or_default();
        let base = self.project.at(&pipeline.context.base_dir);
        let mut in_base = self.clone();
        in_base.project = &base;

        // All inputs are listed first, so that no upload precedes an error about a path.
        let mut listed = Vec::new();
        for (name, value) in &mut pipeline.parameters {
            let name = &**name;
            // The item of a single step may have replaced the value.
            let is_given =
                |given: &&GivenData| given.parameter() == name && given.value() == &*value;
            let Some(markers) = given_data.iter().find(is_given).map(GivenData::markers) else {
                continue;
            };

            // A retry from another directory reads the same defaults as its run.
            let is_default = is_default(name, value, &declared, &pipeline.context);
            let builder = if is_default { &in_base } else { self };
            let inputs = builder.list(name, markers).map_err(in_parameter(name))?;
            builder.record_paths(name, markers, &mut pipeline.context.data_paths);
            listed.push((builder, name, markers, inputs, value));
        }

        for (builder, name, markers, inputs, value) in listed {
            let mut references = builder
                .store(name, markers, inputs, mode)
                .map_err(in_parameter(name))?
                .into_iter();
            let mut next = || references.next().ok_or_else(skipped_upload);
            *value = match value.as_text() {
                Some(_) => next()?.to_value(),
                None => replace_markers(value, |_, _| next())?,
            };
        }
        Ok(())
    }

    /// The first input of a parameter has its name, and the others `NAME/1` and so on.
    fn record_paths(&self, name: &str, markers: &[Marker], paths: &mut BTreeMap<String, String>) {
        let prefix = format!("{name}/");
        paths.retain(|key, _| key != name && !key.starts_with(&prefix));
        let found = markers.iter().filter_map(|marker| match marker {
            Marker::Path { location, .. } => data_path(self.project, location),
            Marker::Pickle { .. } => None,
        });
        let numbered_keys = (1..DATA_PATHS_MAX).map(|number| format!("{prefix}{number}"));
        let keys = std::iter::once(name.to_owned()).chain(numbered_keys);
        paths.extend(keys.zip(found));
    }

    fn list(&self, parameter: &str, markers: &[Marker]) -> Result<Vec<Input>, Error> {
        let local = |kind, path: &str| {
            LocalInput::list(self.project, parameter, kind, path).map(Input::Local)
        };
        let list = |marker: &Marker| match marker {
            Marker::Pickle { file, .. } => local(ParameterKind::File, file),
            Marker::Path { location, kind } if !bucket::is_url(location) => local(*kind, location),
            Marker::Path {
                location,
                kind: ParameterKind::Dir,
            } => bucket::pin_dir(location).map(Input::BucketDir),
            Marker::Path { location, .. } => bucket::pin_file(location).map(Input::BucketFile),
        };
        markers.iter().map(list).collect()
    }

    /// Stores the inputs of one parameter in one upload.
    fn store(
        &self,
        parameter: &str,
        markers: &[Marker],
        inputs: Vec<Input>,
        mode: DataMode,
    ) -> Result<Vec<DataRef>, Error> {
        let meter = Meter::new(&self.notices, parameter, mode);
        let on_progress = |bytes| meter.advance(bytes);
        let mut listed = Some(inputs);
        let mut references = Vec::new();
        let mut listings = Vec::new();
        let mut write = |sink: &mut dyn BlobSink| {
            // A repeated upload lists the inputs again, because a listing can be too large to copy.
            let inputs = match listed.take() {
                Some(inputs) => inputs,
                None => self.list(parameter, markers)?,
            };
            references.clear();
            for (marker, input) in markers.iter().zip(inputs) {
                let name = match marker {
                    Marker::Path { location, .. } => reference_name(self.project, location),
                    Marker::Pickle { .. } => None,
                };
                let name = name.unwrap_or_else(|| parameter.into());
                let (reference, listing) = match input {
                    Input::Local(input) => input.store(name, sink, &meter)?,
                    Input::BucketFile(content) => (DataRef::File { name, content }, None),
                    Input::BucketDir(tree) => with_listing(name, tree.store_listing(sink)?),
                };

                if mode == DataMode::Listings {
                    listings.extend(listing);
                }
                references.push(match marker {
                    Marker::Path { .. } => reference,
                    Marker::Pickle { type_name, .. } => DataRef::Object {
                        type_name: type_name.clone(),
                        blob: reference.hash(),
                        size: reference.size(),
                    },
                });
            }
            Ok(())
        };

        match mode {
            DataMode::Upload => self.service.upload(&on_progress, &mut write)?,
            DataMode::DryRun | DataMode::Listings => write(&mut HashOnly(&on_progress))?,
        }
        for listing in listings {
            self.service.upload(&|_| {}, &mut |sink| {
                listing.clone().store_listing(sink).map(drop)
            })?;
        }
        Ok(references)
    }
}

fn is_default(name: &str, value: &Value, declared: &[Parameter], context: &RunContext) -> bool {
    let is_explicit = context
        .explicit_parameters
        .iter()
        .any(|other| other == name);
    let parameter = declared.iter().find(|parameter| parameter.name == name);
    !is_explicit && parameter.is_some_and(|parameter| parameter.default.as_ref() == Some(value))
}

fn skipped_upload() -> Error {
    Error::new(Code::Internal, "the service skipped an upload")
}

fn with_listing(name: PathBuf, stored: StoredTree) -> (DataRef, Option<Tree>) {
    (
        DataRef::Dir {
            name,
            tree: stored.reference,
        },
        Some(stored.tree),
    )
}

fn in_parameter(name: &str) -> impl Fn(Error) -> Error {
    move |error| Error {
        message: format!("parameter {}: {}", sanitize(name), error.message),
        ..error
    }
}

/// The last component as it was given: the target of a link may be named by its hash.
fn reference_name(project: &ProjectDir, location: &str) -> Option<PathBuf> {
    let name = if bucket::is_url(location) {
        let path = location.split_once('?').map_or(location, |(path, _)| path);
        Path::new(path).file_name()?.to_owned()
    } else if let Some(name) = Path::new(location).file_name() {
        name.to_owned()
    } else {
        project
            .working_dir()
            .join(location)
            .canonicalize()
            .ok()?
            .file_name()
            .map(OsStr::to_owned)?
    };
    Some(PathBuf::from(name)).filter(|name| is_plain_path(name))
}

/// The path within the project of an input that its code snapshots leave out.
pub(crate) fn data_path(project: &ProjectDir, location: &str) -> Option<String> {
    let path = project.working_dir().join(location).canonicalize().ok()?;
    let metadata = path.metadata().ok()?;
    let inside = path
        .strip_prefix(project.root().canonicalize().ok()?)
        .ok()?;
    let is_data = metadata.is_dir() || metadata.len() > PROJECT_FILE_BYTES_MAX;
    // With `-p data=.`, the input contains the user's own directory, whose code the snapshot needs.
    let has_code = Path::new(project.subdirectory()).starts_with(inside);
    (is_data && !has_code && is_plain_path(inside)).then(|| display_path(inside))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_reference_is_named_after_the_last_component() {
        let dir = TempDir::new().unwrap();
        fs::create_dir_all(dir.path().join("project/sub")).unwrap();
        let project = ProjectDir::new(&dir.path().join("project"), None);
        for (location, name) in [
            ("./raw/", "raw"),
            ("/data/a.csv", "a.csv"),
            (".", "project"),
            ("sub/..", "project"),
            ("s3://bucket/2026/images/", "images"),
            ("s3://bucket/key.bin?endpoint=http://host/x", "key.bin"),
        ] {
            assert_eq!(
                reference_name(&project, location),
                Some(name.into()),
                "{location}"
            );
        }
    }

    #[test]
    fn only_directories_and_large_files_inside_the_project_leave_its_snapshot() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("project");
        fs::create_dir_all(root.join("data/raw")).unwrap();
        fs::write(root.join("small"), "x").unwrap();
        fs::write(
            root.join("large"),
            vec![0; PROJECT_FILE_BYTES_MAX as usize + 1],
        )
        .unwrap();
        let project = ProjectDir::new(&root, None);
        let paths =
            ["./data/raw/", "large", "small", ".", ".."].map(|path| data_path(&project, path));
        assert_eq!(
            paths,
            [
                Some("data/raw".into()),
                Some("large".into()),
                None,
                None,
                None
            ]
        );
    }
}
