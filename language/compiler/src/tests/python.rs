//! Tests of Python functions, notebooks, returned values and secrets.

use dagmar_types::graph::{Function, ReturnKind, TaskCommand};

use super::{check, graph};

#[track_caller]
fn check_task(keys: &str, expected: &[&str]) {
    check(&format!("steps:\n  a: {{command: x, {keys}}}\n"), expected);
}

#[test]
fn python_functions_are_recognized_and_validated() {
    let function = |text: &str| {
        let graph = graph(text);
        match &graph.tasks[0].function {
            Function::Process(TaskCommand::Python(function)) => {
                let kinds = graph.tasks[0]
                    .returns
                    .iter()
                    .map(|value| (value.name.clone(), value.kind));
                Some((
                    function.path.clone(),
                    function.interpreter.clone(),
                    kinds.collect(),
                ))
            }
            _ => None,
        }
    };

    let found = |path: &str, python: Option<&str>, returns: &[&str]| {
        let returns: Vec<_> = returns
            .iter()
            .map(|name| (name.to_string(), ReturnKind::Value))
            .collect();
        Some((path.to_owned(), python.map(str::to_owned), returns))
    };

    let hello = "examples.simple.hello";
    assert_eq!(
        function(&format!("steps: {{a: {{command: {hello}}}}}\n")),
        None
    );
    assert_eq!(function("dag: {steps: {a: {command: echo a.b}}}\n"), None);
    assert_eq!(
        function(&format!(
            "dag: {{steps: {{a: {{command: {hello}, command_type: shell}}}}}}\n"
        )),
        None
    );

    let in_dag = format!("dag: {{python: .venv, steps: {{a: {{command: {hello}}}}}}}\n");
    assert_eq!(function(&in_dag), found(hello, Some(".venv"), &[]));
    let yaml =
        "steps: {a: {command_type: python, command: 'a-b.c:D.e', returns: [x, {name: y}]}}\n";
    assert_eq!(function(yaml), found("a-b.c:D.e", None, &["x", "y"]));

    for invalid in [
        "print(1)", "hello", "a.b c", "a..b", ".a", "a.1", "a:b-c", "'a:'",
    ] {
        let help = "(use `module.function`, or set `command_type: shell` for a shell command)";
        let shown = invalid.trim_matches('\'');
        check(
            &format!("steps: {{a: {{command_type: python, command: {invalid}}}}}\n"),
            &[&format!(
                "1:44 E0123 invalid Python function `{shown}` {help}"
            )],
        );
    }

    check_task(
        "returns: [a, a, {kind: json}, {name: b, kind: pickle}, b c]",
        &[
            "2:32 E0130 `returns` lists `a` twice",
            "2:35 E0122 an entry of `returns` is missing `name`",
            "2:65 E0127 unknown kind `pickle` (omit `kind` to pass on any value)",
            "2:74 E0130 invalid parameter name `b c` (names must be at most 255 bytes, without \
             spaces, `=` or control characters)",
        ],
    );
    let magnus = ["magnus", "runnable"].map(str::to_owned);
    let names = |text: &str| match &graph(text).tasks[0].function {
        Function::Process(TaskCommand::Python(function)) => function.import_as.clone(),
        _ => Vec::new(),
    };
    assert_eq!(names("dag: {steps: {a: {command: a.b}}}\n"), magnus);
    assert_eq!(
        names("dag: {import_as: [], steps: {a: {command: a.b}}}\n"),
        [""; 0]
    );

    let yaml = "import_as: magnus\nsteps: {a: {command_type: python, command: a.b}}\n";
    assert_eq!(names(yaml), magnus[..1]);
    check_task(
        "import_as: [a.b]",
        &["2:31 E0123 invalid Python module name `a.b` (for example, `magnus`)"],
    );
    check_task(
        "python: .venv",
        &[
            "2:19 E0124 `python` applies only to Python functions, not to shell commands (add \
           `command_type: python`, or put the interpreter in `command`)",
        ],
    );
}

#[test]
fn warm_of_a_step_replaces_the_list_of_the_file() {
    for (own, expected) in [
        ("", &["torch", "numpy"][..]),
        (", warm: [sklearn.svm]", &["sklearn.svm"]),
        (", warm: []", &[]),
        (", warm: true", &[]),
        (", warm: false", &[]),
    ] {
        let step = format!("{{command_type: python, command: a.b{own}}}");
        let graph = graph(&format!("warm: [torch, numpy]\nsteps: {{a: {step}}}\n"));
        let Function::Process(TaskCommand::Python(function)) = &graph.tasks[0].function else {
            panic!("not a Python function");
        };
        assert_eq!(function.warm_modules, expected);
    }
}

