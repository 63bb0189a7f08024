//! Tests of keys and values: unknown and planned keys, numbers and times out of range.

use std::sync::Arc;

use dagmar_types::graph::LocalCapacity;

use super::{check, graph};

#[track_caller]
fn check_task(keys: &str, expected: &[&str]) {
    check(&format!("steps:\n  a: {{command: x, {keys}}}\n"), expected);
}

#[test]
fn unknown_keys_have_a_suggestion_or_a_list() {
    check_task(
        "retrys: 3",
        &["2:19 E0102 unknown key `retrys` in a task (did you mean `retry`?)"],
    );
    let keys = crate::spec::key_tables::TASK.all().map(|key| key.name);
    let keys = keys.collect::<Vec<_>>().join(", ");
    let expected = format!(
        "2:19 E0102 unknown key `colour` in a task (expected one of {keys}; custom keys must start \
         with `x-`)"
    );
    check_task("colour: blue", &[&expected]);
    check_task(
        "iterate_on: x",
        &[
            "2:19 E0102 unknown key `iterate_on` in a task (`iterate_on` belongs in a step of \
           `type: map`)",
        ],
    );
    check_task(
        "retry: {max_attempt: 3}, resources: {cpu: 1}",
        &[
            "2:27 E0102 unknown key `max_attempt` in `retry` (did you mean `max_attempts`?)",
            "2:56 E0102 unknown key `cpu` in `resources` (did you mean `cpus`?)",
        ],
    );
    check(
        "stpes: {a: {type: stub}}\n",
        // The missing `steps` is not reported, because it is misspelt.
        &["1:1 E0102 unknown key `stpes` in a pipeline (did you mean `steps`?)"],
    );
}

#[test]
fn annotation_keys_are_accepted() {
    graph(
        "x-notes: {any: thing}\nsteps:\n  x-template: 1\n  a: {type: stub, colour: red, x-y: 1}\n  \
         b: {command: x, x-owner: me, retry: {max_attempts: 2, x-why: flaky}}\n",
    );
    check(
        "steps:\n  a: {type: stub, next: x-ray}\n  x-ray: {command: y}\n",
        &[
            "2:25 E0110 `next` of `a` refers to unknown step `x-ray` (keys that start with `x-` \
             are annotations, not steps)",
            "3:3 E0206 `x-ray` is an annotation, not a step (keys that start with `x-` are \
             ignored; rename the step to run it)",
        ],
    );
}

#[test]
fn only_near_misses_next_to_dag_are_reported() {
    check(
        "shared: 1\nsteps: &s {}\nparamters: {n: 1}\ndescription: x\n\
         dag: {steps: {a: {type: stub}}}\n",
        &[
            "3:1 E0202 `paramters` is ignored outside `dag` (did you mean `parameters`?)",
            "4:1 E0202 `description` is ignored outside `dag` (move it into `dag`)",
        ],
    );
    assert_eq!(
        graph("parameters: {n: 1}\ndag: {steps: {a: {type: stub}}}\n")
            .parameters
            .len(),
        1
    );

    check(
        "parameters: {n: 1}\ndag: {parameters: {n: 2}, steps: {a: {type: stub}}}\n",
        &["1:1 E0124 `parameters` is set both inside and outside `dag` (remove one of them)"],
    );
}

#[test]
fn planned_keys_are_rejected_with_a_message() {
    let keys = ["context_path"];
    for key in keys {
        let expected = format!("2:19 E0118 `{key}` is not supported yet");
        check_task(&format!("{key}: 1"), &[&expected]);
    }

    for kind in ["container", "torch"] {
        check_task(
            &format!("command_type: {kind}"),
            &[&format!(
                "2:33 E0118 `command_type: {kind}` is not supported yet (expected one of: shell, \
                 python, notebook)"
            )],
        );
    }

    check_task(
        "command_type: shel",
        &["2:33 E0127 unknown command type `shel` (did you mean `shell`?)"],
    );
    check_task(
        "retry: {on: [0, 1]}",
        &["2:32 E0119 `on` must be an integer from 1 to 255, found `0`"],
    );
}

