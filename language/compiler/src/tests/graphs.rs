//! Tests of compiled graphs: heads, edges, terminals, sections, tasks.

use dagmar_types::graph::{
    Backoff, CompositeMode, ExecutionGuarantees, Function, MapItems, Placement, Resources,
    SectionRole, Shell, TaskCommand,
};
use dagmar_types::ids::{CompositeNo, Digest, NodeNo, SectionNo, TaskNo};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::time::Span;
use dagmar_types::value::Value;

use super::{format_section, graph, messages};
use crate::compile;

#[track_caller]
fn check_graph(text: &str, expected: &str) {
    assert_eq!(format_section(graph(text).root()), expected, "{text}");
}

#[test]
fn chains_and_needs_become_edges() {
    check_graph(
        "steps:\n  a: {command: x, next: b}\n  b: {command: y}\n",
        "*a→b b",
    );

    // A diamond.
    check_graph(
        "steps:\n  a: {type: stub}\n  b: {type: stub, needs: [a]}\n  c: {type: stub, needs: [a]}\n\
         \x20 d: {type: stub, needs: [c, b]}\n",
        "*a~⟶b⟶c *b~⟶d *c~⟶d *d~",
    );

    // A handler that leads back into the chain.
    check_graph(
        "steps:\n  a: {type: stub, next: b, on_failure: h}\n  b: {type: stub}\n  \
         h: {type: stub, next: b}\n",
        "*a~→b⇢h b~ h~→b",
    );
    check_graph(
        "steps:\n  a: {type: stub, needs: []}\n  b: {type: stub}\n",
        "*a~ *b~",
    );
    check_graph(
        "start_at: b\nsteps:\n  a: {type: stub, needs: []}\n  b: {type: stub, next: c}\n  \
         c: {type: stub}\n",
        "*a~ *b~→c c~",
    );

    // Both links lead to the same step, and step names are numbers.
    let text = "steps:\n  1: {type: stub, next: 2, on_failure: 2}\n  2: {type: stub}\n";
    let compiled = compile("p.yaml", text)
        .graph
        .expect("warnings do not prevent compilation");
    assert_eq!(format_section(compiled.root()), "*1~→2⇢2 2~");
}

#[test]
fn terminals_are_declared_or_implied_by_references() {
    check_graph(
        "steps:\n  a: {type: stub, next: success, on_failure: fail}\n",
        "*a~→success⇢fail success+ fail-",
    );
    check_graph(
        "steps:\n  a: {type: stub, on_failure: fail}\n",
        "*a~⇢fail fail-",
    );
    check_graph("steps:\n  a: {type: stub}\n", "*a~");
    check_graph(
        "start_at: a\nsteps:\n  a: {type: stub, next: done}\n  done: {type: success}\n  \
         fail: {type: fail}\n",
        "*a~→done done+ fail-",
    );

    // Terminals can be reached from two chains.
    check_graph(
        "steps:\n  good: {type: success}\n  a: {type: stub, next: good}\n  \
         b: {type: stub, next: good, on_failure: fail}\n",
        "good+ *a~→good *b~→good⇢fail fail-",
    );

    // Unreached terminals in a section without `start_at` are not heads.
    check_graph(
        "steps:\n  fail: {type: fail}\n  a: {type: stub}\n",
        "fail- *a~",
    );
}

#[test]
fn a_magnus_pipeline_compiles() {
    let text = "branch: &b\n  start_at: w\n  steps:\n    w:\n      type: stub\n\
        \x20     next: success\n\
        \x20   success: {type: success}\n    fail: {type: fail}\n\
        dag:\n  description: old\n  max_time: 60\n  start_at: get data\n  steps:\n    get data:\n\
        \x20     type: as-is\n      command_config: {render_string: x}\n      next: each\n\
        \x20   each:\n      type: map\n      branch: *b\n      iterate_on: chunks\n\
        \x20     iterate_as: chunk\n      next: success\n      on_failure: fail\n\
        \x20   success: {type: success}\n    fail: {type: fail}\n";
    let graph = graph(text);
    assert_eq!(
        format_section(graph.root()),
        "*get data~→each each[]→success⇢fail success+ fail-"
    );
    assert_eq!(
        format_section(graph.section(SectionNo(1))),
        "*w~→success success+ fail-"
    );
    assert_eq!(graph.time_limit, Some(Span::from_secs(60)));
    assert_eq!(graph.description, "old");
}

