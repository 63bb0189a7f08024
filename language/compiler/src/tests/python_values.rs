//! Tests of which values come from Python code, and which of them maps iterate over.

use dagmar_types::graph::{
    CompositeMode, Function, Graph, SectionDefaults, TaskCommand, ValueConversion,
};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::value::Value;

use super::graph;
use crate::compile_section;

/// Compiles a pipeline in which `PY` stands for the keys of a function.
fn compile(text: &str) -> Graph {
    graph(&text.replace("PY", "command_type: python, command: a.b"))
}

fn python_values(graph: &Graph, path: &str) -> String {
    match &graph.task_at(path).unwrap().function {
        Function::Process(TaskCommand::Python(function)) => function.python_values.join(" "),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_latest_earlier_writer_decides() {
    let graph = compile(
        "
parameters: {day: monday}
steps:
  first: {PY, returns: [day, model, {name: loss, kind: metric}, {name: out, type: file}]}
  shell: {needs: [first], command: x, returns: [model]}
  second: {needs: [first], PY}
  third: {needs: [shell], PY}
  unrelated: {PY}
  named: {needs: [first], PY, with: {a: $day, day: text}}
  last: {PY, when: always()}
",
    );
    let paths = ["first", "second", "third", "unrelated", "named", "last"];
    let expected = ["", "day model", "day", "", "a", "day"];
    assert_eq!(paths.map(|path| python_values(&graph, path)), expected);
}

#[test]
fn items_and_arguments_have_the_origin_of_their_source() {
    let graph = compile(
        "
parameters: {days: [a], state: 0}
sections: {s: {steps: {f: {PY}}}}
steps:
  texts: {type: map, iterate_on: days, iterate_as: x, branch: {steps: {f: {PY}}}}
  make: {PY, returns: [models]}
  values: {needs: [make], type: map, iterate_on: models, iterate_as: x, branch: {steps: {f: {PY}}}}
  grid: {needs: [make], type: map, matrix: {m: $models, n: [1]}, branch: {steps: {f: {PY}}}}
  nested: {needs: [make], type: section, use: s, with: {alias: $models, models: text}}
  again: {type: loop, max_iterations: 2, branch: {steps: {f: {PY, returns: [state, best]}}}}
",
    );
    let paths = [
        "texts.0.f",
        "values.0.f",
        "grid.0.f",
        "nested.dag.f",
        "again.0.f",
    ];
    let expected = ["", "models x", "m models", "alias", "best"];
    assert_eq!(paths.map(|path| python_values(&graph, path)), expected);
}

#[test]
fn only_what_a_map_takes_apart_becomes_a_list() {
    let graph = compile(
        "
steps:
  make: {PY, returns: [items, other]}
  each:
    needs: [make]
    type: map
    iterate_on: items
    iterate_as: x
    branch: {steps: {f: {PY, returns: [model, parts]}}}
  models: {needs: [each], type: map, iterate_on: model, iterate_as: x, branch: {steps: {f: {PY}}}}
  outer:
    needs: [each]
    type: map
    iterate_on: parts
    iterate_as: some
    branch:
      steps:
        inner: {type: map, iterate_on: some, iterate_as: x, branch: {steps: {f: {PY}}}}
",
    );
    let lists = |path| {
        let returns = graph.task_at(path).unwrap().returns.iter();
        Vec::from_iter(returns.map(|returned| returned.declared_type == ParameterKind::List))
    };
    assert_eq!(
        (lists("make"), lists("each.0.f")),
        (vec![true, false], vec![false, true])
    );
}

#[test]
fn generated_sections_inherit_the_conversion_and_the_origins() {
    let generated = |top: &str| {
        let steps = "steps: {a: {PY, returns: [s]}, b: {needs: [a], type: section, from: s}}";
        let outer = compile(&format!("{top}\n{steps}\n"));
        let CompositeMode::Dynamic { defaults, .. } = &outer.composites[0].mode else {
            panic!()
        };
        let text = Value::text("steps: {f: {command_type: python, command: a.b}}");
        compile_section(
            &text,
            SectionDefaults {
                values: defaults.values.clone(),
                ..SectionDefaults::default()
            },
        )
        .unwrap()
    };

    assert_eq!(python_values(&generated(""), "f"), "s");
    let converting = generated("convert_values: true");
    assert_eq!(converting.tasks[0].conversion(), Some(ValueConversion::All));
}
