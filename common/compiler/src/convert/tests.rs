//! Tests of conversions: what changes, what stays, and what is left to the user.

use std::path::Path;

use super::python::convert_python;
use super::yaml_rules::{convert_configuration, convert_pipeline};
use super::{Conversion, ConversionNote, convert};

fn note_texts(notes: &[ConversionNote]) -> Vec<&str> {
    notes.iter().map(|note| &*note.text).collect()
}

const PIPELINE: &str = "\
# Every night.
dag:
  start_at: begin # the first one
  max_time: 3600
  steps:
    begin:
      type: as-is
      next: load
    load:
      type: task
      command: steps.load
      max_attempts: 3

      # Then both.
      next: both
    both:
      type: parallel
      next: success
      branches:
        one:
          start_at: count
          steps:
            count: {type: task, command_type: shell, command: 'echo a', max_time: 10, next: success}
            success: {type: success}
            fail: {type: fail}
    success:
      type: success
    fail:
      type: fail
";

const CONVERTED: &str = "\
# Every night.
import_as: [magnus, runnable]
convert_values: true
start_at: begin # the first one
time_limit: 3600
steps:
  begin:
    type: stub
    next: load
  load:
    command: steps.load
    command_type: python
    retry: 3

    # Then both.
    next: both
  both:
    type: parallel
    next: success
    branches:
      one:
        start_at: count
        steps:
          count: {command_type: shell, command: 'echo a', timeout: 10, next: success}
          success: {type: success}
          fail: {type: fail}
  success:
    type: success
  fail:
    type: fail
";

#[test]
fn a_pipeline_keeps_its_comments_and_its_meaning() {
    let Conversion {
        text,
        translated,
        unresolved,
        ..
    } = convert_pipeline("p.yaml", PIPELINE);
    assert_eq!(text, CONVERTED);
    assert_eq!((translated.len(), note_texts(&unresolved)), (7, vec![]));
    assert_eq!(convert_pipeline("p.yaml", CONVERTED).text, CONVERTED);
}

#[test]
fn anchors_next_to_dag_are_preserved() {
    let text = "\
branch: &branch
  steps: {a: {type: task, command: a b}}
dag:
  steps:
    both: {type: parallel, branches: {one: *branch, two: *branch}}
";
    let conversion = convert_pipeline("p.yaml", text);
    assert_eq!(conversion.text, text.replace("type: task, ", ""));
    assert_eq!(
        note_texts(&conversion.unresolved),
        ["kept `dag:` because the file has other top-level keys"]
    );
}

#[test]
fn a_pipeline_with_errors_is_not_converted() {
    let text =
        "dag:\n  start_at: a\n  steps:\n    a: {type: as-is}\n    b: {type: task, comand: c}\n";
    let conversion = convert_pipeline("p.yaml", text);
    assert_eq!(
        (&*conversion.text, &conversion.translated[..]),
        (text, &[][..])
    );
    assert!(
        note_texts(&conversion.unresolved)[0].contains("comand"),
        "{:?}",
        conversion.unresolved
    );
    assert_eq!(conversion.unresolved[0].lines, [5]);
}

#[test]
fn services_are_renamed_and_unknown_ones_reported() {
    let text = "\
run-log-store: {type: file-system} # here
pipeline-executor:
  type: kfp
secrets:
  type: env-secrets
pickler: {type: pickle}
";
    let Conversion {
        text,
        translated,
        unresolved,
        ..
    } = convert_configuration("c.yaml", text);
    let expected = "\
run_log_store: {type: file-system} # here
executor:
  type: kfp
secrets:
  type: env
pickler: {type: pickle}
";
    assert_eq!(text, expected);
    assert_eq!(translated.len(), 2);

    let unresolved = note_texts(&unresolved);
    assert!(
        unresolved
            .iter()
            .any(|note| note.contains("dagmar run --on")),
        "{unresolved:?}"
    );
    assert!(
        unresolved.contains(&"`pickler` has no effect: objects are always pickled"),
        "{unresolved:?}"
    );
}

#[test]
fn invalid_yaml_is_not_mistaken_for_a_parameters_file() {
    let conversion = convert(Path::new("broken.yaml"), "not: yaml: [\n");
    assert!(conversion.is_unreadable);
    assert_eq!(conversion.unresolved[0].lines, [1], "{conversion:?}");
    let parameters = convert(Path::new("parameters.yaml"), "x: 1\n");
    assert!(!parameters.is_unreadable);
    assert!(
        note_texts(&parameters.unresolved)[0].contains("parameter files"),
        "{parameters:?}"
    );
}

#[test]
fn imports_in_strings_are_not_rewritten() {
    let text = r#"'\''
from magnus import Task
'''
from magnus import Task  # isn't it
'''
import magnus as m  # isn't it
def f():
    """Say \""" or:

    from magnus import Task
    """
    import magnus
"#;
    let Conversion {
        text: new,
        translated,
        ..
    } = convert_python(text);
    assert_eq!(translated[0].lines, [2, 6, 12], "{new}");
}

#[test]
fn programs_import_the_same_names_from_dagmar() {
    let text = "\
from magnus import (
    Pipeline,  # all of it
    Task,
)
from runnable.sdk import Loop as Again
import runnable
import magnus as m
from runnable.nodes import BaseNode
import runnable.entrypoints
magnus = 1
from runnables import x
def f():
    from runnable import Task, BaseNode as Node, Map  # here
    from magnus import (Task,  # this
        Other)
    from magnus import Task, \\
        Other
import runnable.sdk
import runnable.sdk as sdk
";
    let Conversion {
        text,
        translated,
        unresolved,
        ..
    } = convert_python(text);
    let expected = "\
from dagmar import (
    Pipeline,  # all of it
    Task,
)
from dagmar import Loop as Again
import dagmar as runnable
import dagmar as m
from runnable.nodes import BaseNode
import runnable.entrypoints
magnus = 1
from runnables import x
def f():
    from dagmar import Task, Map
    from runnable import BaseNode as Node  # here
    from dagmar import Task
    from magnus import Other
    from dagmar import Task
    from magnus import Other
import dagmar.sdk, dagmar as runnable
import dagmar.sdk as sdk
";
    assert_eq!(text, expected);
    assert_eq!(translated[0].lines, [1, 5, 6, 7, 13, 14, 16, 18, 19]);
    assert_eq!(
        unresolved
            .iter()
            .map(|note| note.lines[0])
            .collect::<Vec<_>>(),
        [8, 9, 13, 14, 16]
    );
    assert_eq!(unresolved[0].text, "`dagmar` does not provide `BaseNode`");
}
