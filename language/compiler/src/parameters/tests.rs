//! Tests of parameters: sources, precedence, errors.

use dagmar_types::value::Value;

use super::{InitialParameters, ParameterSources, initial_values};
use crate::compile;

const PIPELINE: &str = "\
parameters:
  n: 4
  name: {type: text}
  rate: {type: number, default: 0.5}
  flag: false
  list: [1]
  free:
steps: {a: {type: stub}}
";

fn initial(
    pipeline: &str,
    file: &str,
    environment: &[(&str, &str)],
    arguments: &[&str],
) -> InitialParameters {
    let compiled = compile("pipeline.yaml", pipeline);
    assert!(compiled.graph.is_some(), "compiles");
    let environment: Vec<_> = environment
        .iter()
        .map(|(name, text)| (name.to_string(), text.to_string()))
        .collect();
    let arguments: Vec<_> = arguments
        .iter()
        .map(|argument| argument.to_string())
        .collect();
    let sources = ParameterSources {
        file: (!file.is_empty()).then_some(("values.yaml", file)),
        environment: &environment,
        arguments: &arguments,
        ..ParameterSources::default()
    };
    initial_values(&compiled.declarations.unwrap(), &sources)
}

/// Checks all values, written `name=json`, in order.
#[track_caller]
fn check(file: &str, environment: &[(&str, &str)], arguments: &[&str], expected: &[&str]) {
    let initial = initial(PIPELINE, file, environment, arguments);
    let Some(values) = initial.values else {
        panic!("{}", initial.diagnostics.render(false))
    };
    let found: Vec<_> = values
        .iter()
        .map(|(name, value)| format!("{name}={}", value.raw_json()))
        .collect();
    assert_eq!(found, expected);
}

/// Checks code, message, help and location of each diagnostic.
#[track_caller]
fn assert_rejected(
    file: &str,
    environment: &[(&str, &str)],
    arguments: &[&str],
    expected: &[&str],
) {
    let initial = initial(PIPELINE, file, environment, arguments);
    assert_eq!(initial.values, None);
    let found: Vec<_> = initial
        .diagnostics
        .iter()
        .map(|diagnostic| {
            let location = diagnostic.location.as_ref();
            let location = location.map(|at| format!("{}:{}:{} ", at.file, at.line, at.column));
            let help = diagnostic
                .help
                .as_ref()
                .map(|help| format!(" ({help})"))
                .unwrap_or_default();
            format!(
                "{}{} {}{help}",
                location.unwrap_or_default(),
                diagnostic.code,
                diagnostic.message
            )
        })
        .collect();
    assert_eq!(found, expected);
}

const REST: [&str; 6] = [
    "flag=false",
    "free=null",
    "list=[1]",
    "n=4",
    "name=\"x\"",
    "rate=0.5",
];

#[test]
fn precedence_is_defaults_then_file_then_environment_then_arguments() {
    check("", &[], &["name=x"], &REST);
    let n = |value: &'static str| {
        let mut all = REST;
        all[3] = value;
        all
    };
    let environment = [("DAGMAR_PRM_n", "2"), ("PATH", "/bin"), ("n", "7")];
    check("n: 1\nname: x\n", &[], &[], &n("n=1"));
    check("n: 1\nname: x\n", &environment, &[], &n("n=2"));
    check("n: 1\nname: x\n", &environment, &["n=3"], &n("n=3"));
}

#[test]
fn magnus_variables_give_lowercase_names() {
    let environment = [
        ("MAGNUS_PRM_NAME", "m"),
        ("RUNNABLE_PRM_NAME", "r"),
        ("MAGNUS_PRM_N", "1"),
    ];
    let mut expected = REST;
    expected[3] = "n=1";
    expected[4] = "name=\"r\"";
    check("", &environment, &[], &expected);
    let mut environment = environment.to_vec();
    environment.push(("DAGMAR_PRM_name", "d"));
    expected[4] = "name=\"d\"";
    check("", &environment, &[], &expected);
}

