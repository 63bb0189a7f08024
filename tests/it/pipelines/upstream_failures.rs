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
