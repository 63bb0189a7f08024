//! Tests of the shipped examples: all compile without warnings, and all scripts are valid shell.

use std::path::Path;
use std::process::Command;

use dagmar_types::graph::{Function, TaskCommand};

use super::graph;
use crate::read_file;

#[test]
fn every_example_compiles_without_a_diagnostic() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../examples");
    let mut names = Vec::new();
    for entry in std::fs::read_dir(&dir).expect("list the examples") {
        let path = entry.expect("read the directory entry").path();
        if path.extension().is_none_or(|extension| extension != "yaml") {
            continue;
        }
        let text =
            read_file(&path).unwrap_or_else(|diagnostics| panic!("{}", diagnostics.render(false)));
        for task in &graph(&text).tasks {
            let Function::Process(TaskCommand::Script { text, .. }) = &task.function else {
                continue;
            };
            let status = Command::new("/bin/sh").args(["-n", "-c", text]).status();
            assert!(
                status.expect("run /bin/sh").success(),
                "{}: {text}",
                path.display()
            );
        }

        names.push(
            path.file_name()
                .expect("a file name")
                .to_string_lossy()
                .into_owned(),
        );
    }

    names.sort();
    let expected = [
        "branches.yaml",
        "diamond.yaml",
        "finalizers.yaml",
        "generated-steps.yaml",
        "hello.yaml",
        "magnus.yaml",
        "map.yaml",
        "on-failure.yaml",
        "retry.yaml",
        "switches.yaml",
    ];
    assert_eq!(names, expected);
}
