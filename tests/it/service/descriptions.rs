//! The `description` of steps.

use serde_json::Value as Json;

use crate::support::assertions::assert_success;
use crate::support::service::on_each_backend;

#[test]
fn descriptions_are_shown_escaped() {
    let pipeline = r#"
parameters: {items: [1]}
steps:
  each:
    type: map
    description: One for each item
    iterate_on: items
    iterate_as: item
    branch: {steps: {fit: {command: 'true', description: "Fits <b>\nin \e[31mred"}}}
"#;
    on_each_backend(pipeline, |target| {
        let run = target.start("r", &[]);
        target.wait(&run);
        let shown = target.dagmar(&["show", "r/each[0].fit"]).out;
        assert!(shown.contains("\nFits <b>\nin \\u{1b}[31mred\n"), "{shown}");

        let svg = target.dagmar(&["graph", "r", "-o", "svg"]).out;
        assert!(
            svg.contains("<title>each: done\nOne for each item</title>"),
            "{svg}"
        );
        assert!(
            svg.contains("\nFits &lt;b&gt;\nin \u{fffd}[31mred</title>"),
            "{svg}"
        );

        let log = target.dagmar(&["show", "r", "-o", "json"]).out;
        let log: Json = serde_json::from_str(&log).unwrap();
        assert_eq!(log["steps"]["each"]["description"], "One for each item");
    });
}

#[test]
fn editing_a_description_runs_no_step_again() {
    let pipeline = r#"
parameters: {items: [1]}
steps:
  cached: {description: Old, cache: true, command: 'true'}
  each:
    type: map
    description: Old
    iterate_on: items
    iterate_as: item
    branch: {steps: {fit: {description: Old, command: 'true'}}}
  plan:
    description: Old
    command: |
      echo 'work={"steps": {"a": {"description": "Generated", "command": "true"}}}' >> $DAGMAR_OUTPUT
  work: {description: Old, type: section, from: work, needs: [plan]}
"#;
    on_each_backend(pipeline, |target| {
        let steps = |run: &str| {
            let output = target.dagmar(&["show", run, "-o", "json"]);
            serde_json::from_str::<Json>(&output.out).unwrap()["steps"].take()
        };
        let attempts = |steps: &Json| {
            let fit = &steps["each"]["branches"]["each.0"]["steps"]["each.0.fit"];
            let generated = &steps["work"]["branches"]["work.dag"]["steps"]["work.dag.a"];
            assert_eq!(generated["description"], "Generated");
            [&steps["cached"], fit, &steps["plan"], generated]
                .map(|step| step["attempts"].as_array().unwrap().len())
        };

        assert_success(target.dagmar(&["run", "--run-id", "first"]));
        target
            .project
            .write("pipeline.yaml", &pipeline.replace("Old", "New"));

        assert_success(target.dagmar(&["run", "--run-id", "second"]));
        assert_eq!(steps("second")["cached"]["cache"]["from"], "first/cached");

        assert_success(target.dagmar(&["run", "--run-id", "third", "--use-cached", "first"]));
        let third = steps("third");
        assert_eq!(third["cached"]["cache"]["from"], "first/cached");
        assert_eq!(attempts(&third)[1..3], [0; 2], "{third:#}");

        assert_success(target.dagmar(&["retry", "first"]));
        let retried = steps("first");
        assert_eq!(attempts(&retried), [1; 4], "{retried:#}");
        assert_eq!(retried["each"]["description"], "New");
    });
}
