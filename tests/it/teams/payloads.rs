//! A value at a limit may fail its own step, but never the stream of a worker (lease rule L30).

use dagmar_types::limits::VALUE_DEPTH_MAX;
use rustix::process::Signal;

use crate::support::assertions::assert_success;
use crate::support::cluster::Cluster;
use crate::support::project::TestProject;

/// Sends the text in `list` and in `file` through each kind of composite, and on to a further step.
/// A map nests a value once more, and so does the reference that replaces a path.
const COMPOSITES: &str = r#"
parameters: {one: [1], mode: a}
sections:
  make:
    steps:
      make: &make {command: 'echo "value=$(cat list)" >> "$DAGMAR_OUTPUT"'}
steps:
  plain: {<<: *make, needs: []}
  after_plain: {command: 'true', needs: [plain]}
  file: {command: 'echo "value=$(cat file)" >> "$DAGMAR_OUTPUT"', needs: []}
  map: &map
    {type: map, needs: [], iterate_on: one, iterate_as: x, branch: {steps: {make: *make}}}
  after_map: {command: 'true', needs: [map]}
  maps: {type: map, needs: [], iterate_on: one, iterate_as: y, branch: {steps: {map: *map}}}
  after_maps: {command: 'true', needs: [maps]}
  loop: {type: loop, needs: [], max_iterations: 2, branch: {steps: {map: *map}}}
  after_loop: {command: 'true', needs: [loop]}
  choice: {type: conditional, needs: [], parameter: mode, branches: {a: {steps: {map: *map}}}}
  after_choice: {command: 'true', needs: [choice]}
  section: {type: section, needs: [map], use: make, with: {argument: $value}}
  again:
    {type: map, needs: [maps], iterate_on: value, iterate_as: z, branch: {steps: {make: *make}}}
"#;

#[test]
fn values_at_the_limit_of_depth_disconnect_no_worker() {
    let project = TestProject::with("steps: {one: {command: 'true'}}");
    project.write("composites.yaml", COMPOSITES);
    let mut cluster = Cluster::in_project(project);

    for depth in [3, VALUE_DEPTH_MAX - 1, VALUE_DEPTH_MAX] {
        let nested = |leaf| format!("{}{leaf}{}", "[".repeat(depth), "]".repeat(depth));
        cluster.project.write("list", &nested("1"));
        let path = r#"{"dagmar_path": "list"}"#;
        cluster.project.write("file", &nested(path));

        let run = format!("depth-{depth}");
        let output = cluster.dagmar(&["run", "composites.yaml", "--run-id", &run]);
        assert_eq!(output.code, Some(i32::from(depth > 3)), "{output:?}");
        assert_eq!(output.err.contains("levels deep"), depth > 3, "{output:?}");
        assert_success(cluster.dagmar(&["show", &run]));
    }
    assert_success(cluster.dagmar(&["run", "pipeline.yaml"]));

    let worker = cluster.worker.take().unwrap();
    worker.signal(Signal::KILL);
    let log = worker.wait().err;
    assert_eq!(log.matches("joined").count(), 1, "{log}");
}
