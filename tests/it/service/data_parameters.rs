//! Parameters of type `file` and `dir`, from the path that a user gives to the stored reference.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use dagmar_common::data::{DataRef, TreeRef};
use dagmar_common::error::Code;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::{RunStatus, Submission};
use dagmar_common::value::Value;
use dagmar_proto::v1;
use dagmar_proto::v1::blob_service_client::BlobServiceClient;

use super::{Target, on_each_backend};
use crate::support::assertions::assert_exit;
use crate::support::cluster::Cluster;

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
fn stored_blobs(target: &Target<'_>) -> BTreeSet<String> {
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
        assert_eq!(stored_blobs(target), BTreeSet::new());
    });
}

#[test]
fn a_service_reads_no_path_and_starts_no_run_without_its_data() {
    on_each_backend(PIPELINE, |target| {
        write_inputs(target);
        run(target, "first", &[]);
        let submit_with = |data: Value| {
            let run_log = target.service.run_log(&RunId::new("first")).unwrap();
            let graph = dagmar_common::graph::encode(&run_log.decode_graph().unwrap());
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

#[test]
fn the_upload_of_a_large_file_continues_even_after_a_corrupt_part() {
    let cluster = Cluster::with(PIPELINE);
    dagmar_client::connection::install_crypto_provider();
    let (addresses, credentials) = dagmar_client::contexts::find(&cluster.address, None).unwrap();
    let client = dagmar_client::Client::connect(&addresses, &credentials).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    const SIZE: u64 = 17 << 20;
    const SENT: u64 = 1_000;
    for (byte, sent_byte, expected_bytes) in [(1, 1, SIZE), (2, 3, 2 * SIZE)] {
        let content = vec![byte; SIZE as usize];
        let path = cluster.project.path("large");
        std::fs::write(&path, &content).unwrap();
        let blob = Digest::of(&content);
        let digest = blob.0.to_vec();
        let data = vec![sent_byte; SENT as usize];
        let parts = tokio_stream::iter([v1::BlobPart {
            digest,
            offset: 0,
            data,
            is_last: false,
        }]);
        let mut service = BlobServiceClient::new(client.connection());
        assert!(runtime.block_on(service.put_blob_parts(parts)).is_err());

        let total = AtomicU64::new(0);
        let skipped = AtomicU64::new(0);
        let on_progress = |bytes| {
            total.fetch_add(bytes, Ordering::Relaxed);
            skipped.fetch_add(u64::from(bytes == SENT), Ordering::Relaxed);
        };
        dagmar_api::RunService::upload(&client, &on_progress, &mut |sink| {
            sink.put_hashed(blob, SIZE, File::open(&path).unwrap(), Path::new("large"))
        })
        .unwrap();
        assert_eq!(
            (total.into_inner(), skipped.into_inner()),
            (expected_bytes, 1)
        );
        assert!(cluster.project.read_bytes("c/blobs", &blob.to_string()) == content);
        assert_eq!(cluster.project.list("c/uploads"), Vec::<String>::new());
    }
}
