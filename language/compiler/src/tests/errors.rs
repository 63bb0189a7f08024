//! Tests of errors: every kind of error, with its position and message.

use dagmar_support::size::quick_or_full;

use super::{check, graph, messages};

#[test]
fn empty_and_malformed_pipelines_are_reported() {
    let help = "(for example, `steps: {hello: {command: echo hello}}`)";
    for text in ["", "# only a comment\n", "---\n", "{}", "~"] {
        check(
            text,
            &[&format!(
                "1:1 E0105 the pipeline is empty: missing `steps` {help}"
            )],
        );
    }

    check(
        "42",
        &["1:1 E0104 a pipeline must be a mapping with `steps`, found an integer"],
    );
    check(
        "- a\n",
        &["1:1 E0104 a pipeline must be a mapping with `steps`, found a list"],
    );
    check("name: x\n", &["1:1 E0122 missing key `steps`"]);

    // The key is an annotation, not a misspelling.
    check("x-steps: {a: 1}\n", &["1:1 E0122 missing key `steps`"]);
    check("dag:\n  name: x\n", &["1:1 E0122 missing key `steps`"]);
    check(
        "dag:\n",
        &["1:1 E0104 `dag` must be a mapping, found nothing"],
    );
    check("steps:\n", &["1:1 E0105 `steps` is empty"]);
    check("steps: {}\n", &["1:1 E0105 `steps` is empty"]);
    check(
        "steps: none\n",
        &["1:8 E0104 `steps` must be a mapping, found a string"],
    );
    check(
        "steps:\n  - a\n",
        &[
            "1:1 E0104 `steps` must be a mapping of names to steps, found a list (write each step \
             as `NAME: {command: …}`, without a leading dash)",
        ],
    );
    check(
        "steps:\n  a: echo\n  b:\n",
        &[
            "2:3 E0104 step `a` must be a mapping, found a string (for example, `{command: echo \
             hello}`)",
            "3:3 E0104 step `b` must be a mapping, found nothing (for example, `{command: echo \
             hello}`)",
        ],
    );
    check(
        "steps: {fail: {type: fail}}\n",
        &["1:1 E0105 nothing to run: there are only terminal steps"],
    );
}

#[test]
fn oversized_files_are_rejected_before_parsing() {
    let text = format!("steps: {{a: {{command: \"{}\"}}}}", "x".repeat(64 << 20));
    let found = messages(&text);
    let expected = "0:0 E0107 the file is larger than 64 MiB (submit larger pipelines as a graph \
                    through the API)";
    assert_eq!(found, [expected]);
}

#[test]
fn yaml_errors_have_readable_messages() {
    check(
        "steps:\n  a: {type: stub}\n---\nsteps: {}\n",
        &[
            "3:1 E0106 a pipeline file must contain only one YAML document (move this document to \
             a separate file)",
        ],
    );
    check(
        "steps:\n\ta: {type: stub}\n",
        &["2:1 E0101 tabs are not allowed for indentation (indent with spaces)"],
    );
    check(
        "steps:\n  a:\n    command: echo a: b\n",
        &[
            "3:20 E0101 invalid YAML: unexpected `:` (quote strings that contain `: `, and check \
             the indentation)",
        ],
    );
    check(
        "steps:\n  a: {type: stub}\n  b: {type: stub}\n  a: {type: stub}\n",
        &["4:3 E0103 duplicate key `a`"],
    );
    check(
        "name: *nope\nsteps: {a: {type: stub}}\n",
        &[
            "1:7 E0108 alias `*nope` refers to an undefined anchor (define the anchor `&nope` \
             before the alias)",
        ],
    );
    check(
        "steps:\n  a: {command: !!python/object/apply:os.system ls}\n",
        &["2:16 E0109 the tag `!!python/object/apply:os.system` is not supported (remove the tag)"],
    );
    graph("\u{feff}steps:\r\n  a: {type: stub}\r\n");
    graph("steps:\n  on: {type: stub, next: yes}\n  yes: {type: stub}\n");
}

