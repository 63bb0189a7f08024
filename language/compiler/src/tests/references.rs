//! `with` on tasks, and the names in `with` and in `${name}` placeholders.

use dagmar_types::graph::StepArgument;
use dagmar_types::value::Value;

use super::{check, graph, messages};

#[test]
fn an_empty_with_differs_from_none() {
    let graph = graph(
        "
parameters: {train: a}
steps:
  all: {command: fit}
  none: {command: fit, with: {}}
  some: {command: fit, with: {rate: 1, df: $train, also: '${train}'}}
",
    );
    let from = |name: &str| StepArgument::Parameter {
        name: name.into(),
        from: "train".into(),
    };
    let rate = StepArgument::Value {
        name: "rate".into(),
        value: Value::infer("1"),
    };
    let arguments: Vec<_> = graph.tasks.into_iter().map(|task| task.arguments).collect();
    assert_eq!(
        arguments,
        [
            None,
            Some(Vec::new()),
            Some(vec![from("also"), from("df"), rate])
        ]
    );
}

#[test]
fn parameters_outputs_items_and_arguments_are_known() {
    graph(
        "
parameters: {cities: [a]}
env: {LITERAL: '$${HOME} $HOME ${HOME:-x}'}
steps:
  count: {command: count, returns: [rows]}
  each:
    needs: [count]
    type: map
    iterate_on: cities
    iterate_as: city
    index_as: i
    branch:
      steps:
        ask: {type: approval, message: '${rows} rows of ${city.name}?'}
        fit:
          command: fit
          with: {n: $rows}
          env: {N: '${n} ${cities}'}
          catalog: {put: ['out/{a,${i}}.json']}
",
    );
}

#[test]
fn a_name_that_cannot_exist_is_an_error() {
    for step in [
        "{command: a, with: {x: $citty}}",
        "{command: a, env: {X: '${citty}'}}",
        "{command: a, catalog: {get: ['${citty.name}.csv']}}",
        "{type: approval, message: '${citty}?'}",
    ] {
        let found = messages(&format!("parameters: {{city: Oslo}}\nsteps:\n  a: {step}"));
        let expected = "E0136 unknown parameter `citty` (did you mean `city`?)";
        assert!(
            matches!(&*found, [only] if only.ends_with(expected)),
            "{step}: {found:?}"
        );
    }
    check(
        "parameters: {n: 1}\nsteps:\n  a: {command: a, returns: [rows]}\n  \
         b: {command: b, with: {x: $rows}}",
        &["4:29 E0136 unknown parameter `rows` (add the step that returns it to `needs`)"],
    );
}

#[test]
fn a_name_that_may_be_undeclared_is_a_warning() {
    for text in [
        "parameters: {n: 1}\nsteps: {a: {command: a}, b: {needs: [a], command: b, with: {x: $y}}}",
        "steps: {b: {command: b, with: {x: $y}}}",
    ] {
        let found = messages(text);
        assert!(
            matches!(&*found, [only] if only.contains("E0219 `y` is not")),
            "{found:?}"
        );
    }
}

#[test]
fn text_in_with_that_only_resembles_a_reference_is_reported() {
    for (value, count) in [
        ("$o.a", 1),
        ("'a-${o}'", 1),
        ("[{m: $o}]", 1),
        ("$o", 0),
        ("$$o", 0),
        ("$5", 0),
    ] {
        let text =
            format!("parameters: {{o: 1}}\nsteps: {{b: {{command: b, with: {{x: {value}}}}}}}");
        let found = messages(&text);
        assert!(
            found.len() == count && found.iter().all(|message| message.contains("E0220")),
            "{found:?}"
        );
    }
}
