//! Deploying and rolling back: the two ways in which a version becomes current.
//!
//! A version is a *template*: a stored submission from which its runs start. Both operations end by
//! proposing an [`Activation`], which makes the version current and installs its triggers.
//! Deploying an unchanged pipeline creates no version.

use std::sync::Arc;

use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::graph::{
    Graph, OBJECT_PARAMETER, PIPELINE_NAME_RULE, PipelineSettings, is_pipeline_name,
};
use dagmar_common::ids::RequestId;
use dagmar_common::record::Submission;
use dagmar_common::value::Value;
use dagmar_compiler::ParameterSources;
use dagmar_coordinator_core::deployment::{
    Activation, DeployedPipeline, NewVersion, PipelineChange, PipelineRefusal, PipelineVersion,
};
use dagmar_coordinator_core::query::NamespaceView;
use dagmar_daemon::clock;
use dagmar_evaluator::Evaluator;
use dagmar_proto::convert::named_value;
use dagmar_proto::v1;

use super::{Pipelines, lookup, optional_request_id, start, template, version_diff};
use crate::live_runs::wait_messages::undefined_pool_message;
use crate::refusals::pipeline_error;
use crate::submit_yaml;

const DESCRIPTION_CHARS_MAX: usize = 500;
/// The times of a new schedule that are checked for partitions without a run.
const CHECKED_TIMES: usize = 200;

impl Pipelines {
    pub fn deploy(
        &self,
        request: v1::DeployPipelineRequest,
        author: Submitter,
    ) -> Result<v1::DeployPipelineResponse, Error> {
        let evaluator = Evaluator::for_request(self.driver.namespace());
        let submission = request.submission.unwrap_or_default();
        let mut new = submit_yaml::compile_template(submission, author, &evaluator)?;
        let graph = new.decode_graph()?;
        graph.settings.validate()?;
        let name = pipeline_name(request.name, &graph)?;

        let pipeline = lookup(&self.driver, &name)?;
        let mut warnings = Vec::new();
        let old = match &pipeline {
            Some(pipeline) => {
                check_same_project(&name, pipeline, &new, request.replace)?;
                match self.load_current(&name, pipeline) {
                    Err(error) if error.code == Code::FilesMissing => {
                        warnings.push(format!("{error}, so its parameters are not kept"));
                        None
                    }
                    loaded => Some(loaded?),
                }
            }
            None => None,
        };

        let unset = &request.unset_parameters;
        let kept = keep_parameters(old.as_ref(), &mut new, &graph, unset)?;
        check_startable(&graph, &new)?;
        self.destinations.check(&new.context)?;
        self.destinations.check_rules(&graph.settings)?;
        let changes = old
            .as_ref()
            .map(|old| version_diff::between(&self.blobs, old, &new))
            .transpose()?;
        let is_changed = changes.as_ref().is_none_or(|changes| !changes.is_empty());

        let mut version = describe_version(&new);
        if is_changed && let Some(pipeline) = &pipeline {
            warnings.extend(changed_project_warning(&name, pipeline, &version));
        }

        let mut activation =
            self.prepare_activation(&name, pipeline.as_deref(), &graph, new.request)?;
        warnings.extend(self.activation_warnings(&activation, graph)?);

        let summary = if is_changed && request.dry_run {
            self.summary(&name, &draft(pipeline.as_deref(), version, activation))
        } else {
            if is_changed {
                // Until the state refers to the version, nothing else keeps its blobs from
                // deletion.
                let _pause = self.blobs.pause_deletions()?;
                let _pins = self.blobs.pin_submission(&new, None)?;
                version.template = template::store(&self.blobs, &new)?;
                activation.version = NewVersion::Deployed(version);
                self.change(&name, PipelineChange::Activate(activation))?;
            }
            self.summary(&name, &*self.find(&name)?)
        };

        Ok(v1::DeployPipelineResponse {
            pipeline: Some(summary),
            is_changed,
            changes: changes.unwrap_or_default(),
            kept_parameters: kept
                .iter()
                .map(|(name, value)| named_value(name, value))
                .collect(),
            warnings,
        })
    }

