//! A resident process lives as long as its run has work for it.

use crate::support::assertions::assert_success;
use crate::support::service::on_each_backend;

#[test]
fn a_resident_waits_for_its_next_call_and_exits_before_the_run_ends() {
    let pipeline = "
steps:
  first: {command_type: python, command: steps.pid, reuse: true, returns: [first]}
  # Long enough for the worker to ask whether the process is still needed.
  slow: {needs: [first], command: sleep 0.2}
  second: {needs: [slow], command_type: python, command: steps.pid, reuse: true, returns: [second]}
  after:
    needs: [second]
    command: test $first = $second; while kill -0 $first; do sleep 0.05; done
";
    on_each_backend(pipeline, |target| {
        target
            .project
            .write("steps.py", "import os\ndef pid(): return os.getpid()\n");
        assert_success(target.dagmar(&["run"]));
    });
}
