//! The environment of a task: inherited variables, parameters, and the names of the trial.
//!
//! The variables that trials of one scope share are built once and sent to the supervisor once,
//! under an id. A spawn request then holds only the variables of its own trial.
//!
//! The parameters come from the step's `Scope`. Environments are layered: the worker's base, then
//! the parameters common to a map, then those of one item. Outside of maps, a step may extend the
//! environment of the step before it.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{OpenOptionsExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_storage::hash_memo::FileStamp;
use dagmar_supervisor::protocol::{Request, RequestBatch};
use dagmar_supervisor::variables::Variables;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{BindError, Function, Task, TaskCommand, ValueConversion};
use dagmar_types::ids::{Digest, Fence, RunNo};
use dagmar_types::lease::{PrecedingResults, StartTrial};
use dagmar_types::limits::{ENVIRONMENT_BYTES_MAX, INLINE_ARGUMENTS_BYTES_MAX};
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::step_path::{format_step_path, format_step_reference};
use dagmar_types::template::{Template, TemplateError};
use dagmar_types::tracker_variables::{self, AttemptId};
use dagmar_types::value::Value;
use dagmar_types::{large_value, trace_ids};

use super::location::runs_directly;
use super::parameters::{Parameters, WriteError};
use super::pass_env::PassEnvRules;
use super::python::{GPU_HOOKS_DIR, STARTUP_DIR, TRACKING_DIR};
use super::thread_counts::ThreadCounts;
use super::value_reader::ValueReader;
use super::variables::{
    ARGUMENTS, GPU_MEMORY_FRACTION, GPUS_HIDDEN, METRICS, ON_CLUSTER, PYTHON_DEFAULTS, is_reserved,
};
use super::{exported_variables, outputs, parameters};
use crate::host::error_text::error_text;
use crate::host::remove_dir::remove_all;
use crate::host::run_as;

/// The number of shared environments above which unused ones are dropped, all at once. The next
/// trial of such a scope builds its environment again.
const IDLE_MAX: usize = 64;

/// In the directory of a run.
const PARAMETERS_DIR: &str = "parameters";
const OUTPUTS_DIR: &str = "outputs";
/// Directories in which Python looks for modules.
pub(super) const PYTHON_PATH: &str = "PYTHONPATH";

/// The id of the environment that all others extend.
pub(super) const BASE_ID: u32 = 1;

/// Replaces the references to files and directories in a value by their paths.
pub type InputPaths = Arc<dyn Fn(&Value) -> Value + Send + Sync>;

/// The key of a shared environment: one run and one scope.
///
/// It identifies shared objects by their addresses. The [`SharedEnvironment`] keeps these objects
/// alive, so that no address is reused while its key is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ScopeKey {
    run: RunNo,
    overlay: Option<usize>,
    base: Option<usize>,
    /// The task, if it has variables of its own.
    task: Option<usize>,
    /// How the steps before a handler or a finalizer ended.
    preceding: Option<usize>,
    /// The hash of the extra variables, such as secrets, which may differ between attempts. None
    /// for the environment of a map.
    variables_hash: Option<u64>,
    /// Whether paths replace the references to files and directories.
    gets_paths: bool,
    gets_variables: bool,
}

/// The environments that the supervisor knows.
pub struct Environments {
    /// The parent of each run's directory, which is named by the run's number.
    root: PathBuf,
    /// The directory of the package `dagmar`, which every Python in a step can import.
    library: PathBuf,
    /// The search path of the base environment.
    python_path: Vec<u8>,
    next_id: u32,
    by_key: HashMap<ScopeKey, SharedEnvironment>,
    /// The latest environment outside of maps. The next step often has a few parameters more.
    latest: Option<ScopeKey>,
    read_large_value: large_value::LargeValueReader,
    input_paths: Option<InputPaths>,
    /// Whether OpenTelemetry is configured, in which case steps are given their parent span.
    is_traced: bool,
    is_on_cluster: bool,
    thread_counts: ThreadCounts,
    pass_env: PassEnvRules,
}

struct SharedEnvironment {
    id: u32,
    /// Trials that run in this environment, or for a map the environments of its items.
    references: u32,
    /// The environment of the map around these trials.
    map: Option<ScopeKey>,
    /// The file of `$DAGMAR_PARAMETERS`, or for a map that of `$DAGMAR_LISTS`.
    file: PathBuf,
    file_stamp: FileStamp,
    /// The parameters that another environment starts with if it extends this one. Each item of a
    /// map copies them. Outside of maps, the next step takes them. Empty if this environment cannot
    /// be extended. Large values are still references.
    inheritable_values: Parameters,
    /// The bytes still available for parameter variables.
    budget: usize,
    /// For a map, the variables of `inheritable_values`.
    map_variables: Variables,
    /// See [`TrialEnvironment::passed`].
    passed: Variables,
    /// Kept alive because the key holds the addresses of scope and task.
    scope: Scope,
    _task: Option<Arc<Task>>,
    /// For a handler or a finalizer: the steps before it, whose failures are next to `file`.
    preceding: Option<Arc<PrecedingResults>>,
    /// Damaged environments with the same key. Trials may still use them, and `references` counts
    /// those too, so they are removed together with this one.
    replaced: Vec<SharedEnvironment>,
}

