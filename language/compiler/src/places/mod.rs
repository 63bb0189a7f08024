//! Decides whether a place can honour a pipeline and its configuration.
//!
//! A run can execute on this machine, on a cluster, or in another engine. A setting that the place
//! would drop is refused if that changes results or loses data. Settings for placement and speed
//! may be ignored.
//!
//! [`review`] is the only function that decides. It takes the graph, its tasks and the configuration
//! apart without `..`, so that a new key does not compile until it is considered here.

mod limitations;
mod services;
mod steps;

use std::path::Path;
use std::sync::Arc;

use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Graph, Parameter, PipelineSettings, Triggers};
use dagmar_types::markers::has_markers;
use dagmar_types::reference::is_reference;
use dagmar_types::value::Value;
pub use limitations::Limitation;

use crate::diagnostic::{Report, sanitize};
use crate::{Configuration, DiagnosticCode, Diagnostics, ExportTarget, PipelineElement, yaml};

/// Where a run would execute.
#[derive(Clone, Copy)]
pub enum Place<'a> {
    /// Not chosen yet. Only what no place could honour is refused.
    Any,
    Local {
        /// None skips the checks for GPUs, mounts and credentials.
        machine: Option<&'a LocalMachine>,
    },
    /// Only the coordinator knows which services its operator allows, so it checks those itself.
    Cluster,
    Export {
        engine: &'a ExportTarget,
        /// Whether the containers get the file or directory with this path in the project.
        is_uploaded: &'a dyn Fn(&Path) -> bool,
    },
}

impl<'a> Place<'a> {
    fn engine(self) -> Option<&'a ExportTarget> {
        match self {
            Place::Export { engine, .. } => Some(engine),
            Place::Any | Place::Local { .. } | Place::Cluster => None,
        }
    }
}

/// What this machine can give to steps.
pub struct LocalMachine {
    pub gpus: u64,
    /// The names that are defined for `mounts`.
    pub mounts: SortedSet<String>,
    /// The names that are defined for `registry_credentials`.
    pub credentials: SortedSet<String>,
}

/// What is to be run.
#[derive(Clone, Copy)]
pub struct Workload<'a> {
    pub graph: &'a Graph,
    pub configuration: &'a Configuration,
    /// The given values, which an export turns into defaults.
    pub parameters: &'a [(Arc<str>, Value)],
    /// Whether the graph comes from a file, so that the configuration has not shaped it.
    pub is_precompiled: bool,
}

/// A step, a parameter or a setting that a place cannot honour.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unsupported {
    pub(crate) element: PipelineElement,
    pub limitation: Limitation,
}

/// What a place would not do as it is written.
#[derive(Debug, Default)]
pub struct PlaceFindings {
    /// The run must not start if there are any.
    pub refused: Vec<Unsupported>,
    /// Notices about settings that have no effect, and change no result.
    pub ignored: SortedSet<String>,
}

/// Lists everything in a workload that a place cannot honour.
pub fn review(workload: Workload<'_>, place: Place<'_>) -> PlaceFindings {
    let Graph {
        parameters,
        settings,
        // `check_steps` visits these through their nodes.
        sections: _,
        tasks: _,
        composites: _,
        waits: _,
        conditions: _,
        // Dagmar's own rules apply these in every place.
        time_limit: _,
        fail_fast: _,
        result: _,
        // These are only displayed.
        name: _,
        description: _,
        step_descriptions: _,
    } = workload.graph;
    let mut review = Review {
        workload,
        place,
        findings: PlaceFindings::default(),
    };

    review.check_services();
    if let Some(engine) = place.engine() {
        review.check_exported_settings(settings, engine);
        review.check_exported_parameters(parameters, engine);
    }
    review.check_steps();
    review.findings
}

/// The state of one [`review`]. The submodules add the checks for steps and for services.
struct Review<'a> {
    workload: Workload<'a>,
    place: Place<'a>,
    findings: PlaceFindings,
}

