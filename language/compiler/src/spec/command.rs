//! The command of a task: a script for a shell, a program with arguments, or a Python function.
//!
//! `command_type` says how to read `command`. The default is a shell command, except in files of
//! the workflow engines Magnus and runnable, which Dagmar also accepts. There, a command that looks
//! like `module.function` is Python.

use dagmar_types::graph::{
    Function, ProcessReuse, PythonFunction, Shell, TaskCommand, ValueConversion,
};
use dagmar_types::limits::{COMMAND_ARGUMENT_BYTES_MAX, COMMAND_BYTES_MAX, SCRIPT_BYTES_MAX};

use super::defaults::{Defaults, names_interpreter};
use super::field_reader::{Field, Fields};
use super::{foreign_templates, key_tables, notebook};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::suggest::did_you_mean;
use crate::yaml::{List, View, Yaml};

pub(crate) fn read(
    name: Spanned<&str>,
    step: &Fields<'_>,
    defaults: &Defaults<'_>,
    report: &mut Report<'_>,
) -> Option<Function> {
    let type_field = step.get("command_type");
    let kind = type_field.and_then(|field| read_type(field, report));
    let has_invalid_type = type_field.is_some() && kind.is_none();
    // A polling step of `type: wait` has its command under `until`.
    let Some(field) = step.get("command").or_else(|| step.get("until")) else {
        let message = format!("step `{}` is missing `command`", sanitize(name.value));
        if !step.has_misspelling_of("command") {
            let help = "for a step that does nothing, use `type: stub`";
            report
                .error(DiagnosticCode::MissingKey, name.span, message)
                .help(help);
        }
        return None;
    };

    match kind {
        Some(CommandType::Notebook) => return notebook::read(field, step, defaults, report),
        Some(kind @ (CommandType::Python | CommandType::Lambda)) => {
            return read_function(field, kind, step, defaults, report);
        }
        // In Magnus and runnable, the default command type is Python.
        None if type_field.is_none() && defaults.is_magnus && is_function_path(field) => {
            return read_function(field, CommandType::Python, step, defaults, report);
        }
        _ => {}
    }

    reject_python_keys(step, report);
    let command = read_command(field, &defaults.shell, report)?;
    if let (TaskCommand::Argv(_), Some(shell)) = (&command, step.get("shell")) {
        let message = "`shell` cannot be used when `command` is a list";
        report
            .error(DiagnosticCode::SynonymousKeys, shell.key.span, message)
            .note(field.key.span, "a list runs without a shell")
            .help("write the command as a string");
    }
    // Give up only now, so that errors in the command are reported along with the invalid type.
    if has_invalid_type {
        return None;
    }
    Some(Function::Process(command))
}

fn reject_python_keys(step: &Fields<'_>, report: &mut Report<'_>) {
    let interpreter = step.get("python").filter(|field| names_interpreter(*field));
    for field in interpreter.into_iter().chain(step.get("warm")) {
        let message = format!(
            "`{}` applies only to Python functions, not to shell commands",
            field.key.value
        );
        let help = "add `command_type: python`, or put the interpreter in `command`";
        report
            .error(DiagnosticCode::SynonymousKeys, field.key.span, message)
            .help(help);
    }
}