/// An environment that a new one extends.
#[derive(Clone, Copy)]
struct Parent {
    id: u32,
    /// The bytes still available for parameter variables.
    budget: usize,
}

/// The parameters of a step, divided into those that a known environment has and the rest.
struct Inheritance {
    parent: Option<Parent>,
    parent_values: Parameters,
    own_values: Parameters,
}

/// The variables that a new environment needs for the parameters of a step.
struct ParameterVariables {
    /// With the budget that `entries` have left.
    parent: Parent,
    entries: Variables,
    /// All parameters, including those of the parent.
    values: Parameters,
    /// Whether the environment of the next step can extend the new one.
    is_extensible: bool,
}

/// The environment of one trial, for its spawn request.
pub struct TrialEnvironment {
    pub key: ScopeKey,
    pub id: u32,
    /// The variables of this trial alone.
    pub additions: Variables,
    /// What `pass_env` changes, which must reach only the command of the step.
    pub passed: Variables,
    /// The path of `$DAGMAR_OUTPUT`.
    pub output: PathBuf,
}

impl Environments {
    /// Adds the base environment to `batch`: the inherited variables without those that we set.
    pub fn new(
        root: PathBuf,
        inherited: impl IntoIterator<Item = (OsString, OsString)>,
        library: &Path,
        batch: &mut RequestBatch,
    ) -> Self {
        let mut entries = Variables::default();
        for name in PYTHON_DEFAULTS {
            entries.set(name, b"1");
        }
        let mut is_traced = false;
        let mut python_path = OsString::new();
        let mut thread_counts = ThreadCounts::default();
        for (name, value) in inherited {
            thread_counts.observe(&name, &value);
            is_traced |= name == trace_ids::ENDPOINT || name == trace_ids::TRACES_ENDPOINT;
            if name == PYTHON_PATH {
                python_path = value;
                continue;
            }
            // Names that are not UTF-8 are never ours and are passed on unchanged.
            if !name.to_str().is_some_and(is_reserved) {
                entries.set(name, value.as_bytes());
            }
        }

        thread_counts.add_base(&mut entries);
        let python_path = with_library(python_path.as_bytes(), library);
        entries.set(PYTHON_PATH, &python_path);
        batch.push(&Request::DefineEnvironment {
            id: BASE_ID,
            base_id: None,
            entries: entries.pack().view(),
        });
        Environments {
            root,
            library: library.to_owned(),
            python_path,
            next_id: BASE_ID + 1,
            by_key: HashMap::new(),
            latest: None,
            read_large_value: large_value::no_catalog(),
            input_paths: None,
            is_traced,
            is_on_cluster: false,
            thread_counts,
            pass_env: PassEnvRules::default(),
        }
    }

    /// Sets whether the steps are those of a cluster.
    pub fn on_cluster(self, is_on_cluster: bool) -> Self {
        Environments {
            is_on_cluster,
            ..self
        }
    }

    pub fn is_on_cluster(&self) -> bool {
        self.is_on_cluster
    }

    pub fn with_pass_env(self, pass_env: PassEnvRules) -> Self {
        Environments { pass_env, ..self }
    }

    /// Reads the texts of large values, and finds the paths of inputs, with these functions.
    pub fn with_data(
        self,
        read_large_value: large_value::LargeValueReader,
        input_paths: Option<InputPaths>,
    ) -> Self {
        Environments {
            read_large_value,
            input_paths,
            ..self
        }
    }

    /// Prepares the environment of a trial with `extra_variables`, such as secrets, and
    /// creates its exports file if `collects_exports` is set. Adds to `batch` what the supervisor
    /// does not have yet. Call [`release`](Self::release) once for each success.
    pub fn prepare(
        &mut self,
        start: &StartTrial,
        collects_exports: bool,
        extra_variables: &[(String, Vec<u8>)],
        batch: &mut RequestBatch,
    ) -> io::Result<TrialEnvironment> {
        let Some(arguments) = self.inline_arguments(start)? else {
            let key = self.share(start, extra_variables, batch)?;
            return self.for_trial(start, key, collects_exports);
        };

        // Such a call needs neither a file nor an environment of its own.
        let without_values = StartTrial {
            scope: Scope::default(),
            ..start.clone()
        };
        let key = self.share(&without_values, extra_variables, batch)?;
        let mut environment = self.for_trial(start, key, collects_exports)?;
        environment.additions.set(ARGUMENTS, &arguments);
        Ok(environment)
    }

    /// The arguments of a `@dg.task` as JSON, if they fit into a variable.
    fn inline_arguments(&self, start: &StartTrial) -> io::Result<Option<Vec<u8>>> {
        let task = &start.task;
        if !has_exact_arguments(task) || has_placeholders(task) || !runs_directly(task) {
            return Ok(None);
        }

        let mut text = LimitedText(Vec::new());
        let values = start.scope.flatten();
        match parameters::write_file(&values, &self.reader(start), &Value::clone, &mut text) {
            Ok(()) => Ok(Some(text.0)),
            // `LimitedText` fails only when the text is too long.
            Err(WriteError::Io(_)) => Ok(None),
            Err(WriteError::Value { name, error }) => Err(value_error(start, &name, &error)),
        }
    }