#[test]
fn the_keys_of_magnus_mean_the_same_as_ours() {
    let magnus = "
dag:
  start_at: begin
  max_time: 3600
  steps:
    begin: {type: as-is, next: load}
    load: {type: task, command: steps.load, max_attempts: 3, max_time: 10, next: success}
    success: {type: success}
    fail: {type: fail}
";
    let ours = "
import_as: [magnus, runnable]
convert_values: true
start_at: begin
time_limit: 3600
steps:
  begin: {type: stub, next: load}
  load: {command_type: python, command: steps.load, retry: 3, timeout: 10, next: success}
  success: {type: success}
  fail: {type: fail}
";
    assert_eq!(graph(magnus), graph(ours));
}

#[test]
fn a_step_overrides_the_defaults_of_its_file() {
    let text = "env: {B: 1.10, A: yes}\nworking_dir: data\nshell: bash\nsteps:\n  \
        a: {command: x}\n  b: {command: x, env: {B: '', C: 2}, working_dir: /tmp, shell: sh}\n  \
        c: {command: [x]}\n  d: {command: x, shell: [python3, -c]}\n";
    let graph = graph(text);
    let task = |number| graph.task(TaskNo(number));
    let pairs = |pairs: &[(&str, &str)]| -> Vec<(String, String)> {
        pairs
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()))
            .collect()
    };

    assert_eq!(
        task(0).environment.env,
        pairs(&[("A", "yes"), ("B", "1.10")])
    );
    assert_eq!(task(0).environment.working_dir.as_deref(), Some("data"));
    assert_eq!(
        task(1).environment.env,
        pairs(&[("A", "yes"), ("B", ""), ("C", "2")])
    );
    assert_eq!(task(1).environment.working_dir.as_deref(), Some("/tmp"));

    let shell = |number| match &task(number).function {
        Function::Process(TaskCommand::Script { shell, .. }) => Some(shell.clone()),
        _ => None,
    };
    let program = Shell::Custom(vec!["python3".to_owned(), "-c".to_owned()]);
    let shells = [0, 1, 2, 3].map(shell);
    assert_eq!(
        shells,
        [Some(Shell::Bash), Some(Shell::Sh), None, Some(program)]
    );
}

#[test]
fn tasks_keep_every_key() {
    let text = "steps:\n  a:\n    command: |\n      echo one\n      echo two\n    \
        retry: {max_attempts: 3, backoff: 2s}\n    timeout: 90\n    resources: {cpus: 0.5}\n  \
        b:\n    command: [/bin/echo, 1, true, '']\n    command_type: shell\n    \
        max_attempts: 2\n    max_time: 500ms\n  \
        c: {command: [/bin/echo, 1, true, ''], max_time: 500ms, max_attempts: 2}\n  \
        d: {command: true, retry: {backoff: {first: 1s, most: 1m}}}\n  \
        e: {command: pay, exclusive: true, idempotent: false}\n  \
        f: {command: pay, exclusive: false, idempotent: true}\n  g: {command: pay}\n  \
        h: {command: pay, mutex: db}\n  \
        i: {command: fit, resources: {memory: 2GB, gpus: 1, old: 0}, requires: {zone: a}}\n";
    let graph = graph(text);
    assert_eq!(graph.tasks.len(), 7, "equal tasks share one entry");

    let pair = |name: &str, amount| (name.to_owned(), amount);
    let placement = Placement {
        amounts: vec![pair("gpus", 1), pair("memory", 2_000_000_000)],
        requires: vec![("zone".to_owned(), "a".to_owned())],
        priority: 0,
        nodes: None,
    };
    assert_eq!(
        graph.tasks.last().map(|task| &task.placement),
        Some(&placement)
    );

    let task = |number| graph.task(TaskNo(number));
    let script = |text: &str| {
        Function::Process(TaskCommand::Script {
            text: text.to_owned(),
            shell: Shell::Sh,
        })
    };

    assert_eq!(task(0).function, script("echo one\necho two\n"));
    let backoff = Backoff {
        initial: Span::from_secs(2),
        max: Span::from_secs(300),
    };
    assert_eq!(task(0).backoff, Some(backoff));
    assert_eq!(
        (task(0).max_attempts, task(0).time_limit),
        (3, Some(Span::from_secs(90)))
    );
    assert_eq!(task(0).resources, Resources { cpu_millis: 500 });

    let words = ["/bin/echo", "1", "true", ""].map(str::to_owned).to_vec();
    assert_eq!(
        task(1).function,
        Function::Process(TaskCommand::Argv(words))
    );
    assert_eq!(
        (task(1).max_attempts, task(1).time_limit),
        (2, Some(Span::from_millis(500)))
    );
    assert_eq!(task(2).function, script("true"));

    let backoff = Backoff {
        initial: Span::from_secs(1),
        max: Span::from_secs(60),
    };
    assert_eq!(task(2).backoff, Some(backoff));
    assert_eq!(
        task(3).guarantees,
        ExecutionGuarantees {
            exclusive: true,
            at_most_once: true
        }
    );
    assert!(task(4).guarantees.is_none());
    assert_eq!(
        task(5).guarantees,
        ExecutionGuarantees {
            exclusive: true,
            at_most_once: false
        },
        "a mutex implies `exclusive`"
    );
    assert_eq!(task(5).mutex.as_deref(), Some("db"));
}

