//! Submitting, finding, following, pausing, approving and cancelling runs.

use dagmar_api::{ApprovalRequest, Cancellation, StartMode, list_runs, new_request_id};
use dagmar_run_log::RunStatus;
use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::watch::{LogQuery, RunChange, WatchDetail};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;

use crate::support::project::wait_until;
use crate::support::service::{Target, on_each_backend};

const EXITS: &str = "parameters: {code: 0}\nsteps:\n  a: {command: 'echo hello; exit $code'}";
const NEEDS_APPROVAL: &str =
    "steps:\n  gate: {type: approval}\n  a: {needs: [gate], command: echo hello}";

fn code<T>(result: Result<T, Error>) -> Option<Code> {
    result.err().map(|error| error.code)
}

fn approve(target: &Target<'_>, run: &RunId) {
    let approval = ApprovalRequest {
        path: None,
        is_approved: true,
        role: None,
        user: "anna".into(),
        comment: String::new(),
    };
    let path = wait_until("the step asks", || {
        target.service.approve(run, &approval).ok()
    });
    assert_eq!(&*path, "gate");
}

#[test]
fn runs_are_resolved_and_listed() {
    on_each_backend(EXITS, |target| {
        let service = &*target.service;
        assert_eq!(code(service.resolve("@latest")), Some(Code::NotFound));
        for (run, exit) in [
            ("etl-1", "code=1"),
            ("etl-2", "code=0"),
            ("train", "code=0"),
        ] {
            target.wait(&target.start(run, &["-p", exit]));
        }

        let resolve = |reference| service.resolve(reference).unwrap().to_string();
        assert_eq!(
            ["etl-2", "tr", "@latest", "@failed"].map(resolve),
            ["etl-2", "train", "train", "etl-1"]
        );
        assert_eq!(code(service.resolve("etl")), Some(Code::Ambiguous));
        assert_eq!(code(service.resolve("../etl-1")), Some(Code::NotFound));
        assert_eq!(
            code(service.summary(&RunId::new("other"))),
            Some(Code::NotFound)
        );

        let list = |statuses: &[RunStatus], limit| {
            let query = ListRunsQuery {
                statuses: statuses.to_vec(),
                ..ListRunsQuery::default()
            };
            let (runs, _) = list_runs(service, query, limit).unwrap();
            runs.iter()
                .map(|run| run.run_id.to_string())
                .collect::<Vec<_>>()
        };

        assert_eq!(list(&[], 10), ["train", "etl-2", "etl-1"]);
        assert_eq!(list(&[], 2), ["train", "etl-2"]);
        assert_eq!(list(&[RunStatus::Failed], 10), ["etl-1"]);
        assert_eq!(list(&[RunStatus::Running], 10), [""; 0]);

        let taken = target.dagmar(&["run", "--detach", "--run-id", "train"]);
        assert!(
            taken.err.contains(&format!("error[{}]", Code::RunIdTaken)),
            "{taken:?}"
        );
        assert_eq!(target.dagmar(&["wait", "etl-2", "etl-1"]).code, Some(1));
    });
}

#[test]
fn a_watcher_sees_the_end_and_the_output_stays_readable() {
    on_each_backend(NEEDS_APPROVAL, |target| {
        let service = &target.service;
        let run = target.start("r", &[]);
        let changes = service.watch(&run, WatchDetail::Steps).unwrap();
        approve(target, &run);
        for changes in [changes, service.watch(&run, WatchDetail::Steps).unwrap()] {
            let last = changes.iter().last();
            assert!(matches!(
                last,
                Some(RunChange::Ended {
                    status: RunStatus::Succeeded,
                    ..
                })
            ));
        }

        let fragments = service.logs(&run, LogQuery::default()).unwrap();
        let output: Vec<u8> = fragments
            .iter()
            .flat_map(|fragment| fragment.unwrap().bytes)
            .collect();
        assert_eq!(output, b"hello\n");
        assert_eq!(service.eta(&run), Ok(None));
    });
}

#[test]
fn only_a_paused_run_resumes() {
    on_each_backend(NEEDS_APPROVAL, |target| {
        let service = &target.service;
        let run = target.start("r", &[]);
        let resume = || service.resume(&run, new_request_id().unwrap(), StartMode::Detached);
        assert_eq!(code(resume()), Some(Code::StillRunning));
        service
            .pause(&run, new_request_id().unwrap(), Some("anna"))
            .unwrap();
        assert_eq!(code(resume()), None);
        approve(target, &run);
        assert_eq!(target.wait(&run).status, RunStatus::Succeeded);
        assert_eq!(code(resume()), Some(Code::RunEnded));
    });
}

#[test]
fn a_cancellation_keeps_its_reason_and_is_refused_after_the_end() {
    on_each_backend(NEEDS_APPROVAL, |target| {
        let service = &target.service;
        let run = target.start("r", &[]);
        let reason = Cancellation::by(dagmar_daemon::user::name(), "not needed");
        let cancel = || service.cancel(&run, new_request_id().unwrap(), &reason);
        cancel().unwrap();
        let summary = target.wait(&run);
        assert_eq!(
            (summary.status, &*summary.reason),
            (RunStatus::Cancelled, &*reason.to_string())
        );
        assert_eq!(code(cancel()), Some(Code::RunEnded));
    });
}