#[test]
fn resources_labels_and_priorities_are_validated() {
    check_task(
        "resources: {memory: 1.5GB, gpus: 2, licences: 1, x-note: 0}",
        &[],
    );
    check_task("requires: {zone: a, disk/kind: ssd}, priority: -5", &[]);
    check_task(
        "resources: {memory: 10, gpu: 1, RAM: 1GB, a b: 1}",
        &[
            "2:39 E0119 `memory` must be a size such as `4GB`, found `10` (use MB, GB or TB, or \
             MiB, GiB or TiB for powers of 1024)",
            "2:43 E0102 unknown key `gpu` in `resources` (did you mean `gpus`?)",
            "2:51 E0102 unknown key `RAM` in `resources` (did you mean `memory`?)",
            "2:61 E0102 invalid resource name `a b` (names must consist of at most 63 letters, \
             digits, `-`, `_`, `.` and `/`)",
        ],
    );
    check_task(
        "priority: -2147483648",
        &[
            "2:29 E0119 `priority` must be an integer from -1000000 to 1000000, found \
             `-2147483648` (higher priorities run first)",
        ],
    );
    check_task(
        "priority: high",
        &[
            "2:29 E0119 `priority` must be an integer from -1000000 to 1000000, found `high` (\
             higher priorities run first)",
        ],
    );
}

#[test]
fn env_and_shell_are_validated() {
    let help = "(variable names cannot contain `=`, and Dagmar's own variables and parameters are \
                reserved)";
    for name in ["A=B", "DAGMAR_RUN", "MAGNUS_PRM_x", "MAGNUS_RUN_ID"] {
        let expected = format!("2:25 E0135 `env` cannot set `{name}` {help}");
        check_task(&format!("env: {{{name}: 1}}"), &[expected.as_str()]);
    }

    check_task(
        "env: {A: [1]}",
        &["2:28 E0104 `A` must be a string, found a list"],
    );
    check_task(
        "env: 5",
        &["2:24 E0104 `env` must be a mapping, found an integer"],
    );
    check_task(
        "shell: fish",
        &[
            "2:26 E0123 unknown shell `fish` (use sh, bash, sh-last-line, or a list such as `[zsh, \
           -ec]`)",
        ],
    );
    check_task("shell: []", &["2:26 E0123 `shell` must name a program"]);
    check(
        "steps: {a: {command: [x], shell: bash}}\n",
        &[
            "1:27 E0124 `shell` cannot be used when `command` is a list (write the command as a \
           string)",
        ],
    );
}

#[test]
fn mutex_names_are_validated() {
    let help = "use at most 128 letters, digits, `-`, `_` and `.`, starting with a letter or digit";
    for name in ["a b", "../a", ".a", "a/b"] {
        let expected = format!("2:26 E0134 invalid mutex name `{name}` ({help})");
        check_task(&format!("mutex: {name}"), &[expected.as_str()]);
    }

    check_task("pool: warehouse", &[]);
    check_task(
        "pool: []",
        &["2:25 E0104 `pool` must be a string, found a list"],
    );
    check_task(
        "pool: a, mutex: b",
        &["2:19 E0124 `pool` cannot be combined with `mutex` (remove one of them)"],
    );
    check_task(
        "mutex: []",
        &["2:26 E0104 `mutex` must be a string, found a list"],
    );
}

#[test]
fn exclusive_and_idempotent_are_booleans() {
    check_task(
        "exclusive: yes",
        &["2:30 E0104 `exclusive` must be true or false, found a string"],
    );
    check_task(
        "idempotent: 0",
        &["2:31 E0104 `idempotent` must be true or false, found an integer"],
    );
}