#[test]
fn an_anchor_is_read_for_each_alias_and_reported_once() {
    let text = "x-task: &t {command: echo, retrys: 3}\nsteps: {a: *t, b: *t}\n";
    check(
        text,
        &["1:28 E0102 unknown key `retrys` in a task (did you mean `retry`?)"],
    );
}

#[test]
fn step_names_are_validated() {
    let named = |name: &str| format!("steps: {{\"{name}\": {{type: stub}}}}\n");
    check(
        &named("a.b%c"),
        &["1:9 E0114 `.` is not allowed in the name `a.b%c` (for example, `a_b_c`)"],
    );
    check(
        &named("../../etc"),
        &["1:9 E0114 `.` is not allowed in the name `../../etc` (for example, `__/__/etc`)"],
    );

    // These characters separate the parts of a reference to an attempt or an item.
    check(&named("a:2 [b]"), &[]);
    check(&named(""), &["1:9 E0114 a step name must not be empty"]);
    check(
        &named(&"x".repeat(300)),
        &["1:9 E0114 a step name must be at most 255 bytes (got 300)"],
    );
    check(
        &named("a\\0b"),
        &["1:9 E0114 the control character U+0000 is not allowed in a name"],
    );
    check(
        &named("a\u{202e}b"),
        &["1:9 E0114 the bidirectional control U+202E is not allowed in a name"],
    );
    for name in ["a/b", "A B", "CON", "é", "load data", "-", "🦀"] {
        graph(&named(name));
    }
}

#[test]
fn references_to_unknown_steps_are_reported() {
    check(
        "start_at: extrct\nsteps:\n  extract: {type: stub, next: totl, on_failure: nowhere}\n  \
         total: {type: stub, needs: [extract, biuld]}\n",
        &[
            "1:11 E0110 `start_at` refers to unknown step `extrct` (did you mean `extract`?)",
            "3:31 E0110 `next` of `extract` refers to unknown step `totl` (did you mean `total`?)",
            "3:49 E0110 `on_failure` of `extract` refers to unknown step `nowhere` (available \
             steps: extract, total)",
            "4:40 E0110 step `total` needs unknown step `biuld` (available steps: extract, total)",
        ],
    );
    check(
        "steps:\n  a: {type: stub, next: success}\n  done: {type: success}\n",
        &[
            "2:25 E0110 `next` of `a` refers to unknown step `success` (the `success` step of this \
           section is named `done`)",
        ],
    );
    check(
        "steps:\n  a: {type: stub, next: [b], on_failure: }\n",
        &[
            "2:25 E0104 `next` must be a string, found a list",
            "2:30 E0104 `on_failure` has no value",
        ],
    );
}

#[test]
fn invalid_needs_are_reported() {
    let of = |needs: &str| {
        format!(
            "steps:\n  a: {{type: stub, needs: {needs}}}\n  b: {{type: stub}}\n  \
                 good: {{type: success}}\n"
        )
    };

    check(&of("[a]"), &["2:27 E0111 step `a` needs itself"]);
    check(&of("[b, b]"), &["2:30 E0111 step `a` needs `b` twice"]);
    check(
        &of("[good, fail]"),
        &[
            "2:27 E0111 step `a` cannot need the terminal step `good` (a terminal step ends the \
             section; list the step before it instead)",
            "2:33 E0111 step `a` cannot need the terminal step `fail` (a terminal step ends the \
             section; list the step before it instead)",
        ],
    );
    check(
        &of("b"),
        &["2:26 E0104 `needs` must be a list, found a string (use `needs: [b]`)"],
    );
    check(
        &of("~"),
        &[
            "2:26 E0104 `needs` must be a list, found nothing (for a step without dependencies, \
             use `needs: []`)",
        ],
    );
    check(
        &of("[[b]]"),
        &["2:27 E0104 `needs` must be a list of step names, found a list"],
    );
}

