//! Stores and loads the submissions of a pipeline that was exported to Argo Workflows or Step
//! Functions. The export stores one submission as a template, and [`for_run`] combines it with the
//! inputs of each run.
//!
//! This module names every field of `Submission` and of `RunContext`, and never uses `..` for them.
//! A new field does not compile until somebody has decided what it means for an exported run.

use dagmar_api::new_request_id;
use dagmar_compiler::CompiledPipeline;
use dagmar_run_log::Submission;
use dagmar_storage::BlobSource as _;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::RunContext;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RequestId, RunId};
use dagmar_types::reference::is_reference;
use dagmar_types::value::Value;
use serde::{Deserialize, Serialize};

use super::ExportStore;

/// A submission in the shared store.
#[derive(Serialize, Deserialize)]
pub struct StoredSubmission {
    request: u128,
    tag: String,
    /// The hash of the encoded graph.
    graph: [u8; 32],
    /// The JSON text of each value.
    parameters: SortedMap<String, String>,
    context: Vec<u8>,
}

impl StoredSubmission {
    /// Uploads the graph.
    pub fn new(store: &ExportStore, submission: Submission) -> Result<Self, Error> {
        let Submission {
            request,
            // The other engine names the run.
            run: _,
            is_id_generated: _,
            tag,
            graph,
            parameters,
            context,
        } = submission;
        let parameters = parameters
            .iter()
            .map(|(name, value)| (name.to_string(), value.raw_json().to_owned()));
        Ok(StoredSubmission {
            request: request.0,
            tag,
            graph: store.put(&graph)?.0,
            parameters: parameters.collect(),
            context: context.to_bytes().to_vec(),
        })
    }

    pub fn load(&self, store: &ExportStore, run: &RunId) -> Result<Submission, Error> {
        let damaged = || {
            let message = format!(
                "cannot read the submission of {run} in {}",
                store.shared.url()
            );
            Error::new(Code::Damaged, message)
                .with_help("export the pipeline with the version of Dagmar that its containers use")
        };
        let mut parameters = Vec::new();
        for (name, json) in &self.parameters {
            if !Value::is_valid(json) {
                return Err(damaged());
            }
            parameters.push((name.as_str().into(), Value::from_raw_json(json.as_str())));
        }

        Ok(Submission {
            request: RequestId(self.request),
            run: run.clone(),
            is_id_generated: false,
            tag: self.tag.clone(),
            graph: store.read_blob(Digest(self.graph))?.into(),
            parameters,
            context: RunContext::from_bytes(&self.context)?,
        })
    }
}

/// The submission of one run. `bound` is the template's graph with the inputs of that run.
pub fn for_run(template: Submission, bound: CompiledPipeline) -> Result<Submission, Error> {
    for (name, value) in &bound.parameters {
        if is_reference(value) {
            let message = format!("parameter {name} of an exported run cannot be a reference");
            return Err(Error::new(Code::Usage, message).with_help("pass the value itself"));
        }
    }
    Ok(Submission {
        // Destinations tell runs apart by an identity that follows from the request.
        request: new_request_id()?,
        run: template.run,
        is_id_generated: template.is_id_generated,
        tag: template.tag,
        graph: template.graph,
        // The values that were given at the export are the defaults in the graph.
        parameters: bound.parameters,
        context: context_for_run(template.context, bound.context),
    })
}

fn context_for_run(template: RunContext, bound: RunContext) -> RunContext {
    let mut explicit_parameters = template.explicit_parameters;
    explicit_parameters.extend(bound.explicit_parameters);
    explicit_parameters.sort();
    explicit_parameters.dedup();

    RunContext {
        // What differs from run to run.
        partition: bound.partition,
        scheduled_time: bound.scheduled_time,
        explicit_parameters,

        // Who has exported which pipeline.
        client: template.client,
        client_host: template.client_host,
        client_python: template.client_python,
        client_images: template.client_images,
        project: template.project,
        project_directory: template.project_directory,
        base_dir: template.base_dir,
        pipeline_name: template.pipeline_name,
        pipeline_file: template.pipeline_file,
        pipeline_digest: template.pipeline_digest,
        python_pipeline: template.python_pipeline,
        nested_files: template.nested_files,
        parameters_file: template.parameters_file,
        configuration_file: template.configuration_file,
        data_paths: template.data_paths,
        is_single_step: template.is_single_step,
        given_artifacts: template.given_artifacts,
        export_time: template.export_time,

        // How steps run, and where the results go.
        code_snapshot: template.code_snapshot,
        code_identities: template.code_identities,
        is_traced: template.is_traced,
        executor: template.executor,
        secrets: template.secrets,
        run_log_store: template.run_log_store,
        catalog: template.catalog,
        tracker: template.tracker,
        notifier: template.notifier,

        // Set by a coordinator.
        uid_seed: None,
        submitter: None,
        namespace: String::new(),
        other_initiators: Vec::new(),
        deployment: None,
        references: Vec::new(),
        awaits_references: false,
        inherited_sources: Vec::new(),

        // Only for runs on the user's machine.
        jobs: None,
        forced_steps: None,
        shell_variables: Vec::new(),
        in_place_snapshot: None,
        snapshot_time: None,
        snapshot_gaps: Vec::new(),
        project_edits: Vec::new(),
        pinned_modules: Vec::new(),
        fresh_directory: None,

        // An exported run is in its first generation, and continues no other run.
        first_submitter: None,
        first_submit_time: None,
        replaced_snapshots: Vec::new(),
        step_snapshots: Default::default(),
        rerun_steps: Vec::new(),
        outdated_checkpoints: Default::default(),
        reproduction: None,
        original_run_id: None,
        transfer: None,
        preceding_steps: None,
    }
}
