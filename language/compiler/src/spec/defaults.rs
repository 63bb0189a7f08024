//! Task settings that steps inherit from their file: `env`, `shell`, `python`, `cache` and others.
//!
//! `Defaults::with_overrides` is applied twice: to the top level of the file, and then to each
//! task. So both places accept the same syntax, and the task's value wins.

use dagmar_types::graph::{
    CacheDefaults, POOL_NAME_RULE, ProcessReuse, PythonEnvironment, PythonFunction, SecretSource,
    Shell, TaskEnvironment, ValueConversion, is_env_name, is_image, is_pool_name,
};
use dagmar_types::limits::{ENV_BYTES_MAX, MOUNTS_MAX, WARM_MODULES_MAX};
use dagmar_types::time::Span;

use super::field_reader::{Field, Fields};
use super::{cache, foreign_templates, pass_env, python_environment, retry_and_limits};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::yaml::{Map, View};

/// Defaults of the file for its tasks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Defaults<'t> {
    /// True if the file has a `dag:`; then a command without a type can be a Python function.
    pub(crate) is_magnus: bool,
    pub(crate) environment: TaskEnvironment,
    pub(crate) shell: Shell,
    pub(crate) pool: Option<String>,
    /// The interpreter of Python functions, or the directory of its virtual environment.
    pub(crate) python: Option<String>,
    /// Module aliases under which Python functions can import the Dagmar API.
    pub(crate) import_as: Vec<String>,
    /// Each Python function gets a fresh interpreter instead of a fork.
    pub(crate) cold_start: bool,
    /// The modules that an interpreter imports before it is forked.
    pub(crate) warm_modules: Vec<String>,
    pub(crate) reuse: ProcessReuse,
    pub(crate) conversion: ValueConversion,
    /// The time limit of the enclosing branches, which caps that of each task.
    pub(crate) time_limit: Option<Span>,
    /// Where the secrets of tasks are looked up.
    pub(crate) secrets: SecretSource,
    pub(crate) caching: CacheDefaults,
    /// The sections that steps can use by name.
    pub(crate) sections: Option<Map<'t>>,
    /// The names of the sections that enclose the current step.
    pub(crate) section_stack: Vec<&'t str>,
}

impl Defaults<'_> {
    /// The defaults of a file with `dag:`, whose functions import the API as Magnus or runnable.
    pub fn magnus() -> Self {
        let import_as = ["magnus", "runnable"].map(str::to_owned).into();
        Defaults {
            is_magnus: true,
            import_as,
            conversion: ValueConversion::All,
            ..Defaults::default()
        }
    }

    /// Returns these defaults for the tasks of a branch with this time limit.
    pub fn with_time_limit(&self, limit: Option<Span>) -> Self {
        let time_limit = min_time_limit(self.time_limit, limit);
        Defaults {
            time_limit,
            ..self.clone()
        }
    }

    /// Returns these defaults with the packages that the project declares. A file that selects its
    /// own Python turns them off, also for the files and the sections that it runs.
    pub fn with_project_packages(mut self, file: &Fields<'_>, report: &mut Report<'_>) -> Self {
        if file.get("python").is_some() {
            report.packages_file = None;
        }
        let packages_file = report.packages_file.clone();
        self.environment.python = packages_file.map(PythonEnvironment::from_packages_file);
        self
    }

    /// Returns these defaults overridden by the keys of a step or a file.
    pub fn with_overrides(&self, fields: &Fields<'_>, report: &mut Report<'_>) -> Self {
        let mut merged = self.clone();
        if let Some(field) = fields.get("env") {
            read_env(field, &mut merged.environment.env, report);
        }
        if let Some(field) = fields.get("pass_env") {
            let passed = merged.environment.pass_env.get_or_insert_default();
            pass_env::read(field, passed, report);
        }
        if let Some(path) = fields
            .get("working_dir")
            .and_then(|field| read_path(field, report))
        {
            merged.environment.working_dir = Some(path);
        }

        if let Some(field) = fields.get("container") {
            merged.environment.container = read_image(field, report);
        }
        if let Some(field) = fields.get("registry_credentials") {
            merged.environment.registry_credentials = read_credentials(field, report);
        }
        if let Some(field) = fields.get("python") {
            read_python(field, &mut merged, report);
        }

        if let Some(names) = fields
            .get("import_as")
            .and_then(|field| read_module_names(field, report))
        {
            merged.import_as = names;
        }

        if let Some(field) = fields.get("warm") {
            read_warm(field, &mut merged, report);
        }

        if let Some(converts) = fields.boolean("convert_values", report) {
            merged.conversion = ValueConversion::from_key(Some(converts));
        }

        if let Some(shell) = fields
            .get("shell")
            .and_then(|field| read_shell(field, report))
        {
            merged.shell = shell;
        }

        if let Some(field) = fields.get("pool") {
            merged.pool = retry_and_limits::read_pool_name(field, "pool", report);
        }
        cache::read(fields, &mut merged.caching, report);
        merged
    }
}

