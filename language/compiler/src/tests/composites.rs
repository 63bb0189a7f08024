//! Tests of steps that hold sections: parallel, conditional, loop, section, nested files.

use std::fs;
use std::sync::Arc;

use dagmar_types::graph::{CompositeMode, Function, Graph, StepArgument, TaskCommand};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};

use super::{check, format_section, graph, messages};
use crate::compile_into;
use crate::diagnostic::Report;
use crate::tests::compile_file;

fn mode(graph: &Graph, composite: u32) -> &CompositeMode {
    &graph.composite(CompositeNo(composite)).mode
}

#[test]
fn branches_keep_their_names_and_order() {
    let text = "steps:\n  p:\n    type: parallel\n    max_parallel: 1\n    fail_fast: true\n    \
        branches:\n      right side: {steps: {a: {command: echo}}}\n      left:\n        \
        start_at: a\n        steps: {a: {type: stub, next: success}, success: {type: success}}\n";
    let graph = graph(text);
    assert_eq!(format_section(graph.root()), "*p[]");
    assert!(graph.composites[0].fail_fast);
    assert_eq!(graph.path(SectionNo(1), NodeNo(0), &[0]), "p.right side.a");
    assert_eq!(graph.path(SectionNo(2), NodeNo(0), &[]), "p.left.a");

    let CompositeMode::Parallel {
        branches,
        max_parallel,
    } = mode(&graph, 0)
    else {
        panic!()
    };
    assert_eq!((branches.len(), *max_parallel), (2, Some(1)));
}

#[test]
fn a_map_can_reduce_its_lists() {
    let map = |reducer: &str| {
        format!(
            "steps:\n  m:\n    type: map\n    iterate_on: xs\n    iterate_as: x\n    \
             branch: {{steps: {{a: {{command: ls}}}}}}\n    reducer: {reducer}\n"
        )
    };

    for reducer in [
        "max",
        "statistics.mean",
        "'lambda *x: max(x)'",
        "'tools:Sums.add'",
    ] {
        let graph = graph(&map(reducer));
        assert_eq!(graph.verify(), Ok(()));
        assert_eq!(graph.path(SectionNo(2), NodeNo(0), &[3]), "m.all.reducer");
        let Function::Process(TaskCommand::Python(function)) = &graph.tasks[1].function else {
            panic!()
        };
        assert_eq!(
            (function.path.as_str(), function.is_reducer),
            (reducer.trim_matches('\''), true)
        );
    }

    check(
        &map("max of them"),
        &[
            "7:14 E0123 invalid Python function `max of them` (use `max`, `statistics.mean`, \
           `module.function` or `\"lambda *x: sum(x)\"`)",
        ],
    );
}

#[test]
fn a_conditional_has_a_default() {
    let text = "steps:\n  c:\n    type: conditional\n    parameter: size\n    branches:\n      \
        1: {steps: {a: {type: stub}}}\n      True: {steps: {a: {type: stub}}}\n    \
        default: {steps: {a: {type: stub}}}\n";
    let CompositeMode::Conditional {
        branches,
        has_default,
        ..
    } = &mode(&graph(text), 0).clone()
    else {
        panic!()
    };

    let names: Vec<&str> = branches.iter().map(|branch| branch.name.as_str()).collect();
    assert_eq!((names, *has_default), (vec!["1", "True", "default"], true));
    check(
        "steps:\n  c:\n    type: conditional\n    parameter: x\n    branches:\n      \
         true: {steps: {a: {type: stub}}}\n      True: {steps: {a: {type: stub}}}\n",
        &["7:7 E0103 branches `true` and `True` match the same value (remove one of them)"],
    );
}

