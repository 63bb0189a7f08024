//! The invariants that a graph must satisfy before it runs; the state machine relies on them.
//!
//! The compiler reports mistakes in a pipeline with better messages, but a client can submit any
//! bytes, so the rules are checked again on decoding. This file has the rules for a single task or
//! composite. `verifier.rs` calls them, and checks the edges and the nesting of sections.

use std::collections::HashSet;

use thiserror::Error;

use super::name_rules::{check_step_name, is_env_name, is_image, is_pool_name};
use super::{
    Catalog, Composite, CompositeMode, Function, Notebook, PathSizeError, PythonEnvironment,
    PythonFunction, SecretSource, Secrets, Section, Shell, StepArgument, Task, TaskCommand,
    TaskEnvironment,
};
use crate::artifact::PathPattern;
use crate::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use crate::limits::{
    ATTEMPTS_MAX, COMMAND_ARGUMENT_BYTES_MAX, COMMAND_BYTES_MAX, CONCURRENCY_MAX, ENV_BYTES_MAX,
    LOOP_ITERATIONS_MAX, MOUNTS_MAX, PIPELINE_DEPTH_MAX, SCRIPT_BYTES_MAX, SECTION_EDGES_MAX,
    SECTION_NODES_MAX, WARM_MODULES_MAX,
};
use crate::parameter;
use crate::template::Template;
use crate::time::Span;