/// The shorter of two optional time limits.
pub(super) fn min_time_limit(a: Option<Span>, b: Option<Span>) -> Option<Span> {
    a.into_iter().chain(b).min()
}

/// Adds or replaces variables in `env`, which is sorted by name and stays sorted.
fn read_env(field: Field<'_>, env: &mut Vec<(String, String)>, report: &mut Report<'_>) {
    let Some(map) = field.map(report) else { return };
    for (name, value) in map.iter() {
        if !is_env_name(name.value) || name.value.contains('\0') {
            let message = format!("`env` cannot set `{}`", sanitize(name.value));
            let help = "variable names cannot contain `=`, and Dagmar's own variables and \
                        parameters are reserved";
            report
                .error(DiagnosticCode::Variable, name.span, message)
                .help(help);
            continue;
        }

        let text = match value.view() {
            View::Scalar(scalar) if scalar.text.contains('\0') => {
                let message = format!("`{}` contains a NUL character", sanitize(name.value));
                report.error(DiagnosticCode::Variable, scalar.span, message);
                continue;
            }
            View::Scalar(scalar) => {
                foreign_templates::check(scalar, report);
                scalar.text.to_owned()
            }
            _ => {
                Field { key: name, value }.reject::<()>("a string", report);
                continue;
            }
        };

        match env.binary_search_by(|(existing, _)| existing.as_str().cmp(name.value)) {
            Ok(index) => env[index].1 = text,
            Err(index) => env.insert(index, (name.value.to_owned(), text)),
        }
    }

    let bytes: usize = env
        .iter()
        .map(|(name, value)| name.len() + value.len())
        .sum();
    if bytes > ENV_BYTES_MAX {
        let message = format!("`env` must be at most {ENV_BYTES_MAX} bytes (got {bytes})");
        report.error(DiagnosticCode::Variable, field.key.span, message);
    }
}

pub(super) fn read_path(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    let path = field.text(report)?;
    if path.value.is_empty() || path.value.contains('\0') {
        let message = format!(
            "`{}` must not be empty or contain a NUL character",
            field.key.value
        );
        report.error(DiagnosticCode::Command, field.span(), message);
        return None;
    }
    Some(path.value.to_owned())
}

/// Whether a value is empty or `false`, which unsets the file's default.
fn is_turned_off(field: Field<'_>) -> bool {
    matches!(field.value.view(), View::Scalar(scalar) if scalar.is_null() || scalar.text == "false")
}

pub(super) fn read_mounts(field: Field<'_>, report: &mut Report<'_>) -> Vec<String> {
    let mut names = Vec::new();
    for element in field.elements(report) {
        names.extend(read_host_defined_name(element, report));
    }
    names.sort();
    names.dedup();
    if names.len() > MOUNTS_MAX {
        let message = format!("`mounts` can have at most {MOUNTS_MAX} names");
        report.error(DiagnosticCode::Command, field.key.span, message);
    }
    names
}

fn read_credentials(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    if is_turned_off(field) {
        return None;
    }
    read_host_defined_name(field, report)
}

/// Reads the name of a mount or of registry credentials. The machine that runs the container
/// defines what the name stands for.
fn read_host_defined_name(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    let name = field.text(report)?;
    if !is_pool_name(name.value) {
        let key = field.key.value;
        let message = format!("`{key}` takes a name that the host defines; {POOL_NAME_RULE}");
        let help = "`dagmar help containers` shows how to give a path a name";
        report
            .error(DiagnosticCode::Command, name.span, message)
            .help(help);
        return None;
    }
    Some(name.value.to_owned())
}