    /// Defines the environment that a trial shares with others, unless the supervisor has it.
    fn share(
        &mut self,
        start: &StartTrial,
        extra_variables: &[(String, Vec<u8>)],
        batch: &mut RequestBatch,
    ) -> io::Result<ScopeKey> {
        let key = key_of_trial(start, extra_variables);
        if self.is_intact(&key) {
            return Ok(key);
        }

        let map = match parameters::map_scope(&start.scope, &start.name.maps) {
            Some(scope) => Some(self.define_for_map(start, scope, batch)?),
            None => None,
        };
        let shared = self.define_for_steps(start, map, extra_variables, batch)?;
        if !shared.inheritable_values.is_empty() {
            self.latest = Some(key);
        }
        self.insert(key, shared);
        Ok(key)
    }

    /// An environment that replaces a damaged one takes over its references, because their holders
    /// will release the same key.
    fn insert(&mut self, key: ScopeKey, mut shared: SharedEnvironment) {
        if let Some(mut damaged) = self.by_key.remove(&key) {
            shared.references = damaged.references;
            shared.replaced = std::mem::take(&mut damaged.replaced);
            // Nothing extends it any more.
            damaged.inheritable_values.clear();
            shared.replaced.push(damaged);
        }
        self.by_key.insert(key, shared);
    }

    /// Takes a reference to the shared environment `key`, and adds the variables of one trial.
    fn for_trial(
        &mut self,
        start: &StartTrial,
        key: ScopeKey,
        collects_exports: bool,
    ) -> io::Result<TrialEnvironment> {
        let output = self.output_path(start.name.run, start.fence);
        if let (Some(user), Some(dir)) = (run_as::current(), output.parent()) {
            lchown(dir, Some(user.uid), Some(user.gid))?;
        }
        if collects_exports {
            exported_variables::create_file(&output)?;
        }

        let mut passed = Variables::default();
        let id = match self.by_key.get_mut(&key) {
            Some(shared) => {
                shared.references += 1;
                passed.clone_from(&shared.passed);
                shared.id
            }
            None => BASE_ID,
        };
        let mut additions = trial_variables(start, &output);
        self.thread_counts.add_for_trial(start, &mut additions);
        if self.is_traced {
            let name = &start.name;
            let parent =
                trace_ids::traceparent(&name.run_id, name.origin, &name.path, name.attempt);
            additions.set(trace_ids::TRACEPARENT, parent.as_bytes());
        }
        passed.yield_to(&additions);

        Ok(TrialEnvironment {
            key,
            id,
            additions,
            passed,
            output,
        })
    }

    /// The startup modules come first, so that Python lists no other directory before they run.
    pub fn traced_python_path(&self, entries: &Variables) -> Vec<u8> {
        let rest = entries.get(PYTHON_PATH).unwrap_or(&self.python_path);
        let startup = self.library.join(STARTUP_DIR);
        [startup.as_os_str().as_bytes(), rest].join(&b':')
    }

    /// Makes our plugin for MLflow's client importable, even if `pass_env` replaces `PYTHONPATH`.
    fn add_mlflow_plugin(&self, entries: &mut Variables, passed: &mut Variables) {
        let plugin = self.library.join(TRACKING_DIR);
        entries.set(tracker_variables::PLUGIN_DIR, plugin.as_os_str().as_bytes());
        self.add_to_python_path(&plugin, entries, passed);
    }

    fn add_to_python_path(&self, added: &Path, entries: &mut Variables, passed: &mut Variables) {
        let search_path = entries.get(PYTHON_PATH).unwrap_or(&self.python_path);
        let search_path = with_library(search_path, added);
        entries.set(PYTHON_PATH, &search_path);
        if let Some(passed_path) = passed.get(PYTHON_PATH) {
            let passed_path = with_library(passed_path, added);
            passed.set(PYTHON_PATH, &passed_path);
        }
    }

    /// Records the end of a trial that was prepared with `key`.
    pub fn release(&mut self, key: ScopeKey, batch: &mut RequestBatch) {
        self.unreference(key);
        // Unused environments are kept for a while, since the next step often has the same scope.
        if self.by_key.len() > IDLE_MAX {
            self.remove_idle(batch);
        }
    }

    /// Whether the environment is known, and its files are as they were written: a step can replace
    /// them.
    fn is_intact(&self, key: &ScopeKey) -> bool {
        self.by_key.get(key).is_some_and(|shared| {
            // If the map's environment is newer, this one names the damaged file that it replaced.
            let is_current =
                |map: ScopeKey| self.is_intact(&map) && self.by_key[&map].id < shared.id;
            let metadata = fs::symlink_metadata(&shared.file);
            metadata.is_ok_and(|now| FileStamp::of(&now) == shared.file_stamp)
                && shared.map.is_none_or(is_current)
        })
    }

