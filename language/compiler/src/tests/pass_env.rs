//! `pass_env`: which names it takes, and how they get their values.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use dagmar_types::graph::{PassEnvError, decode, encode, has_pass_env};
use dagmar_types::limits::PASSED_BYTES_MAX;

use super::{graph, messages};

#[test]
fn only_exact_names_that_are_no_secrets_can_be_passed() {
    for (name, expected) in [
        ("AWS_*", "list exact names"),
        ("A=1", "list exact names"),
        ("DAGMAR_TOKEN", "Dagmar decides"),
        ("CUDA_VISIBLE_DEVICES", "Dagmar decides"),
        ("TOKEN", "holds a secret"),
        ("APP_TOKEN", "holds a secret"),
    ] {
        let found = messages(&format!(
            "secrets: {{type: env, prefix: APP_}}
steps:
  a: {{command: x, pass_env: [{name}]}}
  b: {{command: x, secrets: [TOKEN]}}"
        ));
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            found[0].starts_with("3:30 E0135") && found[0].contains(expected),
            "{found:?}"
        );
    }
}

#[test]
fn an_empty_list_differs_from_none() {
    for (key, expected) in [("", false), (", pass_env: []", true)] {
        let graph = graph(&format!(
            "steps: {{a: {{command: x{key}}}, b: {{command: y}}}}"
        ));
        assert_eq!(has_pass_env(&encode(&graph)), Ok(expected));
    }
}

#[test]
fn values_are_text_of_a_limited_size() {
    let mut graph = graph("pass_env: [A]\nsteps: {a: {command: x, pass_env: [B]}}");
    let bound = graph.bind_passed_variables(|name| (name == "A").then(OsString::new));
    assert_eq!(bound, Ok(()));
    let passed = decode(&encode(&graph)).unwrap().passed_variables().unwrap();
    assert_eq!(
        Vec::from_iter(passed.iter()),
        [("A", Some("")), ("B", None)]
    );

    let large = graph.bind_passed_variables(|_| Some("x".repeat(PASSED_BYTES_MAX / 2).into()));
    assert_eq!(large, Err(PassEnvError::TooLarge));
    let binary = graph.bind_passed_variables(|_| Some(OsString::from_vec(vec![0xff])));
    assert_eq!(binary, Err(PassEnvError::NotText { name: "A".into() }));
}
