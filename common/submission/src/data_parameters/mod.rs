//! Turns the paths and URLs given for `file` and `dir` parameters into references (decision 0056).

mod local;
mod meter;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use dagmar_common::data::{DataRef, FileContent, display_path, is_plain_path};
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::graph::{self, Parameter, ParameterKind};
use dagmar_compiler::CompiledPipeline;
use dagmar_storage::bucket;
use dagmar_storage::tree::{BlobSink, StoredTree, Tree};
use dagmar_storage::upload::HashOnly;
use local::LocalInput;
use meter::Meter;

use crate::{ProjectDir, SubmissionBuilder};

/// A smaller file stays in the code snapshot, because it may be a part of the code as well.
const PROJECT_FILE_BYTES_MAX: u64 = 1_000_000;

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

    /// Replaces paths and URLs by references. Values that are references already stay.
    pub(crate) fn resolve_data(
        &self,
        pipeline: &mut CompiledPipeline,
        mode: DataMode,
    ) -> Result<(), Error> {
        let declared = graph::decode_parameters(&pipeline.graph)
            .map_err(|error| Error::new(Code::Internal, error.to_string()))?;
        // All inputs are listed first, so that no upload precedes an error about a path.
        let mut inputs = Vec::new();
        for (name, value) in &mut pipeline.parameters {
            let parameter = declared.iter().find(|it| it.kind.is_data() && it.name == **name);
            let (Some(parameter), Some(location)) = (parameter, value.as_text()) else { continue };
            let input = self.list(parameter, &location).map_err(in_parameter(name))?;
            let paths = &mut pipeline.context.data_paths;
            match data_path(self.project, &location) {
                Some(path) => paths.insert(parameter.name.clone(), path),
                None => paths.remove(&parameter.name),
            };
            inputs.push((parameter, location, input, value));
        }
        for (parameter, location, input, value) in inputs {
            let reference = self.store(parameter, &location, input, mode);
            *value = reference.map_err(in_parameter(&parameter.name))?.to_value();
        }
        Ok(())
    }

    fn list(&self, parameter: &Parameter, location: &str) -> Result<Input, Error> {
        match (bucket::is_url(location), parameter.kind) {
            (true, ParameterKind::Dir) => bucket::pin_dir(location).map(Input::BucketDir),
            (true, _) => bucket::pin_file(location).map(Input::BucketFile),
            (false, _) => LocalInput::list(self.project, parameter, location).map(Input::Local),
        }
    }

    fn store(
        &self,
        parameter: &Parameter,
        location: &str,
        input: Input,
        mode: DataMode,
    ) -> Result<DataRef, Error> {
        let name = reference_name(self.project, location).unwrap_or(parameter.name.clone().into());
        let meter = Meter::new(&self.notices, &parameter.name, mode);
        let on_progress = |bytes| meter.advance(bytes);
        let (mut listed, mut stored) = (Some(input), None);
        let mut write = |sink: &mut dyn BlobSink| {
            // A listing can be too large to keep a copy of, and an upload is rarely repeated.
            let input = listed.take().map_or_else(|| self.list(parameter, location), Ok)?;
            let name = name.clone();
            stored = Some(match input {
                Input::Local(input) => input.store(name, sink, &meter)?,
                Input::BucketFile(content) => (DataRef::File { name, content }, None),
                Input::BucketDir(tree) => with_listing(name, tree.store_listing(sink)?),
            });
            Ok(())
        };
        match mode {
            DataMode::Upload => self.service.upload(&on_progress, &mut write)?,
            DataMode::DryRun | DataMode::Listings => write(&mut HashOnly(&on_progress))?,
        }
        let (reference, listing) =
            stored.ok_or_else(|| Error::new(Code::Internal, "the service skipped an upload"))?;
        if let Some(listing) = listing.filter(|_| mode == DataMode::Listings) {
            self.service
                .upload(&|_| {}, &mut |sink| listing.clone().store_listing(sink).map(drop))?;
        }
        Ok(reference)
    }
}

fn with_listing(name: PathBuf, stored: StoredTree) -> (DataRef, Option<Tree>) {
    (DataRef::Dir { name, tree: stored.reference }, Some(stored.tree))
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
        project.root().join(location).canonicalize().ok()?.file_name().map(OsStr::to_owned)?
    };
    Some(PathBuf::from(name)).filter(|name| is_plain_path(name))
}

/// The path within the project of an input that its code snapshots leave out.
pub(crate) fn data_path(project: &ProjectDir, location: &str) -> Option<String> {
    let path = project.root().join(location).canonicalize().ok()?;
    let metadata = path.metadata().ok()?;
    let inside = path.strip_prefix(project.root().canonicalize().ok()?).ok()?;
    let is_data = metadata.is_dir() || metadata.len() > PROJECT_FILE_BYTES_MAX;
    (is_data && is_plain_path(inside)).then(|| display_path(inside))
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
            assert_eq!(reference_name(&project, location), Some(name.into()), "{location}");
        }
    }

    #[test]
    fn only_directories_and_large_files_inside_the_project_leave_its_snapshot() {
        let dir = TempDir::new().unwrap();
        let root = dir.path().join("project");
        fs::create_dir_all(root.join("data/raw")).unwrap();
        fs::write(root.join("small"), "x").unwrap();
        fs::write(root.join("large"), vec![0; PROJECT_FILE_BYTES_MAX as usize + 1]).unwrap();
        let project = ProjectDir::new(&root, None);
        let paths = ["./data/raw/", "large", "small", ".", ".."].map(|it| data_path(&project, it));
        assert_eq!(paths, [Some("data/raw".into()), Some("large".into()), None, None, None]);
    }
}
