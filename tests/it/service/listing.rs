//! Lists of runs: pages, filters by state, and the counts of running steps.

use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunState, RunSummary};

use crate::support::project::wait_until;
use crate::support::service::{Target, on_each_backend};

const PIPELINE: &str = "
parameters: {seconds: 600}
steps:
  work: {command: 'sleep $seconds', resources: {cpus: 0.1}}
";

/// Lists one run on each page.
fn list(target: &Target<'_>, states: &[RunState]) -> Vec<RunSummary> {
    let mut query = ListRunsQuery {
        states: states.to_vec(),
        limit: 1,
        ..ListRunsQuery::default()
    };
    let mut runs = Vec::new();
    loop {
        let page = target.service.list(&query).unwrap();
        runs.extend(page.runs);
        if page.next_page_token.is_empty() {
            return runs;
        }
        query.page_token = page.next_page_token;
    }
}

#[test]
fn lists_follow_the_states_of_runs() {
    on_each_backend(PIPELINE, |target| {
        let ids = |states: &[RunState]| -> Vec<String> {
            let runs = list(target, states);
            runs.iter().map(|run| run.run_id.to_string()).collect()
        };
        let succeed = |arguments: &[&str]| {
            let output = target.dagmar(arguments);
            assert_eq!(output.code, Some(0), "{output:?}");
        };

        let first = target.start("first", &[]);
        target.wait(&target.start("quick", &["-p", "seconds=0"]));
        let last = target.start("last", &[]);
        wait_until("each open run counts its own running step", || {
            let runs = list(target, &[]);
            let active = runs.iter().map(|run| run.counts.active);
            active.eq([1, 0, 1]).then_some(())
        });

        succeed(&["pause", "last"]);
        assert_eq!(ids(&[]), ["last", "quick", "first"]);
        assert_eq!(ids(&[RunState::Paused]), ["last"]);
        assert_eq!(ids(&[RunState::Running]), ["first"]);

        succeed(&["cancel", "first"]);
        target.wait(&first);
        assert_eq!(ids(&[RunState::Cancelled]), ["first"]);

        // A retry moves to the top, and hides the archive of its earlier generation.
        let mut retry = vec!["retry", "first"];
        if let Some(address) = target.address {
            retry.extend(["--on", address]);
        }
        let _retry = target.project.start(&retry);
        wait_until("the retry runs its step", || {
            let summary = target.service.summary(&first).ok()?;
            (summary.generation == 1 && summary.counts.active == 1).then_some(())
        });
        assert_eq!(ids(&[]), ["first", "last", "quick"]);
        assert!(ids(&[RunState::Cancelled]).is_empty());

        for run in [first, last] {
            succeed(&["cancel", run.as_str()]);
            target.wait(&run);
        }
    });
}