/// The first invariant that a graph violates, with its location.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum VerifyError {
    #[error("the graph has no section")]
    NoRoot,
    #[error("the columns of section {0} differ in length")]
    Columns(SectionNo),
    #[error("section {0} is empty")]
    Empty(SectionNo),
    #[error("section {section} has {found} {items}; at most {max} are allowed")]
    TooMany {
        section: SectionNo,
        items: &'static str,
        found: usize,
        max: usize,
    },
    #[error("section {section}: {node} {violation}")]
    Node {
        section: SectionNo,
        node: NodeNo,
        violation: NodeViolation,
    },
    #[error("section {0} must be used by exactly one node, in an earlier section")]
    InvalidParent(SectionNo),
    #[error("composite {0} must be used by exactly one node")]
    NotUsedOnce(CompositeNo),
    #[error("section {0} is nested deeper than {PIPELINE_DEPTH_MAX}")]
    TooDeep(SectionNo),
    #[error(transparent)]
    Paths(#[from] PathSizeError),
    #[error("section {0} has more than one success or fail node")]
    Terminals(SectionNo),
    #[error("task {task}: {rule}")]
    Task { task: TaskNo, rule: &'static str },
    #[error("composite {composite}: {rule}")]
    Composite {
        composite: CompositeNo,
        rule: &'static str,
    },
    #[error("parameter {index}: {rule}")]
    Parameter { index: usize, rule: &'static str },
    #[error("condition {index} {rule}")]
    Condition { index: usize, rule: &'static str },
    #[error("step description {index} {rule}")]
    StepDescription { index: usize, rule: &'static str },
    #[error("wait {index}: {rule}")]
    Wait { index: usize, rule: &'static str },
    #[error("the time limit is zero")]
    TimeLimit,
    #[error("the list of fail-fast sections is unsorted or refers to an unknown section")]
    FailFast,
}

/// The invariant that a node violates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NodeViolation {
    #[error("has an invalid name")]
    Name,
    #[error("has the same name as another node")]
    DuplicateName,
    #[error("refers to an entry that does not exist")]
    Reference,
    #[error("has an edge to a node that does not exist")]
    Target,
    #[error("has duplicate or unsorted edges")]
    EdgeOrder,
    #[error("has more than one `next` or more than one `on_failure`")]
    MultipleSuccessors,
    #[error("is a terminal but has needs or outgoing edges, or starts a chain")]
    Terminal,
    #[error("starts a chain but is also reached from another chain")]
    ReachedHead,
    #[error("has needs but does not start a chain")]
    NeedsWithoutHead,
    #[error("is reached from two chains that can both run")]
    TwoChains,
    #[error("is part of a cycle or depends on one")]
    Cycle,
}

impl Section {
    /// Checks the lengths of the columns before their rows are read.
    pub(super) fn verify_columns(&self, section: SectionNo) -> Result<(), VerifyError> {
        let nodes = self.kinds.len();
        let edges = self.targets.len();
        let too_many = |items, found, max| VerifyError::TooMany {
            section,
            items,
            found,
            max,
        };

        if nodes > SECTION_NODES_MAX {
            return Err(too_many("nodes", nodes, SECTION_NODES_MAX));
        }
        if edges > SECTION_EDGES_MAX {
            return Err(too_many("edges", edges, SECTION_EDGES_MAX));
        }

        let has_equal_lengths = self.name_ends.len() == nodes
            && self.heads.len() == nodes
            && self.edge_ends.len() == nodes
            && self.edge_kinds.len() == edges
            && self
                .name_ends
                .last()
                .is_none_or(|end| *end as usize == self.names.len())
            && self
                .edge_ends
                .last()
                .is_none_or(|end| *end as usize == edges);
        if !has_equal_lengths {
            return Err(VerifyError::Columns(section));
        }
        if nodes == 0 {
            return Err(VerifyError::Empty(section));
        }
        Ok(())
    }
}

pub(super) fn verify_composite(composite: &Composite) -> Result<(), &'static str> {
    verify_mode(&composite.mode)?;
    if !own_parameters(composite)
        .into_iter()
        .all(parameter::is_name)
    {
        return Err("invalid parameter name");
    }

    let mut names = HashSet::new();
    for branch in composite.branches() {
        if check_step_name(&branch.name).is_err() || !names.insert(&branch.name) {
            return Err("invalid or duplicate branch name");
        }
    }

    // A dynamic composite has no section until a step generates one.
    if composite.sections().is_empty() && !composite.is_dynamic() {
        return Err("no branches are defined");
    }
    if composite.max_parallel() == Some(0) {
        return Err("max_parallel is zero");
    }
    Ok(())
}

fn verify_mode(mode: &CompositeMode) -> Result<(), &'static str> {
    match mode {
        CompositeMode::Map {
            items,
            index_as: Some(_),
            ..
        } if items.stream => Err("the items of a stream have no index"),
        CompositeMode::Map { items, .. } => items.verify(),
        CompositeMode::Nested { arguments, .. } => verify_arguments(arguments),
        CompositeMode::Dynamic {
            arguments,
            defaults,
            ..
        } => {
            verify_base_dir(&defaults.project.base_dir)?;
            if let Some(passed) = &defaults.pass_env {
                passed.verify()?;
            }
            if let Some(cache) = &defaults.caching.cache {
                cache.verify()?;
            }
            if !is_valid_secret_source(&defaults.secrets) {
                return Err("invalid secrets provider");
            }
            verify_arguments(arguments)
        }
        CompositeMode::Loop { max_iterations, .. } => {
            if !(1..=LOOP_ITERATIONS_MAX).contains(max_iterations) {
                return Err("the number of iterations is out of range");
            }
            Ok(())
        }
        CompositeMode::Conditional { .. } | CompositeMode::Parallel { .. } => Ok(()),
    }
}

/// The parameter names in a composite's keys, such as `index_as` and `break_on`. Those in `with`
/// and `iterate_on` are left out, because `verify_mode` checks them.
fn own_parameters(composite: &Composite) -> Vec<&str> {
    match &composite.mode {
        CompositeMode::Map { allowance, .. } => {
            let mut names = composite.frame_names();
            if let Some(allowance) = allowance {
                names.push(allowance.failures_as.as_str());
            }
            names
        }
        CompositeMode::Dynamic { parameter, .. } | CompositeMode::Conditional { parameter, .. } => {
            vec![parameter.as_str()]
        }
        CompositeMode::Loop {
            break_on, index_as, ..
        } => [break_on, index_as]
            .into_iter()
            .flatten()
            .map(String::as_str)
            .collect(),
        CompositeMode::Nested { .. } | CompositeMode::Parallel { .. } => Vec::new(),
    }
}

pub(super) fn verify_arguments(arguments: &[StepArgument]) -> Result<(), &'static str> {
    let mut names: Vec<&str> = arguments.iter().map(StepArgument::name).collect();
    let sources = arguments.iter().filter_map(StepArgument::source);
    if !names.iter().copied().chain(sources).all(parameter::is_name) {
        return Err("invalid parameter name");
    }
    names.sort_unstable();
    let has_duplicates = names.windows(2).any(|pair| pair[0] == pair[1]);
    if has_duplicates {
        Err("a parameter is given twice")
    } else {
        Ok(())
    }
}

pub(super) fn verify_task(task: &Task) -> Result<(), &'static str> {
    // Without `..`, so that a new field does not compile until its limits are considered.
    let Task {
        function,
        arguments,
        time_limit,
        resources,
        placement,
        environment,
        returns,
        catalog,
        secrets,
        // These are checked below, by the functions that take the whole task.
        max_attempts: _,
        retry_on: _,
        backoff: _,
        guarantees: _,
        mutex: _,
        pool: _,
        cache: _,
        poll: _,
        // Any value that decodes is valid.
        trace: _,
        varies: _,
        attached_streams: _,
        replay: _,
    } = task;

    if let Function::Process(command) = function {
        verify_command(command)?;
    }
    if let Some(arguments) = arguments {
        verify_arguments(arguments)?;
        if !arguments.is_sorted_by_key(StepArgument::name) {
            return Err("the entries of `with` are unsorted");
        }
    }

    verify_environment(environment)?;
    verify_pass_env(task)?;
    verify_secrets(secrets)?;
    if !returns
        .iter()
        .all(|returned| parameter::is_name(&returned.name))
    {
        return Err("invalid name in `returns`");
    }

    verify_catalog(catalog)?;
    placement.verify()?;
    verify_nodes(task)?;
    verify_concurrency(task)?;
    verify_poll(task)?;
    verify_cache(task)?;
    verify_retry_policy(task)?;
    if *time_limit == Some(Span(0)) {
        return Err("the timeout is zero");
    }

    verify_exclusion(task)?;
    if resources.cpu_millis == 0 {
        return Err("the CPU request is zero");
    }
    Ok(())
}

