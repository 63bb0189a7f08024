//! Submissions with a pipeline as YAML: compiled by the evaluator, before anything is proposed.
//!
//! Clients without a compiler, such as `curl`, send YAML instead of a graph. That text is
//! untrusted, so it goes to the evaluator, a child process whose crash does not affect the
//! coordinator. Submissions with a graph pass through here too, to have their conditions checked.

use dagmar_daemon::budgets::allowance;
use dagmar_proto::convert::{named_value, submission, submitted_context};
use dagmar_proto::v1;
use dagmar_run_log::Submission;
use dagmar_storage::NoBlobs;
use dagmar_types::collections::SortedSet;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, Graph};
use dagmar_types::ids::Digest;
use dagmar_types::logical_time;
use dagmar_types::time::WallTime;
use prost::Message as _;

use crate::evaluator::Evaluator;
use crate::evaluator::jobs::{CheckConditions, CompilePipeline};

/// What a submission is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Run,
    Template,
}

/// Validates the context and records the submitter in it, and replaces a pipeline by its graph and
/// its merged parameters.
pub fn compile_request(
    request: v1::SubmitRunRequest,
    submitter: Submitter,
    evaluator: &Evaluator,
) -> Result<v1::SubmitRunRequest, Error> {
    compile_with(request, submitter, Purpose::Run, evaluator)
}

fn compile_with(
    mut request: v1::SubmitRunRequest,
    submitter: Submitter,
    purpose: Purpose,
    evaluator: &Evaluator,
) -> Result<v1::SubmitRunRequest, Error> {
    let mut context = submitted_context(&request.context)?;
    // Approvals and deployments rely on these fields, so a client must not choose them.
    context.submitter = Some(submitter);
    context.first_submitter = None;
    context.deployment = None;
    context.other_initiators.clear();
    if request.run_id.is_empty() {
        // Derive the name from the request id, so that a repeated request gets the same one.
        request.run_id = format!("run-{:.8}", Digest::of(&request.request_id));
        request.run_id_generated = true;
    }

    if request.pipeline.is_empty() {
        check_graph_request(&request, evaluator)?;
        request.context = context.to_bytes();
        return Ok(request);
    }

    let given = std::mem::take(&mut request.parameters).into_iter();
    let job = CompilePipeline {
        text: std::mem::take(&mut request.pipeline),
        parameters: given
            .map(|parameter| (parameter.name, parameter.json))
            .collect(),
        allows_missing_parameters: purpose == Purpose::Template,
        pass_env: std::mem::take(&mut request.pass_env).into_iter().collect(),
    };
    let compiled = evaluator.run(&job, &NoBlobs)?;

    if context.pipeline().is_empty() {
        context.pipeline_file = compiled.name;
    }
    request.context = context.to_bytes();
    request.graph = compiled.graph.into();
    request.parameters = compiled
        .parameters
        .iter()
        .map(|(name, value)| named_value(name, value))
        .collect();
    allowance::after_compiling(&request)?;
    Ok(request)
}

/// Checks a request without YAML, which must have a graph that the client has compiled.
fn check_graph_request(request: &v1::SubmitRunRequest, evaluator: &Evaluator) -> Result<(), Error> {
    if request.graph.is_empty() {
        return Err(Error::new(
            Code::Usage,
            "the request has neither a pipeline nor a graph",
        )
        .with_help("set `pipeline` to the YAML text of a pipeline"));
    }
    if !request.pass_env.is_empty() {
        return Err(
            Error::new(Code::Usage, "`pass_env` cannot be used with `graph`")
                .with_help("set `pipeline` instead; a graph has the values in its tasks"),
        );
    }
    check_conditions(&request.graph, evaluator)
}

/// Like [`compile_request`], for a deployment: values may be missing, and there is no logical time.
pub fn compile_template(
    request: v1::SubmitRunRequest,
    author: Submitter,
    evaluator: &Evaluator,
) -> Result<Submission, Error> {
    let request = compile_with(request, author, Purpose::Template, evaluator)?;
    let mut template = submission(request)?;
    let context = &mut template.context;
    context.partition = None;
    context.scheduled_time = None;
    context.reproduction = None;
    Ok(template)
}

/// Fixes the logical time of a run. The partition in its context is derived from its parameters,
/// whatever the client has sent. A submission that a client has bound stays the same.
pub fn bind_logical_time(submission: &mut Submission, now: WallTime) -> Result<(), Error> {
    let Submission {
        graph,
        parameters,
        context,
        ..
    } = submission;

    // `apply` rejects a malformed graph with a better message.
    let (Ok(settings), Ok(declared)) = (
        graph::decode_settings(graph),
        graph::decode_parameters(graph),
    ) else {
        return Ok(());
    };

    settings.validate()?;
    // Binding needs only these two parts, which saves decoding the steps of a large graph.
    let graph = Graph {
        settings,
        parameters: declared,
        ..Graph::default()
    };
    logical_time::bind(&graph, parameters, context, now)
}

/// The conditions of a `Graph` message; decoding skips its other fields, which can be large.
/// The tags here and in [`GraphCondition`] must match those in the `.proto` file.
#[derive(prost::Message)]
struct GraphConditions {
    #[prost(message, repeated, tag = "10")]
    conditions: Vec<GraphCondition>,
}

