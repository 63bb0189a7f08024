//! Stores the files, directories and objects that a step returns, and leaves references in their
//! place.
//!
//! A path means nothing on the next step's worker, so publishing replaces it. It is recognized
//! either by a declared `type: file` or `type: dir`, or by a marker: a JSON object with which the
//! Python SDK names a path or a pickle inside a value.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use dagmar_environment::host::{run_as, untrusted_files};
use dagmar_environment::task::location::runs_directly;
use dagmar_environment::task::secrets::mask_path;
use dagmar_storage::tree::{Found, Tree, Unsupported, Walk};
use dagmar_types::data::{DataRef, FileContent, display_path};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{
    Function, ParameterKinds, ReturnKind, Task, TaskCommand, ValueConversion,
};
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::json_scan::{Replacer, listed_strings};
use dagmar_types::limits::VALUES_BYTES_MAX;
use dagmar_types::markers::{Marker, has_markers, replace_markers};
use dagmar_types::output::OutputValue;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;
use serde::Deserialize;
use serde_json::Value as Json;

use super::attempts::OBJECTS_SUBDIR;
use super::catalog_put::{Keep, OutputWriter, PutSource};
use super::large_values;
use super::matches::Match;
use super::returned_paths::PathOrigin;
use super::shared_inputs::InputGuard;
use super::small_files::SmallFiles;
use super::workspaces::Workspaces;

/// Whether a task declares that it returns something for the store.
pub fn returns_data(task: &Task) -> bool {
    task.returns
        .iter()
        .any(|returned| returned.kind == ReturnKind::Object || returned.declared_type.is_data())
}

/// Whether an output may name something for the store.
pub fn names_data(output: &OutputValue, kinds: &ParameterKinds) -> bool {
    has_markers(&output.value) || kinds.kind(&output.name).is_data()
}

/// Turns the path of an input back into its reference, in outputs without a declared type. The path
/// is valid only on this worker, and only until the input is evicted.
pub fn restore_references(
    task: &Task,
    kinds: &ParameterKinds,
    inputs: &[InputGuard],
    outputs: &mut [OutputValue],
) {
    // A function whose results are not converted to JSON passes an input on as a `File` object. If
    // it returns a path as text, it means text.
    let returns_exact_values = matches!(
        &task.function,
        Function::Process(TaskCommand::Python(function))
            if function.conversion != ValueConversion::All
    );
    if inputs.is_empty() || returns_exact_values {
        return;
    }

    let by_path: HashMap<&str, &DataRef> = inputs
        .iter()
        .filter_map(|input| Some((input.path.to_str()?, &input.reference)))
        .collect();
    for OutputValue { name, value, .. } in outputs {
        if declared_kind(task, kinds, name) == ParameterKind::Any && is_text_or_list(value) {
            let mut replacer = Replacer::new(value);
            for (range, path) in listed_strings(value.raw_json()) {
                if let Some(reference) = by_path.get(path.as_str()) {
                    replacer.replace(range, &reference.to_value());
                }
            }
            *value = replacer.finish();
        }
    }
}

/// The paths that outputs with a declared type name. The files of markers are not among them,
/// because the step itself has copied those.
pub fn paths_in(task: &Task, kinds: &ParameterKinds, outputs: &[OutputValue]) -> Vec<String> {
    let mut paths = Vec::new();
    for OutputValue { name, value, .. } in outputs {
        let is_data = declared_kind(task, kinds, name).is_data();
        if is_data && is_text_or_list(value) && !has_markers(value) {
            for (_, path) in listed_strings(value.raw_json()) {
                paths.push(path);
            }
        }
    }
    paths
}

fn is_text_or_list(value: &Value) -> bool {
    value.raw_json().starts_with(['"', '['])
}

