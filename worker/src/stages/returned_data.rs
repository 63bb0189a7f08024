//! Stores the files, directories and objects that a step returns, and leaves references in their
//! place.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use dagmar_common::data::{DataRef, display_path};
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{
    Function, ParameterKind, ParameterKinds, ReturnKind, Task, TaskCommand,
};
use dagmar_common::lease::OutputValue;
use dagmar_common::output::OutputKind;
use dagmar_common::value::Value;
use dagmar_storage::tree::{Found, Unsupported, Walk};
use serde::Deserialize;
use serde_json::Value as Json;

use super::attempts::OBJECTS_SUBDIR;
use super::catalog_put::{OutputWriter, PutSource};
use super::matches::Match;
use super::shared_inputs::InputGuard;
use crate::run_as;
use crate::task::secrets::mask_path;

/// The starts of a [`Pickle`] and of a [`ReturnedPath`] as JSON. They cannot occur in a string.
const MARKER_PREFIXES: [&str; 2] = ["{\"dagmar_pickle\": \"", "{\"dagmar_path\": \""];

/// The value with which a step announces an object in its scratch directory.
#[derive(Deserialize)]
struct Pickle {
    #[serde(rename = "dagmar_pickle")]
    file: PathBuf,
    #[serde(rename = "type")]
    type_name: String,
}

/// The value with which a step announces a file or directory.
#[derive(Deserialize)]
struct ReturnedPath {
    #[serde(rename = "dagmar_path")]
    path: PathBuf,
    kind: String,
}

fn has_markers(value: &Value) -> bool {
    MARKER_PREFIXES.iter().any(|prefix| value.raw_json().contains(prefix))
}

/// Whether a task declares that it returns something for the store.
pub fn returns_data(task: &Task) -> bool {
    task.returns.iter().any(|it| it.kind == ReturnKind::Object || it.declared_type.is_data())
}

/// Whether an output may name something for the store.
pub fn names_data(output: &OutputValue, kinds: &ParameterKinds) -> bool {
    has_markers(&output.value) || kinds.kind(&output.key).is_data()
}

/// Turns the path of an input back into its reference, in outputs without a declared type. The path
/// is valid only on this worker, and only until the input is evicted.
pub fn restore_references(
    task: &Task,
    kinds: &ParameterKinds,
    inputs: &[InputGuard],
    outputs: &mut [OutputValue],
) {
    if inputs.is_empty() {
        return;
    }
    let by_path = inputs.iter().filter_map(|it| Some((it.path.to_str()?, &it.reference))).collect();
    for OutputValue { key, value, .. } in outputs {
        let name = OutputKind::Parameter.name_in(key);
        if name.is_some_and(|name| declared_kind(task, kinds, name) == ParameterKind::Any)
            && value.raw_json().starts_with(['"', '['])
        {
            let mut json = value.to_json();
            if replace_paths(&mut json, &by_path) {
                *value = Value::from_json(&json);
            }
        }
    }
}

/// Replaces a path, or the paths in a list. Returns whether there were any.
fn replace_paths(json: &mut Json, inputs: &HashMap<&str, &DataRef>) -> bool {
    if let Json::Array(items) = json {
        return items.iter_mut().map(|it| replace_paths(it, inputs)).filter(|it| *it).count() > 0;
    }
    let Some(reference) = json.as_str().and_then(|path| inputs.get(path).copied()) else {
        return false;
    };
    *json = reference.to_value().to_json();
    true
}

/// The type of an output in `returns`, or else that of the parameter with its name.
fn declared_kind(task: &Task, kinds: &ParameterKinds, name: &str) -> ParameterKind {
    let returned = task.returns.iter().find(|it| it.name == name).map(|it| it.declared_type);
    returned.filter(|it| *it != ParameterKind::Any).unwrap_or_else(|| kinds.kind(name))
}

/// The step whose outputs name data.
pub struct Returner<'a> {
    pub task: &'a Task,
    pub kinds: &'a ParameterKinds,
    pub step: PutSource<'a>,
    pub scratch: &'a Path,
    /// Its inputs, which are known to be intact.
    pub inputs: &'a [InputGuard],
    /// The canonical paths from which data may be returned.
    pub allowed: &'a [PathBuf],
}