#[test]
fn warm_selects_forking() {
    let warm = |text: &str| match &graph(text).tasks[0].function {
        Function::Process(TaskCommand::Python(function)) => !function.cold_start,
        other => panic!("{other:?}"),
    };
    let step = "command_type: python, command: a.b";
    let all = |yaml: &str, own: &str| warm(&format!("{yaml}steps: {{a: {{{step}{own}}}}}\n"));
    assert!(all("", ""));
    assert!(!all("warm: false\n", ""));
    assert!(all("warm: false\n", ", warm: true"));
    assert!(!all("warm: true\n", ", warm: false"));

    check(
        "warm: [a b]\nsteps: {a: {command: x.y, command_type: python}}\n",
        &[
            "1:1 E0123 invalid Python module name `a b` (write it as in an `import` statement, \
             such as `sklearn.svm`)",
        ],
    );
    check(
        "steps:\n  a: {command: x.y, command_type: python, warm: maybe}\n",
        &["2:49 E0104 `warm` must be true, false or a list such as `[torch]`, found a string"],
    );
    check(
        "steps:\n  a: {command: x, warm: true}\n",
        &[
            "2:19 E0124 `warm` applies only to Python functions, not to shell commands (add \
           `command_type: python`, or put the interpreter in `command`)",
        ],
    );
}

#[test]
fn reuse_needs_a_python_function_that_is_not_exclusive() {
    let step = |keys: &str| format!("steps:\n  a: {{reuse: true, {keys}}}\n");
    let function = |keys: &str| step(&format!("command_type: python, command: a.b, {keys}"));
    for keys in ["exclusive: false", "idempotent: false"] {
        assert_eq!(
            graph(&function(keys)).tasks[0].resident_function(),
            Some("a.b")
        );
    }

    check(
        &function("exclusive: true"),
        &[
            "2:7 E0124 `reuse` cannot be combined with `exclusive` (remove `reuse`, so that each \
           attempt has a process of its own, or remove `exclusive`)",
        ],
    );
    check(
        &function("mutex: gpu"),
        &[
            "2:7 E0124 `reuse` cannot be combined with `mutex` (remove `reuse`, or limit \
           concurrency with `resources` or a map's `max_parallel` instead of `mutex`)",
        ],
    );
    for keys in ["command: x", "command_type: notebook, command: a.ipynb"] {
        check(
            &step(keys),
            &[
                "2:7 E0124 `reuse` applies only to Python functions (remove `reuse`, or move the \
               code into a function with `command_type: python`)",
            ],
        );
    }
    graph("steps: {a: {command: x, reuse: false, exclusive: true}}");
}

#[test]
fn concurrency_implies_reuse_and_refuses_what_needs_a_process_of_its_own() {
    let step = |keys: &str| {
        format!("steps:\n  a: {{concurrency: 8, command_type: python, command: a.b, {keys}}}\n")
    };
    let mut graph = graph(&step("retry: 2"));
    assert_eq!(graph.tasks[0].resident_function(), Some("a.b"));
    assert_eq!(graph.tasks[0].concurrency(), Some(8));
    graph.tasks[0].guarantees.at_most_once = true;
    assert!(graph.verify().is_err());

    check(
        &step("idempotent: false"),
        &[
            "2:7 E0124 `concurrency` cannot be combined with `idempotent: false` (an item runs again \
           if another one ends their process; remove one of the two)",
        ],
    );
    check(
        &step("exclusive: true"),
        &[
            "2:7 E0124 `concurrency` cannot be combined with `exclusive` (an exclusive attempt needs \
           a process of its own; remove one of the two)",
        ],
    );
}

#[test]
fn concurrency_in_a_container_is_refused() {
    check(
        "container: tools\nsteps:\n  a: {concurrency: 8, command_type: python, command: a.b}\n",
        &[
            "3:7 E0124 `concurrency` cannot be used in a container (each item would start a \
             process; run the step directly on a worker, or replace `concurrency` with `batch` on \
             the map and `asyncio.gather` in the function)",
        ],
    );
}

#[test]
fn reuse_in_a_container_is_a_warning() {
    check(
        "container: tools\nsteps:\n  a: {reuse: true, command_type: python, command: a.b}\n",
        &[
            "3:7 E0228 `reuse` has no effect in a container (each attempt starts a new process; use \
           `batch` on the map to do more work in each)",
        ],
    );
}

#[test]
fn a_graph_with_an_exclusive_resident_function_does_not_verify() {
    let mut graph = graph("steps: {a: {reuse: true, command_type: python, command: a.b}}");
    graph.tasks[0].guarantees.exclusive = true;
    assert!(graph.verify().is_err());
}

