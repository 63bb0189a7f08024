//! The JSON run log, diffs, artifacts and lineage.

use dagmar_api::artifacts::selector;
use dagmar_proto::v1;
use dagmar_storage::BlobStore;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};
use serde_json::{Value as Json, json};

use crate::support::service::{Target, on_each_backend};

const PIPELINE: &str = "
name: training
parameters: {rate: 1}
steps:
  load: {command: 'echo raw $rate > raw.csv', catalog: {put: [raw.csv]}}
  fit:
    needs: [load]
    command: |
      cat raw.csv > model.txt
      export DAGMAR_TRACK_loss_STEP_2=0.$rate DAGMAR_TRACK_loss_STEP_1=9
    catalog: {get: [raw.csv], put: [model.txt]}
";

fn run(target: &Target<'_>, run: &str, rate: u32) -> RunId {
    let run = target.start(run, &["-p", &format!("rate={rate}")]);
    target.wait(&run);
    run
}

fn json_of(target: &Target<'_>, arguments: &[&str]) -> Json {
    let output = target.dagmar(&[arguments, &["-o", "json"]].concat());
    serde_json::from_str(&output.out).unwrap_or_else(|_| panic!("{output:?}"))
}

#[test]
fn the_run_log_is_streamed_as_json() {
    on_each_backend(PIPELINE, |target| {
        run(target, "r", 1);
        let run_log = |run: &str, path: &str, attempt| -> Result<Json, Error> {
            let request = v1::GetRunLogRequest {
                run_id: run.into(),
                path: path.into(),
                attempt,
                outline: false,
            };
            let text: String = target
                .service
                .run_log_json(request)?
                .collect::<Result<_, _>>()?;
            Ok(serde_json::from_str(&text).unwrap())
        };

        let full = run_log("r", "", 0).unwrap();
        assert_eq!(
            (&full["run_id"], &full["status"]),
            (&json!("r"), &json!("SUCCESS"))
        );
        assert_eq!(full, json_of(target, &["show", "r"]));

        let steps = run_log("r", "fit", 1).unwrap()["steps"].clone();
        assert_eq!(steps, json!({ "fit": full["steps"]["fit"] }));
        for (run, path, attempt, code) in [
            ("r", "typo", 0, Code::NotFound),
            ("r", "fit", 2, Code::NotFound),
            ("other", "", 0, Code::NotFound),
            ("../r", "", 0, Code::BadRunId),
        ] {
            assert_eq!(
                run_log(run, path, attempt).unwrap_err().code,
                code,
                "{run}/{path}"
            );
        }
    });
}

#[test]
fn runs_are_compared() {
    on_each_backend(PIPELINE, |target| {
        for (id, rate) in [("a", 1), ("b", 1), ("c", 2)] {
            run(target, id, rate);
        }
        let diff = |right: &str, max_steps| {
            let left_run_id = "a".into();
            let right_run_id = right.into();
            target.service.diff(v1::DiffRunsRequest {
                left_run_id,
                right_run_id,
                max_steps,
            })
        };

        assert_eq!(diff("b", 0).unwrap().steps, []);
        let changed = diff("c", 1).unwrap();
        assert_eq!(
            (changed.steps[0].path.as_str(), changed.omitted_step_count),
            ("load", 1)
        );

        let left = Some("1".into());
        let right = Some("2".into());
        let cause = &changed.causes[0];
        assert_eq!(
            (cause.kind(), &*cause.name),
            (v1::CauseKind::Parameter, "rate")
        );

        let subject = "parameter rate".into();
        assert_eq!(
            cause.difference,
            Some(v1::Difference {
                subject,
                left,
                right
            })
        );
        assert_eq!(
            json_of(target, &["diff", "a", "c"])["steps"][1]["path"],
            "fit"
        );
        assert_eq!(diff("../c", 0).unwrap_err().code, Code::BadRunId);
    });
}

#[test]
fn artifacts_are_traced_and_downloaded() {
    on_each_backend(PIPELINE, |target| {
        let service = &*target.service;
        let [first, _, _] = [("a", 1), ("b", 1), ("c", 2)].map(|(id, rate)| run(target, id, rate));
        let find = |path: &str| service.artifact(selector(&first, None, path.as_ref()));
        let raw = find("raw.csv").unwrap();
        let blob = Digest::of(b"raw 1\n");
        assert_eq!((&raw.sha256, raw.size), (&blob.to_string(), 6));
        assert_eq!(find("other.csv").unwrap_err().code, Code::NotFound);

        let lineage = |prefix: &str| {
            let request = v1::GetLineageRequest {
                sha256_prefix: prefix.into(),
                ..Default::default()
            };
            service.lineage(request)
        };

        let found = lineage(&raw.sha256[..8].to_uppercase()).unwrap();
        // `model.txt` has the same content.
        let [fit, load] = &found.steps[..] else {
            panic!("{found:?}")
        };

        assert_eq!(
            (&*fit.run_id, &*fit.step, &*load.step),
            ("b", "fit", "load")
        );
        assert_eq!(fit.inputs[0].artifact, Some(raw));
        assert_eq!(fit.inputs[0].producers, ["b/load"]);
        assert_eq!(found.other_producers, ["a/fit", "a/load"]);
        assert!(lineage("").is_err());
        assert_eq!(
            json_of(target, &["catalog", "lineage", "a:raw.csv"])["steps"][0]["run_id"],
            "a"
        );

        let temp = tempfile::tempdir().unwrap();
        let store = BlobStore::open(temp.path()).unwrap();
        service.download_blobs(&[blob], &store).unwrap();
        assert_eq!(store.content(blob).unwrap(), b"raw 1\n");

        let missing = service.download_blobs(&[Digest::of(b"other")], &store);
        assert_eq!(missing.unwrap_err().code, Code::NotFound);
    });
}

#[test]
fn an_exported_run_can_be_read_without_its_source() {
    on_each_backend(PIPELINE, |target| {
        run(target, "r", 1);
        assert_eq!(target.dagmar(&["export", "r"]).out, "r.tar\n");
        let parameters_of = |arguments: &[&str]| json_of(target, arguments)["parameters"].clone();
        let parameters = parameters_of(&["show", "r"]);
        assert_eq!(target.dagmar(&["rm", "r"]).code, Some(0));
        assert_eq!(parameters_of(&["show", "r.tar"]), parameters);
        assert_eq!(target.project.dagmar(&["import", "r.tar"]).out, "r\n");
        let path = target
            .project
            .dagmar(&["catalog", "path", "r:model.txt"])
            .out;
        assert_eq!(std::fs::read_to_string(path.trim_end()).unwrap(), "raw 1\n");
    });
}