#[test]
fn cycles_are_listed_in_execution_order() {
    let help = "(remove one of these references)";
    check(
        "steps:\n  a: {type: stub, needs: [c]}\n  b: {type: stub, needs: [a]}\n  \
         c: {type: stub, needs: [b]}\n",
        &[&format!("2:3 E0113 dependency cycle: a → b → c → a {help}")],
    );
    check(
        "start_at: a\nsteps:\n  a: {type: stub, next: b}\n  b: {type: stub, next: a}\n",
        &[&format!("3:3 E0113 dependency cycle: a → b → a {help}")],
    );
    check(
        "steps: {a: {type: stub, next: a}}\n",
        &[&format!("1:9 E0113 dependency cycle: a → a {help}")],
    );

    // Mixed kinds of links, two separate cycles, and a step after one of them.
    check(
        "steps:\n  h: {type: stub, on_failure: i}\n  i: {type: stub, next: h}\n  \
         p: {type: stub, needs: [q]}\n  q: {type: stub, needs: [p]}\n  \
         z: {type: stub, needs: [q]}\n",
        &[
            &format!("2:3 E0113 dependency cycle: h → i → h {help}"),
            &format!("4:3 E0113 dependency cycle: p → q → p {help}"),
        ],
    );
}

#[test]
fn a_step_belongs_to_one_chain() {
    check(
        "steps:\n  a: {type: stub}\n  b: {type: stub, needs: [a], next: z}\n  \
         x: {type: stub, needs: [a], next: z}\n  z: {type: stub}\n",
        &[
            "4:37 E0112 `z` follows both `b` and `x`, so it could start twice (use `needs: [b, x]` \
           in `z` instead)",
        ],
    );

    // The first declared step is named first, even if the cycle is found from another one.
    check(
        "steps:\n  z: {type: stub, next: y}\n  y: {type: stub}\n  x: {type: stub, next: z}\n  \
         b: {type: stub, on_failure: z}\n",
        &[
            "5:31 E0112 `z` follows both `x` and `b`, so it could start twice (use `needs: [x, b]` \
           in `z` instead)",
        ],
    );
    check(
        "steps:\n  a: {type: stub, next: c}\n  b: {type: stub}\n  c: {type: stub, needs: [b]}\n",
        &[
            "2:25 E0117 `c` cannot both have `needs` and be the `next` of `a` (remove `next` and \
             add `a` to the `needs` of `c`)",
        ],
    );
}

#[test]
fn names_that_differ_only_in_unicode_form_are_rejected() {
    check(
        "parameters: {\"caf\u{e9}\": 1, \"cafe\u{301}\": 2, caf: 3}\nsteps:\n  \
         \"\u{c5}\": {type: stub}\n  \"A\u{30a}\": {type: stub}\n  \"\u{212b}\": {type: stub}\n  \
         \"\u{e5}\": {type: stub}\n",
        &[
            "1:25 E0103 `cafe\u{301}` appears twice, in different Unicode forms: cafe\\u{301} and \
             caf\\u{e9} (use the same form everywhere, or rename one of them)",
            "4:3 E0103 `A\u{30a}` appears twice, in different Unicode forms: A\\u{30a} and \\u{c5} \
             (use the same form everywhere, or rename one of them)",
            "5:3 E0103 `\u{212b}` appears twice, in different Unicode forms: \\u{212b} and \\u{c5} \
             (use the same form everywhere, or rename one of them)",
        ],
    );
}

#[test]
fn nothing_may_lead_to_start_at() {
    check(
        "start_at: b\nsteps:\n  a: {type: stub, needs: []}\n  b: {type: stub, needs: [a]}\n",
        &["4:19 E0116 the `start_at` step `b` cannot have `needs`"],
    );
    check(
        "start_at: b\nsteps:\n  a: {type: stub, next: b}\n  b: {type: stub}\n",
        &[
            "3:25 E0116 the `start_at` step `b` cannot be the target of `next`",
            "3:3 E0201 `a` never runs: it is unreachable from `start_at`",
        ],
    );
    check(
        "start_at: end\nsteps:\n  a: {type: stub}\n  end: {type: success}\n",
        &[
            "1:11 E0116 `start_at` cannot be the terminal step `end` (set `start_at` to the first \
           step to run)",
        ],
    );
}

