//! Conditions that read a step in the state `upstream_failed`.

use crate::support::assertions::assert_exit;
use crate::support::project::TestProject;

const PIPELINE: &str = "
steps:
  check: {command: test -e valid, next: prepare}
  prepare: {command: 'true'}
  refresh: {command: 'true', needs: [prepare], enabled: false}
  publish:
    command: echo publish >> ran
    needs: [refresh]
    when: steps.refresh.state in ['succeeded', 'skipped']
  announce: {command: echo announce >> ran, when: steps.publish.state != 'failed'}
  alert: {command: echo alert >> ran, when: steps.announce.state == 'upstream_failed'}
  clean: {command: echo clean >> ran, when: always() && steps.publish.state == 'skipped'}
  explain:
    command: echo explain >> ran
    needs: [clean]
    when: always() && steps.publish.state == 'upstream_failed'
";

#[test]
fn nothing_is_published_until_a_retry_passes_the_check() {
    let project = TestProject::with(PIPELINE);
    assert_exit(project.dagmar(&["run", "--run-id", "r"]), 1, &[]);
    assert_eq!(project.read("ran"), "alert\nclean\nexplain\n");

    let why = project.dagmar(&["why", "r/announce"]).out;
    let reason = "skipped: upstream failed: check (`when` does not name `upstream_failed`)";
    assert!(why.contains(reason), "{why}");

    project.remove("ran");
    project.write("valid", "");
    assert_exit(project.dagmar(&["retry", "r"]), 0, &[]);
    assert_eq!(project.read("ran"), "publish\nannounce\n");
}

#[test]
fn naming_the_state_counts_only_for_the_step_that_is_compared_with_it() {
    let project = TestProject::with(
        r#"
steps:
  check: {command: exit 1}
  a: {command: 'true', needs: [check]}
  b: {command: 'true', needs: [check]}
  other:
    command: touch other
    when: steps.a.state == 'upstream_failed' && steps.b.state != 'failed'
  shadowed:
    command: touch shadowed
    when: "[steps.a.state].all(s, ['x'].all(s, s != 'upstream_failed'))"
  list:
    command: touch list
    when: "'upstream_failed' in [steps.a.state, steps.b.state]"
  each:
    command: touch each
    when: "[steps.a.state, steps.b.state].all(s, s in ['failed', 'upstream_failed'])"
  clean:
    command: touch clean
    when: always() && steps.a.state == 'upstream_failed' && steps.b.state == 'skipped'
"#,
    );
    assert_exit(project.dagmar(&["run"]), 1, &[]);
    let mut ran = vec!["other", "shadowed", "list", "each", "clean"];
    ran.retain(|step| project.path(step).exists());
    assert_eq!(ran, ["list", "each", "clean"]);
}
