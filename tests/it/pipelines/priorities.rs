//! Steps of different priorities that compete for the CPUs of one worker.

use crate::support::assertions::assert_success;
use crate::support::project::TestProject;

#[test]
fn a_small_step_does_not_take_the_cpu_that_an_urgent_one_waits_for() {
    let project = TestProject::with(
        "
steps:
  first: {needs: [], priority: 2, command: 'true'}
  large: {needs: [], priority: 1, resources: {cpus: 2}, command: 'touch large'}
  small: {needs: [], command: 'test -e large'}
",
    );
    assert_success(project.dagmar(&["run", "-j", "2"]));
}
