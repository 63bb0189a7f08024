//! Builds submissions from the user's working tree.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use dagmar_api::new_request_id;
use dagmar_common::context::{ImageDigests, RunContext};
use dagmar_common::error::Error;
use dagmar_common::graph::{self, Graph};
use dagmar_common::ids::RunId;
use dagmar_common::parameter;
use dagmar_common::record::Submission;
use dagmar_daemon::clock;
use dagmar_integrations::sinks::tracker;
use dagmar_standalone::working_tree::local_images;
use dagmar_standalone::{code, git, in_place};

use crate::pipeline::{Compiled, PipelineSource};
use crate::session::Session;

/// A submission without a tag or a code snapshot.
pub fn new(
    session: &Session,
    source: &PipelineSource,
    compiled: Compiled,
    run: RunId,
) -> Result<Submission, Error> {
    Ok(Submission {
        request: new_request_id()?,
        run,
        generated: false,
        tag: String::new(),
        context: context(session, source, &compiled),
        graph: compiled.graph,
        parameters: compiled.parameters,
    })
}

pub fn context(session: &Session, source: &PipelineSource, compiled: &Compiled) -> RunContext {
    let file = |path: Option<&Path>| path.map(|it| it.display().to_string()).unwrap_or_default();
    RunContext {
        client: format!("dagmar {}", env!("CARGO_PKG_VERSION")),
        client_host: host_name(),
        project: git::project_name(session.project.root()),
        pipeline_name: compiled.name.clone(),
        pipeline_file: file(Some(&source.file)),
        pipeline_digest: source.text.is_none().then_some(compiled.source_digest),
        nested_files: compiled.nested.iter().map(|(file, hash)| (file.clone(), *hash)).collect(),
        parameters_file: file(source.parameters_file.as_deref()),
        configuration_file: file(source.configuration.files.first().map(PathBuf::as_path)),
        explicit_parameters: explicit_parameters(source).into_iter().map(str::to_owned).collect(),
        ..compiled.context.clone()
    }
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn explicit_parameters(source: &PipelineSource) -> BTreeSet<&str> {
    let arguments = source.arguments.iter().filter_map(|it| it.split_once('='));
    let variables = source.environment.iter().filter_map(|(variable, _)| {
        parameter::PREFIXES.iter().find_map(|prefix| variable.strip_prefix(prefix))
    });
    let values = source.values.keys().map(String::as_str);
    arguments.map(|(name, _)| name.trim_end_matches(':')).chain(variables).chain(values).collect()
}

/// Makes the steps run in a snapshot of the working tree, which is uploaded.
pub fn add_snapshot(session: &Session, submission: &mut Submission) -> Result<(), Error> {
    let (service, project) = (&*session.service, &session.project);
    let (snapshot, _) = code::upload(service, project, &submission.graph, &session.notices())?;
    submission.context.code_snapshot = Some(snapshot);
    if !service.shares_working_tree() {
        // A cluster cannot look these up itself.
        let images = local_images(&submission.decode_graph()?).into_iter();
        let context = &mut submission.context;
        context.client_images =
            images.map(|(name, digests)| (name, ImageDigests { digests })).collect();
        context.code_identities = git::for_context(&[], project.root(), clock::wall());
    }
    Ok(())
}

/// For steps that run in place: items and branches that write the same file run one at a time.
pub fn serialize_shared_writes(
    session: &Session,
    submission: &mut Submission,
) -> Result<(), Error> {
    edit_graph(submission, |graph| {
        in_place::serialize_conflicting_frames(graph)
            .iter()
            .for_each(|line| session.notices().info(line));
    })
}

/// Lets the steps log to MLflow, if the configuration names a tracking server.
pub fn add_tracking(session: &Session, submission: &mut Submission) -> Result<(), Error> {
    let variables =
        tracker::begin(&mut submission.context, &submission.tag, submission.run.as_str());
    // The metrics are still reported when the run has ended.
    let variables =
        variables.inspect_err(|error| session.notices().warn(error)).unwrap_or_default();
    if variables.is_empty() {
        return Ok(());
    }
    edit_graph(submission, |graph| {
        for env in graph.tasks.iter_mut().map(|task| &mut task.surroundings.env) {
            for variable in &variables {
                if !env.iter().any(|(name, _)| *name == variable.0) {
                    env.push(variable.clone());
                }
            }
            env.sort();
        }
    })
}

fn edit_graph(submission: &mut Submission, edit: impl FnOnce(&mut Graph)) -> Result<(), Error> {
    let mut graph = submission.decode_graph()?;
    edit(&mut graph);
    submission.graph = graph::encode(&graph).into();
    Ok(())
}
