//! Deploying a version of a pipeline, by itself or as a part of a release.
//!
//! A version is a stored submission from which its runs start. Deploying an unchanged pipeline
//! creates no version.

use std::path::Path;
use std::sync::Arc;

use dagmar_automation::deployment::{
    Activation, DeployedPipeline, NewVersion, PipelineChange, PipelineVersion, open_parameters,
    parameters_digest,
};
use dagmar_compiler::ParameterSources;
use dagmar_daemon::clock;
use dagmar_history::cluster::blobs::PinGuard;
use dagmar_proto::convert::named_value;
use dagmar_proto::v1;
use dagmar_raft_io::refusals::pipeline_error;
use dagmar_run_log::Submission;
use dagmar_runs::engine::live_runs::wait_messages::undefined_pool_message;
use dagmar_runs::engine::submit_yaml;
use dagmar_runs::evaluator::Evaluator;
use dagmar_types::collections::SortedSet;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Graph, OBJECT_PARAMETER};
use dagmar_types::ids::{PIPELINE_NAME_RULE, is_pipeline_name};
use dagmar_types::limits::REFERENCES_MAX;
use dagmar_types::reference::{self, ReferenceSource, ResultReference};
use dagmar_types::value::Value;

use crate::{Pipelines, lookup, start, template, version_diff};

/// The fields that the requests for one pipeline and for a release have in common.
pub(crate) struct DeployOptions {
    pub(crate) author: Submitter,
    /// The parameters whose values are not carried over from the current version.
    pub(crate) unset: Vec<String>,
    /// Allows replacing a pipeline of the same name from another project.
    pub(crate) replace: bool,
    /// Allows a change of period or time zone, which discards the records of the partitions.
    pub(crate) reset: bool,
    pub(crate) dry_run: bool,
}

/// A version that is valid by itself, and has been compared with the current one.
pub(crate) struct Candidate {
    pub(crate) name: String,
    /// None for a new pipeline.
    pub(crate) old: Option<Arc<DeployedPipeline>>,
    template: Submission,
    pub(crate) version: PipelineVersion,
    /// It can be proposed once [`Pipelines::store_version`] has stored the template.
    pub(crate) activation: Activation,
    pub(crate) is_changed: bool,
    pub(crate) changes: Vec<String>,
    /// The values that it takes over from the current version.
    pub(crate) kept: Vec<v1::NamedValue>,
    /// The parameters to unset that this pipeline does not have.
    pub(crate) unknown_unset: SortedSet<String>,
    pub(crate) warnings: Vec<String>,
}

impl Pipelines {
    pub fn deploy(
        &self,
        request: v1::DeployPipelineRequest,
        author: Submitter,
    ) -> Result<v1::DeployPipelineResponse, Error> {
        let options = DeployOptions {
            author,
            unset: request.unset_parameters,
            replace: request.replace,
            reset: request.reset,
            dry_run: request.dry_run,
        };
        let evaluator = Evaluator::for_request(self.driver.namespace());
        let submission = request.submission.unwrap_or_default();
        let mut candidate =
            self.compile_version(&request.name, submission, &options, &evaluator)?;
        let name = candidate.name.clone();
        check_unset(&candidate.unknown_unset)?;
        self.check_activation(&candidate)?;
        let undeployed = self.undeployed_warnings(&name, &candidate.activation)?;
        candidate.warnings.extend(undeployed);

        let summary = if candidate.is_changed && options.dry_run {
            self.summary(&name, &draft(&candidate))
        } else {
            if candidate.is_changed {
                // Until the state refers to the version, nothing else keeps its blobs from
                // deletion.
                let _pause = self.blobs.pause_deletions()?;
                let _pins = self.store_version(&mut candidate)?;
                self.change(&name, PipelineChange::Activate(candidate.activation))?;
            }
            self.summary(&name, &*self.find(&name)?)
        };

        Ok(v1::DeployPipelineResponse {
            pipeline: Some(summary),
            is_changed: candidate.is_changed,
            changes: candidate.changes,
            kept_parameters: candidate.kept,
            warnings: candidate.warnings,
        })
    }