#[test]
fn missing_keys_of_a_composite_are_reported() {
    check(
        "steps:\n  p: {type: parallel}\n  c: {type: conditional}\n  l: {type: loop}\n  \
         s: {type: section}\n  d: {type: dag}\n",
        &[
            "2:3 E0122 parallel step `p` is missing `branches`",
            "3:3 E0122 conditional step `c` is missing `parameter`",
            "3:3 E0122 conditional step `c` is missing `branches`",
            "4:3 E0122 loop step `l` is missing `max_iterations`",
            "4:3 E0122 loop step `l` is missing `branch`",
            "5:3 E0122 section step `s` is missing `use`",
            "6:3 E0122 dag step `d` is missing `dag_definition`",
        ],
    );
    check(
        "steps:\n  p: {type: parallel, branches: {}}\n  l: {type: loop, max_iterations: 0, \
         branch: {steps: {a: {type: stub}}}}\n",
        &[
            "2:23 E0105 `branches` is empty",
            "3:35 E0119 `max_iterations` must be an integer from 1 to 100000, found `0`",
        ],
    );
}

#[test]
fn a_named_section_is_reusable() {
    let text = "parameters: {today: friday}\n\
        sections:\n  report:\n    steps: {a: {command: 'echo $day'}}\nsteps:\n  \
        one: {type: section, use: report, with: {day: monday, n: 3}}\n  \
        two: {type: section, use: report, with: {day: $today, price: $5.00, word: $$x}}\n";
    let graph = graph(text);
    assert_eq!((graph.sections.len(), graph.tasks.len()), (3, 1));
    assert_eq!(graph.path(SectionNo(2), NodeNo(0), &[0]), "two.dag.a");

    let CompositeMode::Nested {
        arguments: with, ..
    } = mode(&graph, 1)
    else {
        panic!()
    };

    let with: Vec<String> = with
        .iter()
        .map(|argument| match argument {
            StepArgument::Value { name, value } => format!("{name}={}", value.raw_json()),
            StepArgument::Parameter { name, from } => format!("{name}<{from}"),
        })
        .collect();
    assert_eq!(with, ["day<today", r#"price="$5.00""#, r#"word="$x""#]);

    check(
        "sections:\n  r:\n    steps: {a: {type: section, use: r}}\nsteps:\n  \
         one: {type: section, use: r}\n  two: {type: section, use: R}\n",
        &[
            "3:37 E0113 section `r` uses itself",
            "6:29 E0110 unknown section `R` (did you mean `r`?)",
        ],
    );
}

#[test]
fn exponential_section_expansion_is_bounded() {
    let mut text = "sections:\n  s0: {steps: {a: {type: stub}, b: {type: stub}}}\n".to_owned();
    for level in 1..40 {
        let inner = format!("{{type: section, use: s{}}}", level - 1);
        text += &format!("  s{level}: {{steps: {{a: {inner}, b: {inner}}}}}\n");
    }
    text += "steps: {all: {type: section, use: s39}}\n";
    let mut report = Report::new("p.yaml", &text);
    report.step_budget = 1_000;
    compile_into(&mut report);
    let found = report.finish().render(false);
    assert!(found.contains("E0107"), "{found}");
}

#[test]
fn pipeline_files_can_be_nested() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    fs::create_dir_all(root.join("parts")).expect("create the directory");
    let write = |name: &str, text: &str| {
        let path = root.join(name);
        fs::write(&path, text).expect("write the file");
        path.display().to_string()
    };

    let text = "dag:\n  steps:\n    load: {type: dag, dag_definition: parts/load.yaml}\n    \
        same: {type: stub, needs: [load]}\n";
    let main = write("main.yaml", text);
    write(
        "parts/load.yaml",
        "parameters: {day: 1}\nsteps: {a: {type: dag, dag_definition: b.yaml}}\n",
    );
    write(
        "parts/b.yaml",
        "steps:\n  m:\n    type: map\n    iterate_on: days\n    iterate_as: d\n    \
        branch: {steps: {work: {command: ls}}}\n",
    );
    let compiled = compile_file(&main, text, None, Arc::default());
    assert_eq!(compiled.diagnostics.render(false), "");

    let graph = compiled.graph.expect("a valid pipeline");
    assert_eq!(graph.verify(), Ok(()));
    assert_eq!(
        graph.path(SectionNo(3), NodeNo(0), &[0, 0, 7]),
        "load.dag.a.dag.m.7.work"
    );
    assert_eq!(graph.parameters[0].name, "day");

    // Errors in all files are reported, each with its own location.
    write("parts/b.yaml", "steps: {m: {type: stup}}\n");
    let found = compile_file(&main, text, None, Arc::default())
        .diagnostics
        .render(false);
    assert!(found.contains("parts/b.yaml:1:19"), "{found}");

    write(
        "parts/b.yaml",
        "steps: {m: {type: dag, dag_definition: ../main.yaml}}\n",
    );
    let found = compile_file(&main, text, None, Arc::default())
        .diagnostics
        .render(false);
    assert!(
        found.contains("pipeline `../main.yaml` includes itself"),
        "{found}"
    );

    check(
        "steps: {a: {type: dag, dag_definition: b.yaml}}\n",
        &[
            "1:40 E0126 nested pipeline files are not supported here (submit the pipeline with \
           `dagmar run`, which reads nested files)",
        ],
    );
}

fn map_with(keys: &str) -> String {
    format!("steps:\n  m: {{type: map, branch: {{steps: {{a: {{type: stub}}}}}},\n    {keys}}}\n")
}

#[test]
fn a_matrix_keeps_the_order_of_its_keys() {
    let keys = "matrix: {z: $data, a: [1, 2]}, glob: '*.csv', index_as: i, allow_failures: all";
    let matrix = &graph(&map_with(keys)).composites[0];
    assert_eq!(matrix.frame_names(), ["z", "a", "i"]);
    assert_eq!(matrix.items().unwrap().to_string(), "each z × a (*.csv)");
    let allowance = matrix.allowance().unwrap();
    assert_eq!(
        (allowance.max, &*allowance.failures_as),
        (None, "failed_items")
    );
    let batched = &graph(&map_with("matrix: {z: [1]}, batch: 2, iterate_as: x")).composites[0];
    assert_eq!(batched.frame_names(), ["x"]);
}

#[test]
fn the_options_of_a_map_are_validated() {
    for (keys, expected) in [
        (
            "matrix: {a: [1]}, iterate_on: xs",
            "`iterate_on` and `matrix` cannot be combined",
        ),
        ("matrix: {}", "`matrix` is empty"),
        (
            "matrix: {a: rates}",
            "`a` must be a list, or a parameter such as `$rates`",
        ),
        ("matrix: {a: [1]}, batch: 2", "is missing `iterate_as`"),
        (
            "matrix: {a: [1]}, index_as: a",
            "a key of `matrix` and `index_as` are both set to `a`",
        ),
        ("matrix: {a: $d}, glob: ../x", "invalid path pattern `../x`"),
        (
            "matrix: {a: [1]}, allow_failures: true",
            "must be a number of items or `all`",
        ),
        (
            "matrix: {a: [1]}, failures_as: f",
            "`failures_as` needs `allow_failures`",
        ),
    ] {
        let found = super::messages(&map_with(keys));
        assert!(
            matches!(&*found, [only] if only.contains(expected)),
            "{keys}: {found:#?}"
        );
    }
}

#[test]
fn a_section_with_calls_depends_only_on_its_function() {
    let pipeline = |keys: &str| {
        format!(
            "steps:\n  other: {{command: echo}}\n  plan: {{command: echo, needs: [], returns: [made]}}\n  \
             work: {{type: section, from: made, calls: true, {keys}}}\n"
        )
    };
    assert_eq!(messages(&pipeline("needs: [plan]")), [""; 0]);
    for keys in [
        "needs: [plan, other]",
        "needs: [plan], with: {x: 1}",
        "needs: [plan], when: 1 < 2",
    ] {
        assert!(
            messages(&pipeline(keys)).concat().contains("E0158"),
            "{keys}"
        );
    }
}

#[test]
fn a_long_path_is_reported_at_its_top_level_step() {
    let mut steps = "{leaf: {type: stub}}".to_owned();
    for _ in 0..5 {
        let name = "n".repeat(250);
        steps = format!("{{{name}: {{type: parallel, branches: {{{name}: {{steps: {steps}}}}}}}}}");
    }
    check(
        &format!("steps: {steps}"),
        &[
            "1:9 E0107 the path of the step `leaf` has 2514 bytes, but the limit is 2048; shorten the \
           names of the steps around it, or nest fewer levels",
        ],
    );
}