impl Review<'_> {
    fn refuse(&mut self, element: PipelineElement, limitation: Limitation) {
        self.findings.refused.push(Unsupported {
            element,
            limitation,
        });
    }

    /// Records a notice that a key has no effect. The run may still start.
    fn ignore(&mut self, key: &str, engine: &ExportTarget, consequence: &str) {
        let notice = format!("`{key}` has no effect on {}: {consequence}", engine.name());
        self.findings.ignored.insert(notice);
    }

    /// Checks the keys that start and watch runs, such as `on.schedule` and `notify`. An exported
    /// workflow replaces a deployed pipeline, so users expect these keys to work there. The other
    /// places are reviewed for a single run, and skip this check.
    fn check_exported_settings(&mut self, settings: &PipelineSettings, engine: &ExportTarget) {
        let PipelineSettings {
            partition,
            triggers:
                Triggers {
                    schedule,
                    success,
                    objects,
                    catch_up,
                },
            max_runs,
            deadline,
            notify,
            refresh,
            // These follow from the parameters, which are reviewed on their own.
            referenced: _,
        } = settings;
        let manages_runs = manages_runs(engine);

        if partition.is_some() && !manages_runs {
            self.refuse(
                PipelineElement::Setting("partition"),
                limitations::LOGICAL_TIME,
            );
        }
        if schedule.is_some() {
            let element = PipelineElement::Setting("on.schedule");
            if catch_up.is_some() {
                self.refuse(element, limitations::CATCH_UP);
            } else if !manages_runs {
                self.ignore("on.schedule", engine, "use an EventBridge schedule");
            } else if settings.key_parameter().is_some() {
                self.refuse(element, limitations::SCHEDULED_KEYS);
            }
        }

        let coordinator_keys = [
            ("on.success", !success.is_empty()),
            ("on.objects", objects.is_some()),
            ("on.catch_up", catch_up.is_some() && schedule.is_none()),
            ("refresh", refresh.is_some()),
            (
                "max_runs",
                max_runs.is_some_and(|count| count > 1 || !manages_runs),
            ),
            ("deadline", deadline.is_some()),
            ("notify", !notify.is_empty()),
        ];
        for (key, is_used) in coordinator_keys {
            if is_used {
                self.refuse(PipelineElement::Setting(key), limitations::COORDINATOR);
            }
        }
    }

    /// Checks the parameters as the export will declare them, with the given values as defaults.
    fn check_exported_parameters(&mut self, declared: &[Parameter], engine: &ExportTarget) {
        let mut parameters = declared.to_vec();
        for (name, value) in self.workload.parameters {
            let default = Some(value.clone());
            match parameters.iter_mut().find(|other| *other.name == **name) {
                Some(parameter) => parameter.default = default,
                None => parameters.push(Parameter {
                    name: name.to_string(),
                    default,
                    ..Parameter::default()
                }),
            }
        }

        for parameter in parameters {
            if let Some(limitation) = self.check_exported_parameter(&parameter, engine) {
                self.refuse(PipelineElement::Parameter(parameter.name), limitation);
            }
        }
    }

    fn check_exported_parameter(
        &self,
        parameter: &Parameter,
        engine: &ExportTarget,
    ) -> Option<Limitation> {
        let Parameter {
            name,
            kind,
            default,
            is_bound,
            // The run checks its inputs when it starts.
            choices: _,
            description: _,
            is_implicit: _,
        } = parameter;
        if default.as_ref().is_some_and(is_reference) {
            return Some(limitations::REFERENCE);
        }
        let settings = &self.workload.graph.settings;
        let is_input = match engine {
            ExportTarget::Argo(argo) => argo.is_input(parameter),
            ExportTarget::StepFunctions(_) => true,
        };
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
        let is_set_per_run = *is_bound || settings.key_parameter() == Some(name.as_str());

        // With a partition, that key is refused instead of each of its parameters.
        if *is_bound && settings.partition.is_none() && !manages_runs(engine) {
            Some(limitations::LOGICAL_TIME)
        } else if is_input && !name.chars().all(is_plain) {
            Some(limitations::PARAMETER_NAME)
        } else if kind.is_data() {
            Some(limitations::DATA_PARAMETER)
        } else if default.as_ref().is_some_and(has_markers) {
            Some(limitations::UPLOADED_VALUE)
        } else if default.is_none() && !is_set_per_run && settings.triggers.schedule.is_some() {
            Some(limitations::NO_DEFAULT)
        } else {
            None
        }
    }
}

/// Whether an engine can give a run its partition and its scheduled time, and limit a pipeline to
/// one run at a time.
fn manages_runs(engine: &ExportTarget) -> bool {
    match engine {
        ExportTarget::Argo(_) => true,
        ExportTarget::StepFunctions(_) => false,
    }
}

impl Unsupported {
    pub fn message(&self, place: Place<'_>) -> String {
        let action = match place {
            Place::Any => "run".to_owned(),
            Place::Local { .. } => "run locally".to_owned(),
            Place::Cluster => "run on a cluster".to_owned(),
            Place::Export { engine, .. } => format!("run on {}", engine.name()),
        };
        let name = sanitize(self.element.name());
        let reason = self.limitation.reason;
        match self.element {
            PipelineElement::Service(_) => {
                format!("cannot {action}: the configuration's `{name}` {reason}")
            }
            _ => format!("cannot {action}: `{name}` {reason}"),
        }
    }
}

impl PlaceFindings {
    /// The refusals as errors that point into `text`, the content of the pipeline's `file`.
    pub fn errors(&self, place: Place<'_>, file: &str, text: &str) -> Diagnostics {
        // The findings of the parser were reported when the pipeline was compiled.
        let mut parsing = Report::new(file, text);
        let tree = yaml::load(text, &mut parsing);

        let mut report = Report::new(file, text);
        report.origins = parsing.origins;
        for refused in &self.refused {
            let span = tree
                .as_ref()
                .and_then(|tree| refused.element.span(tree.root()));
            report
                .error(DiagnosticCode::Unsupported, span, refused.message(place))
                .help(refused.limitation.help);
        }
        report.finish()
    }
}