    fn unreference(&mut self, key: ScopeKey) {
        if let Some(shared) = self.by_key.get_mut(&key) {
            shared.references = shared.references.saturating_sub(1);
        }
    }

    /// The environment of all trials with one scope, in an item of `map` or outside of maps.
    fn define_for_steps(
        &mut self,
        start: &StartTrial,
        map: Option<ScopeKey>,
        extra_variables: &[(String, Vec<u8>)],
        batch: &mut RequestBatch,
    ) -> io::Result<SharedEnvironment> {
        let has_own = has_own_variables(&start.task, extra_variables);
        // Consecutive steps form a chain, in which each environment extends the one before. A step
        // with more than parameters stays out of it, or later steps would inherit its variables.
        let can_chain = !has_own && map.is_none() && start.preceding_steps.is_none();
        let inheritance = self.inherit(start, map, can_chain);
        let ParameterVariables {
            parent,
            mut entries,
            values,
            is_extensible,
        } = self.parameter_variables(start, inheritance, can_chain)?;

        for (name, value) in &start.name.tracker_variables {
            entries.set(name, value.as_bytes());
        }
        self.add_declared_variables(start, &values, &mut entries)?;

        // Parameters and `env` win over `pass_env`, as do the parameters inherited from a map.
        let mut passed = self.passed_variables(&start.task, extra_variables);
        passed.yield_to(&entries);
        if let Some(map) = map.and_then(|key| self.by_key.get(&key))
            && map.id == parent.id
        {
            passed.yield_to(&map.map_variables);
        }

        for (name, value) in extra_variables {
            entries.set(name, value);
        }
        if has_startup_modules(&start.task) {
            entries.set(PYTHON_PATH, &self.traced_python_path(&entries));
        }
        if !start.name.tracker_variables.is_empty() {
            self.add_mlflow_plugin(&mut entries, &mut passed);
        }
        if entries.get(GPU_MEMORY_FRACTION).is_some() || entries.get(GPUS_HIDDEN).is_some() {
            let hooks = self.library.join(GPU_HOOKS_DIR);
            self.add_to_python_path(&hooks, &mut entries, &mut passed);
        }

        // Dagmar's own variables come last, and so replace a parameter with the same name.
        let (file, file_stamp) =
            self.write_parameters(start, ParameterFile::Parameters, &values)?;
        entries.set("DAGMAR_PARAMETERS", file.as_os_str().as_bytes());
        if let Some(map_environment) = map.and_then(|key| self.by_key.get(&key)) {
            entries.set("DAGMAR_LISTS", map_environment.file.as_os_str().as_bytes());
        }
        if let Some(preceding) = &start.preceding_steps {
            add_preceding_results(preceding, &file, &mut entries)?;
        }
        add_run_variables(start, self.is_on_cluster, &mut entries);

        let id = self.define(parent.id, &entries, batch);
        if let Some(map_environment) = map.and_then(|key| self.by_key.get_mut(&key)) {
            map_environment.references += 1;
        }

        Ok(SharedEnvironment {
            id,
            references: 0,
            map,
            file,
            file_stamp,
            inheritable_values: if is_extensible {
                values
            } else {
                SortedMap::new()
            },
            budget: parent.budget,
            map_variables: Variables::default(),
            passed,
            scope: start.scope.clone(),
            _task: Some(start.task.clone()),
            preceding: start.preceding_steps.clone(),
            replaced: Vec::new(),
        })
    }

    fn passed_variables(&self, task: &Task, extra_variables: &[(String, Vec<u8>)]) -> Variables {
        let mut passed = self.pass_env.changes(task, extra_variables, &self.library);
        if has_startup_modules(task) && passed.get(PYTHON_PATH).is_some() {
            passed.set(PYTHON_PATH, &self.traced_python_path(&passed));
        }
        passed
    }

    /// Finds the environment to extend: that of the `map`, or the latest one if `can_chain`.
    fn inherit(
        &mut self,
        start: &StartTrial,
        map: Option<ScopeKey>,
        can_chain: bool,
    ) -> Inheritance {
        if let Some(map) = map.and_then(|key| self.by_key.get(&key)) {
            return Inheritance {
                parent: Some(Parent {
                    id: map.id,
                    budget: map.budget,
                }),
                parent_values: map.inheritable_values.clone(),
                own_values: parameters::of_item(&start.scope),
            };
        }
        if can_chain && let Some(inheritance) = self.extend_latest(start) {
            return inheritance;
        }
        Inheritance {
            parent: None,
            parent_values: SortedMap::new(),
            own_values: start.scope.flatten(),
        }
    }

