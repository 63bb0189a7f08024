//! Nested pipeline files, which steps of `type: dag` run.
//!
//! Each file is compiled to a graph of its own, with its own diagnostics. The `compile` module then
//! merges that graph into the parent's.

use std::path::{Path, PathBuf};

use dagmar_types::graph::{CacheDefaults, Graph};
use dagmar_types::ids::Digest;
use dagmar_types::limits::PIPELINE_DEPTH_MAX;

use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::file::read_file;
use crate::source::Spanned;

/// The stack of files being compiled, outermost first.
#[derive(Clone, Debug, Default)]
pub(crate) struct FileStack {
    files: Vec<PathBuf>,
    /// The pipeline's base directory, against which all of these files resolve relative paths.
    pub(crate) base: PathBuf,
}

impl FileStack {
    pub fn of(main: &str, base: PathBuf) -> Self {
        FileStack {
            files: vec![PathBuf::from(main)],
            base,
        }
    }

    /// Whether another file includes the current one.
    pub fn is_nested(&self) -> bool {
        self.files.len() > 1
    }

    /// Resolves a path relative to the including file or, as in Magnus, to the base directory.
    fn find(&self, name: &str) -> PathBuf {
        let dir = self
            .files
            .last()
            .and_then(|file| file.parent())
            .unwrap_or(Path::new(""));
        let sibling = dir.join(name);
        if sibling.exists() {
            sibling
        } else {
            self.base.join(name)
        }
    }

    fn contains(&self, path: &Path) -> bool {
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        self.files.iter().any(|file| real(file) == real(path))
    }
}

/// Compiles the file that `dag_definition` names.
pub(crate) fn compile(
    name: Spanned<&str>,
    cache_defaults: &CacheDefaults,
    report: &mut Report<'_>,
) -> Option<Graph> {
    let Some(mut stack) = report.files.clone() else {
        let message = "nested pipeline files are not supported here";
        let help = "submit the pipeline with `dagmar run`, which reads nested files";
        report
            .error(DiagnosticCode::File, name.span, message)
            .help(help);
        return None;
    };

    let path = stack.find(name.value);
    if stack.contains(&path) || stack.files.len() > PIPELINE_DEPTH_MAX {
        let message = format!("pipeline `{}` includes itself", sanitize(name.value));
        report.error(DiagnosticCode::Cycle, name.span, message);
        return None;
    }

    let text = match read_file(&path) {
        Ok(text) => text,
        Err(diagnostics) => {
            let reason = diagnostics
                .iter()
                .next()
                .map(|diagnostic| diagnostic.message.clone())
                .unwrap_or_default();
            report.error(DiagnosticCode::File, name.span, reason);
            return None;
        }
    };

    let file_name = path.display().to_string();
    stack.files.push(path);
    report
        .nested_files
        .insert(file_name.clone(), Digest::of(text.as_bytes()));

    let mut nested = Report::new(&file_name, &text);
    nested.capacity = report.capacity.clone();
    nested.files = Some(stack);
    nested.cache_defaults = cache_defaults.clone();
    nested.configuration = report.configuration.clone();
    nested.packages_file = report.packages_file.clone();
    // All files share one budget. Otherwise files that each include the next one twice would expand
    // exponentially.
    nested.step_budget = report.step_budget;

    let compiled = crate::compile_into(&mut nested);

    report.step_budget = nested.step_budget;
    report.nested_files.append(&mut nested.nested_files);
    let is_valid = !nested.has_errors();
    let diagnostics = nested.finish();
    report.nested = std::mem::take(&mut report.nested).merge(diagnostics);
    if !is_valid {
        return None;
    }
    compiled.map(|file| file.graph)
}
