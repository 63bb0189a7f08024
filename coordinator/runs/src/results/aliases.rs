//! `dagmar catalog alias`: gives a result a name such as `churn@prod`, which references can use.
//!
//! An alias has a history: setting or deleting it adds a version to the backend's registry. The run
//! that it currently points to is protected from removal (see `protection`).

use dagmar_automation::deployment::BuildSource;
use dagmar_daemon::clock;
use dagmar_proto::v1;
use dagmar_results::{AliasTarget, AliasVersion, BuildId, RegistryChange, check_alias_name};
use dagmar_run_log::RunStatus;
use dagmar_types::context::InheritedSource;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::check_run_id;
use dagmar_types::step_path::parse_step_path;

use super::{invalidation, marks};
use crate::backend::not_ended_error;
use crate::{RunBackend, references};

/// Points an alias at a result of an ended run, or deletes the alias.
pub(crate) fn set(
    backend: &impl RunBackend,
    request: v1::SetAliasRequest,
    user: &str,
) -> Result<v1::SetAliasResponse, Error> {
    check_alias_name(&request.name)?;
    marks::check_note("comment", &request.comment)?;
    marks::check_note("step", &request.step)?;
    marks::check_note("output", &request.output)?;
    if request.delete != request.run_id.is_empty() {
        return Err(Error::new(Code::Usage, "specify either a run or `delete`"));
    }

    backend.with_removal_lock(|| {
        let name = &request.name;
        let before = backend.registry()?;
        let target = if !request.delete {
            Some(find_target(backend, &request)?)
        } else if before.alias_history(name).is_empty() {
            return Err(not_found_error(name));
        } else {
            None
        };
        let previous = match before.alias(name) {
            Some(old) if Some(old) != target.as_ref() => {
                marks::current_alias(backend, &before, name)?
            }
            _ => None,
        };

        let version = AliasVersion {
            sources: sources_of(backend, target.as_ref())?,
            target,
            user: user.to_owned(),
            comment: request.comment,
            at: clock::wall(),
        };
        backend.change_registry(RegistryChange::SetAlias {
            name: name.clone(),
            version,
        })?;
        let alias = marks::current_alias(backend, &*backend.registry()?, name)?;
        Ok(v1::SetAliasResponse { alias, previous })
    })
}

fn find_target(
    backend: &impl RunBackend,
    request: &v1::SetAliasRequest,
) -> Result<AliasTarget, Error> {
    let run = check_run_id(&request.run_id)?;
    let archive = backend
        .archive_if_ended(&run)?
        .ok_or_else(|| not_ended_error(&run))?;
    let step = Some(parse_step_path(&request.step)?).filter(|step| !step.is_empty());
    let output = Some(request.output.clone()).filter(|output| !output.is_empty());
    // Refuse now what would make every reference to the alias fail later.
    references::value_of(&archive, step.as_deref(), output.as_deref())?;

    let record = &archive.manifest.record;
    if step.is_none() && record.status != RunStatus::Succeeded {
        return Err(Error::new(Code::Usage, format!("{run} has not succeeded"))
            .with_help("name one of its successful steps: RUN/STEP"));
    }
    Ok(AliasTarget {
        build: BuildId::new(&run, record.generation),
        uid: record.uid(),
        step,
        output,
    })
}

/// Reads the sources of a target from its archive. A run that has been removed has none.
fn sources_of(
    backend: &impl RunBackend,
    target: Option<&AliasTarget>,
) -> Result<Vec<InheritedSource>, Error> {
    let Some(AliasTarget { build, uid, .. }) = target else {
        return Ok(Vec::new());
    };
    let history = backend.history()?;
    if !history.generations(&build.run)?.contains(&build.generation) {
        return Ok(Vec::new());
    }
    let record = history.open(&build.run, build.generation)?.manifest.record;
    if record.uid() != *uid {
        return Ok(Vec::new());
    }
    let sources = marks::sources_of(backend, &record)?;
    Ok(sources.iter().map(BuildSource::to_message).collect())
}

/// The versions of one alias, newest first. Without a name, the current version of each alias.
pub(crate) fn list(backend: &impl RunBackend, name: &str) -> Result<Vec<v1::Alias>, Error> {
    invalidation::finish_local_searches(backend)?;
    let registry = backend.registry()?;
    if name.is_empty() {
        return marks::current_aliases(backend, &registry, |_| true);
    }

    check_alias_name(name)?;
    let versions = registry.alias_history(name);
    if versions.is_empty() {
        return Err(not_found_error(name));
    }
    let mut newest_first = Vec::from_iter(versions.iter().rev().cloned());
    for earlier in &mut newest_first[1..] {
        earlier.sources = sources_of(backend, earlier.target.as_ref())?;
    }
    let named = Vec::from_iter(newest_first.iter().map(|version| (name, version)));
    marks::describe_aliases(backend, &registry, &named)
}

fn not_found_error(name: &str) -> Error {
    Error::new(Code::NotFound, format!("alias {name} not found"))
        .with_help("dagmar catalog alias    lists the aliases")
}