    /// Extends the parent if possible, and else the base environment.
    fn parameter_variables(
        &self,
        start: &StartTrial,
        inheritance: Inheritance,
        can_chain: bool,
    ) -> io::Result<ParameterVariables> {
        let Inheritance {
            parent,
            parent_values: mut values,
            mut own_values,
        } = inheritance;
        self.insert_paths(start, &mut own_values);

        // Do not extend the parent if this step overrides one of its parameters. The new value may
        // be too large for a variable, and the step would then inherit the old one.
        if let Some(mut parent) = parent
            && !own_values.keys().any(|name| values.contains_key(name))
        {
            let mut entries = Variables::default();
            let fit =
                self.add_parameter_variables(start, &own_values, &mut parent.budget, &mut entries)?;
            // If the budget ran out, start again from the base, so that which variables are dropped
            // does not depend on the previous step. Items of a map always have the same parent.
            // They are the only steps that have a parent without being in a chain.
            let is_map_item = !can_chain;
            if fit || is_map_item {
                values.extend(own_values);
                return Ok(ParameterVariables {
                    parent,
                    entries,
                    values,
                    is_extensible: can_chain,
                });
            }
        }

        values.extend(own_values);
        let mut parent = Parent {
            id: BASE_ID,
            budget: ENVIRONMENT_BYTES_MAX,
        };
        let mut entries = Variables::default();
        let fit = self.add_parameter_variables(start, &values, &mut parent.budget, &mut entries)?;
        Ok(ParameterVariables {
            parent,
            entries,
            values,
            is_extensible: can_chain && fit,
        })
    }

    /// Takes the parameters of the latest environment; None if the step does not see all of them.
    fn extend_latest(&mut self, start: &StartTrial) -> Option<Inheritance> {
        let key = self.latest.take()?;
        let latest = self.by_key.get_mut(&key)?;
        let parent_values = std::mem::take(&mut latest.inheritable_values);
        let scope = &latest.scope;
        let base = |scope: &Scope| scope.base.as_ref().map(Arc::as_ptr);
        if key.run != start.name.run
            || key.gets_paths != gets_paths(&start.task)
            || key.gets_variables != gets_variables(&start.task)
            || base(scope) != base(&start.scope)
        {
            return None;
        }

        let added = start.scope.overlay.added_since(&scope.overlay)?;
        Some(Inheritance {
            parent: Some(Parent {
                id: latest.id,
                budget: latest.budget,
            }),
            parent_values,
            own_values: added.into_iter().collect(),
        })
    }

    /// The environment that all items of a map extend: the parameters that the map sees. Its lists
    /// go into a file of their own, so that an item costs the same however long its list is.
    fn define_for_map(
        &mut self,
        start: &StartTrial,
        scope: &Arc<Scope>,
        batch: &mut RequestBatch,
    ) -> io::Result<ScopeKey> {
        let map_scope = Scope {
            overlay: ValueView::default(),
            base: Some(scope.clone()),
        };
        let key = key_of_scope(start, &map_scope);
        if self.is_intact(&key) {
            return Ok(key);
        }

        let lists = parameters::lists(scope, &start.name.maps);
        let mut values = scope.flatten();
        values.retain(|name, value| !lists.get(name).is_some_and(|list| list.ptr_eq(value)));
        self.insert_paths(start, &mut values);
        let mut entries = Variables::default();
        let mut budget = ENVIRONMENT_BYTES_MAX;
        self.add_parameter_variables(start, &values, &mut budget, &mut entries)?;
        let (file, file_stamp) = self.write_parameters(start, ParameterFile::Lists, &lists)?;
        let id = self.define(BASE_ID, &entries, batch);
        let shared = SharedEnvironment {
            id,
            references: 0,
            map: None,
            file,
            file_stamp,
            inheritable_values: values,
            budget,
            map_variables: entries,
            passed: Variables::default(),
            scope: map_scope,
            _task: None,
            preceding: None,
            replaced: Vec::new(),
        };
        self.insert(key, shared);
        Ok(key)
    }

