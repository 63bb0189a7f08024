//! Removal of runs, and garbage collection.

use dagmar_api::list_runs;
use dagmar_proto::convert::duration;
use dagmar_proto::v1::{CollectGarbageRequest, RemoveRunsRequest, RetentionPolicy, RunStatus};
use dagmar_types::error::Code;
use dagmar_types::time::Span;

use crate::support::service::{Target, on_each_backend};

const PIPELINE: &str = "
parameters: {code: 0, pause: 0}
steps:
  write: {command: 'echo same > same; echo $DAGMAR_RUN > own', catalog: {put: [same, own]}}
  end: {needs: [write], command: 'sleep $pause; exit $code'}
";

fn run_ids(target: &Target<'_>) -> Vec<String> {
    let (runs, _) = list_runs(&*target.service, Default::default(), 100).unwrap();
    runs.iter().map(|run| run.run_id.to_string()).collect()
}

fn by_id(runs: &[&str]) -> RemoveRunsRequest {
    let run_ids = runs.iter().map(ToString::to_string).collect();
    RemoveRunsRequest {
        run_ids,
        ..Default::default()
    }
}

#[test]
fn a_policy_selects_the_runs_to_remove() {
    on_each_backend(PIPELINE, |target| {
        for (run, code) in [("a", "code=1"), ("b", "code=0"), ("c", "code=1")] {
            target.wait(&target.start(run, &["-p", code]));
        }
        let remove = |policy, dry_run| {
            let request = RemoveRunsRequest {
                policy: Some(policy),
                dry_run,
                run_ids: Vec::new(),
            };
            target.service.remove(request)
        };

        let selected = |policy| remove(policy, true).unwrap().run_ids;
        let any = RetentionPolicy::default;
        let failed = RetentionPolicy {
            statuses: vec![RunStatus::Failed.into()],
            ..any()
        };
        assert_eq!(selected(failed.clone()), ["a", "c"]);
        assert_eq!(
            selected(RetentionPolicy {
                keep_count: Some(1),
                ..any()
            }),
            // The latest success stays too.
            ["a"]
        );
        assert_eq!(
            selected(RetentionPolicy {
                tag: Some("other".into()),
                ..any()
            }),
            [""; 0]
        );
        assert_eq!(
            selected(RetentionPolicy {
                statuses: vec![99],
                ..any()
            }),
            [""; 0]
        );
        assert_eq!(remove(any(), false).unwrap_err().code, Code::Usage);
        assert_eq!(run_ids(target), ["c", "b", "a"]);

        let removed = remove(
            RetentionPolicy {
                keep_count: Some(1),
                ..failed
            },
            false,
        )
        .unwrap();
        assert_eq!(
            (removed.run_ids, removed.warnings),
            (vec!["a".to_owned()], Vec::new())
        );
        assert!(removed.deleted_blob_count >= 1);
        assert_eq!(run_ids(target), ["c", "b"]);
        assert_eq!(
            target.dagmar(&["catalog", "path", "b:same", "c:own"]).code,
            Some(0)
        );
    });
}

#[test]
fn nothing_is_removed_if_one_run_cannot_be() {
    on_each_backend(PIPELINE, |target| {
        target.wait(&target.start("ended", &[]));
        let live = target.start("live", &["-p", "pause=600"]);
        for (other, code) in [
            ("live", Code::StillRunning),
            ("typo", Code::NotFound),
            ("..", Code::BadRunId),
        ] {
            assert_eq!(
                target
                    .service
                    .remove(by_id(&["ended", other]))
                    .unwrap_err()
                    .code,
                code
            );
        }

        assert_eq!(
            target.service.remove(by_id(&[])).unwrap_err().code,
            Code::Usage
        );
        assert_eq!(run_ids(target), ["live", "ended"]);
        assert_eq!(target.dagmar(&["cancel", "live"]).code, Some(0));
        target.wait(&live);
    });
}

#[test]
fn garbage_collection_deletes_only_unreferenced_blobs() {
    on_each_backend(PIPELINE, |target| {
        target.wait(&target.start("r", &[]));
        let collect = |grace: Option<Span>, dry_run| {
            let request = CollectGarbageRequest {
                grace_period: grace.map(duration),
                dry_run,
            };
            target
                .service
                .collect_garbage(request)
                .map(|response| response.blob_count)
        };

        assert_eq!(collect(None, false).unwrap_err().code, Code::Usage);
        // A blob that is never submitted. It stays pinned until its client has gone.
        let blob = dagmar_types::ids::Digest::of(b"orphan");
        let content = b"orphan";
        target
            .another_client()
            .upload(&|_| {}, &mut |sink| sink.put_bytes(blob, content.to_vec()))
            .unwrap();
        assert_eq!(collect(Some(Span::from_secs(3600)), false), Ok(0));

        crate::support::project::wait_until("the blob is old enough", || {
            (collect(Some(Span(0)), true) == Ok(1)).then_some(())
        });
        assert_eq!(collect(Some(Span(0)), false), Ok(1));
        assert_eq!(collect(Some(Span(0)), false), Ok(0));
        assert_eq!(
            target.dagmar(&["catalog", "path", "r:same", "r:own"]).code,
            Some(0)
        );
    });
}
