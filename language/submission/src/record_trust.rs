//! Decides whether the file names in the record of a run can be trusted.
//!
//! A record names files: the pipeline, the program that built it, and the configuration. They may
//! be opened only if the caller has named them, and [`OwnRecord`] is the proof of that.

use std::fmt;
use std::path::{Component, Path};

use dagmar_api::RunService;
use dagmar_run_log::RunRecord;
use dagmar_types::context::RunContext;
use dagmar_types::error::Error;
use dagmar_types::project_path;

use crate::{ProjectDir, STATE_DIR};

/// Whether the caller alone has written the record of a run.
pub enum Origin<'a> {
    Own(OwnRecord<'a>),
    Foreign(Foreign),
}

/// Why the caller is not known to have written a record. It is displayed after the name of the run,
/// as in "RUN belongs to anna".
#[derive(Debug, PartialEq, Eq)]
pub enum Foreign {
    /// It was imported, or came with a copy of the directory.
    Imported,
    OtherUser(String),
    /// Others may have written parts of the record: the run has no known owner, comes from a
    /// deployment, reproduces another run, or was retried by somebody else.
    Shared,
    /// A cluster says that the run is the caller's, but the record names files outside the project.
    /// A cluster is not trusted to make the client open those.
    OutsideProject,
}

/// A record whose file names are the caller's own arguments.
#[derive(Clone, Copy)]
pub struct OwnRecord<'a> {
    context: &'a RunContext,
    may_read_configuration: bool,
}

impl<'a> Origin<'a> {
    /// `record` must come from `service`.
    pub fn of(
        service: &dyn RunService,
        project: &ProjectDir,
        record: &'a RunRecord,
    ) -> Result<Self, Error> {
        let context = &record.context;
        let Some(worker) = service.local_worker() else {
            return Ok(Origin::on_cluster(
                &service.caller()?.name,
                project.root(),
                context,
            ));
        };

        Ok(if worker.is_own(&record.run_id) {
            Origin::Own(OwnRecord {
                context,
                may_read_configuration: true,
            })
        } else {
            Origin::Foreign(Foreign::Imported)
        })
    }

    /// The user names in `context` can be trusted, because the coordinator takes them from
    /// credentials and not from the submission.
    fn on_cluster(caller: &str, root: &Path, context: &'a RunContext) -> Self {
        if let Some(owner) = context.owner().filter(|owner| owner.name != caller) {
            return Origin::Foreign(Foreign::OtherUser(owner.name.clone()));
        }

        let has_other_authors = context.owner().is_none()
            || context.initiators().iter().any(|name| name != caller)
            || context.deployment.is_some()
            || context.reproduction.is_some();
        if has_other_authors {
            return Origin::Foreign(Foreign::Shared);
        }

        if !is_pipeline_in_project(root, context) {
            return Origin::Foreign(Foreign::OutsideProject);
        }

        let may_read_configuration = is_project_file(root, &context.configuration_file);
        Origin::Own(OwnRecord {
            context,
            may_read_configuration,
        })
    }

    pub fn own(&self) -> Option<OwnRecord<'a>> {
        match self {
            Origin::Own(own) => Some(*own),
            Origin::Foreign(_) => None,
        }
    }
}

impl<'a> OwnRecord<'a> {
    pub(crate) fn context(self) -> &'a RunContext {
        self.context
    }

    /// False if a cluster names a configuration file outside the project.
    pub fn may_read_configuration(self) -> bool {
        self.may_read_configuration
    }
}

impl fmt::Display for Foreign {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Foreign::Imported => f.write_str("was not submitted in this directory"),
            Foreign::OtherUser(name) => write!(f, "belongs to {name}"),
            Foreign::Shared => f.write_str("was not submitted by you alone"),
            Foreign::OutsideProject => f.write_str("has its pipeline outside this project"),
        }
    }
}

/// Whether the project has all the paths from which the pipeline of a run would be loaded: its
/// file, the directory of the run, and the module search path of a Python program.
fn is_pipeline_in_project(root: &Path, context: &RunContext) -> bool {
    let program = context.python_pipeline.as_ref();
    let mut search_path = program
        .and_then(|program| program.search_path.as_deref())
        .unwrap_or_default()
        .split(':')
        .map(|directory| project_path::from_root(&context.base_dir, directory));
    is_project_file(root, &context.pipeline_file)
        && project_path::is_directory(&context.base_dir)
        && is_project_file(root, &context.base_dir)
        && search_path.all(|directory| is_project_file(root, &directory))
}

/// Whether a path stays in the project, and out of the state directory, which holds imported files.
fn is_project_file(root: &Path, path: &str) -> bool {
    let path = Path::new(path);
    let mut components = path.strip_prefix(root).unwrap_or(path).components();
    components.all(|component| match component {
        Component::CurDir => true,
        Component::Normal(name) => !name.as_encoded_bytes().starts_with(STATE_DIR.as_bytes()),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use dagmar_types::context::Submitter;

    use super::*;

    #[test]
    fn a_cluster_vouches_only_for_project_files_that_the_caller_alone_has_named() {
        let anna = Submitter {
            name: "anna".to_owned(),
            ..Submitter::default()
        };
        let own = RunContext {
            submitter: Some(anna),
            ..RunContext::default()
        };
        let with_file = |file: &str| RunContext {
            pipeline_file: file.to_owned(),
            ..own.clone()
        };
        let judge = |caller, context: RunContext| match Origin::on_cluster(
            caller,
            Path::new("/project"),
            &context,
        ) {
            Origin::Own(own) => Ok(own.may_read_configuration()),
            Origin::Foreign(reason) => Err(reason),
        };

        assert_eq!(judge("anna", with_file("./flows/a.py")), Ok(true));
        assert_eq!(judge("anna", with_file("/project/a.py")), Ok(true));
        assert_eq!(
            judge("bob", own.clone()),
            Err(Foreign::OtherUser("anna".to_owned()))
        );

        for file in [
            "../a.py",
            "/tmp/a.py",
            "/project/../a.py",
            ".dagmar/runs/a.py",
        ] {
            assert_eq!(
                judge("anna", with_file(file)),
                Err(Foreign::OutsideProject),
                "{file}"
            );
        }

        let retried = RunContext {
            other_initiators: vec!["bob".to_owned()],
            ..own.clone()
        };
        assert_eq!(judge("anna", retried), Err(Foreign::Shared));
        assert_eq!(judge("anna", RunContext::default()), Err(Foreign::Shared));

        let configured = RunContext {
            configuration_file: "/etc/a".to_owned(),
            ..own.clone()
        };
        assert_eq!(judge("anna", configured), Ok(false));
    }
}