    pub fn roll_back(
        &self,
        request: &v1::RollBackPipelineRequest,
    ) -> Result<v1::RollBackPipelineResponse, Error> {
        let name = &request.name;
        let id = optional_request_id(&request.request_id)?;
        let pipeline = self.find(name)?;

        // A repeated request must not go back twice, or fail because it has reached the first version.
        if self.driver.read(move |state| state.has_answered(id))? {
            let pipeline = Some(self.summary(name, &pipeline));
            return Ok(v1::RollBackPipelineResponse {
                pipeline,
                changes: Vec::new(),
            });
        }

        let version = rollback_target(name, &pipeline, request.version)?;
        let new = template::load(&self.blobs, version.template, name, id)?;
        let changes = match self.load_current(name, &pipeline) {
            Err(error) if error.code == Code::FilesMissing => Vec::new(),
            old => version_diff::between(&self.blobs, &old?, &new)?,
        };
        let mut activation =
            self.prepare_activation(name, Some(&pipeline), &new.decode_graph()?, id)?;
        activation.version = NewVersion::RolledBack(version.number);
        self.change(name, PipelineChange::Activate(activation))?;
        let pipeline = Some(self.summary(name, &*self.find(name)?));
        Ok(v1::RollBackPipelineResponse { pipeline, changes })
    }

    /// The template of the current version. Callers go on without it if its files are missing,
    /// because replacing the version is the way to repair that.
    fn load_current(&self, name: &str, pipeline: &DeployedPipeline) -> Result<Submission, Error> {
        let digest = pipeline.current_version().template;
        template::load(&self.blobs, digest, name, RequestId::default())
    }

    /// Builds the activation of a graph, and checks that the state would accept it. Its `version` is
    /// a placeholder, which the caller must replace before proposing it.
    fn prepare_activation(
        &self,
        name: &str,
        pipeline: Option<&DeployedPipeline>,
        graph: &Graph,
        request: RequestId,
    ) -> Result<Activation, Error> {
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
        let activation = Activation {
            objects: if has_same_url {
                None
            } else {
                self.objects.baseline(&graph.settings)?
            },
            request,
            replaces: pipeline.map(|pipeline| pipeline.current),
            version: NewVersion::Deployed(PipelineVersion::default()),
            description: graph
                .description
                .chars()
                .take(DESCRIPTION_CHARS_MAX)
                .collect(),
            settings: graph.settings.clone(),
            children: graph.child_pipelines(),
            next_time: schedule.and_then(|schedule| schedule.next_time(clock::wall())),
        };
        let name = name.to_owned();
        let checked = activation.clone();
        let check =
            move |state: NamespaceView<'_>| state.deployments().check_activation(&name, &checked);
        self.driver.read(check)?.map_err(pipeline_error)?;
        Ok(activation)
    }

    fn activation_warnings(
        &self,
        activation: &Activation,
        graph: Graph,
    ) -> Result<Vec<String>, Error> {
        let mut warnings = self.undeployed_warnings(activation)?;
        warnings.extend(skipped_partitions_warning(&graph.settings)?);
        let pools = self
            .driver
            .read(move |state| state.undefined_pools(&graph))?;
        warnings.extend(pools.iter().map(|pool| undefined_pool_message(pool)));
        Ok(warnings)
    }

    /// Warns about the pipelines that a version depends on, and that do not exist yet.
    fn undeployed_warnings(&self, activation: &Activation) -> Result<Vec<String>, Error> {
        let mut names = [
            &activation.settings.triggers.success[..],
            &activation.children,
        ]
        .concat();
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

/// The version with this number. The number 0 stands for the version before the current one.
fn rollback_target<'a>(
    name: &str,
    pipeline: &'a DeployedPipeline,
    number: u32,
) -> Result<&'a PipelineVersion, Error> {
    if number != 0 {
        let version = pipeline.versions.get(&number);
        return version.ok_or_else(|| pipeline_error(PipelineRefusal::NoSuchVersion(number)));
    }
    let Some((_, previous)) = pipeline.versions.range(..pipeline.current).next_back() else {
        let message = format!("{name} has no version before {}", pipeline.current);
        return Err(
            Error::new(Code::NotFound, message).with_help(format!("dagmar pipeline show {name}"))
        );
    };
    Ok(previous)
}

