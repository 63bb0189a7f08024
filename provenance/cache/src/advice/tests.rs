use dagmar_storage::trace::{ChangedFile, FileOrigin, TracedPath, VaryingEntry};
use dagmar_types::artifact::PathPattern;
use dagmar_types::time::Span;

use super::*;

const NO_LINES: [&str; 0] = [];

fn miss(step: &str) -> Execution {
    Execution {
        step: step.to_owned(),
        policy: Some(CachePolicy::default()),
        has_missed: true,
        ..Execution::default()
    }
}

fn updating(step: &str, path: &str, origin: FileOrigin) -> Execution {
    let mut execution = miss(step);
    execution.written.insert(TracedPath::new(path));
    execution.clues.files.push(ChangedFile {
        path: TracedPath::new(path),
        origin,
        amount: None,
        accumulates: true,
        was_read: origin != FileOrigin::Missing,
        is_declared_output: false,
    });
    execution
}

/// A step that adds `runs/0/NAME/metrics`, where `runs` is its own directory.
fn filling(name: &str) -> Execution {
    let mut execution = miss(name);
    execution.listed.insert(TracedPath::new("runs/0"));
    execution
        .written
        .insert(TracedPath::new(format!("runs/0/{name}/metrics")));
    execution.clues.own_paths.push(TracedPath::new("runs"));
    execution.clues.entries.push(VaryingEntry {
        path: TracedPath::new(format!("runs/0/{name}")),
        pattern: "runs/0/*/**".to_owned(),
        causes_misses: true,
        is_declared_output: false,
    });
    execution
}

fn lines_of(executions: &[Execution], is_in_place: bool) -> Vec<String> {
    let outputs = [PathPattern::new("declared").unwrap()];
    let side_files = side_files::find(executions, &outputs, is_in_place);
    let all = advise(executions, &side_files, Syntax::Flags).into_iter();
    all.map(|advice| format!("{} {}", advice.steps.join(","), advice.line))
        .collect()
}

fn lines(executions: &[Execution]) -> Vec<String> {
    lines_of(executions, true)
}

#[test]
fn a_file_is_suggested_if_only_steps_change_it() {
    let shared = |path, origin| {
        vec![
            updating("a", path, origin),
            updating("b", path, FileOrigin::Unknown),
        ]
    };
    assert_eq!(
        lines(&shared("db", FileOrigin::OtherWriter)),
        ["a,b --ignore db"]
    );
    assert_eq!(lines(&shared("db", FileOrigin::Unknown)), NO_LINES);
    assert_eq!(lines(&shared("db", FileOrigin::Missing)), NO_LINES);
    assert_eq!(
        lines(&shared("declared", FileOrigin::OtherWriter)),
        NO_LINES
    );

    let mut returned = shared("db", FileOrigin::OtherWriter);
    returned[1].clues.files[0].is_declared_output = true;
    assert_eq!(lines(&returned), NO_LINES);

    let mut rebuilt = shared("db", FileOrigin::OtherWriter);
    rebuilt[1].clues.files[0].accumulates = false;
    assert_eq!(lines(&rebuilt), NO_LINES);

    let mut replaced = shared("db", FileOrigin::OtherWriter);
    replaced[1].clues.files.clear();
    assert_eq!(lines(&replaced), NO_LINES);
}

#[test]
fn the_only_writer_needs_a_line_only_in_a_copy() {
    let alone = [updating("a", "/log", FileOrigin::SameStep)];
    assert_eq!(lines_of(&alone, true), NO_LINES);
    assert_eq!(lines_of(&alone, false), ["a --ignore /log"]);
}

#[test]
fn a_directory_pattern_covers_no_real_input() {
    let with_reader = |path: &str| {
        let mut reader = miss("c");
        reader.read.insert(TracedPath::new(path));
        lines(&[filling("a"), filling("b"), reader])
    };
    assert_eq!(with_reader("other"), ["a,b --ignore 'runs/**'"]);
    assert_eq!(with_reader("runs/0/config"), ["a,b --ignore 'runs/0/*/**'"]);
    assert_eq!(with_reader("runs/0/a/metrics"), NO_LINES);
}

#[test]
fn a_line_has_the_syntax_of_the_pipeline() {
    let policy = CachePolicy {
        ignored_paths: [".git", "null", "~/a b"].map(str::to_owned).into(),
        ignored_variables: Vec::new(),
        ignores_network: true,
        ttl: Some(Span(5_000_000)),
    };
    assert_eq!(
        [Syntax::Yaml, Syntax::Python, Syntax::Flags].map(|syntax| syntax.line(&policy)),
        [
            r#"cache: {ignore: [.git, "null", "~/a b"], network: ignore, ttl: "5s"}"#,
            r#"cache={"ignore": [".git", "null", "~/a b"], "network": "ignore", "ttl": "5s"}"#,
            "--ignore .git --ignore null --ignore '~/a b' --ignore-network --ttl 5s",
        ]
    );
}