    /// Compiles a submission, and runs the checks that involve no other pipeline.
    pub(crate) fn compile_version(
        &self,
        requested_name: &str,
        submission: v1::SubmitRunRequest,
        options: &DeployOptions,
        evaluator: &Evaluator,
    ) -> Result<Candidate, Error> {
        let mut new = submit_yaml::compile_template(submission, options.author.clone(), evaluator)?;
        let graph = new.decode_graph()?;
        graph.settings.validate()?;
        let name = pipeline_name(requested_name, &graph)?;

        let pipeline = lookup(&self.driver, &name)?;
        let mut warnings = Vec::new();
        let mut old = None;
        if let Some(pipeline) = &pipeline {
            check_same_project(&name, pipeline, &new, options.replace)?;
            match self.load_current(&name, pipeline) {
                Err(error) if error.code == Code::FilesMissing => {
                    warnings.push(format!("{error}, so its parameters are not kept"));
                }
                loaded => old = Some(loaded?),
            }
        }

        let unknown_unset = unknown_parameters(&options.unset, old.as_ref(), &graph);
        let kept = keep_parameters(old.as_ref(), &mut new, &graph, &options.unset)?;
        self.check_template(&name, &graph, &new)?;

        let changes = match &old {
            Some(old) => version_diff::between(&self.blobs, old, &new)?,
            None => Vec::new(),
        };
        let is_withdrawn = pipeline
            .as_ref()
            .is_some_and(|pipeline| pipeline.rollout.is_withdrawn());
        let is_changed = old.is_none() || is_withdrawn || !changes.is_empty();

        let version = PipelineVersion {
            parameters: parameters_digest(&graph.settings, &new.parameters),
            open_parameters: open_parameters(&graph, &new.parameters),
            references: reference_sources(&new),
            ..describe_version(&new)
        };
        warnings.extend(open_parameter_warnings(&name, &graph, &version));
        if is_changed && let Some(pipeline) = &pipeline {
            warnings.extend(changed_project_warning(&name, pipeline, &version));
        }
        let activation = self.prepare_activation(
            pipeline.as_deref(),
            &graph,
            new.request,
            NewVersion::Deployed(version.clone()),
            options.reset,
        )?;
        warnings.extend(self.undefined_pool_warnings(graph)?);

        Ok(Candidate {
            name,
            old: pipeline,
            template: new,
            version,
            activation,
            is_changed,
            changes,
            kept: kept
                .iter()
                .map(|(name, value)| named_value(name, value))
                .collect(),
            unknown_unset,
            warnings,
        })
    }

    /// Checks that runs could start from the template, and may use its destinations.
    fn check_template(
        &self,
        name: &str,
        graph: &Graph,
        template: &Submission,
    ) -> Result<(), Error> {
        check_startable(graph, template)?;
        check_renaming(name, graph, template)?;
        self.destinations.check(&template.context)?;
        self.destinations.check_rules(&graph.settings)?;
        Ok(())
    }

    fn undefined_pool_warnings(&self, graph: Graph) -> Result<Vec<String>, Error> {
        let pools = self
            .driver
            .read(move |state| state.undefined_pools(&graph))?;
        Ok(pools
            .iter()
            .map(|pool| undefined_pool_message(pool))
            .collect())
    }

    /// Stores the template. The caller must have paused deletions, and keep the returned pins,
    /// until the state refers to the version.
    pub(crate) fn store_version(&self, candidate: &mut Candidate) -> Result<PinGuard, Error> {
        let pins = self.blobs.pin_submission(&candidate.template, None)?;
        candidate.version.template = template::store(&self.blobs, &candidate.template)?;
        candidate.activation.version = NewVersion::Deployed(candidate.version.clone());
        Ok(pins)
    }

    /// Checks that the state would accept a version by itself.
    fn check_activation(&self, candidate: &Candidate) -> Result<(), Error> {
        let name = candidate.name.clone();
        let activation = candidate.activation.clone();
        self.driver
            .read(move |state| state.deployments().check_activation(&name, &activation))?
            .map_err(pipeline_error)
    }

    /// Warns about the pipelines that a version depends on, and that do not exist yet.
    fn undeployed_warnings(
        &self,
        name: &str,
        activation: &Activation,
    ) -> Result<Vec<String>, Error> {
        let mut names: SortedSet<String> = activation.children.iter().cloned().collect();
        for dependency in activation.settings.dependencies() {
            names.insert(dependency.pipeline.clone());
        }
        // A pipeline can depend on its own earlier partitions.
        names.remove(name);

        let names = self.driver.read(move |state| {
            names.retain(|name| state.deployments().get(name).is_none());
            names
        })?;
        Ok(names
            .iter()
            .map(|name| format!("pipeline {name} is not deployed yet"))
            .collect())
    }
}

fn reference_sources(template: &Submission) -> Vec<ReferenceSource> {
    let mut sources = SortedSet::new();
    for (_, value) in &template.parameters {
        if reference::is_reference(value)
            && let Ok(reference) = ResultReference::from_value(value)
        {
            sources.insert(reference.source);
        }
    }
    // No run could start with more, and they would take room in the replicated state.
    sources.into_iter().take(REFERENCES_MAX).collect()
}

/// The pipeline as it would be after the deployment, for a dry run.
fn draft(candidate: &Candidate) -> DeployedPipeline {
    let mut draft = candidate.old.as_deref().cloned().unwrap_or_default();
    draft.preview(&candidate.version, &candidate.activation, clock::wall());
    draft
}

