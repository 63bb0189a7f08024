//! Computes the cache key of a trial (one attempt of a step), for both `lookup` and `record`.
//!
//! A key maps named parts to their hashes, so that a miss can say which part has changed. Some
//! parts are known before the step runs: the definition, variables, secrets, the directory and the
//! number of CPUs. A [`Selector`] names the others, such as the parameters that a function has
//! asked for. Its [`Occurrence`] tells it from the equal calls in its run. The files that a step
//! reads are not in its key, but in its trace.
//!
//! The name of the project is not a part: no step can see it, and it changes with the git remote or
//! the host. Guarantee C23 lists what a key leaves out although a step can see it.

use std::borrow::Cow;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use dagmar_cache::Selector;
use dagmar_environment::container::{local_image_id, secret_files};
use dagmar_environment::local::attached;
use dagmar_environment::python::virtual_environment::{self, VirtualEnvironment};
use dagmar_environment::task::environment::{ParameterFile, gets_variables};
use dagmar_environment::task::make_flags::without_jobserver_address;
use dagmar_environment::task::{parameters, secrets, thread_counts, variables};
use dagmar_storage::trace::{Salt, StepKey};
use dagmar_storage::{BlobSource, tree};
use dagmar_supervisor::sync::lock;
use dagmar_tracer::Observed;
use dagmar_types::code_identity::PINNED_IMAGE_VARIABLE;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{FieldEffect, Function, Task, TaskCommand, ValueConversion};
use dagmar_types::ids::{Digest, Sha256};
use dagmar_types::inputs::StepInput;
use dagmar_types::lease::{Occurrence, StartTrial};
use dagmar_types::output::OutputValue;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::template::Template;
use dagmar_types::value::Value;
use dagmar_types::{data, large_value};
use serde_json::{Value as Json, json};

use super::canonical;
use super::latest::pipeline_of;
use super::memo::{Fresh, RunMemo, StepMemo};
use super::session_variables::is_session_variable;
use crate::Attempt;
use crate::attempts::DataRequests;
use crate::catalog_get::parse_pattern;
use crate::workspaces::Workspaces;

/// Stands for a missing value, since no JSON text has this hash.
const ABSENT: Digest = Digest([0; 32]);
/// Stands for a secret whose lookup failed. It differs from `ABSENT`, so that the step fails to
/// start instead of reusing a result that was computed without the secret.
const UNREADABLE: Digest = Digest([1; 32]);

/// The parts of a key that are known before the step runs.
pub struct FixedKey {
    task: Arc<Task>,
    pub(crate) key: StepKey,
    pub(crate) digest: Digest,
    /// The key of the entry with the selectors of this command.
    pub(crate) selectors_entry: Digest,
}

/// The context of all cache operations for one trial. The sibling modules add methods to it.
pub struct Trial<'a> {
    pub(crate) workspaces: &'a Workspaces,
    pub(crate) start: &'a StartTrial,
    /// The project, or the trial's copy of it.
    pub(crate) project: &'a Path,
    pub(crate) salt: Salt,
    pub(crate) run: Arc<RunMemo>,
    pub(crate) step: Arc<StepMemo>,
}

impl<'a> Trial<'a> {
    pub fn new(
        workspaces: &'a Workspaces,
        start: &'a StartTrial,
        project: &'a Path,
    ) -> Result<Self, Error> {
        let (run, step) = workspaces.cache.memos.of(start);
        Ok(Trial {
            workspaces,
            start,
            project,
            salt: workspaces.salt()?,
            run,
            step,
        })
    }

    pub fn is_in_place(&self) -> bool {
        self.workspaces.is_in_place(self.start)
    }

    /// The key of the entry with the latest results of the step at a path, whatever their keys.
    pub fn history_entry(&self, path: &str) -> Digest {
        // Steps can have the same name in the projects of a cluster, and in the pipelines of a
        // local project.
        let owner = match self.workspaces.remote {
            Some(_) => json!(&*self.start.project),
            None => json!(pipeline_of(self.start)),
        };
        digest_of(&json!(["history", owner, path]))
    }

    /// The keys of the entries with this call's results for the selected parts, in the order in
    /// which a lookup tries them. A result is added to all of them.
    pub fn results_entries(&self, fixed: &FixedKey, selected: &StepKey) -> Vec<Digest> {
        let Occurrence { exact, minimal } = self.start.occurrence.unwrap_or_default();
        let selected = selected.digest(|_| true);
        let entry = |occurrence| Digest::of_encoded(&(fixed.digest, selected, occurrence));
        let mut entries = vec![entry(exact), entry(minimal)];
        entries.dedup();
        entries
    }