#[test]
fn unreachable_steps_get_a_warning() {
    check(
        "start_at: a\nsteps:\n  a: {type: stub}\n  q: {type: stub, next: r}\n  r: {type: stub}\n  \
         n: {type: stub, needs: [a, r], next: m}\n  m: {type: stub}\n  fail: {type: fail}\n",
        &[
            "4:3 E0201 `q` never runs: it is unreachable from `start_at`",
            "5:3 E0201 `r` never runs: it only follows the unreachable step `q`",
            "6:3 E0201 `n` never runs: it needs the unreachable step `r`",
            "7:3 E0201 `m` never runs: it only follows the unreachable step `n`",
        ],
    );
}

#[test]
fn an_unreachable_step_may_lead_into_a_chain() {
    check(
        "start_at: a\nsteps:\n  a: {type: stub, next: b}\n  b: {type: stub}\n  \
         q: {type: stub, next: b}\n",
        &["5:3 E0201 `q` never runs: it is unreachable from `start_at`"],
    );
    check(
        "start_at: a\nsteps:\n  q: {type: stub, on_failure: b}\n  a: {type: stub, next: b}\n  \
         b: {type: stub}\n",
        &["3:3 E0201 `q` never runs: it is unreachable from `start_at`"],
    );
}

#[test]
fn unordered_steps_and_items_that_put_one_path_get_a_warning() {
    let help = "(later steps can get the wrong version of a file; put only paths that no other step \
                or item writes, or return each file as a value)";
    let steps = |needs: &str| {
        format!(
            "steps:\n  a: {{command: ls, catalog: {{put: [out]}}}}\n  \
             b: {{command: ls, needs: [{needs}], catalog: {{put: [out/]}}}}\n"
        )
    };
    let both =
        format!("3:3 E0208 `a` and `b` both put `out`, and neither depends on the other {help}");
    check(&steps(""), &[&both]);
    check(&steps("a"), &[]);

    let map = |path: &str| {
        format!(
            "parameters: {{xs: [1]}}\nsteps:\n  m:\n    type: map\n    iterate_on: xs\n    iterate_as: x\n    \
             branch:\n      steps:\n        fit: {{command: ls, catalog: {{put: ['{path}']}}}}\n"
        )
    };
    let every = format!("9:9 E0208 every item of the map puts `out` {help}");
    check(&map("out"), &[&every]);
    check(&map("out/${x}.csv"), &[]);
}

#[test]
fn unordered_steps_that_return_one_name_get_a_warning() {
    let step = |name: &str, rest: &str| format!("  {name}: {{command: ls, returns: [x]{rest}}}\n");
    let both = "both return `x`, and neither depends on the other (later steps see only one of the \
                values; use different names to keep both)";
    check(
        &format!(
            "steps:\n  a: {{type: stub}}\n{}{}",
            step("b", ", needs: [a]"),
            step("c", "")
        ),
        &[&format!("4:3 E0208 `b` and `c` {both}")],
    );
    let branch =
        |name: &str| format!("      {name}: {{steps: {{a: {{command: ls, returns: [x]}}}}}}\n");
    check(
        &format!(
            "steps:\n  p:\n    type: parallel\n    branches:\n{}{}",
            branch("l"),
            branch("r")
        ),
        &[&format!("6:11 E0208 `l` and `r` {both}")],
    );
    for other in [", needs: [b]", ", when: 'params.y'"] {
        check(
            &format!("steps:\n{}{}", step("b", ""), step("c", other)),
            &[],
        );
    }

    let handled = format!(
        "steps:\n{}{}",
        step("b", ", next: c, on_failure: d"),
        step("c", "")
    );
    check(&(handled + &step("d", "")), &[]);
}

