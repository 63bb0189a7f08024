//! Checks whether each step of a pipeline can run in a given place.
//!
//! The place is this machine, a cluster, or an engine to which the pipeline is exported: Argo
//! Workflows or Step Functions. A check returns the [`Limitation`] that rules the step out, or None
//! if it has no objection.

use std::path::Path;

use dagmar_types::graph::{
    Composite, CompositeMode, Condition, ExecutionGuarantees, Function, Graph, NodeKind, Placement,
    ProcessReuse, SecretSource, Secrets, Task, TaskCommand, TaskEnvironment, Wait,
};
use dagmar_types::ids::{NodeNo, SectionNo};

use super::{Limitation, Place, Review, limitations};
use crate::configuration::Executor;
use crate::{ArgoSettings, ExportTarget, PipelineElement};

/// A position in a graph, from which the enclosing steps can be reached.
#[derive(Clone, Copy)]
struct Step<'a> {
    graph: &'a Graph,
    section: SectionNo,
    node: NodeNo,
}

impl<'a> Step<'a> {
    fn all(graph: &'a Graph) -> impl Iterator<Item = Step<'a>> {
        graph.nodes().map(move |(section, node)| Step {
            graph,
            section,
            node,
        })
    }

    fn kind(self) -> NodeKind {
        self.graph.section(self.section).kind(self.node)
    }

    fn element(self) -> PipelineElement {
        PipelineElement::Step(self.graph.path(self.section, self.node, &[]))
    }

    /// This step, and the composites around it.
    fn with_enclosing(self) -> impl Iterator<Item = Step<'a>> {
        std::iter::successors(Some(self), |step| {
            let (section, node) = step.graph.section(step.section).parent()?;
            Some(Step {
                section,
                node,
                ..*step
            })
        })
    }

    fn condition(self) -> Option<&'a Condition> {
        self.graph.condition(self.section, self.node)
    }

    /// A disabled step has a condition without an expression.
    fn is_disabled(self) -> bool {
        self.condition()
            .is_some_and(|condition| condition.when.is_none())
    }

    fn is_in_finalizer(self) -> bool {
        self.with_enclosing()
            .filter_map(Step::condition)
            .any(|condition| condition.finalizer.is_some())
    }

    /// Whether a run can succeed without reaching this step.
    fn is_optional(self) -> bool {
        self.with_enclosing().any(|step| {
            step.condition().is_some() || step.chooses_branch() || step.handles_failure()
        })
    }

    fn chooses_branch(self) -> bool {
        let composite = self.graph.composite_of(self.section, self.node);
        composite.is_some_and(|found| matches!(found.mode, CompositeMode::Conditional { .. }))
    }

    fn handles_failure(self) -> bool {
        let section = self.graph.section(self.section);
        let mut nodes = section.nodes();
        nodes.any(|node| section.handler(node) == Some(self.node))
    }
}