#[test]
fn nested_maps_are_numbered_in_preorder() {
    let text = "steps:\n  m:\n    type: map\n    iterate_on: rows\n    iterate_as: row\n    \
        index_as: i\n    max_parallel: 4\n    branch:\n      steps:\n        n:\n          \
        type: map\n          iterate_on: row\n          iterate_as: cell\n          \
        branch: {steps: {work: {command: echo}}}\n  k:\n    type: map\n    iterate_on: rows\n    \
        iterate_as: row\n    branch: {steps: {work: {command: echo}}}\n";
    let graph = graph(text);
    assert_eq!(format_section(graph.root()), "*m[] *k[]");
    assert_eq!(graph.sections.len(), 4);
    assert_eq!(graph.path(SectionNo(2), NodeNo(0), &[3, 5]), "m.3.n.5.work");
    assert_eq!(graph.path(SectionNo(3), NodeNo(0), &[7]), "k.7.work");
    assert_eq!(graph.tasks.len(), 1);

    let CompositeMode::Map {
        body,
        items,
        index_as,
        max_parallel,
        ..
    } = &graph.composite(CompositeNo(0)).mode
    else {
        panic!("expected a map")
    };
    assert_eq!((*body, items), (SectionNo(1), &MapItems::of("rows", "row")));
    assert_eq!((index_as.as_deref(), *max_parallel), (Some("i"), Some(4)));
}