fn verify_nodes(task: &Task) -> Result<(), &'static str> {
    let needs_one_process =
        task.cache.is_some() || task.resident_function().is_some() || task.poll.is_some();
    if task.placement.nodes.is_some() && needs_one_process {
        return Err("`nodes` is combined with `cache`, `reuse` or `until`");
    }
    Ok(())
}

fn verify_concurrency(task: &Task) -> Result<(), &'static str> {
    let Function::Process(TaskCommand::Python(function)) = &task.function else {
        return Ok(());
    };
    let Some(concurrency) = function.concurrency else {
        return Ok(());
    };
    if !(1..=CONCURRENCY_MAX).contains(&concurrency) {
        return Err("`concurrency` is out of range");
    }
    if task.resident_function().is_none() || function.is_reducer {
        return Err("`concurrency` needs a function with `reuse`");
    }
    if !task.guarantees.is_none() || !task.catalog.is_empty() {
        return Err("`concurrency` is combined with `exclusive`, `idempotent: false` or `catalog`");
    }
    Ok(())
}

fn verify_pass_env(task: &Task) -> Result<(), &'static str> {
    let Some(passed) = &task.environment.pass_env else {
        return Ok(());
    };
    passed.verify()?;

    // The secrets of other tasks, which this task only masks, are not checked. A generated section
    // can add to them at run time, and that must not make this task invalid.
    for secret in task.secrets.exposed() {
        if passed.holder_of(&task.secrets.source, secret).is_some() {
            return Err("`pass_env` lists a secret");
        }
    }
    Ok(())
}

fn verify_catalog(catalog: &Catalog) -> Result<(), &'static str> {
    let patterns = catalog
        .get
        .iter()
        .chain(&catalog.put)
        .chain(&catalog.requested);
    for pattern in patterns {
        // The values of placeholders are unknown until the step runs, so check with a stand-in.
        if PathPattern::validate(&Template(pattern).filled_with("x")).is_err() {
            return Err("a catalog pattern is malformed or outside the working directory");
        }
    }
    Ok(())
}

fn verify_poll(task: &Task) -> Result<(), &'static str> {
    let Some(poll) = task.poll else {
        return Ok(());
    };
    if poll.every == Span(0) || poll.timeout == Some(Span(0)) {
        return Err("the interval or the timeout of its polls is zero");
    }
    if task.cache.is_some() || task.guarantees.at_most_once || task.max_attempts > 1 {
        return Err("a polled task must be idempotent, without a cache or retries");
    }
    Ok(())
}