    pub fn fixed_key(&self) -> Result<Arc<FixedKey>, Error> {
        // The memo is shared by all trials of the step. It cannot serve copies of a project, whose
        // files of secrets and requirements can differ, or a key with the outcomes of preceding
        // steps.
        if !self.is_in_place() || self.start.preceding_steps.is_some() {
            return self.compute_fixed_key().map(Arc::new);
        }
        let now = self.workspaces.cache.memos.now();
        let known = lock(&self.step.fixed_key)
            .as_ref()
            .and_then(|memo| memo.get(now))
            .cloned();
        if let Some(known) = known.filter(|known| Arc::ptr_eq(&known.task, &self.start.task)) {
            return Ok(known);
        }

        let key = Arc::new(self.compute_fixed_key()?);
        *lock(&self.step.fixed_key) = Some(Fresh::new(key.clone(), now));
        Ok(key)
    }

    fn compute_fixed_key(&self) -> Result<FixedKey, Error> {
        let Trial {
            workspaces,
            start,
            salt,
            ..
        } = self;

        // Use the same path as the executor, since it can be part of an environment's identity.
        let project = if self.is_in_place() {
            &workspaces.root
        } else {
            self.project
        };

        let task = &start.task;
        let environment = workspaces.worker_variables();
        let mut parts = definition(task);
        parts.extend(execution_parts(task));
        if let Some(inputs) = start.build_inputs {
            parts.insert(StepInput::UpstreamData, inputs);
        }

        // A copy has another path in every attempt, so no result can rely on that path.
        if self.is_in_place() {
            parts.insert(StepInput::Directory, self.directory_identity(project));
        }

        // The requirements are in the key because no trace has them: the worker reads them, not the
        // step.
        if let Some(python) = self.python_identity(project, environment) {
            parts.insert(definition_part("python"), python);
        }
        parts.extend(self.secret_parts(project, environment));

        if task.environment.container.is_some() {
            // These files appear empty in a container, which no trace shows.
            let hidden = secret_files(task).collect();
            parts.insert(definition_part("secrets"), digest_of(&hidden));
        }
        parts.extend(self.variable_parts());

        if let Some(preceding) = &start.preceding_steps {
            let hash = digest_of(&json!([&*preceding.state, &*preceding.failures]));
            parts.insert(
                StepInput::Variable("DAGMAR_FAILURES".to_owned()),
                salt.hash(&hash.0),
            );
        }

        let key = StepKey {
            parts,
            salt: salt.id(),
        };
        let command = definition_part("command");
        Ok(FixedKey {
            task: task.clone(),
            digest: key.digest(|_| true),
            selectors_entry: key.digest(|part| *part == command),
            key,
        })
    }

    /// Identifies the paths by which a step knows its project. If the user has entered the project
    /// through a symbolic link, a shell takes that path from `PWD`, and `pwd` prints it.
    fn directory_identity(&self, project: &Path) -> Digest {
        let project = canonical(project);
        let mut paths = vec![project.as_os_str().as_bytes()];
        for (name, value) in self.workspaces.cache.inherited() {
            if name == "PWD" && self.workspaces.is_inherited(&self.start.task, name) {
                let entered = Path::new(value);
                let resolved = canonical(entered);
                if resolved != entered && resolved.starts_with(&project) {
                    paths.push(value.as_bytes());
                }
            }
        }
        Digest::of(&paths.join(&0))
    }

    /// Identifies the task's virtual environment by the path of its interpreter, which depends on
    /// the requirements. None if the task has no environment, or cannot start because it is
    /// invalid.
    fn python_identity(
        &self,
        project: &Path,
        environment: &[(OsString, OsString)],
    ) -> Option<Digest> {
        let own_dir = self.workspaces.directory.parent().unwrap_or(project);
        let cache_dir = virtual_environment::cache_dir(environment, own_dir);
        let is_copy = !self.is_in_place();
        let python = VirtualEnvironment::for_task(&self.start.task, project, is_copy, &cache_dir);
        let interpreter = python.ok().flatten()?.interpreter();
        let name = interpreter.strip_prefix(&cache_dir).unwrap_or(&interpreter);
        Some(Digest::of(name.as_os_str().as_bytes()))
    }

