//! Submits the runs of a load test, and replaces those that have ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_proto::v1;
use dagmar_types::error::Error;
use tokio::time::sleep;

use super::admin::{concurrently, open_run_count};
use super::context::TestContext;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub struct Submitter {
    test: Arc<TestContext>,
    next_number: usize,
    /// The runs of `--runs`, and those that never end.
    wanted_runs: u64,
}

impl Submitter {
    /// Submits the runs that are open when the measurement starts.
    pub async fn start(test: Arc<TestContext>) -> Result<Submitter, Error> {
        let mut wanted_runs = u64::from(test.settings.runs);
        if test.settings.exclusive > 0 {
            submit(test.clone(), 0, test.workload().exclusive_run()).await?;
            wanted_runs += 1;
        }
        if test.settings.oversized > 0 {
            submit(test.clone(), 0, test.workload().oversized_run()).await?;
            wanted_runs += 1;
        }
        let mut submitter = Submitter {
            test,
            next_number: 0,
            wanted_runs,
        };
        submitter.submit_missing().await?;
        submitter.count_open_runs().await?;
        Ok(submitter)
    }

    /// Submits the urgent steps, and then keeps the runs coming. It returns only with an error.
    pub async fn keep_submitting(mut self) -> Result<(), Error> {
        if self.test.settings.urgent > 0 {
            submit(self.test.clone(), 0, self.test.workload().urgent_run()).await?;
        }
        loop {
            sleep(POLL_INTERVAL).await;
            self.submit_missing().await?;
        }
    }

    async fn count_open_runs(&self) -> Result<u64, Error> {
        let mut namespaces = self.test.admin.namespaces().await?;
        namespaces.retain(|namespace| self.test.scope.owns(namespace));
        let open_runs = namespaces.iter().map(open_run_count).sum();
        self.test.observe().open_runs = open_runs;
        Ok(open_runs)
    }

    async fn submit_missing(&mut self) -> Result<(), Error> {
        let open_runs = self.count_open_runs().await?;
        let first = self.next_number;
        self.next_number += self.wanted_runs.saturating_sub(open_runs) as usize;

        let test = &self.test;
        let submissions = (first..self.next_number)
            .map(|number| submit(test.clone(), number, test.workload().ordinary_run(number)));
        concurrently(submissions).await
    }
}

/// `number` selects the namespace.
async fn submit(
    test: Arc<TestContext>,
    number: usize,
    request: v1::SubmitRunRequest,
) -> Result<(), Error> {
    let admin = test.admin.within(test.scope.namespace_for(number));
    let started_at = Instant::now();
    admin.submit_run(request).await?;
    test.observe()
        .request_succeeded("RunService/SubmitRun", started_at.elapsed());
    Ok(())
}