fn verify_cache(task: &Task) -> Result<(), &'static str> {
    let Some(cache) = &task.cache else {
        return Ok(());
    };
    cache.verify()?;
    if task.guarantees.at_most_once {
        return Err("a task that is not idempotent cannot be cached");
    }
    Ok(())
}

fn verify_retry_policy(task: &Task) -> Result<(), &'static str> {
    if !(1..=ATTEMPTS_MAX).contains(&task.max_attempts) {
        return Err("the number of attempts is out of range");
    }
    if let Some(backoff) = task.backoff
        && (backoff.initial == Span(0) || backoff.initial > backoff.max)
    {
        return Err("the initial backoff is zero or exceeds the maximum");
    }
    if !task.retry_on.is_sorted_by(|code, next| code < next) || task.retry_on.contains(&0) {
        return Err("the exit codes to retry on are unsorted or include 0");
    }
    Ok(())
}

/// Checks the keys that keep other tasks from running at the same time.
fn verify_exclusion(task: &Task) -> Result<(), &'static str> {
    if let Some(mutex) = &task.mutex
        && (!is_pool_name(mutex) || !task.guarantees.exclusive)
    {
        return Err("the mutex name is invalid, or the task is not exclusive");
    }
    if let Some(pool) = &task.pool
        && (!is_pool_name(pool) || task.mutex.is_some())
    {
        return Err("the pool name is invalid, or the task also has a mutex");
    }
    if task.guarantees.exclusive && task.resident_function().is_some() {
        return Err("an exclusive task cannot reuse its process");
    }
    Ok(())
}

fn verify_command(command: &TaskCommand) -> Result<(), &'static str> {
    match command {
        TaskCommand::Argv(argv) => verify_argv(argv),
        TaskCommand::Script { text, shell } => verify_script(text, shell),
        TaskCommand::Notebook(notebook) => verify_notebook(notebook),
        TaskCommand::Python(function) => verify_python_function(function),
    }
}

fn verify_script(text: &str, shell: &Shell) -> Result<(), &'static str> {
    if let Shell::Custom(argv) = shell {
        verify_argv(argv)?;
    }

    if text.trim().is_empty() {
        return Err("the script is empty");
    }
    if text.contains('\0') {
        return Err("the script contains a NUL character");
    }
    if text.len() > SCRIPT_BYTES_MAX {
        return Err("the script is too long");
    }
    Ok(())
}

fn verify_notebook(notebook: &Notebook) -> Result<(), &'static str> {
    let Notebook {
        path,
        output_path,
        output_tag,
        interpreter,
        import_as,
        conversion: _,
    } = notebook;
    let mut texts = [path, output_path, output_tag]
        .into_iter()
        .chain(interpreter)
        .chain(import_as);

    let is_valid = !path.is_empty()
        && !output_path.is_empty()
        && texts.all(|text| !text.contains('\0'))
        && path.len() + output_path.len() <= COMMAND_ARGUMENT_BYTES_MAX;
    if is_valid {
        Ok(())
    } else {
        Err("invalid notebook path")
    }
}

fn verify_python_function(function: &PythonFunction) -> Result<(), &'static str> {
    let PythonFunction {
        path,
        interpreter,
        import_as,
        is_reducer,
        python_values,
        warm_modules,
        ..
    } = function;
    // In a lambda or a reducer, `path` can be Python code, whose syntax only Python can check.
    let is_text = !path.trim().is_empty() && !path.contains('\0');
    let is_expression = is_text && (*is_reducer || PythonFunction::is_lambda(path));
    let mut names = import_as.iter().chain(python_values);

    let is_valid = interpreter
        .as_ref()
        .is_none_or(|program| !program.contains('\0'))
        && names.all(|name| PythonFunction::is_identifier(name))
        && warm_modules.len() <= WARM_MODULES_MAX
        && warm_modules
            .iter()
            .all(|name| PythonFunction::is_warm_module(name))
        && (PythonFunction::is_path(path) || is_expression)
        && path.len() <= COMMAND_ARGUMENT_BYTES_MAX;
    if is_valid {
        Ok(())
    } else {
        Err("invalid Python function")
    }
}

