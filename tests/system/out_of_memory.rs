//! Steps that the kernel kills for lack of memory.

use std::fs;
use std::path::PathBuf;

use crate::support::docs::{block, talk, with_program};
use crate::tools::require;

/// A cgroup with a 50 MB memory limit, if this user can create one.
struct MemoryCgroup(PathBuf);

impl MemoryCgroup {
    fn make() -> MemoryCgroup {
        let name = format!("dagmar-test-{}", std::process::id());
        let mut made = [("memory", "memory.limit_in_bytes"), ("", "memory.max")].into_iter();
        let made = made.find_map(|(controller, limit)| {
            let group = PathBuf::from("/sys/fs/cgroup").join(controller).join(&name);
            fs::create_dir(&group).ok()?;
            let narrow = MemoryCgroup(group);
            fs::write(narrow.0.join(limit), "50000000").ok().map(|()| narrow)
        });
        require(made.is_some(), "root, to create a memory cgroup");
        made.expect("checked above")
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // A test that fails may leave processes in it.
        let _ = fs::remove_dir(&self.0);
    }
}

#[test]
fn a_step_that_ran_out_of_memory_runs_again_with_more() {
    let narrow = MemoryCgroup::make();
    let eat = "python3 -c 'b\"x\" * (200 << 20)'";
    let project = with_program();
    project.write(
        "pipeline.yaml",
        &format!(
            "
steps:
  train:
    resources: {{memory: 100MB}}
    command: |
      if [ ! -e tried ]; then
        touch tried
        echo $$ > {}/cgroup.procs
        {eat}
      fi
  killed: {{needs: [train], command: 'kill -9 $$'}}
",
            narrow.0.display()
        ),
    );
    let run = project.dagmar(&["run", "--run-id", "night-3"]);
    assert_eq!(run.code, Some(1), "{run:?}");
    let eaten = project.dagmar(&["show", "night-3/train"]).out;
    assert!(eaten.contains("✓ done  2") && eaten.contains("killed: out of memory"), "{eaten}");
    assert!(run.err.contains("train:1 FAILED reason=OUT_OF_MEMORY"), "{}", run.err);
    let killed = project.dagmar(&["show", "night-3/killed"]).out;
    assert!(killed.contains("killed by SIGKILL"), "{killed}");
    talk(&project, &block("docs/tour.md", "Too little memory", 1));
    let on_cluster = block("docs/pipelines.md", "Out of memory", 1);
    talk(&project, &on_cluster.replace("worker-1", "local").replace("worker-3", "local"));
    drop(narrow);
}