/// The type of an output in `returns`, or else that of the parameter with its name.
pub(super) fn declared_kind(task: &Task, kinds: &ParameterKinds, name: &str) -> ParameterKind {
    let returned = task
        .returns
        .iter()
        .find(|returned| returned.name == name)
        .map(|returned| returned.declared_type);
    returned
        .filter(|kind| *kind != ParameterKind::Any)
        .unwrap_or_else(|| kinds.kind(name))
}

/// Stores the data that the values of one step name, after checking that the step may return it.
pub struct ReturnedDataWriter<'a> {
    pub(crate) workspaces: &'a Workspaces,
    pub(crate) fence: Fence,
    pub(crate) task: &'a Task,
    pub(crate) kinds: &'a ParameterKinds,
    pub(crate) step: PutSource<'a>,
    pub(crate) scratch: &'a Path,
    /// A running step can still change its files, so they are copied into the store, not moved.
    pub(crate) has_ended: bool,
    /// Its inputs, which are known to be intact.
    pub(crate) inputs: &'a [InputGuard],
    /// The canonical paths from which data may be returned.
    pub(crate) allowed: &'a [PathBuf],
    /// The listings of input directories that were loaded so far.
    pub(crate) listings: RefCell<HashMap<Digest, Option<Tree>>>,
    /// The canonical paths of the files and directories that were stored so far.
    pub(crate) stored_paths: RefCell<HashSet<PathBuf>>,
    /// The pickles that were stored so far, by their canonical paths. Each part of a result names
    /// the pickle of the objects that it shares with the others.
    pub(crate) stored_objects: RefCell<HashMap<PathBuf, DataRef>>,
}

