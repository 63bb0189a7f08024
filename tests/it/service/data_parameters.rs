//! Parameters of type `file` and `dir`, from the path that a user gives to the stored reference.

use dagmar_run_log::{RunStatus, Submission};
use dagmar_types::collections::SortedSet;
use dagmar_types::data::{DataRef, TreeRef};
use dagmar_types::error::Code;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::value::Value;

use crate::support::assertions::assert_exit;
use crate::support::service::{Target, on_each_backend};

const PIPELINE: &str = r#"
parameters:
  data: {type: dir, default: raw}
  labels: {type: file, default: labels.txt}
steps:
  read:
    command: echo "text=$(cat "$data/a" "$labels") $(basename "$data") $(echo *)" >> "$DAGMAR_OUTPUT"
"#;

fn write_inputs(target: &Target<'_>) {
    std::fs::create_dir(target.project.path("raw")).unwrap();
    target.project.write("raw/a", "one");
    target.project.write("raw/b", "two");
    target.project.write("labels.txt", "-cat");
}

/// Runs the pipeline in a copy of the project, and returns what its step saw.
fn run(target: &Target<'_>, run: &str, arguments: &[&str]) -> String {
    let run = target.start(run, &[&["--isolated"], arguments].concat());
    assert_eq!(target.wait(&run).status, RunStatus::Succeeded);
    let values = target
        .service
        .run_log(&run)
        .unwrap()
        .record
        .final_parameters;
    values
        .iter()
        .find(|(name, _)| &**name == "text")
        .unwrap()
        .1
        .unquoted()
}

/// The names of the files in the store of a directory, or of a cluster.
fn stored_blobs(target: &Target<'_>) -> SortedSet<String> {
    let dir = if target.address.is_some() {
        "c/blobs"
    } else {
        ".dagmar/catalog"
    };
    let entries = std::fs::read_dir(target.project.path(dir))
        .into_iter()
        .flatten();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect()
}

#[test]
fn data_reaches_steps_once_and_is_reused_by_later_runs() {
    on_each_backend(PIPELINE, |target| {
        write_inputs(target);
        let first = run(target, "first", &[]);
        assert!(first.starts_with("one-cat raw "), "{first}");
        assert_eq!(
            first.matches("raw").count(),
            1,
            "the code snapshot has the data: {first}"
        );

        std::fs::create_dir(target.project.path("other")).unwrap();
        target.project.write("other/a", "three");
        assert!(run(target, "second", &["-p", "data=./other/"]).starts_with("three-cat other "));

        target.project.write("other/a", "edited");
        let again = run(target, "again", &["--from", "second"]);
        assert!(again.starts_with("three-cat other "), "{again}");
        assert_eq!(
            again.matches("other").count(),
            1,
            "the code snapshot has the data: {again}"
        );
    });
}

#[test]
fn only_a_changed_file_is_stored_again() {
    on_each_backend(PIPELINE, |target| {
        write_inputs(target);
        for number in 0..50 {
            target
                .project
                .write(&format!("raw/{number}"), &format!("{number:1000}"));
        }

        run(target, "first", &[]);
        let before = stored_blobs(target);
        target.project.write("raw/a", "uno");
        assert!(run(target, "second", &[]).starts_with("uno-cat"));
        assert!(!before.contains(&Digest::of(b"uno").to_string()));

        // A pack of one file is that file's blob.
        assert!(stored_blobs(target).contains(&Digest::of(b"uno").to_string()));
    });
}

#[test]
fn neither_a_wrong_path_nor_a_dry_run_uploads_anything() {
    on_each_backend(PIPELINE, |target| {
        write_inputs(target);
        for (argument, message) in [
            ("labels=gone", "parameter labels: `gone` does not exist"),
            ("labels=raw", "`raw` is a directory, not a file"),
            ("data=labels.txt", "`labels.txt` is a file, not a directory"),
        ] {
            let output = target.dagmar(&["run", "-p", argument]);
            assert!(
                output.code != Some(0) && output.err.contains(message),
                "{output:?}"
            );
        }
        assert_exit(target.dagmar(&["run", "--dry-run"]), 0, &[]);
        assert_eq!(stored_blobs(target), SortedSet::new());
    });
}

#[test]
fn a_service_reads_no_path_and_starts_no_run_without_its_data() {
    on_each_backend(PIPELINE, |target| {
        write_inputs(target);
        run(target, "first", &[]);
        let submit_with = |data: Value| {
            let run_log = target.service.run_log(&RunId::new("first")).unwrap();
            let graph = dagmar_types::graph::encode(&run_log.decode_graph().unwrap());
            let request = dagmar_api::new_request_id().unwrap();
            let mut submission = Submission::from_record(run_log.record, graph.into(), request);
            submission.run = RunId::new("forged");
            submission
                .parameters
                .iter_mut()
                .find(|(name, _)| &**name == "data")
                .unwrap()
                .1 = data;
            target
                .service
                .submit(submission.into())
                .err()
                .map(|error| error.code)
        };

        assert_eq!(submit_with(Value::text("/etc")), Some(Code::Usage));
        let unknown = Digest::of(b"unknown");
        let tree = TreeRef {
            root: unknown,
            hash: unknown,
            files: 1,
            size: 1,
        };
        let reference = DataRef::Dir {
            name: "raw".into(),
            tree,
        };
        assert_eq!(submit_with(reference.to_value()), Some(Code::FilesMissing));
    });
}