const COMMAND_TYPES: [&str; 4] = ["shell", "python", "notebook", "python-lambda"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum CommandType {
    Shell,
    Python,
    /// A Python lambda expression.
    Lambda,
    Notebook,
}

fn read_type(field: Field<'_>, report: &mut Report<'_>) -> Option<CommandType> {
    let kind = field.text(report)?;
    let name = kind.value;
    match name {
        "shell" => return Some(CommandType::Shell),
        // Async functions are detected at run time.
        "python" | "async-python" => return Some(CommandType::Python),
        "python-lambda" => return Some(CommandType::Lambda),
        "notebook" => return Some(CommandType::Notebook),
        _ => {}
    }

    if key_tables::PLANNED_COMMAND_TYPES.contains(&name) {
        let message = format!("`command_type: {name}` is not supported yet");
        let help = "expected one of: shell, python, notebook";
        report
            .error(DiagnosticCode::NotImplemented, kind.span, message)
            .help(help);
        return None;
    }

    let message = format!("unknown command type `{}`", sanitize(name));
    let known = key_tables::PLANNED_COMMAND_TYPES
        .iter()
        .copied()
        .chain(COMMAND_TYPES);
    let help = did_you_mean(name, known).unwrap_or("use `command_type: shell`".to_owned());
    report
        .error(DiagnosticCode::UnknownType, kind.span, message)
        .help(help);
    None
}

/// Whether the command looks like `package.module.function` rather than a program.
fn is_function_path(field: Field<'_>) -> bool {
    let scalar = field.value.as_scalar();
    scalar.is_some_and(|scalar| PythonFunction::is_path(scalar.text.trim()))
}

/// Reads the function that reduces the lists of a map.
pub(super) fn read_reducer(
    field: Field<'_>,
    defaults: &Defaults<'_>,
    report: &mut Report<'_>,
) -> Option<Function> {
    let text = field.text(report)?;
    let path = text.value.trim();
    let is_function = PythonFunction::is_path(path) || PythonFunction::is_identifier(path);
    if !(is_function || is_lambda(path)) || path.len() > COMMAND_ARGUMENT_BYTES_MAX {
        let message = format!("invalid Python function `{}`", sanitize(path));
        let help = "use `max`, `statistics.mean`, `module.function` or `\"lambda *x: sum(x)\"`";
        report
            .error(DiagnosticCode::Command, text.span, message)
            .help(help);
        return None;
    }
    let function = PythonFunction {
        is_reducer: true,
        reuse: ProcessReuse::default(),
        ..python_function(path, defaults)
    };
    Some(Function::Process(TaskCommand::Python(function)))
}

fn is_lambda(text: &str) -> bool {
    PythonFunction::is_lambda(text) && !text.contains('\0')
}

fn python_function(path: &str, defaults: &Defaults<'_>) -> PythonFunction {
    PythonFunction {
        path: path.to_owned(),
        interpreter: defaults.python.clone(),
        import_as: defaults.import_as.clone(),
        is_reducer: false,
        cold_start: defaults.cold_start,
        warm_modules: defaults.warm_modules.clone(),
        reuse: defaults.reuse,
        concurrency: None,
        conversion: defaults.conversion,
        python_values: Vec::new(),
    }
}

fn read_function(
    field: Field<'_>,
    kind: CommandType,
    step: &Fields<'_>,
    defaults: &Defaults<'_>,
    report: &mut Report<'_>,
) -> Option<Function> {
    let text = field.text(report)?;
    let path = text.value.trim();
    let (is_function, help) = match kind {
        CommandType::Lambda => (is_lambda(path), "for example, `lambda x: {\"y\": x + 1}`"),
        _ => (
            PythonFunction::is_path(path),
            "use `module.function`, or set `command_type: shell` for a shell command",
        ),
    };

    if !is_function || path.len() > COMMAND_ARGUMENT_BYTES_MAX {
        let message = format!("invalid Python function `{}`", sanitize(path));
        report
            .error(DiagnosticCode::Command, text.span, message)
            .help(help);
        return None;
    }

    if let Some(shell) = step.get("shell") {
        let message = "`shell` cannot be used with a Python function";
        report.error(DiagnosticCode::SynonymousKeys, shell.key.span, message);
    }

    let mut function = python_function(path, defaults);
    // Lambdas come from Magnus, where they set parameters by returning a dictionary. That needs the
    // same conversions as in a Magnus file.
    if kind == CommandType::Lambda && function.conversion == ValueConversion::Text {
        function.conversion = ValueConversion::All;
    }
    Some(Function::Process(TaskCommand::Python(function)))
}

fn read_command(field: Field<'_>, shell: &Shell, report: &mut Report<'_>) -> Option<TaskCommand> {
    match field.value.view() {
        View::Invalid => None,
        View::Map(_) => field.reject("a string or a list of arguments", report),
        View::Scalar(scalar) if scalar.is_null() || scalar.text.trim().is_empty() => {
            let message = format!("`{}` must not be empty", field.key.value);
            report.error(DiagnosticCode::Command, field.span(), message);
            None
        }
        View::Scalar(scalar) => {
            if let Some(message) = text_problem("`command`", scalar.text, SCRIPT_BYTES_MAX) {
                report.error(DiagnosticCode::Command, scalar.span, message);
                return None;
            }
            foreign_templates::check(scalar, report);
            Some(TaskCommand::Script {
                text: scalar.text.to_owned(),
                shell: shell.clone(),
            })
        }
        View::List(list) => read_argv(field, list, report).map(TaskCommand::Argv),
    }
}

fn read_argv(field: Field<'_>, list: List<'_>, report: &mut Report<'_>) -> Option<Vec<String>> {
    let mut argv = Vec::new();
    let mut is_valid = true;
    for (index, word) in list.iter().enumerate() {
        let Some(text) = read_argument(word, report) else {
            is_valid = false;
            continue;
        };
        argv.push(text.to_owned());

        let subject = format!("element {} of `command`", index + 1);
        if let Some(message) = text_problem(&subject, text, COMMAND_ARGUMENT_BYTES_MAX) {
            report.error(DiagnosticCode::Command, word.span(), message);
            is_valid = false;
        }
    }

    if list.is_empty() || (is_valid && argv[0].is_empty()) {
        let message = "`command` must name a program";
        report.error(DiagnosticCode::Command, field.span(), message);
        return None;
    }

    let bytes: usize = argv.iter().map(String::len).sum();
    if bytes > COMMAND_BYTES_MAX {
        let message = format!("`command` must be at most {COMMAND_BYTES_MAX} bytes (got {bytes})");
        report.error(DiagnosticCode::Command, field.key.span, message);
        return None;
    }
    is_valid.then_some(argv)
}

fn read_argument<'t>(word: Yaml<'t>, report: &mut Report<'_>) -> Option<&'t str> {
    match word.view() {
        View::Scalar(scalar) if !scalar.is_null() => {
            foreign_templates::check(scalar, report);
            Some(scalar.text)
        }
        View::Invalid => None,
        _ => {
            let found = word.kind();
            let message = format!("elements of `command` must be strings, found {found}");
            report.error(DiagnosticCode::Command, word.span(), message);
            None
        }
    }
}

/// The error message if a text has a NUL character or more than `max` bytes.
fn text_problem(subject: &str, text: &str, max: usize) -> Option<String> {
    if text.contains('\0') {
        return Some(format!("{subject} contains a NUL character"));
    }
    let bytes = text.len();
    (bytes > max).then(|| format!("{subject} must be at most {max} bytes (got {bytes})"))
}
