//! Runs of deployed pipelines that somebody asks for by name.
//!
//! The request comes from a client (`dagmar run NAME`, a webhook) or from a step of `type: run`.
//! With an idempotency key, a repeated request returns the first run instead of starting another.
//! Runs that triggers cause start in `launcher.rs`.

use std::sync::Arc;

use dagmar_api::new_request_id;
use dagmar_automation::deployment::{DeployedPipeline, is_compared_parameter};
use dagmar_compiler::{ParameterDeclarations, ParameterSources, Severity, initial_values};
use dagmar_daemon::clock;
use dagmar_proto::v1;
use dagmar_run_log::Submission;
use dagmar_runs::engine::background::child_runs::{ChildRequest, ChildStarter};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{Partition, RunContext, RunDeployment, Submitter, TriggerKind};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Graph, PipelineSettings};
use dagmar_types::ids::{RequestId, RunId, check_run_id};
use dagmar_types::limits::CHILD_PARAMETERS_BYTES_MAX;
use dagmar_types::partition::Period;
use dagmar_types::value::Value;
use dagmar_types::{logical_time, parameter};

use crate::{Pipelines, optional_request_id, template};

const IDEMPOTENCY_KEY_BYTES_MAX: usize = 256;

impl Pipelines {
    pub fn start(
        &self,
        request: v1::StartPipelineRequest,
        submitter: Submitter,
    ) -> Result<v1::StartPipelineResponse, Error> {
        let name = request.name;
        let arguments = SortedMap::from_iter(request.parameters);
        let key = Some(request.idempotency_key).filter(|key| !key.is_empty());

        // Look for a duplicate first: the current version may no longer accept its parameters.
        if let Some(response) = self.find_duplicate(&name, key.as_deref(), &arguments)? {
            return Ok(response);
        }
        let assignments: Vec<String> = arguments
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let deployment = RunDeployment {
            pipeline: name.clone(),
            trigger: TriggerKind::Manual.into(),
            idempotency_key: key.clone(),
            arguments: arguments.clone().into(),
            ..RunDeployment::default()
        };
        let sources = ParameterSources {
            arguments: &assignments,
            ..ParameterSources::default()
        };
        let request_id = optional_request_id(&request.request_id)?;
        let mut submission = self.instantiate(deployment, request_id, sources, None)?;
        submission.context.submitter = Some(submitter);
        if !request.tag.is_empty() {
            submission.tag = request.tag;
        }
        if !request.run_id.is_empty() {
            submission.run = check_run_id(&request.run_id)?;
            submission.is_id_generated = false;
        }

        let response = response_for(&submission.run, &submission.context);
        let warning = not_counted_warning(&submission.context);
        match self.runs.submit(submission.into()) {
            Ok(started) => Ok(v1::StartPipelineResponse {
                run_id: started.run.to_string(),
                warnings: warning.into_iter().chain(started.warnings).collect(),
                ..response
            }),
            // A concurrent request with the same key may have won.
            Err(error) if error.code == Code::RunIdTaken => self
                .find_duplicate(&name, key.as_deref(), &arguments)?
                .ok_or(error),
            Err(error) => Err(error),
        }
    }

