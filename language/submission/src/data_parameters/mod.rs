//! Turns the paths and URLs given for `file` and `dir` parameters into references, and likewise the
//! markers in any parameter.
//!
//! A local path is uploaded, and a bucket URL is pinned to its current contents. The run gets a
//! `DataRef`, so the coordinator never opens a path for a user. A marker inside a value stands for
//! a path or a pickled Python object that has yet to be stored.

mod local;
mod meter;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use dagmar_compiler::{CompiledPipeline, GivenData};
use dagmar_storage::bucket;
use dagmar_storage::tree::{BlobSink, StoredTree, Tree};
use dagmar_storage::upload::HashOnly;
use dagmar_types::context::RunContext;
use dagmar_types::data::{DataRef, FileContent, display_path, is_plain_path};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Parameter, decode_parameters};
use dagmar_types::markers::{Marker, replace_markers};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;
use local::LocalInput;
use meter::Meter;

use crate::{ProjectDir, SubmissionBuilder};

/// Inputs inside the project are normally left out of the code snapshot. A file of up to this size
/// stays in it, because it may be a part of the code as well.
const PROJECT_FILE_BYTES_MAX: u64 = 1_000_000;

/// How many inputs of one parameter can be left out of the code snapshot. Their paths are recorded
/// in the context of the run, whose size is limited.
const DATA_PATHS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataMode {
    Upload,
    /// Computes the references, and stores nothing.
    HashOnly,
    /// Stores only the listings of directories, from which the items of a map are predicted.
    Listings,
}

/// What a path or a URL held when it was listed.
enum Input {
    Local(LocalInput),
    BucketFile(FileContent),
    BucketDir(Tree),
}

impl Input {
    fn as_local(&mut self) -> Option<&mut LocalInput> {
        match self {
            Input::Local(input) => Some(input),
            Input::BucketFile(_) | Input::BucketDir(_) => None,
        }
    }
}

/// A parameter whose inputs have been listed, but not stored yet.
struct ListedParameter<'a> {
    name: &'a str,
    value: &'a mut Value,
    /// The project, seen from the directory at which the relative paths in `markers` start.
    project: &'a ProjectDir,
    /// In the order in which they occur in `value`.
    markers: &'a [Marker],
    /// One for each marker.
    inputs: Vec<Input>,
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

        // All inputs are listed first, so that no upload precedes an error about a path.
        let mut listed = Vec::new();
        for (name, value) in &mut pipeline.parameters {
            let name = &**name;
            // Compare the value too: since compilation, `select_step` may have replaced it with the
            // item of a map.
            let is_given =
                |given: &&GivenData| given.parameter() == name && given.value() == &*value;
            let Some(markers) = given_data.iter().find(is_given).map(GivenData::markers) else {
                continue;
            };

            // A default path starts at the directory of the run, even in a retry from elsewhere. A
            // path that the user has given starts at the user's directory.
            let is_default = is_default(name, value, &declared, &pipeline.context);
            let project = if is_default { &base } else { self.project };
            let inputs = list_inputs(project, name, markers).map_err(in_parameter(name))?;
            record_data_paths(project, name, markers, &mut pipeline.context);
            listed.push(ListedParameter {
                name,
                value,
                project,
                markers,
                inputs,
            });
        }

        for ListedParameter {
            name,
            value,
            project,
            markers,
            inputs,
        } in listed
        {
            let references = self
                .store_inputs(project, name, markers, inputs, mode)
                .map_err(in_parameter(name))?;
            *value = with_references(value, references)?;
        }
        Ok(())
    }

    /// Stores the inputs of one parameter in one upload. Returns a reference for each marker.
    fn store_inputs(
        &self,
        project: &ProjectDir,
        parameter: &str,
        markers: &[Marker],
        inputs: Vec<Input>,
        mode: DataMode,
    ) -> Result<Vec<DataRef>, Error> {
        let meter = Meter::new(&self.notices, parameter, mode);
        let on_progress = |bytes| meter.advance(bytes);
        let mut unused_inputs = Some(inputs);
        let mut references = Vec::new();
        let mut listings = Vec::new();
        // The service calls this again if blobs were deleted during the upload. The first call
        // consumes the inputs, which can be too large to clone, so a later call lists them anew.
        let mut write = |sink: &mut dyn BlobSink| {
            let mut inputs = match unused_inputs.take() {
                Some(inputs) => inputs,
                None => list_inputs(project, parameter, markers)?,
            };
            references.clear();
            LocalInput::find_stored(inputs.iter_mut().filter_map(Input::as_local), sink)?;
            for (marker, input) in markers.iter().zip(inputs) {
                let (reference, listing) =
                    store_input(project, parameter, marker, input, sink, &meter)?;
                references.push(reference);
                if mode == DataMode::Listings {
                    listings.extend(listing);
                }
            }
            Ok(())
        };

        match mode {
            DataMode::Upload => self.service.upload(&on_progress, &mut write)?,
            DataMode::HashOnly | DataMode::Listings => write(&mut HashOnly(&on_progress))?,
        }
        for listing in listings {
            self.service.upload(&|_| {}, &mut |sink| {
                listing.clone().store_listing(sink).map(drop)
            })?;
        }
        Ok(references)
    }
}