#[test]
fn numbers_are_range_checked() {
    for input in ["010", "-1", "0", "99999999999", "1e3", "\"3\"", "many"] {
        let found = if input.starts_with('"') {
            input.into()
        } else {
            format!("`{input}`")
        };
        check_task(
            &format!("max_attempts: {input}"),
            &[&format!(
                "2:33 E0119 `max_attempts` must be an integer from 1 to 100, found {found}"
            )],
        );
    }

    check_task(
        "max_attempts: [3]",
        &["2:33 E0119 `max_attempts` must be an integer from 1 to 100, found a list"],
    );
    for input in ["0", "1e6", "-1", "1000000", ".inf", "0.0001"] {
        check_task(
            &format!("resources: {{cpus: {input}}}"),
            &[&format!(
                "2:37 E0119 `cpus` must be a number from 0.001 to 10000, found `{input}` (for \
                 example, `2`, or `0.5` for half a CPU)"
            )],
        );
    }
}

#[test]
fn durations_are_validated() {
    let help = "(for example, `90s`, `5m`, `2h`, `1d` or `500ms`; a plain number means seconds)";
    for input in ["-3s", "1y", "soon", "1.5h"] {
        let message = format!("`timeout` must be a duration, found `{input}`");
        check_task(
            &format!("timeout: {input}"),
            &[&format!("2:28 E0120 {message} {help}")],
        );
    }

    check_task(
        "timeout: 0s",
        &[&format!(
            "2:28 E0120 `timeout` must be greater than 0 {help}"
        )],
    );
    check_task(
        "max_time: 99999d",
        &[&format!(
            "2:29 E0120 `max_time` must be at most 366 days, found `99999d` {help}"
        )],
    );
    check_task(
        "timeout: 5, max_time: 5",
        &[
            "2:31 E0124 `timeout` and `max_time` are synonyms and cannot be combined (remove one \
             of them)",
        ],
    );
}

#[test]
fn retry_policies_are_validated() {
    check_task(
        "retry: 0",
        &["2:26 E0119 `retry` must be an integer from 1 to 100, found `0`"],
    );
    check_task(
        "retry: often",
        &["2:26 E0104 `retry` must be a number or a mapping, found a string"],
    );
    let graph = graph("steps: {a: {command: x, retry: 3}}\n");
    assert_eq!(graph.tasks[0].max_attempts, 3, "as in Magnus 0.4");

    check_task(
        "retry: {max_attempts: 3}, max_attempts: 3",
        &["2:45 E0124 `max_attempts` is set both on the step and in `retry` (remove one of them)"],
    );
    check_task(
        "retry: {backoff: {most: 5}}",
        &["2:27 E0122 `backoff` is missing `first`, the delay before the second attempt"],
    );
    check_task(
        "retry: {backoff: {first: 10, most: 5}}",
        &["2:54 E0120 `most` must not be shorter than `first`"],
    );
}