    /// Builds the submission of a run from the template of the pipeline's current version.
    ///
    /// The run takes the values of its arguments from `sources`; `deployment.arguments` is the
    /// record of the same arguments. `default_partition` is the partition to run unless
    /// a parameter names one.
    fn instantiate(
        &self,
        mut deployment: RunDeployment,
        request: RequestId,
        sources: ParameterSources<'_>,
        default_partition: Option<&Partition>,
    ) -> Result<Submission, Error> {
        let name = deployment.pipeline.clone();
        let pipeline = self.find(&deployment.pipeline)?;
        let version = pipeline.current_version();
        let mut submission = template::load(&self.blobs, version.template, &name, request)?;
        let mut graph = submission.decode_graph()?;
        graph.accept_keys(pipeline.known_keys().into_iter().flatten());
        let Submission {
            parameters,
            context,
            run,
            ..
        } = &mut submission;
        for argument in deployment.arguments.keys() {
            check_known(&graph, parameters, argument)?;
        }
        let merged = merge(
            &graph,
            ParameterSources {
                inherited: parameters,
                ..sources
            },
        )?;
        // A run counts as a build of the pipeline only if its arguments change no deployed value.
        let is_override = |argument: &String| {
            is_compared_parameter(&graph.settings, argument)
                && overrides_value(&graph, parameters, &merged, argument)
        };
        if !deployment.arguments.keys().any(is_override) {
            deployment.matching_version = Some(version.number);
        }
        *parameters = merged;

        if let Some(partition) = default_partition {
            insert_default_partition(parameters, &graph.settings, partition);
        }

        context
            .explicit_parameters
            .extend(deployment.arguments.keys().cloned());
        deployment.version = version.number;
        context.deployment = Some(deployment);
        logical_time::bind(&graph, parameters, context, clock::wall())?;
        check_all_set(&graph, parameters)?;
        check_can_build(&name, &pipeline, context)?;
        if let Some(calendar) = graph.settings.calendar()?
            && let Some(partition) = &context.partition
        {
            *run = calendar.run_id(&name, &partition.range());
        }
        Ok(submission)
    }

    /// The response for the run that an earlier request with this idempotency key has started.
    fn find_duplicate(
        &self,
        name: &str,
        key: Option<&str>,
        arguments: &SortedMap<String, String>,
    ) -> Result<Option<v1::StartPipelineResponse>, Error> {
        let Some(key) = key else { return Ok(None) };
        if key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
            let message =
                format!("an idempotency key must be at most {IDEMPOTENCY_KEY_BYTES_MAX} bytes");
            return Err(Error::new(Code::Usage, message));
        }

        let pipeline = self.find(name)?;
        let Some(run) = pipeline.run_with_key(key) else {
            return Ok(None);
        };
        let context = match self.runs.run_log(run) {
            // The run has been removed. Its arguments can no longer be compared, but the key must
            // still not start a second run.
            Err(error) if error.code == Code::NotFound => RunContext::default(),
            run_log => run_log?.record.context,
        };

        if context
            .deployment
            .as_ref()
            .is_some_and(|deployment| deployment.arguments.iter().ne(arguments))
        {
            let message = format!("this idempotency key has started {run} with other parameters");
            return Err(
                Error::new(Code::RequestReused, message).with_help("use one key for each event")
            );
        }

        Ok(Some(v1::StartPipelineResponse {
            is_duplicate: true,
            ..response_for(run, &context)
        }))
    }
}

impl ChildStarter for Pipelines {
    fn start_child(&self, request: ChildRequest) -> Result<RunId, Error> {
        let parameters = request.parameters;
        check_child_parameters(&parameters)?;
        let period = request.parent_graph.settings.period();
        check_child_period(&self.find(&request.pipeline)?.settings, period, &parameters)?;
        let given = || {
            parameters
                .iter()
                .map(|(name, value)| (name.to_string(), value))
        };

        let values = given()
            .map(|(name, value)| (name, value.to_json()))
            .collect();
        let deployment = RunDeployment {
            pipeline: request.pipeline,
            trigger: TriggerKind::Parent.into(),
            // The run gets its values from `sources`. These copies are shortened, because a whole
            // value may exceed the size limit of the run's context.
            arguments: given()
                .map(|(name, value)| (name, sanitize(&value.unquoted())))
                .collect(),
            parent: Some(request.parent),
            ..RunDeployment::default()
        };
        let sources = ParameterSources {
            values: Some(&values),
            ..ParameterSources::default()
        };
        // The child inherits this if its pipeline has partitions and `parameters` selects none.
        let partition = request.parent_context.partition.as_ref();
        let mut submission = self.instantiate(deployment, new_request_id()?, sources, partition)?;
        check_child_ranges(partition, submission.context.partition.as_ref())?;
        submission.context.submitter = request.parent_context.owner().cloned();
        submission.context.other_initiators = request.initiators;
        Ok(self.runs.submit(submission.into())?.run)
    }
}

