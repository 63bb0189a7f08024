//! What deploying and rolling back share: both propose an [`Activation`], which makes a version
//! current and installs its triggers. It carries what `apply` cannot compute, such as calendar times.

use dagmar_common::error::Error;
use dagmar_common::graph::{Graph, PipelineSettings};
use dagmar_common::ids::RequestId;
use dagmar_common::record::Submission;
use dagmar_coordinator_core::deployment::{
    Activation, DeployedPipeline, NewVersion, check_initial_size, first_expected,
};
use dagmar_daemon::clock;

use super::{Pipelines, template};

const DESCRIPTION_CHARS_MAX: usize = 500;

impl Pipelines {
    /// The template of the current version. Callers go on without it if its files are missing,
    /// because replacing the version is the way to repair that.
    pub(super) fn load_current(
        &self,
        name: &str,
        pipeline: &DeployedPipeline,
    ) -> Result<Submission, Error> {
        let digest = pipeline.current_version().template;
        template::load(&self.blobs, digest, name, RequestId::default())
    }

    /// Builds the activation of a graph. `pipeline` is None for a first deploy.
    pub(super) fn prepare_activation(
        &self,
        pipeline: Option<&DeployedPipeline>,
        graph: &Graph,
        request: RequestId,
        version: NewVersion,
        reset: bool,
    ) -> Result<Activation, Error> {
        // The result depends on the date, which must not keep anyone from changing only the code.
        if pipeline.is_none_or(|pipeline| pipeline.settings != graph.settings) {
            check_initial_size(&graph.settings, clock::wall())?;
        }

        let schedule = graph.settings.cluster_schedule()?;
        let url = |settings: &PipelineSettings| {
            settings
                .triggers
                .objects
                .as_ref()
                .map(|objects| objects.url.clone())
        };
        // An `objects` trigger starts from a listing of its URL. If the URL is unchanged, the state
        // keeps its listing, so that a rollback works even while the bucket is unavailable.
        let has_same_url =
            pipeline.is_some_and(|pipeline| url(&pipeline.settings) == url(&graph.settings));
        Ok(Activation {
            objects: if has_same_url {
                None
            } else {
                self.objects.baseline(&graph.settings)?
            },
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