#[test]
fn commands_are_validated() {
    let command = |input: &str, expected: &[&str]| {
        check(&format!("steps:\n  a: {{command: {input}}}\n"), expected);
    };
    command("", &["2:7 E0123 `command` must not be empty"]);
    command("\"\"", &["2:16 E0123 `command` must not be empty"]);
    command("' '", &["2:16 E0123 `command` must not be empty"]);
    command("[]", &["2:16 E0123 `command` must name a program"]);
    command("['', x]", &["2:16 E0123 `command` must name a program"]);
    command(
        "{a: b}",
        &["2:16 E0104 `command` must be a string or a list of arguments, found a mapping"],
    );
    command(
        "[echo, [x], ~]",
        &[
            "2:23 E0123 elements of `command` must be strings, found a list",
            "2:28 E0123 elements of `command` must be strings, found nothing",
        ],
    );
    command(
        "\"a\\0b\"",
        &["2:16 E0123 `command` contains a NUL character"],
    );
    command(
        "[echo, \"a\\0b\"]",
        &["2:23 E0123 element 2 of `command` contains a NUL character"],
    );
    let long = "x".repeat(200_000);
    command(
        &format!("[echo, {long}]"),
        &["2:23 E0123 element 2 of `command` must be at most 131071 bytes (got 200000)"],
    );
    command(
        &format!("\"{long}\""),
        &["2:16 E0123 `command` must be at most 130048 bytes (got 200000)"],
    );
    let many = format!("{},", "x".repeat(100_000)).repeat(11);
    command(
        &format!("[{many}]"),
        &["2:7 E0123 `command` must be at most 1048576 bytes (got 1100000)"],
    );
    check(
        "steps:\n  a: {comand: x}\n",
        &["2:7 E0102 unknown key `comand` in a task (did you mean `command`?)"],
    );

    // Other missing keys are reported at the same time.
    check(
        "steps:\n  a: {retrys: 3}\n",
        &[
            "2:3 E0122 step `a` is missing `command` (for a step that does nothing, use `type: \
             stub`)",
            "2:7 E0102 unknown key `retrys` in a task (did you mean `retry`?)",
        ],
    );
    check(
        "steps:\n  a: {next: b}\n  b: {type: stub}\n",
        &[
            "2:3 E0122 step `a` is missing `command` (for a step that does nothing, use `type: \
           stub`)",
        ],
    );
}

#[test]
fn maps_are_validated() {
    check(
        "steps:\n  m: {type: map, next: z}\n  z: {type: stub}\n",
        &[
            "2:3 E0122 map step `m` is missing `iterate_on`",
            "2:3 E0122 map step `m` is missing `iterate_as`",
            "2:3 E0122 map step `m` is missing `branch`",
        ],
    );
    check(
        "steps:\n  m:\n    type: map\n    iterate_on: the list\n    iterate_as: x\n    \
         max_parallel: 0\n    command: x\n    branch:\n      start: a\n      \
         steps: {a: {needs: [b]}}\n",
        &[
            "4:17 E0130 invalid parameter name `the list` (names must be at most 255 bytes, \
             without spaces, `=` or control characters)",
            "6:19 E0119 `max_parallel` must be an integer from 1 to 4294967295, found `0`",
            "7:5 E0102 unknown key `command` in a map (`command` belongs in a task)",
            "9:7 E0102 unknown key `start` in a branch (did you mean `start_at`?)",
            "10:15 E0122 step `a` is missing `command` (for a step that does nothing, use `type: \
             stub`)",
        ],
    );
    check(
        "steps:\n  m: {type: map, iterate_on: xs, iterate_as: x, index_as: x, branch: {steps: {a: \
         {type: stub}}}}\n",
        &["2:59 E0130 `iterate_as` and `index_as` are both set to `x` (rename one of them)"],
    );
    check(
        "parameters: {n: 3}\nsteps:\n  m: {type: map, iterate_on: n, iterate_as: x, branch: \
         {steps: {a: {type: stub}}}}\n",
        &[
            "3:30 E0205 a map needs a list or a directory, but `n` is an integer (the map will \
             fail unless an earlier step returns a list with this name)",
        ],
    );
}