/// Refuses a partition of a removed key, unless the run repairs its history.
pub(crate) fn check_can_build(
    name: &str,
    pipeline: &DeployedPipeline,
    context: &RunContext,
) -> Result<(), Error> {
    let Some(partition) = &context.partition else {
        return Ok(());
    };
    if partition.range().ids().all(|id| pipeline.can_build(&id)) {
        return Ok(());
    }
    let message = format!(
        "{name} has no partition {}, because its key was removed",
        partition.name()
    );
    Err(Error::new(Code::Usage, message).with_help("deploy the pipeline with that key"))
}

/// Adds the parameters that select `partition`. They go first, so that explicit values override them:
/// of two values with one name, [`logical_time::bind`] keeps the later.
fn insert_default_partition(
    parameters: &mut Vec<(Arc<str>, Value)>,
    settings: &PipelineSettings,
    partition: &Partition,
) {
    let Some(partitioning) = &settings.partition else {
        return;
    };
    let period = Value::text(&partition.key);
    parameters.insert(0, (partitioning.name.as_str().into(), period));

    if let Some(name) = partitioning.key_parameter()
        && let Some(key) = &partition.dimension_key
    {
        parameters.insert(0, (name.into(), Value::text(key)));
    }
}

/// Refuses to pass the parent's partition to a child with periods of another length. The month of a
/// parent would otherwise succeed after its child had built only the first day.
fn check_child_period(
    child: &PipelineSettings,
    parent_period: Option<Period>,
    parameters: &[(Arc<str>, Value)],
) -> Result<(), Error> {
    let Some((partitioning, parent_period)) = child.partition.as_ref().zip(parent_period) else {
        return Ok(());
    };
    let name = partitioning.name.as_str();
    let is_selected = parameters.iter().any(|(given, _)| **given == *name);
    if is_selected || partitioning.period == parent_period {
        return Ok(());
    }

    // The step shows only the message of the error, so the advice is part of it.
    let message = format!(
        "it runs for one {}, not one {}; pass `{name}`, or depend on it with `on.success`",
        partitioning.period.noun(),
        parent_period.noun()
    );
    Err(Error::new(Code::BadPipeline, message))
}

/// A parent records each partition that its child builds, which does not work for ranges.
fn check_child_ranges(parent: Option<&Partition>, child: Option<&Partition>) -> Result<(), Error> {
    let mut both = parent.into_iter().chain(child);
    if child.is_none() || both.all(|partition| partition.single().is_some()) {
        return Ok(());
    }
    let message = "it has partitions, so neither it nor its parent can run for several periods; \
                   depend on it with `on.success`";
    Err(Error::new(Code::BadPipeline, message))
}

/// Limits the total size of the values before they are parsed. A limit for each value is not
/// enough, since one large value can be passed under many names.
fn check_child_parameters(parameters: &[(Arc<str>, Value)]) -> Result<(), Error> {
    let bytes: usize = parameters
        .iter()
        .map(|(_, value)| value.raw_json().len())
        .sum();
    if bytes <= CHILD_PARAMETERS_BYTES_MAX {
        return Ok(());
    }
    let limit = CHILD_PARAMETERS_BYTES_MAX >> 20;
    let message =
        format!("the values in `with` exceed the limit of {limit} MiB; pass large data as files");
    Err(Error::new(Code::BadPipeline, message))
}

/// Whether a run has another value for a parameter than the deployed version. A declared parameter
/// that was deployed without a value has none to differ from.
fn overrides_value(
    graph: &Graph,
    deployed: &[(Arc<str>, Value)],
    own: &[(Arc<str>, Value)],
    name: &str,
) -> bool {
    match deployed.iter().find(|(other, _)| **other == *name) {
        Some(deployed) => !own.contains(deployed),
        None => graph
            .parameters
            .iter()
            .all(|declared| declared.name != name),
    }
}