impl Review<'_> {
    pub(super) fn check_steps(&mut self) {
        let graph = self.workload.graph;
        for step in Step::all(graph) {
            let limitation = match step.kind() {
                NodeKind::Task(task) => self.check_task(step, graph.task(task)),
                NodeKind::Composite(composite) => self.check_composite(graph.composite(composite)),
                NodeKind::Wait(wait) => self.check_wait(step, graph.wait(wait)),
                NodeKind::Stub | NodeKind::Success | NodeKind::Fail => None,
            };
            if let Some(limitation) = limitation {
                self.refuse(step.element(), limitation);
            }
        }

        if let Some(ExportTarget::Argo(argo)) = self.place.engine() {
            self.check_finalizer_pod(argo);
        }
    }

    fn check_task(&mut self, step: Step<'_>, task: &Task) -> Option<Limitation> {
        let Task {
            environment,
            placement,
            secrets,
            guarantees,
            mutex,
            pool,
            poll,
            // `note_ignored_keys` covers this.
            cache: _,
            // Dagmar's own worker runs the task in every place, and applies these.
            function: _,
            arguments: _,
            max_attempts: _,
            retry_on: _,
            backoff: _,
            time_limit: _,
            returns: _,
            catalog: _,
            trace: _,
            // CPUs only affect speed.
            resources: _,
            // No pipeline can set this, and `run --cache` checks the place itself.
            attached_streams: _,
            // Only a reproduction uses these.
            varies: _,
            replay: _,
        } = task;
        if let Some(limitation) = self
            .check_environment(environment)
            .or(self.check_container_names(step, environment))
            .or(self.check_nodes(placement, environment))
            .or(self.check_placement(step, placement))
        {
            return Some(limitation);
        }
        // The remaining checks apply only to exports.
        let Place::Export {
            engine,
            is_uploaded,
        } = self.place
        else {
            return None;
        };

        self.note_ignored_keys(task, engine);

        let ExecutionGuarantees {
            exclusive,
            at_most_once,
        } = *guarantees;
        match engine {
            _ if poll.is_some() => Some(limitations::POLL),
            // A mutex implies `exclusive`, but has a rule of its own below.
            _ if exclusive && !at_most_once && mutex.is_none() => Some(limitations::EXCLUSIVE),
            ExportTarget::Argo(_) if pool.as_ref().is_some_and(|name| !name.is_ascii()) => {
                Some(limitations::POOL_NAME)
            }
            ExportTarget::StepFunctions(_) if mutex.is_some() => Some(limitations::MUTEX),
            ExportTarget::StepFunctions(_) if pool.is_some() => Some(limitations::POOL),
            _ => check_exported_secrets(secrets, engine, is_uploaded),
        }
    }

    /// Adds a notice for each key that only saves time, and that an exported workflow does without.
    fn note_ignored_keys(&mut self, task: &Task, engine: &ExportTarget) {
        if task.cache.is_some() {
            self.ignore("cache", engine, "its steps are traced, and always run");
        }
        if let Function::Process(TaskCommand::Python(function)) = &task.function
            && function.reuse == ProcessReuse::Always
        {
            let key = if function.concurrency.is_some() {
                "concurrency"
            } else {
                "reuse"
            };
            self.ignore(key, engine, "each item runs in a container of its own");
        }
    }

    fn check_environment(&self, environment: &TaskEnvironment) -> Option<Limitation> {
        let TaskEnvironment {
            container,
            python,
            executor,
            mounts,
            // Another system has its own credentials, and a pull that lacks them fails.
            registry_credentials: _,
            // The graph carries these to every place.
            env: _,
            pass_env: _,
            working_dir: _,
            base_dir: _,
        } = environment;
        let engine = self.place.engine();

        if container.is_some() && python.is_some() {
            return Some(limitations::PACKAGES_IN_CONTAINER);
        }
        let has_own_container = container.is_some() && executor.is_none() && engine.is_none();
        if !mounts.is_empty() && !has_own_container {
            return Some(limitations::MOUNTS);
        }

        let engine = engine?;
        if executor.is_some() {
            return Some(limitations::EXECUTOR);
        }
        let image = container.as_ref()?;
        match engine {
            ExportTarget::Argo(_) => {
                let needs_apptainer = image.ends_with(".sif") || image.contains("://");
                needs_apptainer.then_some(limitations::APPTAINER_IMAGE)
            }
            ExportTarget::StepFunctions(_) => Some(limitations::OWN_CONTAINER),
        }
    }

    /// Only local names are known in advance: on a cluster, each worker defines its own.
    fn check_container_names(
        &self,
        step: Step<'_>,
        environment: &TaskEnvironment,
    ) -> Option<Limitation> {
        let Place::Local { machine } = self.place else {
            return None;
        };
        let machine = machine?;
        // Other steps may inherit the pipeline's credentials, but never use them.
        if environment.container.is_none() || environment.executor.is_some() {
            return None;
        }

        let has_mount = |name: &String| machine.mounts.contains(name);
        let has_credentials = |name: &String| machine.credentials.contains(name);
        let limitation = if !environment.mounts.iter().all(has_mount) {
            limitations::UNDEFINED_MOUNT
        } else if !environment.registry_credentials.iter().all(has_credentials) {
            limitations::UNDEFINED_CREDENTIALS
        } else {
            return None;
        };
        // A step that the run may not reach fails only when it is reached.
        (!step.is_optional()).then_some(limitation)
    }

    /// Only Dagmar's own workers start the ranks of a step together, and know their addresses.
    fn check_nodes(
        &self,
        placement: &Placement,
        environment: &TaskEnvironment,
    ) -> Option<Limitation> {
        placement.nodes?;
        if self.place.engine().is_some() {
            return Some(limitations::NODES);
        }
        environment
            .executor
            .is_some()
            .then_some(limitations::NODES_WITH_EXECUTOR)
    }

    /// Of all resources, only GPUs change what a step can do.
    fn check_placement(&self, step: Step<'_>, placement: &Placement) -> Option<Limitation> {
        let needed = placement.gpus_of_all_ranks();
        if needed == 0 {
            return None;
        }
        match self.place {
            // A step that the run may not reach fails only when it is reached.
            Place::Local { machine } => {
                (needed > machine?.gpus && !step.is_optional()).then_some(limitations::TOO_FEW_GPUS)
            }
            Place::Export { engine, .. } => match engine {
                ExportTarget::StepFunctions(settings) if settings.launch_type == "FARGATE" => {
                    Some(limitations::FARGATE_GPUS)
                }
                ExportTarget::Argo(_) | ExportTarget::StepFunctions(_) => step
                    .is_in_finalizer()
                    .then_some(limitations::FINALIZER_GPUS),
            },
            // A worker with GPUs may still join.
            Place::Any | Place::Cluster => None,
        }
    }

    fn check_composite(&self, composite: &Composite) -> Option<Limitation> {
        // Stopping early only saves time.
        let Composite { mode, fail_fast: _ } = composite;
        let configuration = self.workload.configuration;
        let engine = self.place.engine();
        match mode {
            CompositeMode::Nested { .. } | CompositeMode::Parallel { .. } => None,
            CompositeMode::Dynamic { .. } if engine.is_some() => Some(limitations::GENERATED),
            CompositeMode::Dynamic { .. } => configuration
                .has_default_container()
                .then_some(limitations::GENERATED_ON_HOST),
            CompositeMode::Map { .. }
            | CompositeMode::Conditional { .. }
            | CompositeMode::Loop { .. } => {
                let reads_from_s3 = matches!(engine?, ExportTarget::StepFunctions(_));
                let is_in_s3 = configuration.shared_store()?.starts_with("s3://");
                (reads_from_s3 && !is_in_s3).then_some(limitations::S3_STORE)
            }
        }
    }

    fn check_wait(&self, step: Step<'_>, wait: &Wait) -> Option<Limitation> {
        let is_mocked = matches!(
            self.workload.configuration.executor,
            Some(Executor::Mocked(_))
        );
        if step.is_disabled() || is_mocked {
            return None;
        }
        match (self.place, wait) {
            (Place::Local { .. } | Place::Export { .. }, Wait::Run { .. }) => {
                Some(limitations::CHILD_RUN)
            }
            (Place::Any | Place::Cluster | Place::Local { .. }, _) => None,
            (Place::Export { .. }, Wait::Approval { .. }) => Some(limitations::APPROVAL),
            (Place::Export { .. }, Wait::Time(_)) => Some(limitations::WAIT_FOR_TIME),
            // The engines wait for a duration by themselves, so they cannot apply a condition.
            (Place::Export { .. }, Wait::Duration(_)) => {
                let is_conditional = step.condition().is_some() || step.is_in_finalizer();
                is_conditional.then_some(limitations::CONDITIONAL_WAIT)
            }
        }
    }

    /// All finalizers run in Argo's last pod, so they must agree on its settings.
    fn check_finalizer_pod(&mut self, argo: &ArgoSettings) {
        let graph = self.workload.graph;
        let mut first = None;
        for step in Step::all(graph).filter(|step| step.is_in_finalizer()) {
            let Some(task) = graph.task_of(step.section, step.node) else {
                continue;
            };
            let first = *first.get_or_insert(task);
            let has_same_pod = task.environment.container == first.environment.container
                && task.mutex == first.mutex
                && task.pool == first.pool
                && argo.override_for(task) == argo.override_for(first);
            if !has_same_pod {
                self.refuse(step.element(), limitations::FINALIZER_POD);
            }
        }
    }
}

/// Checks that the containers of an exported workflow can reach the source of a task's secrets.
fn check_exported_secrets(
    secrets: &Secrets,
    engine: &ExportTarget,
    is_uploaded: &dyn Fn(&Path) -> bool,
) -> Option<Limitation> {
    if secrets.names.is_empty() {
        return None;
    }
    match &secrets.source {
        SecretSource::Environment { .. } => {
            // ECS takes its variables from the task definition, which is not known here.
            let ExportTarget::Argo(argo) = engine else {
                return None;
            };
            let is_given =
                |name: &String| argo.secrets.iter().any(|secret| secret.variable == *name);
            (!secrets.variables().iter().all(is_given)).then_some(limitations::POD_SECRET)
        }
        SecretSource::Dotenv { file: location } | SecretSource::Files { folder: location } => {
            // An absolute path, or the default folder, may be in the image or on a volume.
            let path = Path::new(location.trim_start_matches("./"));
            let is_in_project = path.is_relative() && !location.is_empty();
            (is_in_project && !is_uploaded(path)).then_some(limitations::SECRET_FILE)
        }
        SecretSource::Command { .. } | SecretSource::Plugin(_) | SecretSource::Aws { .. } => None,
    }
}
