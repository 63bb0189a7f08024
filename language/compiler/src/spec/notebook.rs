//! Reads a task with `command_type: notebook`, whose command is the path of a Jupyter notebook.
//!
//! The keys `notebook_output_path` and `output_cell_tag` come from the workflow engine Magnus,
//! whose pipelines Dagmar also runs.

use dagmar_types::artifact::PathPattern;
use dagmar_types::graph::{Function, Notebook, TaskCommand};
use dagmar_types::limits::COMMAND_ARGUMENT_BYTES_MAX;

use super::defaults::Defaults;
use super::field_reader::{Field, Fields};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};

const SUFFIX: &str = ".ipynb";
const DEFAULT_OUTPUT_TAG: &str = "magnus_output";
/// The path and the output path share one limit in a graph, and by default both contain the stem.
const STEM_BYTES_LIMIT: usize = COMMAND_ARGUMENT_BYTES_MAX / 2;

pub(crate) fn read(
    field: Field<'_>,
    step: &Fields<'_>,
    defaults: &Defaults<'_>,
    report: &mut Report<'_>,
) -> Option<Function> {
    let path = field.text(report)?;
    let stem = path
        .value
        .trim()
        .strip_suffix(SUFFIX)
        .filter(|stem| !stem.is_empty() && stem.len() < STEM_BYTES_LIMIT);
    let Some(stem) = stem else {
        let help = "the path must end with `.ipynb`";
        report.invalid(DiagnosticCode::Command, "notebook path", path, help);
        return None;
    };

    let output = step.text("notebook_output_path", report);
    let tag = step.text("output_cell_tag", report);
    let output_path = output.map_or_else(
        || format!("{stem}_out{SUFFIX}"),
        |configured| configured.value.into(),
    );

    // The executed notebook is stored like any other artifact.
    if let Err(reason) = PathPattern::validate(&output_path) {
        let message = format!(
            "invalid output path `{}` for the executed notebook: {reason}",
            sanitize(&output_path)
        );
        let span = output.map_or(path.span, |output| output.span);
        report.error(DiagnosticCode::CatalogPath, span, message);
        return None;
    }

    Some(Function::Process(TaskCommand::Notebook(Notebook {
        path: format!("{stem}{SUFFIX}"),
        output_path,
        output_tag: tag.map_or_else(|| DEFAULT_OUTPUT_TAG.to_owned(), |tag| tag.value.to_owned()),
        interpreter: defaults.python.clone(),
        import_as: defaults.import_as.clone(),
        conversion: defaults.conversion,
    })))
}