    fn reader(&self, start: &StartTrial) -> ValueReader<'_> {
        ValueReader::new(start, |digest| (self.read_large_value)(digest))
    }

    /// A value as a step finds it in its parameters.
    fn as_parameter(&self, start: &StartTrial, value: &Value) -> Value {
        if gets_paths(&start.task) {
            self.with_paths(value)
        } else {
            value.clone()
        }
    }

    fn with_paths(&self, value: &Value) -> Value {
        self.input_paths
            .as_ref()
            .map_or_else(|| value.clone(), |input_paths| input_paths(value))
    }

    /// Replaces references to files by paths, if the step gets paths. References inside a large
    /// value are replaced later, when its text is read.
    fn insert_paths(&self, start: &StartTrial, values: &mut Parameters) {
        for value in values.values_mut() {
            *value = self.as_parameter(start, value);
        }
    }

    /// Returns false if the budget ran out.
    fn add_parameter_variables(
        &self,
        start: &StartTrial,
        values: &Parameters,
        budget: &mut usize,
        entries: &mut Variables,
    ) -> io::Result<bool> {
        if !gets_variables(&start.task) {
            return Ok(true);
        }
        let reader = self.reader(start);
        let mut fit = true;
        for (name, value) in values {
            let short = reader.read_short(value, &|text| self.as_parameter(start, text));
            if let Some(value) = short.map_err(|error| value_error(start, name, &error))? {
                fit &= parameters::add_variables(name, &value, budget, entries);
            }
        }
        Ok(fit)
    }

    /// Adds the `env` of a step. Fails with `InvalidData` if a placeholder has no usable value.
    fn add_declared_variables(
        &self,
        start: &StartTrial,
        values: &Parameters,
        entries: &mut Variables,
    ) -> io::Result<()> {
        let reader = self.reader(start);
        let mut total_bytes = 0;
        for (name, template) in &start.task.environment.env {
            let value = self.fill_placeholders(start, template, values, &reader)?;
            total_bytes += value.len();
            if total_bytes > ENVIRONMENT_BYTES_MAX {
                let limit = ENVIRONMENT_BYTES_MAX >> 20;
                let message = format!("the variables in `env` exceed the limit of {limit} MiB");
                return Err(invalid_data(message));
            }

            if name == PYTHON_PATH {
                entries.set(name, &with_library(value.as_bytes(), &self.library));
            } else {
                entries.set(name, value.as_bytes());
            }
        }
        Ok(())
    }

    fn fill_placeholders<'t>(
        &self,
        start: &StartTrial,
        template: &'t str,
        values: &Parameters,
        reader: &ValueReader<'_>,
    ) -> io::Result<Cow<'t, str>> {
        // The lookup can only tell `substitute` that a value is missing. The real reason is kept
        // here, and replaces the error of `substitute`.
        let first_failure = OnceCell::new();
        let delivered = |name: &str| {
            // `env` always gets paths, even for a function, whose parameters keep their references.
            let value = self.with_paths(values.get(name)?);
            let error = match reader.read_short(&value, &|text| self.with_paths(text)) {
                Ok(Some(value)) => return Some(value),
                Ok(None) => invalid_data(BindError::in_template(
                    "env",
                    template,
                    TemplateError::TooLong,
                )),
                Err(error) => value_error(start, name, &error),
            };
            first_failure.get_or_init(|| error);
            None
        };
        parameters::substitute(template, &start.scope, &delivered)
            .map_err(|error| first_failure.into_inner().unwrap_or(error))
    }

    fn define(&mut self, base_id: u32, entries: &Variables, batch: &mut RequestBatch) -> u32 {
        let id = self.next_id;
        self.next_id += 1;
        batch.push(&Request::DefineEnvironment {
            id,
            base_id: Some(base_id),
            entries: entries.pack().view(),
        });
        id
    }

    /// Writes parameters to a file named by the first trial that reads it.
    fn write_parameters(
        &self,
        start: &StartTrial,
        kind: ParameterFile,
        values: &SortedMap<Arc<str>, Value>,
    ) -> io::Result<(PathBuf, FileStamp)> {
        let directory = self.directory(start.name.run);
        let path =
            directory
                .join(PARAMETERS_DIR)
                .join(format!("{}.{}", start.fence, kind.extension()));
        let file = create_shared(&path).or_else(|_| {
            // The first file of its run: its directory does not exist yet.
            fs::create_dir_all(directory.join(OUTPUTS_DIR))?;
            fs::create_dir_all(directory.join(PARAMETERS_DIR))?;
            create_shared(&path)
        })?;

        let convert = |text: &Value| match kind {
            ParameterFile::Parameters => self.as_parameter(start, text),
            ParameterFile::Lists => text.clone(),
        };
        if let Err(error) = parameters::write_file(values, &self.reader(start), &convert, file) {
            fs::remove_file(&path)?;
            return Err(match error {
                WriteError::Value { name, error } => value_error(start, &name, &error),
                WriteError::Io(error) => error,
            });
        }
        let file_stamp = FileStamp::of(&fs::symlink_metadata(&path)?);
        Ok((path, file_stamp))
    }

    /// Removes the files with parameters that no trial reads. If no trial runs, the files of an
    /// earlier daemon are removed too.
    pub fn clean(&mut self, is_idle: bool, batch: &mut RequestBatch) -> io::Result<()> {
        self.remove_idle(batch);
        if is_idle {
            for run in fs::read_dir(&self.root).into_iter().flatten() {
                remove_all(&run?.path())?;
            }
        }
        Ok(())
    }

    fn remove_idle(&mut self, batch: &mut RequestBatch) {
        let idle: Vec<ScopeKey> = self
            .by_key
            .iter()
            .filter(|(_, shared)| shared.references == 0)
            .map(|(key, _)| *key)
            .collect();
        for key in idle {
            let Some(mut shared) = self.by_key.remove(&key) else {
                continue;
            };
            for damaged in std::mem::take(&mut shared.replaced) {
                self.discard(damaged, batch);
            }
            self.discard(shared, batch);
            self.remove_directory_if_unused(key.run);
        }
    }

    fn discard(&mut self, shared: SharedEnvironment, batch: &mut RequestBatch) {
        batch.push(&Request::RemoveEnvironment { id: shared.id });
        if let Some(map) = shared.map {
            self.unreference(map);
        }

        let failures = shared.preceding.map(|_| failures_path(&shared.file));
        for file in [Some(shared.file), failures].into_iter().flatten() {
            if let Err(error) = fs::remove_file(&file) {
                tracing::warn!("cannot remove {}: {error}", file.display());
            }
        }
    }

    /// Removes a run's directory if it has no parameter files. Every running trial has such a file,
    /// even if an earlier daemon started it.
    fn remove_directory_if_unused(&self, run: RunNo) {
        let directory = self.directory(run);
        if fs::remove_dir(directory.join(PARAMETERS_DIR)).is_ok() {
            // An output that has not been read yet keeps both until the next `clean`.
            let _ = fs::remove_dir(directory.join(OUTPUTS_DIR))
                .and_then(|()| fs::remove_dir(directory));
        }
    }

    fn directory(&self, run: RunNo) -> PathBuf {
        self.root.join(run.to_string())
    }

    /// The path of `$DAGMAR_OUTPUT`.
    pub fn output_path(&self, run: RunNo, fence: Fence) -> PathBuf {
        self.directory(run)
            .join(OUTPUTS_DIR)
            .join(fence.to_string())
    }
}

