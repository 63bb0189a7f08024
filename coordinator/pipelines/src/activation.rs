//! Builds the [`Activation`] for a deploy or a rollback: the change that makes one version of a
//! pipeline current and installs its triggers.
//!
//! The state machine cannot evaluate a calendar or list a bucket. So the next scheduled time and
//! the objects that already exist are determined here, and travel in the activation.

use dagmar_automation::deployment::{
    Activation, DeployedPipeline, NewVersion, check_initial_size, first_expected,
};
use dagmar_daemon::clock;
use dagmar_run_log::Submission;
use dagmar_types::error::Error;
use dagmar_types::graph::{Graph, PipelineSettings};
use dagmar_types::ids::RequestId;

use crate::{Pipelines, template};

const DESCRIPTION_CHARS_MAX: usize = 500;

impl Pipelines {
    /// The template of the current version. A deploy or a rollback goes on without it if its files
    /// are missing, because replacing the version is the way to repair that.
    pub(crate) fn load_current(
        &self,
        name: &str,
        pipeline: &DeployedPipeline,
    ) -> Result<Submission, Error> {
        let digest = pipeline.current_version().template;
        template::load(&self.blobs, digest, name, RequestId::default())
    }

    /// Builds the activation of a graph. `pipeline` is None for a first deploy. `reset` is the flag
    /// `--reset`, which allows a change that discards the records of the partitions.
    pub(crate) fn prepare_activation(
        &self,
        pipeline: Option<&DeployedPipeline>,
        graph: &Graph,
        request: RequestId,
        version: NewVersion,
        reset: bool,
    ) -> Result<Activation, Error> {
        // The number of partitions grows with time. Check it only if the settings have changed, so
        // that new code can always be deployed.
        if pipeline.is_none_or(|pipeline| pipeline.settings != graph.settings) {
            check_initial_size(&graph.settings, clock::wall())?;
        }

        let schedule = graph.settings.cluster_schedule()?;

        // An `objects` trigger starts from a listing of its URL. If the URL is unchanged, the state
        // keeps its listing, so that a rollback works even while the bucket is unavailable.
        let has_same_url = pipeline.is_some_and(|pipeline| {
            watched_url(&pipeline.settings) == watched_url(&graph.settings)
        });
        let objects = if has_same_url {
            None
        } else {
            self.objects.baseline(&graph.settings)?
        };

        Ok(Activation {
            objects,
            request,
            replaces: pipeline.map(|pipeline| pipeline.current),
            version,
            reset,
            first_expected: first_expected(&graph.settings, clock::wall())?,
            description: graph
                .description
                .chars()
                .take(DESCRIPTION_CHARS_MAX)
                .collect(),
            settings: graph.settings.clone(),
            children: graph.child_pipelines(),
            next_time: schedule.and_then(|schedule| schedule.next_time(clock::wall())),
        })
    }
}

fn watched_url(settings: &PipelineSettings) -> Option<&str> {
    let trigger = settings.triggers.objects.as_ref()?;
    Some(&trigger.url)
}