#[test]
fn parameter_declarations_are_validated() {
    let declared = |text: &str, expected: &[&str]| {
        check(
            &format!("parameters:\n  {text}\nsteps: {{a: {{type: stub}}}}\n"),
            expected,
        );
    };

    declared(
        "\"A=B\": 1",
        &[
            "2:3 E0130 invalid parameter name `A=B` (names must be at most 255 bytes, without \
           spaces, `=` or control characters)",
        ],
    );
    declared(
        "n: {type: integr, default: 3}",
        &["2:13 E0130 unknown parameter type `integr` (did you mean `integer`?)"],
    );
    declared(
        "n: {type: integer, default: abc}",
        &["2:31 E0131 the default of parameter n must be an integer, found a string"],
    );
    declared(
        "n: {type: integer, defualt: 3}",
        &["2:22 E0102 unknown key `defualt` in a parameter (did you mean `default`?)"],
    );
    declared(
        "n: {typ: text}",
        &["2:7 E0102 unknown key `typ` in a parameter (did you mean `type`?)"],
    );
    declared(
        "n: {defalt: 3, note: x}",
        &[
            "2:7 E0102 unknown key `defalt` in a parameter (did you mean `default`?)",
            "2:18 E0102 unknown key `note` in a parameter (expected one of type, default, \
             choices, \
                 ref, offset, window, description; custom keys must start with `x-`)",
        ],
    );
    declared("token: {type: text}", &[]);
    declared("value: {typ: express, tape: 3}", &[]);
    declared(
        "n: [1, .nan]",
        &["2:10 E0119 `.nan` is not a finite number (quote the value if it is a string)"],
    );
    declared(
        "PATH: x",
        &[
            "2:3 E0203 parameter `PATH` is not exported to steps because the variable name is \
           reserved (read it from `DAGMAR_PRM_PATH` or from the file `$DAGMAR_PARAMETERS`)",
        ],
    );
}

#[test]
fn steps_too_large_for_the_known_worker_get_a_warning() {
    let text = "steps:\n  a: {command: x, resources: {cpus: 2.5}}\n  \
                b: {command: x, resources: {cpus: 2}}\n";
    let found = |capacity| {
        let compiled = super::compile_file("p.yaml", text, capacity, Arc::default());
        assert!(compiled.graph.is_some());
        compiled.diagnostics.render(false)
    };

    assert_eq!(found(None), "");
    let capacity = |cpu_millis| {
        Some(LocalCapacity {
            cpu_millis,
            amounts: Vec::new(),
        })
    };

    assert_eq!(found(capacity(2_500)), "");
    let rendered = found(capacity(2_000));
    assert!(
        rendered.contains("warning[E0217]: the step requests 2.5 CPUs"),
        "{rendered}"
    );
    assert!(
        rendered.contains("but this machine has 2 CPUs"),
        "{rendered}"
    );
    assert!(rendered.contains("p.yaml:2:37"), "{rendered}");
}

#[test]
fn catalog_patterns_stay_in_the_working_directory() {
    let catalog = |keys: &str| {
        let text = format!("steps:\n  a: {{command: x, catalog: {{{keys}}}}}\n");
        graph(&text).tasks.remove(0).catalog
    };
    let read = catalog("get: [a.csv], put: ['out/*.csv', models/]");
    assert_eq!(
        (read.get, read.put),
        (
            vec!["a.csv".into()],
            vec!["out/*.csv".into(), "models/".into()]
        )
    );

    let read = catalog("compute_data_folder: data/, put: [x], optional: true, store_copy: false");
    assert_eq!(
        (&*read.put, read.is_optional, read.is_hash_only),
        (&["data/x".to_owned()][..], true, true)
    );
    assert!(catalog("optional: true").is_empty() && catalog("").is_empty());

    check_task(
        "catalog: {put: a.csv}",
        &["2:34 E0104 `put` must be a list, found a string (use `put: [\"a.csv\"]`)"],
    );
    check_task(
        "catalog: [a.csv]",
        &[
            "2:28 E0104 `catalog` must be a mapping, found a list (use `put: [a.csv]` to store \
           artifacts and `get: [a.csv]` to fetch them in later steps)",
        ],
    );
    let help = "use paths relative to the step's working directory, such as `data/*.csv`, `models` \
                or `**/*.json`";
    for (pattern, reason) in [
        ("../a", "the path is outside the step's working directory"),
        (
            "/etc/passwd",
            "the path is outside the step's working directory",
        ),
        (
            "a/../../b",
            "the path is outside the step's working directory",
        ),
        ("'a[b'", "unclosed character class; missing ']'"),
    ] {
        let shown = pattern.trim_matches('\'');
        let expected = format!("2:35 E0160 invalid path pattern `{shown}`: {reason} ({help})");
        check_task(&format!("catalog: {{put: [{pattern}]}}"), &[&expected]);
    }
}