/// Appends the SDK's directory to the user's search path.
pub(super) fn with_library(path: &[u8], library: &Path) -> Vec<u8> {
    let dirs = [path, library.as_os_str().as_bytes()];
    dirs.into_iter()
        .filter(|dir| !dir.is_empty())
        .collect::<Vec<_>>()
        .join(&b':')
}

/// Whether a task cannot share its environment with other tasks.
fn has_own_variables(task: &Task, extra_variables: &[(String, Vec<u8>)]) -> bool {
    !task.environment.env.is_empty()
        || task.environment.pass_env.is_some()
        || !extra_variables.is_empty()
        || has_startup_modules(task)
}

fn has_startup_modules(task: &Task) -> bool {
    task.is_traced() && runs_directly(task)
}

fn address_of<T>(shared: &Arc<T>) -> usize {
    Arc::as_ptr(shared) as usize
}

/// The key of the environment in which a trial runs.
fn key_of_trial(start: &StartTrial, extra_variables: &[(String, Vec<u8>)]) -> ScopeKey {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    ScopeKey {
        task: has_own_variables(&start.task, extra_variables).then(|| address_of(&start.task)),
        preceding: start.preceding_steps.as_ref().map(address_of),
        variables_hash: Some(hasher.hash_one(extra_variables)),
        ..key_of_scope(start, &start.scope)
    }
}

/// The key of an environment that has nothing but the parameters of `scope`.
fn key_of_scope(start: &StartTrial, scope: &Scope) -> ScopeKey {
    ScopeKey {
        run: start.name.run,
        overlay: scope.overlay.identity(),
        base: scope.base.as_ref().map(address_of),
        task: None,
        preceding: None,
        variables_hash: None,
        gets_paths: gets_paths(&start.task),
        gets_variables: gets_variables(&start.task),
    }
}

/// Whether a task finds its parameters in variables. Two kinds of Python function do not:
/// * A cached one. Its cache key has only the parameters that it asks for, and the tracer could not
///   notice that it reads another one from a variable.
/// * One that is called with exactly the arguments in its `with`.
pub fn gets_variables(task: &Task) -> bool {
    let Function::Process(TaskCommand::Python(function)) = &task.function else {
        return true;
    };
    task.cache.is_none() && function.conversion != ValueConversion::None
}

/// Whether a task is a function that is called with exactly the arguments in its `with`.
fn has_exact_arguments(task: &Task) -> bool {
    let Function::Process(TaskCommand::Python(function)) = &task.function else {
        return false;
    };
    task.arguments.is_some() && function.conversion == ValueConversion::None
}

/// Whether a task finds paths in its parameters. A function finds the references, and asks for
/// those that it needs.
pub fn gets_paths(task: &Task) -> bool {
    !matches!(task.function, Function::Process(TaskCommand::Python(_)))
}

/// Whether a task's `env` has placeholders, which may stand for paths.
pub fn has_placeholders(task: &Task) -> bool {
    task.environment
        .env
        .iter()
        .any(|(_, text)| Template(text).placeholders().next().is_some())
}

/// Why a large value cannot be read. `InvalidData` means that this is permanent.
fn value_error(start: &StartTrial, name: &str, error: &Error) -> io::Error {
    match error.code {
        Code::Damaged | Code::NotFound => invalid_data(format!(
            "the value of parameter `{name}` is lost: {error}; try: dagmar retry {} --step NAME    \
             where NAME is the step that produced it",
            start.name.run_id
        )),
        Code::BadProject => invalid_data(error_text(&format!("parameter `{name}`"), error)),
        _ => io::Error::other(error.to_string()),
    }
}

