//! Every step that differs has causes of its own.

use serde_json::Value as Json;

use crate::support::project::TestProject;
use crate::support::service::on_each_backend;

#[test]
fn a_timestamp_in_an_early_step_does_not_hide_an_edited_input() {
    let pipeline = "
steps:
  stamp: {command: 'echo now=$(date +%N) >> $DAGMAR_OUTPUT'}
  fit: {needs: [stamp], command: 'echo x=$now$(cat data) >> $DAGMAR_OUTPUT'}";
    for options in [&["--trace"][..], &[]] {
        on_each_backend(pipeline, |target| {
            for run in ["one", "two"] {
                target.project.write("data", run);
                let output = target.dagmar(&[&["run", "--run-id", run], options].concat());
                assert_eq!(output.code, Some(0), "{output:?}");
            }

            let diff = target.dagmar(&["diff", "one", "two", "-o", "json"]);
            let diff: Json = serde_json::from_str(&diff.out).unwrap();
            let causes = diff["steps"][1]["causes"].as_array().unwrap();
            assert_eq!(causes[0]["subject"], "file data", "{diff}");
            let consequence = causes.iter().find(|cause| cause["name"] == "now").unwrap();
            assert_eq!(consequence["produced_by"], "stamp", "{diff}");
        });
    }
}

#[test]
fn a_written_file_names_its_writer_and_ignored_files_are_only_listed() {
    let project = TestProject::with(
        "
steps:
  stamp: {command: 'date +%N > now'}
  fit: {needs: [stamp], command: 'cat data now | tee -a fit.log > model', cache: {ignore: [fit.log]}}",
    );
    for run in ["one", "two"] {
        project.write("data", &format!("{run}\n"));
        assert_eq!(
            project.dagmar(&["run", "--trace", "--run-id", run]).code,
            Some(0)
        );
    }

    let diff = project.dagmar(&["diff", "one", "two"]).out;
    for text in [
        "the step is not deterministic",
        "\n  caused by\n    file data  changed\n",
        "  (from stamp)\n",
        "\nnot compared\n  ignored paths: fit.log\n",
    ] {
        assert!(diff.contains(text), "no `{text}` in {diff}");
    }
    assert!(!diff.contains("file fit.log"), "{diff}");
}