#[test]
fn texts_are_read_by_the_declared_type() {
    check(
        "",
        &[("RUNNABLE_PRM_flag", "True")],
        &[
            "name=1.10",
            "rate=3",
            "n=100000000000000000000001",
            "list=[\"a\",2]",
            "free=7",
        ],
        &[
            "flag=true",
            "free=7",
            "list=[\"a\", 2]",
            "n=100000000000000000000001",
            "name=\"1.10\"",
            "rate=3",
        ],
    );
    check(
        "",
        &[],
        &["name=", "free=a=b", "rate=1e-7"],
        &[
            "flag=false",
            "free=\"a=b\"",
            "list=[1]",
            "n=4",
            "name=\"\"",
            "rate=1e-7",
        ],
    );
}

#[test]
fn texts_and_numbers_keep_their_digits() {
    let check = |file: &str, environment: &[(&str, &str)], arguments: &[&str], free, name, rate| {
        let expected = ["flag=false", free, "list=[1]", "n=4", name, rate];
        check(file, environment, arguments, &expected);
    };
    let file = "name: 1.10\nfree: 12e4567\nrate: 2.50\n";
    check(
        file,
        &[],
        &[],
        "free=\"12e4567\"",
        "name=\"1.10\"",
        "rate=2.50",
    );
    let environment = [("DAGMAR_PRM_name", "\"1.10\""), ("MAGNUS_PRM_free", "1.10")];
    check(
        "",
        &environment,
        &["rate=1e5"],
        "free=1.10",
        "name=\"1.10\"",
        "rate=1e5",
    );
    let arguments = ["name=\"1.10\"", "free=12e4567", "rate=0.90"];
    check(
        "",
        &[],
        &arguments,
        "free=\"12e4567\"",
        r#"name="\"1.10\"""#,
        "rate=0.90",
    );
}

#[test]
fn a_file_may_be_json_and_hold_more_than_is_declared() {
    let file =
        "{\n\t\"name\": \"x\",\n\t\"more\": {\"deep\": [1, {\"é\": null}]},\n\t\"rate\": 1\n}\n";
    let expected = [
        "flag=false",
        "free=null",
        "list=[1]",
        "more={\"deep\": [1, {\"\\u00e9\": null}]}",
        "n=4",
        "name=\"x\"",
        "rate=1",
    ];
    check(file, &[], &[], &expected);
    check("# nothing\n", &[], &["name=x"], &REST);
}

#[test]
fn a_type_mismatch_names_both_types_and_the_declaration() {
    assert_rejected(
        "",
        &[],
        &["n=abc", "name=x"],
        &[
            "E0131 parameter n must be an integer, found \"abc\" (declared at pipeline.yaml:2, \
           default 4)",
        ],
    );
    assert_rejected(
        "",
        &[("DAGMAR_PRM_flag", "yes")],
        &["n=2.5", "list={}", "name=x"],
        &[
            "E0131 parameter flag must be a boolean, found \"yes\" (declared at pipeline.yaml:5, \
             default false) (the value comes from the environment variable DAGMAR_PRM_flag)",
            "E0131 parameter n must be an integer, found \"2.5\" (declared at pipeline.yaml:2, \
             default 4)",
            "E0131 parameter list must be a list, found \"{}\" (declared at pipeline.yaml:6, \
             default [1])",
        ],
    );
    assert_rejected(
        "name: [5]\nn: [1]\n",
        &[],
        &[],
        &[
            "values.yaml:1:7 E0131 parameter name must be a string, found [5] (declared at \
             pipeline.yaml:3)",
            "values.yaml:2:4 E0131 parameter n must be an integer, found [1] (declared at \
             pipeline.yaml:2, default 4)",
        ],
    );
}

#[test]
fn malformed_and_repeated_arguments_are_rejected() {
    assert_rejected(
        "",
        &[],
        &["x", "=v", "a b=1", "name=1", "name=2"],
        &[
            "E0132 -p x: expected name=value (for example, `-p x=1`)",
            "E0132 -p =v: expected name=value",
            "E0132 -p a b=1: expected name=value",
            "E0132 -p name is given twice: name=1 and name=2",
        ],
    );
}