/// Warns about each parameter that a pipeline with partitions is deployed without. A test run is
/// normally recognized by a value that differs from the deployed one, which is then impossible.
fn open_parameter_warnings(name: &str, graph: &Graph, version: &PipelineVersion) -> Vec<String> {
    if graph.settings.partition.is_none() {
        return Vec::new();
    }
    let warning = |parameter: &String| {
        format!(
            "{parameter} has no value, so a run of {name} with any value completes its partition; \
             deploy with -p {parameter}=VALUE if only one should"
        )
    };
    version.open_parameters.iter().map(warning).collect()
}

/// Warns if a version comes from another project than the one that it replaces.
fn changed_project_warning(
    name: &str,
    pipeline: &DeployedPipeline,
    version: &PipelineVersion,
) -> Option<String> {
    let project = &pipeline.current_version().project;
    (*project != version.project)
        .then(|| format!("the previous version of {name} was deployed from {project}"))
}

fn pipeline_name(requested: &str, graph: &Graph) -> Result<String, Error> {
    let name = if requested.is_empty() {
        graph.name.clone()
    } else {
        requested.to_owned()
    };

    if is_pipeline_name(&name) {
        return Ok(name);
    }
    Err(Error::new(
        Code::Usage,
        format!("cannot deploy a pipeline as \"{}\"", sanitize(&name)),
    )
    .with_detail(PIPELINE_NAME_RULE)
    .with_help("set `name` in the pipeline, or pass --name"))
}

/// Refuses another name for a pipeline that builds on its own earlier runs. It names itself to do
/// so, and a copy would therefore read the results of the original, such as its watermark.
fn check_renaming(name: &str, graph: &Graph, template: &Submission) -> Result<(), Error> {
    let original = if graph.name.is_empty() {
        let stem = Path::new(&template.context.pipeline_file).file_stem();
        stem.unwrap_or_default().to_string_lossy().into_owned()
    } else {
        graph.name.clone()
    };
    if name == original {
        return Ok(());
    }

    let uses_earlier_partitions = graph
        .settings
        .dependencies()
        .any(|dependency| dependency.pipeline == original && dependency.mapping.is_in_past());
    let own_latest = ReferenceSource::LatestSuccess(original.clone());
    let uses_latest = template.parameters.iter().any(|(_, value)| {
        ResultReference::from_value(value).is_ok_and(|reference| reference.source == own_latest)
    });
    if !uses_earlier_partitions && !uses_latest {
        return Ok(());
    }

    let message = format!("as {name}, the pipeline would build on the runs of {original}");
    Err(Error::new(Code::Usage, message)
        .with_help("--namespace staging    deploys a copy under the same name")
        .with_help(format!("or set `name: {name}` in the pipeline")))
}

/// Refuses to overwrite another project's pipeline of the same name, unless `replaces` allows it.
///
/// Projects are compared only if both have a remote repository. Otherwise a project is named by its
/// directory, which differs from one checkout to the next.
fn check_same_project(
    name: &str,
    pipeline: &DeployedPipeline,
    new: &Submission,
    replaces: bool,
) -> Result<(), Error> {
    let old = pipeline.current_version();
    let new = describe_version(new);
    if replaces || !old.has_remote || !new.has_remote || old.project == new.project {
        return Ok(());
    }
    Err(Error::new(
        Code::Usage,
        format!("{name} was deployed from another project, {}", old.project),
    )
    .with_help("dagmar deploy FILE --name OTHER    keeps both")
    .with_help("dagmar deploy FILE --replace"))
}

fn describe_version(submission: &Submission) -> PipelineVersion {
    let context = &submission.context;
    let identity = context
        .identity_of(context.snapshot())
        .filter(|identity| !identity.identifier.is_empty());
    let Submitter { name, role } = context.submitter.clone().unwrap_or_default();
    PipelineVersion {
        author: (name, role),
        commit: identity
            .map(|identity| sanitize(&identity.identifier))
            .unwrap_or_default(),
        is_dirty: identity.is_some_and(|identity| !identity.dependable),
        has_remote: identity.is_some_and(|identity| !identity.url.is_empty()),
        project: context.project.clone(),
        file: context.pipeline_file.clone(),
        ..PipelineVersion::default()
    }
}