/// Warns if the run will not count as a build of its pipeline. The state machine decides that only
/// when the run leaves the queue, which is too late to tell the caller.
fn not_counted_warning(context: &RunContext) -> Option<String> {
    let deployment = context.deployment.as_ref()?;
    let reason = match &context.partition {
        _ if deployment.matching_version.is_none() => {
            "the parameters differ from the deployed ones".to_owned()
        }
        Some(partition) if partition.end_time > Some(clock::wall()) => {
            format!("{} has not ended yet", partition.name())
        }
        _ => return None,
    };
    let pipeline = &deployment.pipeline;
    Some(format!(
        "{reason}, so this run does not count for {pipeline}, and triggers nothing"
    ))
}

fn response_for(run: &RunId, context: &RunContext) -> v1::StartPipelineResponse {
    v1::StartPipelineResponse {
        run_id: run.to_string(),
        version: context
            .deployment
            .as_ref()
            .map_or(0, |deployment| deployment.version),
        partition: context
            .partition
            .as_ref()
            .map(Partition::name)
            .unwrap_or_default(),
        ..v1::StartPipelineResponse::default()
    }
}

/// Refuses a misspelt name, since the caller of a webhook reads no warnings. A pipeline that
/// declares no parameters accepts any.
fn check_known(graph: &Graph, stored: &[(Arc<str>, Value)], name: &str) -> Result<(), Error> {
    let declared = graph
        .parameters
        .iter()
        .map(|parameter| parameter.name.as_str());
    let mut known: Vec<&str> = declared
        .chain(stored.iter().map(|(name, _)| &**name))
        .collect();
    known.retain(|name| !parameter::is_hidden(name));
    known.sort_unstable();
    known.dedup();
    let declares_none = graph
        .parameters
        .iter()
        .all(|parameter| parameter.is_implicit);
    if declares_none || known.contains(&name) {
        return Ok(());
    }

    Err(Error::new(
        Code::BadPipeline,
        format!("the pipeline has no parameter {}", sanitize(name)),
    )
    .with_detail(format!("its parameters: {}", known.join(", "))))
}

/// Merges values over the defaults of a graph and checks their types. Some may be missing.
pub(crate) fn merge(
    graph: &Graph,
    sources: ParameterSources<'_>,
) -> Result<Vec<(Arc<str>, Value)>, Error> {
    let declarations = ParameterDeclarations::of_graph(graph);
    let initial = initial_values(
        &declarations,
        &ParameterSources {
            allows_missing: true,
            ..sources
        },
    );
    initial.values.ok_or_else(|| {
        let errors = initial
            .diagnostics
            .iter()
            .filter(|diagnostic| diagnostic.severity == Severity::Error);
        let invalid = Error::new(Code::BadPipeline, "the parameters are invalid");
        errors.fold(invalid, |error, found| {
            error.with_detail(found.message.clone())
        })
    })
}

/// Fails if any declared parameter has no value.
pub(crate) fn check_all_set(graph: &Graph, values: &[(Arc<str>, Value)]) -> Result<(), Error> {
    check_complete(graph, values, &|_| false)
}

/// Fails if a declared parameter has no value, unless it `may_be_missing`.
pub(crate) fn check_complete(
    graph: &Graph,
    values: &[(Arc<str>, Value)],
    may_be_missing: &dyn Fn(&str) -> bool,
) -> Result<(), Error> {
    for parameter in &graph.parameters {
        let name = parameter.name.as_str();
        if !may_be_missing(name) && !values.iter().any(|(other, _)| **other == *name) {
            return Err(Error::new(
                Code::BadPipeline,
                format!("missing value for parameter {name}"),
            )
            .with_help(format!("pass `-p {name}=…`, or declare a default")));
        }
    }
    Ok(())
}
