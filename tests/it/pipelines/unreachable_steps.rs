//! Steps that nothing reaches from `start_at`.

use crate::support::project::TestProject;

const PIPELINE: &str = "
start_at: first
steps:
  first: {command: echo first >> ran}
  orphan: {command: echo orphan >> ran, next: behind, on_failure: handler}
  behind: {command: echo behind >> ran, when: steps.first.state == 'succeeded', next: further}
  further: {command: echo further >> ran, when: steps.behind.state != 'failed', next: fail}
  handler: {command: echo handler >> ran, when: steps.orphan.state == 'skipped'}
  blocked: {command: echo blocked >> ran, needs: [orphan], next: tail}
  tail: {command: echo tail >> ran, when: steps.first.state == 'succeeded'}
  head: {command: echo head >> ran, when: steps.further.state == 'skipped'}
";

#[test]
fn a_step_that_only_an_unreachable_step_leads_to_never_runs() {
    let project = TestProject::with(PIPELINE);
    let output = project.dagmar(&["run"]);
    assert_eq!(project.read("ran"), "first\nhead\n", "{output:?}");
    assert_eq!(output.code, Some(0), "{output:?}");
}