#[derive(prost::Message)]
struct GraphCondition {
    #[prost(string, optional, tag = "3")]
    when: Option<String>,
}

/// Checks the `when` expressions of a graph. `apply` verifies everything else, but it runs no
/// third-party code such as the CEL parser.
fn check_conditions(graph: &[u8], evaluator: &Evaluator) -> Result<(), Error> {
    // `apply` rejects a malformed graph with a better message.
    let Ok(GraphConditions { conditions }) = GraphConditions::decode(graph) else {
        return Ok(());
    };
    let expressions: SortedSet<String> = conditions
        .into_iter()
        .filter_map(|condition| condition.when)
        .collect();
    if expressions.is_empty() {
        return Ok(());
    }

    evaluator.run(
        &CheckConditions(expressions.into_iter().collect()),
        &NoBlobs,
    )
}

#[cfg(test)]
mod tests {
    use dagmar_compiler::compile;
    use dagmar_types::graph::encode;

    use super::*;

    fn compile_request(
        request: v1::SubmitRunRequest,
        submitter: Submitter,
    ) -> Result<v1::SubmitRunRequest, Error> {
        super::compile_request(request, submitter, &Evaluator::unlimited_for_tests())
    }

    fn submit_pipeline(
        pipeline: &str,
        parameters: &[(&str, &str)],
    ) -> Result<v1::SubmitRunRequest, Error> {
        let parameters = parameters.iter().map(|(name, json)| v1::NamedValue {
            name: (*name).to_owned(),
            json: (*json).to_owned(),
            ..v1::NamedValue::default()
        });
        compile_request(
            v1::SubmitRunRequest {
                request_id: vec![7; 16],
                pipeline: pipeline.to_owned(),
                parameters: parameters.collect(),
                ..v1::SubmitRunRequest::default()
            },
            Submitter::default(),
        )
    }

    #[test]
    fn a_pipeline_becomes_a_graph_with_its_parameters() {
        let pipeline = "parameters: {x: 1, y: 2}\nsteps:\n  a: {command: 'true'}\n";
        let request = submit_pipeline(pipeline, &[("y", "3")]).unwrap();
        let values = request
            .parameters
            .iter()
            .map(|parameter| (parameter.name.as_str(), parameter.json.as_str()));
        assert_eq!(values.collect::<Vec<_>>(), [("x", "1"), ("y", "3")]);
        assert!(!request.graph.is_empty() && request.pipeline.is_empty());
        assert_eq!(
            request.run_id,
            submit_pipeline(pipeline, &[]).unwrap().run_id
        );

        let graph = v1::SubmitRunRequest {
            context: Default::default(),
            ..request
        };
        assert!(
            dagmar_proto::convert::submission(
                compile_request(graph, Submitter::default()).unwrap()
            )
            .is_ok()
        );
    }

    #[test]
    fn a_submission_gets_its_partition_and_keeps_it() {
        let pipeline = "partition: {day: {every: day, from: 1970-01-01}}\n\
                        parameters: {target: {choices: [dev, prod]}}\nsteps: {a: {type: stub}}";
        let day = |number: i64| WallTime(number * 86_400_000_000);
        let bound = |parameters: &[(&str, &str)]| {
            let request = submit_pipeline(pipeline, parameters).unwrap();
            let mut submission = dagmar_proto::convert::submission(request).unwrap();
            bind_logical_time(&mut submission, day(10)).unwrap();
            let first = submission.clone();
            bind_logical_time(&mut submission, day(20)).unwrap();
            assert_eq!(submission, first);
            submission.context.partition.unwrap().key
        };

        assert_eq!(bound(&[("target", "dev")]), "1970-01-10");
        assert_eq!(
            bound(&[("target", "\"prod\""), ("day", "\"2026-12-01\"")]),
            "2026-12-01"
        );
    }

    #[test]
    fn the_conditions_of_a_compiled_graph_are_checked() {
        let mut graph = compile("p.yaml", "steps: {a: {type: stub, when: params.x}}")
            .graph
            .unwrap();
        let submit = |graph| {
            compile_request(
                v1::SubmitRunRequest {
                    graph,
                    ..Default::default()
                },
                Submitter::default(),
            )
        };

        assert!(submit(encode(&graph).into()).is_ok());
        graph.conditions[0].when = Some(format!("params.x{}", "[0]".repeat(1_300)));
        let error = submit(encode(&graph).into()).unwrap_err();
        assert_eq!(error.code, Code::BadGraph);
        assert!(
            error.details[0].contains("more than 100 levels deep"),
            "{error:?}"
        );
    }

    #[test]
    fn a_rejection_lists_every_error() {
        let error = submit_pipeline("steps:\n  a: {comand: 'true'}\n  b: {needs: [c]}\n", &[]);
        let error = error.unwrap_err();
        assert_eq!(error.code, Code::BadPipeline);
        assert!(error.details.len() >= 2, "{error:?}");
        assert!(
            error.details[0].starts_with("pipeline.yaml:2:"),
            "{error:?}"
        );
    }
}