fn list_inputs(
    project: &ProjectDir,
    parameter: &str,
    markers: &[Marker],
) -> Result<Vec<Input>, Error> {
    let local =
        |kind, path: &str| LocalInput::list(project, parameter, kind, path).map(Input::Local);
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

/// Records which inputs of the parameter `name` the code snapshot must leave out, under the keys
/// `NAME`, `NAME/1`, `NAME/2` and so on. They replace any paths inherited from an earlier run.
fn record_data_paths(
    project: &ProjectDir,
    name: &str,
    markers: &[Marker],
    context: &mut RunContext,
) {
    let paths = &mut context.data_paths;
    let prefix = format!("{name}/");
    paths.retain(|key, _| key != name && !key.starts_with(&prefix));
    let found = markers.iter().filter_map(|marker| match marker {
        Marker::Path { location, .. } => data_path(project, location),
        Marker::Pickle { .. } => None,
    });
    let numbered_keys = (1..DATA_PATHS_MAX).map(|number| format!("{prefix}{number}"));
    let keys = std::iter::once(name.to_owned()).chain(numbered_keys);
    paths.extend(keys.zip(found));
}

/// Stores the input of one marker. Returns its reference and, for a directory, its listing.
fn store_input(
    project: &ProjectDir,
    parameter: &str,
    marker: &Marker,
    input: Input,
    sink: &mut dyn BlobSink,
    meter: &Meter<'_>,
) -> Result<(DataRef, Option<Tree>), Error> {
    let name = match marker {
        Marker::Path { location, .. } => reference_name(project, location),
        Marker::Pickle { .. } => None,
    };
    let name = name.unwrap_or_else(|| parameter.into());
    let (stored, listing) = match input {
        Input::Local(input) => input.store(name, sink, meter)?,
        Input::BucketFile(content) => (DataRef::File { name, content }, None),
        Input::BucketDir(tree) => with_listing(name, tree.store_listing(sink)?),
    };
    let reference = match marker {
        Marker::Path { .. } => stored,
        Marker::Pickle { type_name, .. } => DataRef::Object {
            type_name: type_name.clone(),
            blob: stored.hash(),
            size: stored.size(),
        },
    };
    Ok((reference, listing))
}

/// Replaces the markers of a value with `references`, in order. A text value is the path or URL of
/// a `file` or `dir` parameter, and is replaced as a whole.
fn with_references(value: &Value, references: Vec<DataRef>) -> Result<Value, Error> {
    let mut references = references.into_iter();
    let mut next = || references.next().ok_or_else(skipped_upload);
    match value.as_text() {
        Some(_) => Ok(next()?.to_value()),
        None => replace_markers(value, |_, _| next()),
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

/// The name of an input: the last component of its path or URL. Links are not followed, because
/// their targets often have meaningless names, as in `weights.bin -> blobs/3fa9`. Only a path
/// without a name of its own, such as `.`, is resolved.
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

/// The path of an input relative to the project, if code snapshots should leave the input out.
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