#[test]
fn parameters_are_values_or_declarations() {
    let text = "parameters:\n  n: 4\n  name: {type: string, description: who}\n  \
        rate: {type: number, default: 1}\n  list: [a, b]\n  car: {type: sedan, wheels: 4}\n  \
        any:\n  version: 010\nsteps: {a: {type: stub}}\n";
    let graph = graph(text);
    let parameters: Vec<_> = graph
        .parameters
        .iter()
        .map(|parameter| {
            let default = parameter.default.as_ref().map(Value::raw_json);
            (parameter.name.as_str(), parameter.kind, default)
        })
        .collect();
    use ParameterKind::{Any, Integer, List, Number, Object, Text};
    let expected = [
        ("n", Integer, Some("4")),
        ("name", Text, None),
        ("rate", Number, Some("1")),
        ("list", List, Some(r#"["a", "b"]"#)),
        ("car", Object, Some(r#"{"type": "sedan", "wheels": 4}"#)),
        ("any", Any, Some("null")),
        ("version", Text, Some(r#""010""#)),
    ];
    assert_eq!(parameters, expected);
    assert_eq!(graph.parameters[1].description, "who");
}

#[test]
fn the_same_pipeline_has_the_same_bytes_however_it_is_laid_out() {
    let one = "steps:\n  a: {command: echo, timeout: 60}\n  b: {type: stub, needs: [a]}\n";
    let other = "# a comment\nsteps:\n  'a':\n    timeout: 1m\n    command: \"echo\"\n  b:\n    \
        needs:\n      - a\n    type: stub\n";
    let bytes = |text| dagmar_types::graph::encode(&graph(text));
    assert_eq!(bytes(one), bytes(other));
}

#[test]
fn a_wide_fan_in_and_a_long_chain_compile() {
    let mut text = "steps:\n  all:\n    type: stub\n    needs:\n".to_owned();
    for step in 0..4_000 {
        text.push_str(&format!("      - s{step}\n"));
    }
    for step in 0..4_000 {
        text.push_str(&format!("  s{step}: {{type: stub}}\n"));
    }

    assert_eq!(graph(&text).root().incoming(NodeNo(0)), 4_000);
    let mut chain = "steps:\n".to_owned();
    for step in 0..4_000 {
        chain.push_str(&format!("  s{step}: {{type: stub, next: s{}}}\n", step + 1));
    }

    let open = format!("{chain}  s4000: {{type: stub}}\n");
    assert_eq!(graph(&open).step_count(), 4_001);
    let closed = format!("{chain}  s4000: {{type: stub, next: s0}}\n");
    let found = messages(&closed);
    assert!(
        found[0].starts_with("2:3 E0113 dependency cycle: s0 → s1 → "),
        "{found:?}"
    );
    assert!(
        found[0].contains("→ … 3991 more … → s4000 → s0"),
        "{found:?}"
    );
}

#[test]
fn every_type_of_step_has_a_description() {
    let text = "
parameters: {xs: [1], x: a}
sections: {shared: {steps: {used: {description: used, command: x}}}}
steps:
  task: {description: ' task ', command: x}
  twin: {description: twin, command: x, next: success}
  success: {description: success, type: success}
  stub: {description: stub, type: stub}
  approval: {description: approval, type: approval}
  section: {description: section, type: section, use: shared}
  map:
    description: map
    type: map
    iterate_on: xs
    iterate_as: item
    branch: &body {steps: {inner: {description: inner, command: x}}}
  loop: {description: loop, type: loop, max_iterations: 2, branch: *body}
  parallel: {description: parallel, type: parallel, branches: {a: *body}}
  conditional: {description: conditional, type: conditional, parameter: x, branches: {a: *body}}
";
    let graph = graph(text);
    assert_eq!(graph.step_descriptions.len(), 15);

    for description in &graph.step_descriptions {
        assert_eq!(
            graph.section(description.section).name(description.node),
            description.text
        );
    }
    assert_eq!(graph.tasks.len(), 1, "descriptions are not part of a task");
}

#[test]
fn a_description_is_optional_and_bounded() {
    let step =
        |description: &str| format!("steps: {{a: {{description: '{description}', command: x}}}}");
    assert_eq!(graph(&step(" ")), graph("steps: {a: {command: x}}"));
    assert_eq!(graph(&step(&"x".repeat(1024))).step_descriptions.len(), 1);
    let errors = messages(&step(&"x".repeat(1025)));
    assert!(
        errors[0].ends_with("`description` is longer than 1024 bytes"),
        "{errors:?}"
    );
}

#[test]
fn a_generated_section_does_not_limit_the_steps_of_later_ones() {
    let mut outer = graph("steps: {s: {type: section, from: plan}}");
    let node = outer.section(SectionNo(0)).find("s").unwrap();
    let generated = graph("steps: {first: {command: x}}");
    outer
        .add_dynamic_section(
            (SectionNo(0), node),
            Digest::of(b"plan"),
            SectionRole::Generated,
            generated,
        )
        .unwrap();

    let (first, _) = outer.steps().next().unwrap();
    assert!(outer.may_contain(&first));
    assert!(outer.may_contain(&first.replace("first", "second")));
    assert!(!outer.may_contain("second"));
}

#[test]
fn an_invalid_label_value_is_not_blamed_on_the_name() {
    let found = messages("steps: {a: {command: x, requires: {zone: '*'}}}");
    assert!(
        found[0].contains("E0104 invalid value for label `zone`"),
        "{found:?}"
    );
}