    fn secret_parts(
        &self,
        project: &Path,
        environment: &[(OsString, OsString)],
    ) -> Vec<(StepInput, Digest)> {
        let task = &self.start.task;
        let secret_cache = self.workspaces.secret_caches.for_trial(self.start);
        let roots = [project, &self.workspaces.root];
        let looked_up = secrets::look_up(task, environment, &secret_cache, roots);
        let missing = if looked_up.is_ok() {
            ABSENT
        } else {
            UNREADABLE
        };
        let found = looked_up.unwrap_or_default().variables;

        secrets_in_key(task)
            .map(|name| {
                let value = found.iter().find(|(variable, _)| variable == name);
                let hash = value.map_or(missing, |(_, value)| self.salt.hash(value));
                (StepInput::Secret(name.clone()), hash)
            })
            .collect()
    }

    /// The variables that the step inherits from its worker.
    fn variable_parts(&self) -> Vec<(StepInput, Digest)> {
        let task = &self.start.task;
        let declared = variables::declared_by(task);
        let mut parts = Vec::new();
        for (name, hash) in self.inherited_variables() {
            // A container gets only a few of the host's variables, such as the thread counts.
            let reaches_step =
                task.environment.container.is_none() || variables::is_always_passed(name);
            let is_replaced =
                declared.contains(name) || !self.workspaces.is_inherited(task, name.as_ref());
            if reaches_step && !is_replaced && !is_ignored(task, name) {
                parts.push((StepInput::Variable(name.clone()), *hash));
            }
        }
        parts
    }

    fn inherited_variables(&self) -> &SortedMap<String, Digest> {
        let workspaces = self.workspaces;
        workspaces.cache.variables.get_or_init(|| {
            let mut hashes = SortedMap::new();
            for (name, value) in workspaces.cache.inherited() {
                let value = without_jobserver_address(name, value);
                let value = workspaces.worker_paths().value_in_key(name, &value);
                let name = name.to_string_lossy().into_owned();
                // No step inherits a reserved variable.
                if !variables::is_reserved(&name) && !is_session_variable(&name) {
                    hashes.insert(name, self.salt.hash(value.as_bytes()));
                }
            }
            hashes
        })
    }

    /// The parts of the key on which an attempt has turned out to depend.
    pub fn selector(&self, attempt: &Attempt, observed: &Observed) -> Selector {
        let requests = lock(&attempt.requests);
        let mut parts = self.used_parameters(&requests, observed);
        if self.start.task.environment.container.is_some() {
            parts.push(StepInput::Image);
        }

        let observed_patterns = observed
            .report
            .artifacts
            .iter()
            .filter(|pattern| parse_pattern(pattern).is_ok());
        for pattern in requests.artifacts.iter().chain(observed_patterns) {
            parts.push(StepInput::Artifact(pattern.clone()));
        }
        parts.sort();
        parts.dedup();
        Selector(parts)
    }

    /// A `Value` for each parameter that an attempt has used. If it may have used any of them,
    /// `ValueNames` stands for them all.
    fn used_parameters(&self, requests: &DataRequests, observed: &Observed) -> Vec<StepInput> {
        let StartTrial {
            task, scope, name, ..
        } = self.start;
        let has_read = |file: ParameterFile| {
            observed
                .private_reads
                .iter()
                .any(|path| ParameterFile::of(path) == Some(file))
        };

        // If the step could read any parameter unobserved, as from a variable, all of them count.
        let sees_all = gets_variables(task)
            || observed.report.saw_all_values
            || has_read(ParameterFile::Parameters);
        let lists = parameters::map_scope(scope, &name.maps)
            .map(|map| parameters::lists(map, &name.maps))
            .unwrap_or_default();

        let env = task
            .environment
            .env
            .iter()
            .flat_map(|(_, text)| Template(text).placeholders());
        let mut names: SortedSet<&str> = env.map(|placeholder| placeholder.name()).collect();
        names.extend(
            observed
                .report
                .values
                .iter()
                .chain(&requests.parameters)
                .map(String::as_str),
        );
        // `ValueNames` covers every parameter except the lists of enclosing maps. Those count only
        // if they are used, so that adding an item does not invalidate the other items.
        if sees_all {
            names.retain(|name| lists.contains_key(*name));
        }
        if has_read(ParameterFile::Lists) {
            names.extend(lists.keys().map(|name| &**name));
        }

        let mut parts: Vec<StepInput> = names
            .iter()
            .map(|name| StepInput::Parameter((*name).into()))
            .collect();
        if sees_all {
            parts.push(StepInput::ParameterNames);
        }
        parts
    }

