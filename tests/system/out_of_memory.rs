//! Steps that the kernel kills for lack of memory.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::support::docs::{Terminal, block};
use crate::tools::require;

/// Held by tests in which the kernel kills for lack of memory. A worker may see only the machine's
/// count of such kills, and would blame a step of another test that ends with SIGKILL.
pub fn oom_killer() -> MutexGuard<'static, ()> {
    static OOM_KILLER: Mutex<()> = Mutex::new(());
    OOM_KILLER.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A cgroup with a memory limit, if this user can create one.
pub struct MemoryCgroup(pub PathBuf);

impl MemoryCgroup {
    pub fn create() -> MemoryCgroup {
        MemoryCgroup::with_limit("steps", 50_000_000)
    }

    pub fn with_limit(name: &str, bytes: u64) -> MemoryCgroup {
        static CREATED: AtomicU32 = AtomicU32::new(0);
        let number = CREATED.fetch_add(1, Ordering::Relaxed);
        let name = format!("dagmar-test-{}-{number}-{name}", std::process::id());
        let mut created = [("memory", "memory.limit_in_bytes"), ("", "memory.max")].into_iter();
        let created = created.find_map(|(controller, limit)| {
            let group = PathBuf::from("/sys/fs/cgroup").join(controller).join(&name);
            fs::create_dir(&group).ok()?;
            let cgroup = MemoryCgroup(group);
            fs::write(cgroup.0.join(limit), bytes.to_string())
                .ok()
                .map(|()| cgroup)
        });
        require(created.is_some(), "root, to create a memory cgroup");
        created.expect("checked above")
    }

    pub fn oom_kills(&self) -> u64 {
        let read = |name| fs::read_to_string(self.0.join(name));
        let events = read("memory.oom_control").or_else(|_| read("memory.events"));
        let events = events.expect("the cgroup exists");
        let count = events
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok());
        count.expect("the kernel counts kills")
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // A worker creates groups below its own. A test that fails may leave processes in them.
        for entry in walkdir::WalkDir::new(&self.0)
            .contents_first(true)
            .into_iter()
            .flatten()
        {
            if entry.file_type().is_dir() {
                let _ = fs::remove_dir(entry.path());
            }
        }
    }
}

#[test]
fn an_oom_killed_step_is_retried_with_more_memory() {
    let _alone = oom_killer();
    let cgroup = MemoryCgroup::create();
    let allocate = "python3 -c 'b\"x\" * (200 << 20)'";
    let terminal = Terminal::new();
    let project = &terminal.project;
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
        {allocate}
      fi
  killed: {{needs: [train], command: 'kill -9 $$'}}
",
            cgroup.0.display()
        ),
    );
    let run = project.dagmar(&["run", "--run-id", "night-3"]);
    assert_eq!(run.code, Some(1), "{run:?}");

    let shown = project.dagmar(&["show", "night-3/train"]).out;
    assert!(
        shown.contains("✓ done  2") && shown.contains("killed: out of memory"),
        "{shown}"
    );
    assert!(
        run.err.contains("train:1 FAILED reason=OUT_OF_MEMORY"),
        "{}",
        run.err
    );

    let killed = project.dagmar(&["show", "night-3/killed"]).out;
    assert!(killed.contains("killed by SIGKILL"), "{killed}");
    let transcript = block("out-of-memory-attempts");
    let transcript = transcript
        .replace("worker-1", "local")
        .replace("worker-3", "local");
    terminal.run_transcript("out-of-memory-attempts", &transcript);
    drop(cgroup);
}