fn verify_argv(argv: &[String]) -> Result<(), &'static str> {
    if argv.first().is_none_or(String::is_empty) {
        return Err("the command has no program");
    }
    if argv.iter().any(|argument| argument.contains('\0')) {
        return Err("the command contains a NUL character");
    }

    let bytes: usize = argv.iter().map(String::len).sum();
    let longest = argv.iter().map(String::len).max().unwrap_or_default();
    let is_long = bytes > COMMAND_BYTES_MAX || longest > COMMAND_ARGUMENT_BYTES_MAX;
    if is_long {
        Err("the command is too long")
    } else {
        Ok(())
    }
}

fn verify_base_dir(base_dir: &str) -> Result<(), &'static str> {
    if crate::project_path::is_directory(base_dir) {
        Ok(())
    } else {
        Err("the base directory is outside the project")
    }
}

fn verify_environment(environment: &TaskEnvironment) -> Result<(), &'static str> {
    let TaskEnvironment {
        env,
        // `verify_pass_env` checks it, together with the secrets.
        pass_env: _,
        working_dir,
        base_dir,
        container,
        mounts,
        registry_credentials,
        python,
        executor: _,
    } = environment;
    let has_valid_variables = env
        .iter()
        .all(|(name, value)| is_env_name(name) && !value.contains('\0'));
    if !has_valid_variables || !env.is_sorted_by(|(name, _), (next, _)| name < next) {
        return Err("invalid variable in `env`");
    }

    let env_bytes: usize = env
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if env_bytes > ENV_BYTES_MAX {
        return Err("`env` is too large");
    }

    if working_dir
        .as_ref()
        .is_some_and(|path| path.is_empty() || path.contains('\0'))
    {
        return Err("the working directory is empty or contains a NUL character");
    }

    verify_base_dir(base_dir)?;
    if container.as_ref().is_some_and(|image| !is_image(image)) {
        return Err("invalid container image name");
    }
    if mounts.len() > MOUNTS_MAX || !mounts.is_sorted_by(|name, next| name < next) {
        return Err("`mounts` is too long or not sorted");
    }
    if !mounts
        .iter()
        .chain(registry_credentials)
        .all(|name| is_pool_name(name))
    {
        return Err("invalid name in `mounts` or `registry_credentials`");
    }
    if let Some(python) = python {
        verify_python_environment(python)?;
    }
    Ok(())
}

fn verify_python_environment(python: &PythonEnvironment) -> Result<(), &'static str> {
    let PythonEnvironment {
        version,
        packages,
        requirements,
        lockfile,
        pin,
    } = python;
    if pin.as_ref().is_some_and(|pin| !pin.is_valid()) {
        return Err("the Python environment has a malformed pinned version");
    }

    let mut texts = packages.iter().chain([requirements, lockfile]);
    let has_valid_version = version.is_empty() || PythonEnvironment::is_version(version);
    if !has_valid_version || texts.any(|text| text.contains('\0')) {
        return Err("the Python environment has a malformed version or contains a NUL character");
    }
    Ok(())
}

fn verify_secrets(secrets: &Secrets) -> Result<(), &'static str> {
    let mut sources = std::iter::once(&secrets.source)
        .chain(secrets.other_sources.iter().map(|(source, _)| source));
    let is_valid = sources.all(is_valid_secret_source)
        && secrets
            .all()
            .all(|(_, name)| is_env_name(name) && !name.contains('\0'));
    if is_valid {
        Ok(())
    } else {
        Err("invalid secret name or provider")
    }
}

fn is_valid_secret_source(source: &SecretSource) -> bool {
    let texts = match source {
        SecretSource::Environment { prefix, suffix } => vec![prefix, suffix],
        SecretSource::Plugin(_) => Vec::new(),
        SecretSource::Dotenv { file: text }
        | SecretSource::Files { folder: text }
        | SecretSource::Command { text } => vec![text],
        SecretSource::Aws {
            region,
            prefix,
            location,
        } => vec![region, prefix, location],
    };
    texts.iter().all(|text| !text.contains('\0'))
}
