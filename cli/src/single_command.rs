//! A pipeline of one step, for a command or a Python function on the command line.
//!
//! `dagmar run -- make test` and `dagmar run report:load` generate the text of a pipeline here,
//! which is then compiled and recorded like any other.

use dagmar_common::graph::{PythonFunction, check_step_name};
use serde_json::json;

/// A pipeline without a file.
#[derive(Debug, PartialEq, Eq)]
pub struct InlinePipeline {
    /// Shown instead of a file name in lists and messages.
    pub name: String,
    pub text: String,
}

/// The pipeline for `notebook.ipynb` or `module:function`. The form `module.function` is refused,
/// because a mistyped file such as `report.yaml` would look like a function.
pub fn function(text: &str) -> Option<InlinePipeline> {
    if let Some(stem) = text.strip_suffix(".ipynb") {
        let step_name = stem.rsplit('/').next().unwrap_or_default();
        let step = json!({ "command_type": "notebook", "command": text });
        return Some(one_step_pipeline(text, step_name, step));
    }
    let (_, function) = text.split_once(':')?;
    if !PythonFunction::is_path(text) {
        return None;
    }
    let step = json!({ "command_type": "python", "command": text });
    Some(one_step_pipeline(text, &function.replace('.', " "), step))
}

pub fn command(argv: &[String]) -> InlinePipeline {
    let program = argv.first().map_or("", String::as_str);
    let file_name = program.rsplit('/').next().unwrap_or_default();
    let step_name = file_name.split('.').next().unwrap_or_default();
    one_step_pipeline(&argv.join(" "), step_name, json!({ "command": argv }))
}

fn one_step_pipeline(
    pipeline_name: &str,
    step_name: &str,
    body: serde_json::Value,
) -> InlinePipeline {
    // `success` and `fail` are reserved for terminal steps.
    let is_valid = check_step_name(step_name).is_ok() && !["success", "fail"].contains(&step_name);
    let step_name = if is_valid { step_name } else { "command" };
    // The compiler reads YAML, of which JSON is a subset.
    InlinePipeline {
        name: pipeline_name.to_owned(),
        text: json!({ "steps": { step_name: body } }).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_step_is_named_after_its_program_or_function() {
        #[track_caller]
        fn check(single: Option<InlinePipeline>, step: &str) {
            let text = single.expect("there is a step").text;
            let pipeline: serde_json::Value = serde_json::from_str(&text).expect("it is JSON");
            let steps = pipeline["steps"].as_object().expect("there are steps");
            assert_eq!(steps.keys().collect::<Vec<_>>(), [step]);
        }
        let argv = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        check(
            Some(command(&argv("/usr/bin/python3.11 fit.py"))),
            "python3",
        );
        check(Some(command(&argv("./.hidden"))), "command");
        check(Some(command(&argv("fail"))), "command");
        check(function("a.b:C.load"), "C load");
        check(function("notebooks/fit.ipynb"), "fit");
        for text in ["report.yaml", "report.load", "a/b:c", ":c", "a b:c"] {
            assert_eq!(function(text), None, "{text}");
        }
    }
}