fn invalid_data(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// The arguments of a call. Writing fails if they are too long to be sent with it.
struct LimitedText(Vec<u8>);

impl io::Write for LimitedText {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > INLINE_ARGUMENTS_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A file with values that steps read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ParameterFile {
    /// `$DAGMAR_PARAMETERS`
    Parameters,
    /// `$DAGMAR_LISTS`
    Lists,
}

impl ParameterFile {
    /// Recognizes such a file among those of a worker.
    pub fn of(path: &Path) -> Option<ParameterFile> {
        let (_, extension) = path.file_name()?.to_str()?.split_once('.')?;
        if !path.parent()?.ends_with(PARAMETERS_DIR) {
            return None;
        }
        let mut kinds = [ParameterFile::Parameters, ParameterFile::Lists].into_iter();
        kinds.find(|kind| kind.extension() == extension)
    }

    fn extension(self) -> &'static str {
        match self {
            ParameterFile::Parameters => "json",
            ParameterFile::Lists => "lists.json",
        }
    }
}

/// The file of `$DAGMAR_FAILURES`, beside that of `$DAGMAR_PARAMETERS`.
fn failures_path(file: &Path) -> PathBuf {
    file.with_extension("failures.json")
}

/// Tells a handler or a finalizer how the steps before it have ended.
fn add_preceding_results(
    preceding: &PrecedingResults,
    parameters_file: &Path,
    entries: &mut Variables,
) -> io::Result<()> {
    let failures = failures_path(parameters_file);
    create_shared(&failures)?.write_all(preceding.failures.as_bytes())?;
    entries.set("DAGMAR_STATE", preceding.state.as_bytes());
    entries.set("DAGMAR_FAILURES", failures.as_os_str().as_bytes());
    Ok(())
}

/// Adds the names of the run, and the items of the maps around the step.
fn add_run_variables(start: &StartTrial, is_on_cluster: bool, entries: &mut Variables) {
    if is_on_cluster {
        entries.set(ON_CLUSTER, b"1");
    }
    let run = start.name.run_id.as_str().as_bytes();
    let tag = start.name.tag.as_bytes();
    for name in ["DAGMAR_RUN", "MAGNUS_RUN_ID", "RUNNABLE_RUN_ID"] {
        entries.set(name, run);
    }

    for name in ["DAGMAR_TAG", "MAGNUS_RUN_TAG", "RUNNABLE_RUN_TAG"] {
        entries.set(name, tag);
    }
    if let Some(time) = start.name.scheduled_time {
        entries.set("DAGMAR_SCHEDULED_TIME", time.rfc3339_seconds().as_bytes());
    }

    if gets_variables(&start.task)
        && let Some(items) = parameters::items_text(&start.scope, &start.name.maps)
    {
        entries.set("MAGNUS_MAP_VARIABLE", items.as_bytes());
    }
}

fn trial_variables(start: &StartTrial, output: &Path) -> Variables {
    let name = &start.name;
    let mut entries = Variables::default();
    let step = format_step_reference(&name.run_id, &name.path);
    entries.set("DAGMAR_OUTPUT", output.as_os_str().as_bytes());
    entries.set(
        METRICS,
        outputs::metrics_path(output).as_os_str().as_bytes(),
    );
    entries.set("DAGMAR_STEP", format_step_path(&name.path).as_bytes());
    for variable in [
        "DAGMAR_ATTEMPT",
        "MAGNUS_STEP_ATTEMPT",
        "RUNNABLE_STEP_ATTEMPT",
    ] {
        entries.set(variable, name.attempt.to_string().as_bytes());
    }

    entries.set("DAGMAR_FENCE", start.fence.to_string().as_bytes());
    entries.set(
        "DAGMAR_TRIAL",
        format!("{step}:{}", name.attempt).as_bytes(),
    );
    entries.set(
        "DAGMAR_IDEMPOTENCY_KEY",
        idempotency_key(start, &step).as_bytes(),
    );
    if !name.tracker_variables.is_empty() {
        let attempt = AttemptId {
            step: tracker_variables::step_hash(&name.path),
            number: name.attempt,
            // The run log knows an attempt with ranks by the fence of rank 0.
            fence: start.first_fence(),
        };
        entries.set(tracker_variables::ATTEMPT, attempt.to_string().as_bytes());
    }
    // Streamed items and awaited calls are numbered as they arrive, and not by a place in a list.
    let are_positions = !name.is_in_stream && name.call_identity.is_none();
    if are_positions && !name.indices.is_empty() {
        let indices: Vec<String> = name.indices.iter().map(u32::to_string).collect();
        entries.set("DAGMAR_ITEM", indices.join(".").as_bytes());
    }
    entries
}

/// In a map, the key includes a hash of the item, because after a retry the same index of a list
/// can hold another item.
fn idempotency_key(start: &StartTrial, step: &str) -> String {
    let name = &start.name;
    // The number of a call is only its place in the order of the calls, so its key stands for it.
    if let Some(identity) = name.call_identity {
        let own_name = name.path.rsplit('.').next().unwrap_or_default();
        return format!("{}/{own_name}:{identity:.32}", name.run_id);
    }
    let items = if start.task.arguments.is_some() && !name.indices.is_empty() {
        // A step with `with` sees only its arguments, so they stand in for the item.
        Some(parameters::file_text(&start.scope.flatten()))
    } else {
        parameters::items_identity(&start.scope, &name.maps)
    };
    match items {
        Some(items) => format!("{step}:{:.8}", Digest::of(items.as_bytes())),
        None => step.to_owned(),
    }
}

/// Creates a file that steps share, and that none of them may change.
fn create_shared(path: &Path) -> io::Result<fs::File> {
    let create = || {
        fs::OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o444)
            .open(path)
    };
    match create() {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(path)?;
            create()
        }
        created => created,
    }
}

#[cfg(test)]
mod tests;
