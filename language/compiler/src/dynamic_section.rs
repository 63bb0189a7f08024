//! Dynamic sections, which steps generate at run time.
//!
//! A step with `type: section` and `from: plan` runs the steps that an earlier step returned as
//! `plan`. That value is compiled like a pipeline file, except that it cannot read other files,
//! declare parameters or set a time limit.

use std::sync::Arc;

use dagmar_types::error::escape_invisible;
use dagmar_types::graph::{Graph, SectionDefaults};
use dagmar_types::value::Value;

use crate::compile_source;
use crate::configuration::{Configuration, Executor};
use crate::diagnostic::{Diagnostics, Report, Severity};

const SOURCE_NAME: &str = "the section";

/// Why a value is not a valid section.
#[derive(Debug, thiserror::Error)]
pub enum SectionError {
    #[error("{}", describe_first_error(.0))]
    Invalid(Diagnostics),
    #[error("a generated section cannot declare the parameter `{name}`; pass a value under `with`")]
    DeclaresParameter { name: String },
    #[error("a generated section cannot have a time limit")]
    HasTimeLimit,
}

/// Compiles a section from the value of a parameter: an object or a YAML string with the keys of a
/// pipeline. Only the first error is shown.
pub fn compile_section(value: &Value, defaults: SectionDefaults) -> Result<Graph, SectionError> {
    // Serialize the JSON again: its raw text may escape characters as surrogate pairs, which YAML
    // does not accept.
    let text = value
        .as_text()
        .unwrap_or_else(|| value.to_json().to_string());
    let mut report = Report::new(SOURCE_NAME, &text);
    report.configuration = Arc::new(Configuration {
        executor: defaults.executor.map(Executor::Plugin),
        secrets: Some(defaults.secrets),
        data_folder: defaults.data_folder,
        ..Configuration::default()
    });
    report.is_dynamic = true;
    report.cache_defaults = defaults.caching;
    report.value_defaults = defaults.values;
    report.inherited_variables = defaults.pass_env;
    report.packages_file = defaults.project.packages_file;
    let compiled = compile_source(report);
    let Some(mut graph) = compiled.graph else {
        return Err(SectionError::Invalid(compiled.diagnostics));
    };

    if let Some(parameter) = graph.parameters.first() {
        let name = parameter.name.clone();
        return Err(SectionError::DeclaresParameter { name });
    }

    if graph.time_limit.is_some() {
        return Err(SectionError::HasTimeLimit);
    }
    graph.rebase_tasks(&defaults.project.base_dir);
    Ok(graph)
}

fn describe_first_error(diagnostics: &Diagnostics) -> String {
    let Some(first) = diagnostics.iter().next() else {
        return String::new();
    };
    let line = first
        .location
        .as_ref()
        .map_or(String::new(), |at| match at.file.as_str() {
            SOURCE_NAME => format!("line {}: ", at.line),
            program => format!("{}:{}: ", escape_invisible(program), at.line),
        });
    let help = first
        .help
        .as_ref()
        .map_or(String::new(), |help| format!(" ({help})"));
    let others = match diagnostics.count(Severity::Error) {
        ..=1 => String::new(),
        errors => format!(", and {} more", errors - 1),
    };
    format!("{line}{}{help}{others}", first.message)
}

#[cfg(test)]
mod tests {
    use dagmar_types::data::DataRef;
    use dagmar_types::graph::CompositeMode;
    use dagmar_types::ids::Digest;

    use dagmar_types::graph::SecretSource;

    use super::*;

    fn compile(json: &str) -> Result<Graph, SectionError> {
        let value = Value::parse(json).unwrap();
        compile_section(&value, SectionDefaults::default())
    }

    #[test]
    fn errors_point_to_the_program_that_generated_the_step() {
        let section = |name: &str, list: &str, needs: &str| {
            compile(&format!(
                r#"{{"steps": {{"{name}": {{"x-written-at": "flow.py:3", "type": "map",
                    "iterate_on": {list}, "iterate_as": "x", "branch": {{"steps":
                    {{"fit": {{"x-written-at": "fit.py:8", "command": "x", "needs": {needs}}}}}}}}}}}}}"#
            ))
        };

        assert!(section("each", r#""xs""#, "[]").is_ok());
        for (result, origin) in [
            (section("a.b", r#""xs""#, "[]"), "flow.py:3: "),
            (section("each", "[]", "[]"), "flow.py:3: "),
            (section("each", r#""xs""#, r#"["none"]"#), "fit.py:8: "),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.starts_with(origin), "{error}");
        }
    }

    #[test]
    fn a_generated_section_has_no_settings() {
        let error = compile(r#"{"max_runs": 1, "steps": {"a": {"command": "x"}}}"#)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("a generated section cannot have `max_runs`"),
            "{error}"
        );
    }

    #[test]
    fn references_in_literals_keep_their_text() {
        let object = DataRef::Object {
            type_name: "m.M".into(),
            blob: Digest::of(b"x"),
            size: 1,
        };
        let literal = format!(
            r#"{{"models": [{}], "rate": 1e-05}}"#,
            object.to_value().raw_json()
        );
        let step = format!(r#"{{"command": "x", "with": {{"v": {literal}}}}}"#);
        let graph = compile(&format!(r#"{{"steps": {{"a": {step}}}}}"#)).unwrap();
        let value = graph.tasks[0]
            .argument("v")
            .unwrap()
            .resolve(&|_| None)
            .unwrap();
        assert_eq!(value.raw_json(), literal);
    }

    #[test]
    fn a_dynamic_section_inherits_the_secret_source() {
        let source = SecretSource::Dotenv {
            file: "prod.env".to_owned(),
        };
        let compiled = |text: &str| {
            compile_section(
                &Value::text(text),
                SectionDefaults {
                    secrets: source.clone(),
                    ..SectionDefaults::default()
                },
            )
        };

        let graph = compiled("steps: {a: {command: x, secrets: [K]}, b: {type: section, from: y}}");
        let graph = graph.unwrap();
        assert_eq!(graph.tasks[0].secrets.source, source);

        let CompositeMode::Dynamic { defaults, .. } = &graph.composites[0].mode else {
            panic!()
        };
        assert_eq!(defaults.secrets, source);

        let own = "secrets: {type: env}\nsteps: {a: {command: x, secrets: [K]}}";
        let expected = "line 1: a generated section cannot set its own secrets provider (remove \
                        `secrets`, or move it to the pipeline file)";
        assert_eq!(compiled(own).unwrap_err().to_string(), expected);
    }
}