    /// The hashes of the parts that a selector names. `outputs` are those of the attempt, if it has
    /// run.
    pub fn select(&self, selector: &Selector, used_image: Option<&str>) -> Result<StepKey, Error> {
        let scope = &self.start.scope;
        let mut parts = SortedMap::new();
        for part in &selector.0 {
            let hash = match part {
                StepInput::Parameter(name) => scope
                    .get(name)
                    .map_or(Ok(ABSENT), |value| self.hash_value(name, value))?,
                // This part hashes the list of names, and adds a part for the value of each.
                StepInput::ParameterNames => {
                    let given = self.given_values();
                    for (name, value) in &given {
                        parts.insert(
                            StepInput::Parameter(name.to_string()),
                            self.hash_value(name, value)?,
                        );
                    }
                    digest_of(&given.keys().map(|name| &**name).collect())
                }
                StepInput::Artifact(pattern) => {
                    let pattern = parse_pattern(pattern)?;
                    tree::select(self.workspaces, &scope.artifacts(), &pattern)?.hash()
                }
                StepInput::Image => digest_of(&json!(self.image(used_image))),
                _ => {
                    return Err(Error::new(
                        Code::Damaged,
                        format!("a cache entry selects {part}"),
                    ));
                }
            };
            parts.insert(part.clone(), hash);
        }

        Ok(StepKey {
            parts,
            salt: self.salt.id(),
        })
    }

    /// The parameters of the step, without the lists of its maps.
    fn given_values(&self) -> parameters::Parameters {
        let mut given = parameters::Parameters::new();
        parameters::for_each_given(self.start, &mut |name, value| {
            given.insert(name.clone(), value.clone());
        });
        given
    }

    fn hash_value(&self, name: &str, value: &Value) -> Result<Digest, Error> {
        if let Some((known, hash)) = lock(&self.step.values).get(name)
            && known.ptr_eq(value)
        {
            return Ok(*hash);
        }

        // Equal JSON can reach a function as different arguments: a value that was written as text
        // is converted to the annotated type, and one from Python code is not. So the origin
        // counts.
        let is_from_python = matches!(
            &self.start.task.function,
            Function::Process(TaskCommand::Python(function))
                if function.python_values.iter().any(|parameter| parameter == name)
        );
        let origin = if is_from_python { "python " } else { "" };
        let mut hasher = Sha256::new();
        hasher.update(origin);
        self.workspaces
            .prefetch(&large_value::references_in(value))?;
        let reader = self.workspaces.value_reader(self.start);
        reader.for_each_part(&data::identity(value), &data::identity, &mut |text| {
            hasher.update(text);
            true
        })?;
        let hash = hasher.finish();
        lock(&self.step.values).insert(name.into(), (value.clone(), hash));
        Ok(hash)
    }

    /// The digest of the image in which the attempt has run, or would run.
    fn image(&self, used: Option<&str>) -> Option<String> {
        let environment = &self.start.task.environment;
        let name = environment.container.as_ref()?;
        // `NAME@DIGEST` identifies the image, even on a worker that has not pulled it.
        if name.contains('@') {
            return Some(name.clone());
        }

        let pinned = environment
            .env
            .iter()
            .find(|(name, _)| name == PINNED_IMAGE_VARIABLE);
        used.map(str::to_owned)
            .or_else(|| pinned.map(|(_, digest)| digest.clone()))
            .or_else(|| local_image_id(name, self.project))
    }

    /// The key that a trace records, with those [`Self::output_types`] that are declared.
    pub fn whole_key(
        &self,
        fixed: &FixedKey,
        selected: StepKey,
        outputs: &[OutputValue],
    ) -> StepKey {
        let mut key = fixed.key.clone();
        key.parts.extend(selected.parts);
        if let Some(occurrence) = self.start.occurrence {
            key.parts.insert(StepInput::Occurrence, occurrence.minimal);
        }
        let types = self.output_types(outputs);
        key.parts
            .extend(types.filter_map(|(part, hash)| Some((part, hash?))));
        key
    }

    /// A key part for each returned value, with the hash of its declared type; None if it has no
    /// type. The type decides how the returned text is read.
    ///
    /// The names of the outputs are unknown before a step has run. So these parts cannot help to
    /// find a result, and are compared with those of a result that was found.
    pub fn output_types<'o>(
        &'o self,
        outputs: &'o [OutputValue],
    ) -> impl Iterator<Item = (StepInput, Option<Digest>)> + 'o {
        outputs.iter().filter_map(|output| {
            let name = &*output.name;
            let task = &self.start.task;
            if returns_by_position(task)
                && task.returns.iter().any(|returned| *returned.name == *name)
            {
                return None;
            }
            let kind = self.start.kinds.kind(name);
            let hash = (kind != ParameterKind::Any).then(|| Digest::of(kind.as_str().as_bytes()));
            Some((StepInput::Definition(format!("returns.{name}.type")), hash))
        })
    }
}