/// Carries the values that earlier deployments have set over to a new one, and returns them.
fn keep_parameters(
    old: Option<&Submission>,
    new: &mut Submission,
    graph: &Graph,
    unset: &[String],
) -> Result<Vec<(Arc<str>, Value)>, Error> {
    let Some(old) = old else {
        return Ok(Vec::new());
    };

    let old_graph = old.decode_graph()?;
    let is_kept = |name: &str| {
        let was_removed = declares(&old_graph, name) && !declares(graph, name);
        let has_new_value = is_explicit(new, name) || graph.settings.binds(name);
        let is_unset = unset.iter().any(|unset_name| unset_name == name);
        is_explicit(old, name) && !was_removed && !has_new_value && !is_unset
    };

    let kept: Vec<_> = old
        .parameters
        .iter()
        .filter(|(name, _)| is_kept(name))
        .cloned()
        .collect();
    let inherited = &[&new.parameters[..], &kept].concat();
    new.parameters = start::merge(
        graph,
        ParameterSources {
            inherited,
            ..Default::default()
        },
    )
    .map_err(|error| error.with_help("set a kept value again with -p, or drop it with --unset"))?;
    new.context
        .explicit_parameters
        .extend(kept.iter().map(|(name, _)| name.to_string()));
    Ok(kept)
}

/// Those of `names` that neither the new graph declares, nor the current version has set.
fn unknown_parameters(
    names: &[String],
    old: Option<&Submission>,
    graph: &Graph,
) -> SortedSet<String> {
    let is_known =
        |name: &str| declares(graph, name) || old.is_some_and(|old| is_explicit(old, name));
    names
        .iter()
        .filter(|name| !is_known(name))
        .cloned()
        .collect()
}

pub(crate) fn check_unset(unknown: &SortedSet<String>) -> Result<(), Error> {
    let Some(name) = unknown.first() else {
        return Ok(());
    };
    let message = format!("cannot unset {}: no such parameter", sanitize(name));
    Err(Error::new(Code::Usage, message))
}

fn declares(graph: &Graph, name: &str) -> bool {
    graph
        .parameters
        .iter()
        .any(|parameter| parameter.name == name)
}

/// Whether the deployment has set this parameter, instead of leaving its default.
fn is_explicit(submission: &Submission, name: &str) -> bool {
    submission
        .context
        .explicit_parameters
        .iter()
        .any(|explicit| explicit == name)
}

/// Refuses a template that fixes a partition parameter, which differs for each run, or that lacks a
/// value which triggered runs need.
fn check_startable(graph: &Graph, template: &Submission) -> Result<(), Error> {
    let settings = &graph.settings;
    let is_partition_parameter = |name: &str| {
        settings
            .partition
            .as_ref()
            .is_some_and(|partitioning| partitioning.determines(name))
    };
    let fixed = template
        .parameters
        .iter()
        .find(|(name, _)| is_partition_parameter(name));
    if let Some((name, _)) = fixed {
        return Err(Error::new(
            Code::Usage,
            format!("a deployment cannot fix {name}: each run has its own"),
        )
        .with_help(format!(
            "dagmar run NAME -p {name}=…    after the deployment"
        )));
    }

    if settings.partition.is_some() && template.context.is_mocked() {
        return Err(
            Error::new(Code::Usage, "a mocked run never builds a partition")
                .with_help("deploy the pipeline without the `mocked` executor"),
        );
    }

    // Without triggers, whoever starts a run can supply any missing value.
    let may_be_missing = |name: &str| {
        (settings.triggers.is_empty() && settings.referenced.is_empty())
            || is_partition_parameter(name)
            || settings.binds(name)
            || (name == OBJECT_PARAMETER && settings.triggers.objects.is_some())
    };
    start::check_complete(graph, &template.parameters, &may_be_missing)
        .map_err(|error| error.with_detail("runs that `on` triggers cannot start without it"))
}

#[cfg(test)]
mod tests {
    use dagmar_types::context::{CodeIdentity, RunContext};
    use dagmar_types::ids::{RequestId, RunId};

    use super::*;

    #[test]
    fn only_another_repository_needs_replace() {
        let from = |project: &str, url: &str| Submission {
            request: RequestId::default(),
            run: RunId::new("r"),
            is_id_generated: false,
            tag: String::new(),
            graph: Default::default(),
            parameters: Vec::new(),
            context: RunContext {
                project: project.to_owned(),
                code_identities: vec![CodeIdentity {
                    identifier: "c0ffee".to_owned(),
                    url: url.to_owned(),
                    ..CodeIdentity::default()
                }],
                ..RunContext::default()
            },
        };

        let version = describe_version(&from("host/a", "https://host/a"));
        let mut pipeline = DeployedPipeline::default();
        pipeline.versions.insert(0, version.into());
        let is_allowed = |new, replaces| check_same_project("p", &pipeline, &new, replaces).is_ok();
        assert!(is_allowed(from("host/a", "git@host:a"), false));
        assert!(is_allowed(from("laptop:/copy", ""), false));
        assert!(!is_allowed(from("host/b", "https://host/b"), false));
        assert!(is_allowed(from("host/b", "https://host/b"), true));
    }
}
