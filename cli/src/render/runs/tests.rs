//! Golden tests of tables, and tests that names and states are never truncated.

use dagmar_fixtures::{NOON, summary};
use dagmar_run_log::{NodeCounts, RunHold};
use dagmar_types::context::Submitter;
use dagmar_types::ids::RunId;

use super::*;
use crate::render::text::width;

fn rows() -> Vec<RunSummary> {
    let mut running = summary("train-881", RunStatus::Running);
    running.counts = NodeCounts {
        waiting: 13,
        active: 5,
        succeeded: 37,
        ..NodeCounts::default()
    };
    let mut cancelled = summary("score-77", RunStatus::Cancelled);
    cancelled.reason = "cancelled by anna, who had started it with the wrong data".to_owned();
    vec![
        running.clone(),
        summary("greedy-ada-1608", RunStatus::Failed),
        summary("etl-2041", RunStatus::Succeeded),
        cancelled,
        RunSummary {
            run_id: RunId::new("lost-1"),
            hold: Some(RunHold::Interrupted),
            ..running
        },
    ]
}

fn now() -> WallTime {
    WallTime(NOON.0 + 192_000_000)
}

#[test]
fn runs_fit_eighty_columns() {
    assert_eq!(
        table(&rows(), &StoredSizes::new(), now(), &Screen::plain()).join("\n"),
        "\
RUN              STATE          STEPS  AGE  DURATION  PIPELINE    REASON
train-881        ● running      37/55  3m   3m12s     hello.yaml
greedy-ada-1608  ✗ failed       4/4    3m   1.2s      hello.yaml  1 failed
etl-2041         ✓ done         4/4    3m   1.2s      hello.yaml
score-77         ⊘ cancelled    4/4    3m   1.2s      hello.yaml  cancelled by …
lost-1           ⏸ interrupted  -      3m   -         hello.yaml"
    );
}

#[test]
fn a_list_names_the_pipeline_of_every_run() {
    let mut failed = summary("adventurous-yonath-1608-2", RunStatus::Cancelled);
    failed.pipeline = "pipelines/of/the/whole/department/nightly.yaml".to_owned();
    failed.reason = "cancelled by anna, who had started it with the wrong data".to_owned();
    let lines = table(&[failed], &StoredSizes::new(), now(), &Screen::plain());
    assert!(
        lines[1].contains("pipelines/o…nightly.yaml"),
        "{}",
        lines[1]
    );
    assert!(lines[1].contains("cancelled by"), "{}", lines[1]);
    assert!(width(&lines[1]) <= 80, "{}", lines[1]);
}

#[test]
fn ids_and_states_are_never_truncated() {
    for columns in 20..100 {
        for has_symbols in [true, false] {
            let screen = Screen {
                width: columns,
                has_symbols,
                ..Screen::plain()
            };
            let lines = table(&rows(), &StoredSizes::new(), now(), &screen);
            let text = lines.join("\n");
            for expected in ["greedy-ada-1608", "interrupted", "cancelled", "train-881"] {
                assert!(text.contains(expected), "{columns}: {text}");
            }

            if columns >= 37 {
                let widest = lines.iter().map(|line| width(line)).max();
                assert!(widest <= Some(columns), "{columns}: {text}");
            }
        }
    }
}

#[test]
fn the_steps_of_a_run_are_a_table() {
    let mut steps = StepTable::new(RunState::Running, false);
    for entry in dagmar_fixtures::entries() {
        steps.push(&entry);
    }
    assert_eq!(
        steps
            .lines(
                Some(&StepIndex::of(&dagmar_fixtures::graph())),
                &Screen::plain()
            )
            .join("\n"),
        "\
STEP                STATE      ATTEMPT  DURATION  REASON
extract             ✓ done     1        0.2s
square (2 items)    ✗ failed   -        -
square[0].work (1)  ✓ done     1        0.2s
square[1].work (2)  ✗ failed   1        0.2s      exit 1
total               – skipped  -        -         upstream failed: square"
    );
}