/// The key parts for the fields that say what a task computes. Fields that only name its inputs are
/// left out, because the contents of those inputs are compared instead.
fn definition(task: &Task) -> SortedMap<StepInput, Digest> {
    let mut keyed = Cow::Borrowed(task);
    if returns_by_position(task) {
        for returned in &mut keyed.to_mut().returns {
            returned.name.clear();
        }
    }

    let mut parts = SortedMap::new();
    for field in keyed.fields() {
        let is_ignored_variable = field.variable().is_some_and(|name| is_ignored(task, name));
        if field.effect == FieldEffect::Computation && !is_ignored_variable {
            let hash = Digest::of(field.value.raw_json().as_bytes());
            parts.insert(StepInput::Definition(field.name()), hash);
        }
    }

    // Without this part, a result that was cached while a variable was ignored would have the same
    // key as one for which the variable was unset.
    if let Some(policy) = &task.cache
        && !policy.ignored_variables.is_empty()
    {
        let hash = digest_of(&json!(policy.ignored_variables));
        parts.insert(definition_part("cache.ignore_env"), hash);
    }
    // A trace lacks the ignored files, so it says nothing about a step for which they count.
    if !task.ignored_paths().is_empty() {
        let hash = digest_of(&json!(task.ignored_paths()));
        parts.insert(definition_part("cache.ignore"), hash);
    }
    parts
}

/// The key parts for how a task is executed.
///
/// They determine its thread counts: Dagmar's defaults follow from `cpus`, and a library that
/// ignores them counts the CPUs of the host. Counts that a user sets are ordinary variables.
fn execution_parts(task: &Task) -> SortedMap<StepInput, Digest> {
    let mut parts = SortedMap::new();
    for field in task.fields() {
        if field.effect == FieldEffect::Execution {
            let hash = Digest::of(field.value.raw_json().as_bytes());
            parts.insert(StepInput::Setting(field.name()), hash);
        }
    }

    if let Some(stream) = attached::ended_input() {
        let hash = Digest::of(stream.as_bytes());
        parts.insert(StepInput::Setting("stdin".to_owned()), hash);
    }

    // Only the exact name has this effect, so that a broad pattern does not have it by accident.
    let ignores_threads = task
        .cache
        .iter()
        .flat_map(|policy| &policy.ignored_variables)
        .any(|pattern| pattern == thread_counts::DEFAULTS);
    if ignores_threads {
        parts.remove(&StepInput::Setting("resources.cpus".to_owned()));
    } else {
        let cpus = thread_counts::describe_host_cpus();
        parts.insert(StepInput::HostCpus, Digest::of(cpus.as_bytes()));
    }
    parts
}

/// Whether a task is a call in a `@pipeline`. The names of its results are generated, change when
/// other calls are added, and mean nothing to its function.
pub(super) fn returns_by_position(task: &Task) -> bool {
    matches!(
        &task.function,
        Function::Process(TaskCommand::Python(function))
            if function.conversion == ValueConversion::None
    )
}

fn definition_part(name: &str) -> StepInput {
    StepInput::Definition(name.to_owned())
}

/// `json` must contain only lists, texts, booleans and nulls, which are always written the same
/// way.
fn digest_of(json: &Json) -> Digest {
    Digest::of(json.to_string().as_bytes())
}

fn is_ignored(task: &Task, variable: &str) -> bool {
    task.cache
        .iter()
        .flat_map(|policy| &policy.ignored_variables)
        .any(|pattern| matches(pattern, variable))
}

pub(super) fn secrets_in_key(task: &Task) -> impl Iterator<Item = &String> {
    task.secrets
        .exposed()
        .filter(|name| !is_ignored(task, name))
}

/// Whether a name matches a pattern in which `*` stands for any text.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    let Some((first, others)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let (middle, last) = others.rsplit_once('*').unwrap_or(("", others));
    let between = name
        .strip_prefix(first)
        .and_then(|rest| rest.strip_suffix(last));
    let Some(mut rest) = between else {
        return false;
    };
    for part in middle.split('*') {
        let Some((_, after)) = rest.split_once(part) else {
            return false;
        };
        rest = after;
    }
    true
}