fn read_image(field: Field<'_>, report: &mut Report<'_>) -> Option<String> {
    if is_turned_off(field) {
        return None;
    }

    let image = field.text(report)?;
    if !is_image(image.value) {
        let help = "for example, `python:3.12-slim` or `registry.example.com/team/tool:4`";
        report.invalid(DiagnosticCode::Command, "image name", image, help);
        return None;
    }
    Some(image.value.to_owned())
}

/// Reads an environment to build, the path of an interpreter, or `false`. Each form clears what was
/// inherited in another form.
fn read_python(field: Field<'_>, defaults: &mut Defaults<'_>, report: &mut Report<'_>) {
    defaults.python = None;
    defaults.environment.python = None;
    if let View::Map(_) = field.value.view() {
        defaults.environment.python = python_environment::read(field, report);
    } else if names_interpreter(field) {
        defaults.python = read_path(field, report);
    }
}

/// Whether `python` names an interpreter, and is neither an environment to build nor `false`.
pub fn names_interpreter(field: Field<'_>) -> bool {
    match field.value.view() {
        View::Scalar(scalar) => scalar.text != "false",
        View::Map(_) => false,
        // These are treated as a malformed path, and reported as such.
        View::List(_) | View::Invalid => true,
    }
}

/// Reads a boolean or a list of modules. Either replaces the list of the file.
fn read_warm(field: Field<'_>, defaults: &mut Defaults<'_>, report: &mut Report<'_>) {
    defaults.cold_start = false;
    defaults.warm_modules.clear();
    match field.value.view() {
        View::List(_) => {
            defaults.warm_modules = read_warm_modules(field, report).unwrap_or_default();
        }
        View::Scalar(scalar) if scalar.boolean().is_some() => {
            defaults.cold_start = scalar.boolean() == Some(false);
        }
        _ => {
            field.reject::<()>("true, false or a list such as `[torch]`", report);
        }
    }
}

fn read_warm_modules(field: Field<'_>, report: &mut Report<'_>) -> Option<Vec<String>> {
    let modules = field.texts(report)?;
    if modules.len() > WARM_MODULES_MAX {
        let message = format!("`warm` can list at most {WARM_MODULES_MAX} modules");
        report.error(DiagnosticCode::Command, field.key.span, message);
        return None;
    }

    for name in &modules {
        if !PythonFunction::is_warm_module(name) {
            let message = format!("invalid Python module name `{}`", sanitize(name));
            report
                .error(DiagnosticCode::Command, field.key.span, message)
                .help("write it as in an `import` statement, such as `sklearn.svm`");
            return None;
        }
    }
    Some(modules)
}

/// Reads one name or a list of names of Python modules.
fn read_module_names(field: Field<'_>, report: &mut Report<'_>) -> Option<Vec<String>> {
    let items = match field.value.view() {
        View::List(_) => field.elements(report),
        _ => vec![field],
    };
    let mut names = Vec::new();
    for item in items {
        let name = item.text(report)?;
        if !PythonFunction::is_identifier(name.value) {
            let help = "for example, `magnus`";
            report.invalid(DiagnosticCode::Command, "Python module name", name, help);
            return None;
        }
        names.push(name.value.to_owned());
    }
    Some(names)
}

fn read_shell(field: Field<'_>, report: &mut Report<'_>) -> Option<Shell> {
    if let View::List(_) = field.value.view() {
        let argv = field.texts(report)?;
        if argv.first().is_none_or(String::is_empty) {
            let message = "`shell` must name a program";
            report.error(DiagnosticCode::Command, field.span(), message);
            return None;
        }
        return Some(Shell::Custom(argv));
    }

    let name = field.text(report)?;
    match name.value {
        "sh" => Some(Shell::Sh),
        "bash" => Some(Shell::Bash),
        "sh-last-line" => Some(Shell::ShNoErrexit),
        other => {
            let message = format!("unknown shell `{}`", sanitize(other));
            let help = "use sh, bash, sh-last-line, or a list such as `[zsh, -ec]`";
            report
                .error(DiagnosticCode::Command, name.span, message)
                .help(help);
            None
        }
    }
}