#[test]
fn many_steps_are_counted() {
    let mut steps = StepTable::new(RunState::Running, false);
    for number in 0..STEPS_MAX + 7 {
        steps.push(&RunLogEntry::Node(dagmar_fixtures::node(
            &format!("s{number}"),
            NodeStatus::Succeeded,
        )));
    }

    let lines = steps.lines(None, &Screen::plain());
    assert_eq!(lines.len(), STEPS_MAX + 2);
    assert_eq!(
        lines.last().map(String::as_str),
        Some("and 7 more (use -o json to see all)")
    );
}

#[test]
fn the_header_shows_the_inputs_of_a_run() {
    let parameters = [
        ("n".into(), Value::infer("5")),
        ("who".into(), Value::text("anna")),
    ];
    let submitter = Submitter {
        name: "anna".to_owned(),
        role: "operator".to_owned(),
    };
    let origin = Origin {
        submitter: Some(&submitter),
        trigger: &[],
        references: &[],
        parameters: &parameters,
        code: &[
            dagmar_fixtures::code_identity(),
            dagmar_fixtures::code_identity(),
        ],
    };
    let lines = header(
        &summary("etl-2041", RunStatus::Failed),
        &origin,
        &Screen::plain(),
    );
    let graph = format!(
        "{:.12}",
        dagmar_fixtures::summary("x", RunStatus::Failed).graph
    );
    assert_eq!(
        lines.join("\n"),
        format!(
            "\
etl-2041  ✗ failed
  pipeline    hello.yaml  graph {graph}
  parameters  n=5  who=anna
  code        ff60e7fa379c
  tag         weekly
  submitter   anna (operator)
  started     2025-11-20T12:02:11.869Z
  ended       2025-11-20T12:02:13.069Z  after 1.2s
  steps       3 done, 1 failed"
        )
    );
}

#[test]
fn a_long_table_keeps_failed_and_running_steps() {
    let mut steps = StepTable::new(RunState::Running, false);
    for number in 0..STEPS_MAX + 5 {
        let status = match number {
            203 => NodeStatus::Failed,
            204 => NodeStatus::Leased,
            _ => NodeStatus::Succeeded,
        };
        steps.push(&RunLogEntry::Node(dagmar_fixtures::node(
            &format!("s{number}"),
            status,
        )));
    }

    let lines = steps.lines(None, &Screen::plain());
    assert_eq!(lines.len(), 1 + STEPS_MAX + 1);
    assert!(lines[1].starts_with("s0 "), "{}", lines[1]);
    assert!(
        lines[STEPS_MAX - 1].starts_with("s203"),
        "{}",
        lines[STEPS_MAX - 1]
    );
    assert!(lines[STEPS_MAX].starts_with("s204"), "{}", lines[STEPS_MAX]);
    assert_eq!(lines[STEPS_MAX + 1], "and 5 more (use -o json to see all)");
}

#[test]
fn a_long_run_id_leaves_space_for_the_state() {
    let row = summary(&"x".repeat(128), RunStatus::Failed);
    let lines = table(&[row], &StoredSizes::new(), now(), &Screen::plain());
    assert!(
        lines[1].contains('…') && lines[1].contains("failed"),
        "{}",
        lines[1]
    );
    assert!(lines[0].contains("PIPELINE"), "{}", lines[0]);
}

#[test]
fn the_header_names_a_commit_once_and_all_of_its_changes() {
    let clean = dagmar_fixtures::code_identity();
    let message = format!("changes in {}", "a.py, ".repeat(100));
    let code = [
        clean.clone(),
        CodeIdentity {
            message: message.clone(),
            ..clean
        },
    ];
    let origin = Origin {
        code: &code,
        ..Origin::default()
    };
    let lines = header(&summary("r", RunStatus::Failed), &origin, &Screen::plain());
    assert!(
        lines.contains(&format!("  code        ff60e7fa379c; then {message}")),
        "{lines:?}"
    );
}