impl Returner<'_> {
    pub fn store(
        &self,
        writer: &mut OutputWriter<'_>,
        outputs: &mut [OutputValue],
    ) -> Result<(), Error> {
        for OutputValue { key, value, .. } in outputs {
            let Some(name) = OutputKind::Parameter.name_in(key) else { continue };
            if has_markers(value) {
                let mut json = value.to_json();
                self.store_markers(writer, name, &mut json)?;
                *value = Value::from_json(&json);
                continue;
            }
            let kind = declared_kind(self.task, self.kinds, name);
            if kind.is_data() && value.raw_json().starts_with(['"', '[']) {
                let mut json = value.to_json();
                self.store_paths(writer, name, kind, &mut json)?;
                *value = Value::from_json(&json);
            }
        }
        Ok(())
    }

    fn store_markers(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        json: &mut Json,
    ) -> Result<(), Error> {
        let reference = if let Ok(pickle) = Pickle::deserialize(&*json) {
            self.store_object(writer, name, pickle)?
        } else if let Ok(ReturnedPath { path, kind }) = ReturnedPath::deserialize(&*json) {
            let kind = if kind == "dir" { ParameterKind::Dir } else { ParameterKind::File };
            self.store_path(writer, name, kind, &path)?
        } else {
            let mut store = |child| self.store_markers(writer, name, child);
            return match json {
                Json::Array(items) => items.iter_mut().try_for_each(&mut store),
                Json::Object(fields) => fields.values_mut().try_for_each(&mut store),
                _ => Ok(()),
            };
        };
        *json = reference.to_value().to_json();
        Ok(())
    }

    fn store_object(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        Pickle { file, type_name }: Pickle,
    ) -> Result<DataRef, Error> {
        let Some(file) = file.file_name() else {
            return Err(Error::new(Code::BadProject, format!("`{name}` is not a valid object")));
        };
        let location = self.locate(name, &self.scratch.join(OBJECTS_SUBDIR).join(file))?;
        let step = PutSource { disposable: Some(self.scratch), ..self.step };
        let content = writer.put_file(&location, &step, false)?;
        Ok(DataRef::Object { type_name, blob: content.hash, size: content.size })
    }

    /// Replaces a path, or the paths in a list.
    fn store_paths(
        &self,
        writer: &mut OutputWriter<'_>,
        name: &str,
        kind: ParameterKind,
        json: &mut Json,
    ) -> Result<(), Error> {
        // A reducer declares the types of its items, but may reduce them to any text.
        let is_reducer = matches!(
            &self.task.function,
            Function::Process(TaskCommand::Python(function)) if function.is_reducer
        );
        let exists = |path: &str| run_as::impersonate(|| self.step.directory.join(path).exists());
        match json {
            Json::String(path) if !is_reducer || exists(path) => {
                *json = self.store_path(writer, name, kind, Path::new(path))?.to_value().to_json();
            }
            Json::Array(items) => {
                items.iter_mut().try_for_each(|item| self.store_paths(writer, name, kind, item))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn store_path(
        &self,
        writer: &mut OutputWriter<'_>,
        parameter: &str,
        kind: ParameterKind,
        path: &Path,
    ) -> Result<DataRef, Error> {
        if path.as_os_str().is_empty() {
            return Err(invalid_path(parameter, path, "is empty"));
        }
        let given = self.step.directory.join(path);
        let location = self.locate(parameter, &given)?;
        let is_dir = run_as::impersonate(|| location.is_dir());
        if is_dir != (kind == ParameterKind::Dir) {
            let found = if is_dir { "is a directory" } else { "is not a directory" };
            return Err(invalid_path(parameter, path, found)
                .with_detail(format!("`{parameter}` is declared with `type: {}`", kind.as_str())));
        }
        if let Some(input) = self.inputs.iter().find(|input| input.path == given) {
            return Ok(input.reference.clone());
        }
        // The names of these directories differ from attempt to attempt.
        let is_root = given == self.scratch || given == self.step.directory;
        let name = path.file_name().filter(|_| !is_root).map_or(Path::new(parameter), Path::new);
        let name = mask_path(self.step.masks, name);
        let is_in_scratch = !self.scratch.is_symlink()
            && self.scratch.canonicalize().is_ok_and(|it| location.starts_with(it));
        let disposable = if is_in_scratch { Some(self.scratch) } else { self.step.disposable };
        let step = PutSource { disposable, ..self.step };
        if !is_dir {
            return Ok(DataRef::File { name, content: writer.put_file(&location, &step, false)? });
        }
        let (mut walk, allowed) = (Walk::new(&location), self.allowed.to_vec());
        walk.excluded = &[".dagmar"];
        walk.may_follow = Box::new(move |target| allowed.iter().any(|it| target.starts_with(it)));
        let base = Path::new(location.file_name().unwrap_or_default());
        let matches = std::iter::from_fn(|| run_as::impersonate(|| walk.next()))
            .filter(|found| !matches!(found, Ok((_, Found::Unsupported(Unsupported::Special)))))
            .map(|found| found.map(|(path, found)| Match { path: base.join(path), found }));
        let step = PutSource { directory: location.parent().unwrap_or(&location), ..step };
        Ok(DataRef::Dir { name, tree: writer.put_tree(base, matches, &step, false)?.reference })
    }

    /// The canonical form of a returned path, if the step may return it.
    fn locate(&self, parameter: &str, path: &Path) -> Result<PathBuf, Error> {
        let location = run_as::impersonate(|| path.canonicalize()).map_err(|error| {
            invalid_path(parameter, path, "cannot be read").with_detail(error.to_string())
        })?;
        // A project's directory also holds the inputs and scratch directories of other steps.
        let is_below =
            |root: &PathBuf| location.strip_prefix(root).is_ok_and(|it| !it.starts_with(".dagmar"));
        let is_object = path.starts_with(self.scratch.join(OBJECTS_SUBDIR));
        if self.allowed.iter().any(|root| is_below(root) || is_object && location.starts_with(root))
        {
            return Ok(location);
        }
        Err(invalid_path(parameter, path, "is outside the step's directories")
            .with_help("writing it to the working directory or to $DAGMAR_SCRATCH"))
    }
}

fn invalid_path(parameter: &str, path: &Path, reason: &str) -> Error {
    let path = display_path(path);
    Error::new(Code::BadProject, format!("the path `{path}`, returned as `{parameter}`, {reason}"))
}