/// The pipeline as it would be after the deployment, for a dry run.
fn draft(
    pipeline: Option<&DeployedPipeline>,
    mut version: PipelineVersion,
    activation: Activation,
) -> DeployedPipeline {
    let mut draft = pipeline.cloned().unwrap_or_default();
    draft.current = draft.versions.keys().next_back().map_or(1, |last| last + 1);
    version.number = draft.current;
    version.created = clock::wall();
    draft.versions.insert(draft.current, version);
    draft.description = activation.description;
    draft.settings = activation.settings;
    draft.next_time = activation.next_time;
    draft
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

/// Warns if a schedule is less frequent than the partitions, because each scheduled run covers only
/// the last complete partition.
fn skipped_partitions_warning(settings: &PipelineSettings) -> Result<Option<String>, Error> {
    let Some((schedule, calendar)) = settings.cluster_schedule()?.zip(settings.calendar()?) else {
        return Ok(None);
    };
    let times = schedule.times_after(clock::wall()).take(CHECKED_TIMES);
    let numbers: Vec<_> = times.map(|time| calendar.last_complete(time)).collect();
    let gap = numbers.windows(2).find(|pair| pair[0].next() < pair[1]);
    Ok(gap.map(|pair| {
        let key = calendar.key(pair[0].next());
        format!(
            "the schedule runs only the last complete partition, so some get no run, such as {key}"
        )
    }))
}

fn pipeline_name(requested: String, graph: &Graph) -> Result<String, Error> {
    let name = if requested.is_empty() {
        graph.name.clone()
    } else {
        requested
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

    if let Some(name) = unset
        .iter()
        .find(|name| !is_explicit(old, name) && !declares(graph, name))
    {
        return Err(Error::new(
            Code::Usage,
            format!("cannot unset {}: no such parameter", sanitize(name)),
        ));
    }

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
            .is_some_and(|partitioning| partitioning.parameter_names().contains(&name.to_string()))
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

    // Without triggers, whoever starts a run can supply any missing value.
    let may_be_missing = |name: &str| {
        settings.triggers.is_empty()
            || settings.binds(name)
            || (name == OBJECT_PARAMETER && settings.triggers.objects.is_some())
    };
    start::check_complete(graph, &template.parameters, &may_be_missing)
        .map_err(|error| error.with_detail("runs that `on` triggers cannot start without it"))
}

#[cfg(test)]
mod tests {
    use dagmar_common::context::RunContext;
    use dagmar_common::ids::RunId;
    use dagmar_common::record::CodeIdentity;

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

        let versions = [(0, describe_version(&from("host/a", "https://host/a")))].into();
        let mut pipeline = DeployedPipeline::default();
        pipeline.versions = versions;
        let is_allowed = |new, replaces| check_same_project("p", &pipeline, &new, replaces).is_ok();
        assert!(is_allowed(from("host/a", "git@host:a"), false));
        assert!(is_allowed(from("laptop:/copy", ""), false));
        assert!(!is_allowed(from("host/b", "https://host/b"), false));
        assert!(is_allowed(from("host/b", "https://host/b"), true));
    }

    #[test]
    fn a_schedule_that_skips_partitions_is_reported() {
        let skips = |every: &str, cron: &str| {
            let text = format!(
                "partition: {{p: {{every: {every}, from: 2026-01-01, time_zone: Europe/Oslo}}}}\n\
                 on: {{schedule: '{cron}'}}\nsteps: {{a: {{type: stub}}}}"
            );
            let graph = dagmar_compiler::compile("p.yaml", &text).graph.unwrap();
            skipped_partitions_warning(&graph.settings)
                .unwrap()
                .is_some()
        };
        assert!(skips("hour", "0 2 * * *") && skips("day", "0 2 * * MON-FRI"));
        assert!(!skips("day", "0 2 * * *") && !skips("hour", "*/30 * * * *"));
    }
}
