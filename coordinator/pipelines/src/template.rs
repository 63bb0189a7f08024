//! Stores and loads the `Template` of each version of a deployed pipeline: a submission (graph,
//! parameters and context) that is copied to start each of its runs.
//!
//! Templates are blobs, and the replicated state holds only their digests. The graph is a separate
//! blob, so that versions can share it and garbage collection need not read it.

use std::path::Path;
use std::sync::Arc;

use dagmar_automation::deployment::is_compared_parameter;
use dagmar_daemon::budgets::allowance;
use dagmar_history::blobs::follow_context;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_run_log::{RunRecord, Submission};
use dagmar_storage::references::References;
use dagmar_storage::{BlobSource, regular_file};
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::envelope::{self, EnvelopeKind};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RequestId, RunId};
use dagmar_types::value::Value;
use dagmar_types::{encoding, footprint, logical_time};

const VERSION: u16 = 1;

#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
struct Template {
    graph: Digest,
    tag: String,
    parameters: Vec<(Arc<str>, Value)>,
    context: RunContext,
}

impl Template {
    fn encode(&self) -> Vec<u8> {
        envelope::seal_encoded(EnvelopeKind::PipelineTemplate, VERSION, self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let damaged = |reason: String| {
            Error::new(
                Code::Damaged,
                "cannot read the stored version of the pipeline",
            )
            .with_detail(reason)
        };
        let body = envelope::open(EnvelopeKind::PipelineTemplate, VERSION, bytes)
            .map_err(|error| damaged(error.to_string()))?;
        encoding::decode(body).map_err(|error| damaged(error.to_string()))
    }
}

/// The encoded graph of a stored template.
pub fn graph_of(blobs: &dyn BlobSource, template: Digest) -> Result<Vec<u8>, Error> {
    read(blobs, Template::decode(&read(blobs, template)?)?.graph)
}

/// Stores a submission durably as a template, and returns the digest of the template.
pub(crate) fn store(blobs: &ClusterBlobs, submission: &Submission) -> Result<Digest, Error> {
    let template = Template {
        graph: Digest::of(&submission.graph),
        tag: submission.tag.clone(),
        parameters: submission.parameters.clone(),
        context: submission.context.clone(),
    };
    let bytes = template.encode();
    let digest = Digest::of(&bytes);
    blobs.store_own(&mut |sink| {
        sink.put_bytes(template.graph, submission.graph.to_vec())?;
        sink.put_bytes(digest, bytes.clone())
    })?;
    Ok(digest)
}

/// Loads a template of the pipeline `name` as a submission, with a run id derived from `request`.
/// A caller that does not start a new run passes the default request id.
pub(crate) fn load(
    blobs: &ClusterBlobs,
    template: Digest,
    name: &str,
    request: RequestId,
) -> Result<Submission, Error> {
    let explain_loss = |error: Error| match error.code {
        Code::NotFound | Code::Damaged => Error::new(
            Code::FilesMissing,
            format!("the stored version of {name} is lost"),
        )
        .with_detail(error.message)
        .with_help("deploy the pipeline again"),
        _ => error,
    };

    let template = read(blobs, template).and_then(|bytes| Template::decode(&bytes));
    let template = template.map_err(explain_loss)?;
    let graph = read(blobs, template.graph).map_err(explain_loss)?;
    allowance::after_loading(footprint::of_message(&graph))?;
    Ok(Submission {
        request,
        run: RunId::new(&format!(
            "{name}-{:.8}",
            Digest::of(&request.0.to_be_bytes())
        )),
        is_id_generated: true,
        tag: template.tag,
        graph: graph.into(),
        parameters: template.parameters,
        context: template.context,
    })
}

fn read(blobs: &dyn BlobSource, blob: Digest) -> Result<Vec<u8>, Error> {
    regular_file::read(blobs.open_for_loading(blob)?, u32::MAX.into())
        .map_err(|error| Error::storage("read", Path::new(&blob.to_string()), &error))
}

/// Adds to `references` every blob that one version of a pipeline needs.
pub fn follow(
    blobs: &dyn BlobSource,
    digest: Digest,
    references: &mut References<'_>,
) -> Result<(), Error> {
    references.blob(digest);
    let template = match read(blobs, digest) {
        // A lost template keeps no other blob alive.
        Err(error) if error.code == Code::NotFound => return Ok(()),
        bytes => Template::decode(&bytes?)?,
    };
    references.blob(template.graph);
    references.values(&template.parameters)?;
    follow_context(references, &template.context)
}

/// The current version of a run's pipeline, with the run's own arguments and logical time.
pub fn latest_for(
    driver: &NamespaceHandle,
    blobs: &ClusterBlobs,
    record: &RunRecord,
    deployment: &RunDeployment,
) -> Result<Submission, Error> {
    let pipeline = crate::find(driver, &deployment.pipeline)?;
    let version = pipeline.current_version();
    let mut submission = load(
        blobs,
        version.template,
        &deployment.pipeline,
        RequestId::default(),
    )?;
    let mut graph = submission.decode_graph()?;
    graph.accept_keys(pipeline.known_keys().into_iter().flatten());
    let mut own = record.own_parameters(&graph);
    let mut deployment = deployment.clone();
    // The run of a backfill must count as a build, so it gives up its arguments for the deployed
    // values. The state machine would otherwise cancel it, and the backfill would try for ever.
    if deployment.backfill.is_some() {
        let may_differ = |name: &str| {
            !is_compared_parameter(&graph.settings, name)
                || version.open_parameters.iter().any(|open| open == name)
        };
        own.retain(|(name, _)| may_differ(name));
        deployment.arguments.retain(|name, _| may_differ(name));
        deployment.matching_version = Some(version.number);
    }
    let Submission {
        parameters,
        context,
        ..
    } = &mut submission;
    context
        .explicit_parameters
        .extend(own.iter().map(|(name, _)| name.to_string()));

    // Of two values with one name, `bind` keeps the later.
    parameters.extend(own);
    context.scheduled_time = record.context.scheduled_time;
    context.deployment = Some(RunDeployment {
        version: version.number,
        ..deployment.clone()
    });
    logical_time::bind(&graph, parameters, context, record.submitted_at)?;
    if context.partition != record.context.partition {
        let run = &record.run_id;
        let number = version.number;
        return Err(Error::new(
            Code::Usage,
            format!("version {number} has other partitions than {run}"),
        )
        .with_help(format!(
            "dagmar run {}    starts a new run",
            deployment.pipeline
        )));
    }
    crate::start::check_all_set(&graph, parameters)?;
    crate::start::check_can_build(&deployment.pipeline, &pipeline, context)?;
    Ok(submission)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template() -> Template {
        Template {
            graph: Digest([7; 32]),
            tag: "t".to_owned(),
            parameters: vec![("n".into(), Value::infer("1"))],
            context: RunContext {
                pipeline_name: "p".to_owned(),
                ..RunContext::default()
            },
        }
    }

    #[test]
    fn a_template_matches_the_golden_file() {
        let golden =
            dagmar_support::golden::frozen("pipeline-template-v1.bin", &template().encode());
        assert_eq!(Template::decode(&golden), Ok(template()));
    }

    #[test]
    fn every_flipped_byte_is_detected() {
        let bytes = template().encode();
        assert_eq!(Template::decode(&bytes), Ok(template()));
        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert_eq!(Template::decode(&damaged).unwrap_err().code, Code::Damaged);
        }
    }
}