#[test]
fn a_notebook_stores_its_executed_copy() {
    let all = graph(
        "dag:\n  steps:\n    a: {command_type: notebook, command: n/a.ipynb, next: b, \
         optional_ploomber_args: {x: 1}}\n    \
         b: {command_type: notebook, command: b.ipynb, notebook_output_path: out.ipynb, \
         output_cell_tag: tag}\n",
    );
    let found = all.tasks.iter().map(|task| match &task.function {
        Function::Process(TaskCommand::Notebook(notebook)) => {
            assert_eq!(
                task.catalog.put,
                std::slice::from_ref(&notebook.output_path)
            );
            format!(
                "{} {} {}",
                notebook.path, notebook.output_path, notebook.output_tag
            )
        }
        other => format!("{other:?}"),
    });
    let expected = [
        "n/a.ipynb n/a_out.ipynb magnus_output",
        "b.ipynb out.ipynb tag",
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);

    check(
        "steps: {a: {command_type: notebook, command: a.py}}\n",
        &["1:46 E0123 invalid notebook path `a.py` (the path must end with `.ipynb`)"],
    );
}

#[test]
fn only_python_code_returns_objects() {
    check_task(
        "returns: [{name: x, kind: object}]",
        &[
            "2:19 E0104 a shell command cannot return the Python object `x` (write it to a file \
             and list the file under `catalog`)",
        ],
    );
}

#[test]
fn secrets_are_declared_by_name_and_masked_in_other_tasks() {
    use dagmar_types::graph::{SecretSource, Secrets, Task, propagate_between_tasks};
    let dotenv = |file: &str| SecretSource::Dotenv {
        file: file.to_owned(),
    };
    let secrets = |names: &[&str], masked: &[&str], source| Secrets {
        on_demand: Vec::new(),
        names: names.iter().map(|name| name.to_string()).collect(),
        masked: masked.iter().map(|name| name.to_string()).collect(),
        source,
        other_sources: Vec::new(),
    };

    let both = graph(
        "secrets: {type: dotenv, config: {location: a.env}}\n\
         steps: {a: {command: x, secrets: [B, A, B]}, b: {command: y}}\n",
    );
    assert_eq!(
        both.tasks[0].secrets,
        secrets(&["A", "B"], &[], dotenv("a.env"))
    );
    assert_eq!(
        both.tasks[1].secrets,
        secrets(&[], &["A", "B"], dotenv("a.env"))
    );

    let mut tasks = [
        both.tasks[1].clone(),
        both.tasks[0].clone(),
        Task::default(),
    ];
    tasks[0].secrets = secrets(&["A"], &[], dotenv("b.env"));
    propagate_between_tasks(&mut tasks);
    let others = |file: &str, names: &[&str]| {
        vec![(
            dotenv(file),
            names
                .iter()
                .map(|name| name.to_string())
                .collect::<Vec<_>>(),
        )]
    };

    assert_eq!(tasks[0].secrets.other_sources, others("a.env", &["A", "B"]));
    assert_eq!(tasks[1].secrets.other_sources, others("b.env", &["A"]));
    assert_eq!(tasks[2].secrets.masked, ["A"]);
    assert_eq!(
        tasks[2].secrets.other_sources,
        tasks[0].secrets.other_sources
    );

    let none = graph("secrets: {type: files}\nsteps: {a: {command: x}}\n");
    assert_eq!(none.tasks[0].secrets, Secrets::default());
    let help = "(use a valid environment variable name, such as `API_TOKEN`)";
    let expected = format!("2:29 E0135 invalid secret name `DAGMAR_RUN` {help}");
    check_task("secrets: [DAGMAR_RUN]", &[&expected]);
    check(
        "secrets: {type: vault}\nsteps: {a: {command: x}}\n",
        &[
            "1:17 E0127 unknown secrets provider `vault` (expected one of: env, dotenv, files, \
             command, aws-secrets-manager, exec:NAME)",
        ],
    );
    check(
        "secrets: [A]\nsteps: {a: {command: x}}\n",
        &[
            "1:1 E0104 top-level `secrets` must select a provider, such as `{type: dotenv}` (list \
           secret names in the steps that use them)",
        ],
    );
}

#[test]
fn a_function_can_be_a_lambda() {
    let graph = graph("steps: {a: {command_type: python-lambda, command: 'lambda x: {1: x}'}}\n");
    let Function::Process(TaskCommand::Python(function)) = &graph.tasks[0].function else {
        panic!("{:?}", graph.tasks[0].function)
    };
    assert_eq!(function.path, "lambda x: {1: x}");

    for invalid in ["x + 1", "lambda", "lambdas.all"] {
        check(
            &format!("steps: {{a: {{command_type: python-lambda, command: {invalid}}}}}\n"),
            &[&format!(
                "1:51 E0123 invalid Python function `{invalid}` (for example, `lambda x: {{\"y\": \
                 x + 1}}`)"
            )],
        );
    }
}