#[test]
fn a_declared_parameter_without_a_default_must_be_given() {
    assert_rejected(
        "",
        &[],
        &[],
        &[
            "E0133 missing value for parameter name (declared at pipeline.yaml:3) (pass `-p \
             name=…`, or declare a default)",
        ],
    );
}

#[test]
fn an_undeclared_parameter_is_accepted_with_a_warning() {
    let found = initial(PIPELINE, "", &[], &["name=x", "nme=y"]);
    assert_eq!(found.values.map(|values| values.len()), Some(7));
    let expected = "warning[E0204]: parameter nme is not declared in the pipeline
 |
 = help: did you mean `name`?

Found 1 warning.
";
    assert_eq!(found.diagnostics.render(false), expected);
    let silent = initial("steps: {a: {type: stub}}\n", "", &[], &["any=y"]);
    assert!(silent.diagnostics.is_empty());
    assert_eq!(silent.values.map(|values| values.len()), Some(1));
}

#[test]
fn a_parameters_file_in_json_is_read_as_json() {
    let value = |file| {
        initial("steps: {a: {type: stub}}\n", file, &[], &[])
            .values
            .unwrap()[0]
            .1
            .clone()
    };

    assert_eq!(value(r#"{"a": 1e5}"#).raw_json(), "1e+5");
    assert_eq!(value(r#"{"a": 1.10}"#).raw_json(), "1.10");
    assert_eq!(
        value(r#"{"a": [1e5, "1e5"]}"#).raw_json(),
        r#"[1e+5, "1e5"]"#
    );
    assert_eq!(value("a: 1e5\n").raw_json(), r#""1e5""#);
}

#[test]
fn a_parameters_file_that_is_not_a_mapping_is_rejected() {
    assert_rejected(
        "- 1\n",
        &[],
        &[],
        &[
            "values.yaml:1:1 E0104 a parameters file must be a mapping of names to values, found a \
           list",
        ],
    );
    assert_rejected(
        "a: 1\na: 2\n\"b c\": 1\n",
        &[],
        &["name=x"],
        &[
            "values.yaml:2:1 E0103 duplicate key `a`",
            "values.yaml:3:1 E0130 invalid parameter name `b c`",
        ],
    );
}

#[test]
fn values_are_checked_even_if_the_pipeline_has_errors() {
    let text = "parameters: {n: 4, m: {typ: text}}\nsteps: {a: {typ: stub}}\n";
    let compiled = compile("pipeline.yaml", text);
    assert!(compiled.graph.is_none());

    let arguments = ["n=abc".to_owned(), "m=1".to_owned(), "o".to_owned()];
    let sources = ParameterSources {
        arguments: &arguments,
        ..ParameterSources::default()
    };
    let found = initial_values(&compiled.declarations.unwrap(), &sources).diagnostics;
    let codes: Vec<_> = found
        .iter()
        .map(|diagnostic| diagnostic.code.as_str())
        .collect();

    // Parameters that may be declared in an unreadable part are not reported as undeclared.
    assert_eq!(codes, ["E0131", "E0132"]);
    assert!(compile("pipeline.yaml", "steps: [").declarations.is_none());
}

#[test]
fn a_recorded_value_never_becomes_a_local_path() {
    let cases = [
        ("{type: file}", r#""/key""#),
        ("{type: dir}", r#""/keys""#),
        ("{type: file}", "7"),
        ("{type: json}", r#"[{"dagmar_path":"/key"}]"#),
    ];
    for (declaration, recorded) in cases {
        let text = format!("parameters: {{x: {declaration}}}\nsteps: {{a: {{type: stub}}}}");
        let declarations = compile("pipeline.yaml", &text).declarations.unwrap();
        let inherited = [("x".into(), Value::from_raw_json(recorded))];
        let sources = ParameterSources {
            inherited: &inherited,
            ..ParameterSources::default()
        };

        let initial = initial_values(&declarations, &sources);
        let messages = initial.diagnostics.render(false);
        assert!(initial.values.is_none(), "{declaration} {recorded}");
        assert!(
            messages.contains("names a local file"),
            "{declaration} {recorded}: {messages}"
        );
    }
}