#[test]
fn invalid_terminals_are_reported() {
    check(
        "steps:\n  a: {type: stub}\n  good: {type: success}\n  fine: {type: success, next: a}\n",
        &[
            "4:3 E0115 a section can have only one step of `type: success` (remove one of them and \
             point its references to the other)",
            "4:25 E0102 unknown key `next` in a terminal (expected one of type, description; \
             custom keys must start with `x-`)",
        ],
    );
    check(
        "steps:\n  success: {command: echo}\n  fail: {type: success}\n",
        &[
            "2:3 E0115 a step named `success` must have `type: success` (rename the step)",
            "3:3 E0115 a step named `fail` must have `type: fail` (rename the step)",
        ],
    );
}

#[test]
fn all_diagnostics_are_reported_at_once_errors_first() {
    let text = "dag:\n  start_at: a\n  steps:\n    a: {type: stubb}\n    b: {type: stub}\n    \
        c: {command: []}\nstep: 1\n";
    check(
        text,
        &[
            "4:15 E0127 unknown step type `stubb` (did you mean `stub`?)",
            "6:18 E0123 `command` must name a program",
            "5:5 E0201 `b` never runs: it is unreachable from `start_at`",
            "6:5 E0201 `c` never runs: it is unreachable from `start_at`",
            "7:1 E0202 `step` is ignored outside `dag` (did you mean `steps`?)",
        ],
    );
}

/// The collections that contain the value are reported, too.
#[test]
fn errors_inside_a_step_with_errors_are_reported_too() {
    let text = "steps:\n  m: {type: map, iterate_on: xs, iterate_as: a b, branch: {steps: {\n    \
        r: {command: y, needs: [q], retry: {max_attempts: 2, backoff: {first: 1x, most: 0}}}}}}\n";
    check(
        text,
        &[
            "2:46 E0130 invalid parameter name `a b` (names must be at most 255 bytes, without \
             spaces, `=` or control characters)",
            "3:29 E0110 step `r` needs unknown step `q` (available steps: r)",
            "3:75 E0120 `first` must be a duration, found `1x` (for example, `90s`, `5m`, `2h`, \
             `1d` or `500ms`; a plain number means seconds)",
            "3:85 E0120 `most` must be greater than 0 (for example, `90s`, `5m`, `2h`, `1d` or \
             `500ms`; a plain number means seconds)",
        ],
    );
}

#[test]
fn a_thousand_diagnostics_are_kept_and_all_are_counted() {
    let mut text = "steps:\n".to_owned();
    let errors = quick_or_full(1_100, 3_000);
    for step in 0..errors {
        text.push_str(&format!("  s{step}: {{type: stub, needs: [t{step}]}}\n"));
    }
    let found = crate::compile("p.yaml", &text).diagnostics;
    assert_eq!(found.count(crate::Severity::Error), errors);
    assert_eq!(found.iter().count(), crate::DIAGNOSTICS_MAX);
    let summary = format!("Found {errors} errors (50 shown).");
    assert_eq!(found.summary(), Some(summary));
    assert_eq!(messages("steps: {a: {type: stub}}\n"), [""; 0]);
}

#[test]
fn a_configuration_is_rejected_as_a_pipeline() {
    check(
        "executor: {type: local}\ncatalog: {type: file-system}\n",
        &[
            "1:1 E0104 this file is a configuration, not a pipeline (pass it with `dagmar run \
           PIPELINE -c FILE`)",
        ],
    );
}

#[test]
fn a_misspelt_terminal_has_a_suggestion() {
    let message = "`next` of `a` refers to unknown step `sucess` (did you mean `success`?)";
    check(
        "dag: {start_at: a, steps: {a: {type: stub, next: sucess}}}\n",
        &[&format!("1:50 E0110 {message}")],
    );
}