impl ReturnedDataWriter<'_> {
    /// Stores the data that `outputs` name, and replaces its paths and markers with references.
    pub fn store(
        &self,
        writer: &mut OutputWriter<'_>,
        outputs: &mut [OutputValue],
    ) -> Result<(), Error> {
        for OutputValue { name, value, .. } in outputs {
            if has_markers(value) {
                *value = self.store_markers(writer, name, value)?;
                continue;
            }
            let kind = declared_kind(self.task, self.kinds, name);
            if kind.is_data() && is_text_or_list(value) {
                *value = self.store_paths(writer, name, kind, value)?;
            }
        }
        Ok(())
    }

    pub fn store_markers(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        value: &Value,
    ) -> Result<Value, Error> {
        // The size is checked on the way, since a reference is many times longer than a short
        // marker.
        let mut bytes = 0;
        replace_markers(value, |marker, json| {
            let reference = self.store_marker(writer, name, marker, json)?;
            bytes += reference.to_value().raw_json().len();
            if bytes > VALUES_BYTES_MAX {
                return Err(large_values::too_large(name));
            }
            Ok(reference)
        })
    }

    fn store_marker(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        marker: Marker,
        json: &Json,
    ) -> Result<DataRef, Error> {
        // Fail if a concurrent attempt has written and returned the same path. This cannot be
        // checked in containers or on the hosts of plugins, where equal paths can be different
        // files.
        if runs_directly(self.task)
            && let Ok(origin) = PathOrigin::deserialize(&json["origin"])
        {
            self.workspaces
                .attempts
                .returned_paths
                .claim(self.fence, origin)?;
        }
        // The SDK returns a copy. Its original stays in the workspace, but is not lost with it.
        if let Some(original) = json["origin"]["path"].as_str() {
            let original = self.step.directory.join(original);
            if let Ok(location) = run_as::impersonate(|| original.canonicalize()) {
                self.stored_paths.borrow_mut().insert(location);
            }
        }
        match marker {
            Marker::Path { location, kind } => {
                let small_files = match json["small_files"].as_str() {
                    Some(file) => Some(self.open_small_files(name, file.as_ref())?),
                    None => None,
                };
                self.store_path(writer, name, kind, location.as_ref(), small_files)
            }
            Marker::Pickle { file, type_name } => {
                self.store_object(writer, name, file.as_ref(), type_name)
            }
        }
    }

    /// Finds a file that the SDK has written, of which only the name counts.
    fn locate_sdk_file(&self, name: &str, file: &Path) -> Result<PathBuf, Error> {
        let Some(file) = file.file_name() else {
            return Err(Error::new(
                Code::BadProject,
                format!("`{name}` is not a valid object"),
            ));
        };
        self.locate(name, &self.scratch.join(OBJECTS_SUBDIR).join(file))
    }

    fn open_small_files(&self, name: &str, file: &Path) -> Result<SmallFiles, Error> {
        let location = self.locate_sdk_file(name, file)?;
        untrusted_files::open(&location)
            .map(SmallFiles::new)
            .map_err(|error| Error::storage("read", &location, &error))
    }

    fn store_object(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        file: &Path,
        type_name: String,
    ) -> Result<DataRef, Error> {
        let location = self.locate_sdk_file(name, file)?;
        if let Some(reference) = self.stored_objects.borrow().get(&location) {
            return Ok(reference.clone());
        }

        let step = PutSource {
            disposable: self.has_ended.then_some(self.scratch),
            ..self.step
        };
        let content = writer.put_file(&location, &step, Keep::Content)?;
        let reference = DataRef::Object {
            type_name,
            blob: content.hash,
            size: content.size,
        };
        self.stored_objects
            .borrow_mut()
            .insert(location, reference.clone());
        Ok(reference)
    }

    /// Replaces a path, or the paths in a list.
    fn store_paths(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        kind: ParameterKind,
        value: &Value,
    ) -> Result<Value, Error> {
        // A reducer declares the types of its items, but may reduce them to any text.
        let is_reducer = matches!(
            &self.task.function,
            Function::Process(TaskCommand::Python(function)) if function.is_reducer
        );
        let exists = |path: &str| run_as::impersonate(|| self.step.directory.join(path).exists());
        let mut replacer = Replacer::new(value);
        for (range, path) in listed_strings(value.raw_json()) {
            if !is_reducer || exists(&path) {
                let reference = self.store_path(writer, name, kind, Path::new(&path), None)?;
                replacer.replace(range, &reference.to_value());
            }
            // A reference is many times longer than a short path.
            if replacer.written_bytes() > VALUES_BYTES_MAX {
                return Err(large_values::too_large(name));
            }
        }
        Ok(replacer.finish())
    }

    /// `small_files` belong to the directory at `path`, besides those that are there.
    fn store_path(
        &self,
        writer: &mut OutputWriter<'_>,
        parameter: &str,
        kind: ParameterKind,
        path: &Path,
        small_files: Option<SmallFiles>,
    ) -> Result<DataRef, Error> {
        if path.as_os_str().is_empty() {
            return Err(invalid_path(parameter, path, "is empty"));
        }
        let given = self.step.directory.join(path);
        let location = self.locate(parameter, &given)?;
        let is_dir = run_as::impersonate(|| location.is_dir());
        if is_dir != (kind == ParameterKind::Dir) {
            let found = if is_dir {
                "is a directory"
            } else {
                "is not a directory"
            };
            return Err(invalid_path(parameter, path, found).with_detail(format!(
                "`{parameter}` is declared with `type: {}`",
                kind.as_str()
            )));
        }

        // An input that is passed through is stored already.
        if let Some(input) = self.inputs.iter().find(|input| input.path == given) {
            return Ok(input.reference.clone());
        }

        // The scratch and working directories have other names in each attempt, so they are stored
        // under the name of the parameter.
        let is_attempt_dir = given == self.scratch || given == self.step.directory;
        let name = match path.file_name() {
            Some(name) if !is_attempt_dir => Path::new(name),
            _ => Path::new(parameter),
        };
        let name = mask_path(self.step.masks, name);
        self.stored_paths.borrow_mut().insert(location.clone());

        let step = PutSource {
            disposable: self.disposable_dir(&location),
            ..self.step
        };
        if is_dir {
            return self.store_dir(writer, name, &location, small_files, step);
        }
        let content = match self.content_in_input(&given) {
            Some(content) => content,
            None => writer.put_file(&location, &step, Keep::Content)?,
        };
        Ok(DataRef::File { name, content })
    }

    /// The directory whose files may be moved into the store when `location` is stored.
    fn disposable_dir(&self, location: &Path) -> Option<&Path> {
        let is_in_scratch = !self.scratch.is_symlink()
            && self
                .scratch
                .canonicalize()
                .is_ok_and(|scratch| location.starts_with(scratch));
        if is_in_scratch && self.has_ended {
            Some(self.scratch)
        } else {
            self.step.disposable
        }
    }

    fn store_dir(
        &self,
        writer: &mut OutputWriter<'_>,
        name: PathBuf,
        location: &Path,
        small_files: Option<SmallFiles>,
        step: PutSource<'_>,
    ) -> Result<DataRef, Error> {
        let mut walk = Walk::new(location);
        let allowed = self.allowed.to_vec();
        walk.excluded = &[".dagmar"];
        walk.may_follow =
            Box::new(move |target| allowed.iter().any(|root| target.starts_with(root)));
        // Store it like a `put` of its name in its parent directory. By that name, `put_tree` finds
        // an earlier tree whose files it can reuse.
        let base = Path::new(location.file_name().unwrap_or_default());
        let matches = std::iter::from_fn(|| run_as::impersonate(|| walk.next()))
            .filter(|found| !matches!(found, Ok((_, Found::Unsupported(Unsupported::Special)))))
            .map(|found| {
                found.map(|(path, found)| Match {
                    path: base.join(path),
                    found,
                })
            });
        let step = PutSource {
            directory: location.parent().unwrap_or(location),
            ..step
        };
        Ok(DataRef::Dir {
            name,
            tree: writer
                .put_tree(base, matches, small_files, &step, Keep::Content)?
                .reference,
        })
    }

    /// The content of a file in an input directory, which need not be stored again.
    fn content_in_input(&self, path: &Path) -> Option<FileContent> {
        // A running step stores one value at a time, and would load the whole listing for each.
        if !self.has_ended {
            return None;
        }
        self.inputs.iter().find_map(|input| {
            let DataRef::Dir { tree, .. } = &input.reference else {
                return None;
            };
            let inner = path.strip_prefix(&input.path).ok()?;
            let mut listings = self.listings.borrow_mut();
            listings
                .entry(tree.root)
                .or_insert_with(|| Tree::load_root(self.workspaces, tree.root).ok())
                .as_ref()?
                .resolve_file(inner)
                .cloned()
        })
    }

    /// The canonical form of a returned path, if the step may return it.
    fn locate(&self, parameter: &str, path: &Path) -> Result<PathBuf, Error> {
        let location = run_as::impersonate(|| path.canonicalize())
            .map_err(|error| invalid_path(parameter, path, "cannot be read").caused_by(error))?;

        // `.dagmar` is excluded, because it holds the inputs and scratch directories of other
        // steps. The exception is the step's own pickles, which are in `.dagmar` of its scratch
        // directory.
        let is_object = path.starts_with(self.scratch.join(OBJECTS_SUBDIR));
        for root in self.allowed {
            if let Ok(relative) = location.strip_prefix(root)
                && (is_object || !relative.starts_with(".dagmar"))
            {
                return Ok(location);
            }
        }

        Err(
            invalid_path(parameter, path, "is outside the step's directories")
                .with_help("writing it to the working directory or to $DAGMAR_SCRATCH"),
        )
    }
}

fn invalid_path(parameter: &str, path: &Path, reason: &str) -> Error {
    let path = display_path(path);
    Error::new(
        Code::BadProject,
        format!("the path `{path}`, returned as `{parameter}`, {reason}"),
    )
}
