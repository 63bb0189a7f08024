//! Decides which trials of a task with `concurrency` can share a process.
//!
//! They must agree on everything that is fixed when the process starts, such as the code, the
//! environment and the arguments of a constructor. `Task::process_setup` defines most of it. The
//! scheduler compares this in `placement::shared_processes`.

use dagmar_types::encoding::encode_into;
use dagmar_types::graph::BoundTask;
use dagmar_types::step_path::wildcard_path;

use crate::state::run::RunRow;

impl RunRow {
    /// Encodes the setup of the node at `row`. Returns `None` unless the node is a task whose
    /// arguments can be resolved, which holds for every ready node.
    pub fn process_setup(&self, row: u32) -> Option<Vec<u8>> {
        let unbound = &self.graph.tasks[self.task_of(row)?.0 as usize];
        let BoundTask { task, arguments } = self.bind(row, unbound).ok()?;
        let path = self.path(row);

        let code = self.context.fields.step_snapshots.get(path.as_str());
        let arguments = arguments.unwrap_or_default();
        let mut bytes = task.process_setup(code.copied(), |name| {
            arguments.get(name).map(|(_, value)| value)
        });

        // The items of one step share a process even if a placeholder gives them different `env`.
        let shares_env = self.has_env_per_frame(row, unbound) && self.call_identity(row).is_none();
        let step = shares_env.then(|| wildcard_path(&path));
        let env = (!shares_env).then_some(&task.environment.env);
        encode_into(&(step, env), &mut bytes);
        Some(bytes)
    }
}
