//! Writes the Argo templates that run `dagmar execute-step` in a pod.
//!
//! A workflow has a pod that starts the run, one for each step, and one that ends the run and
//! executes its cleanup steps. A composite step, such as a map, may also need a pod that finds the
//! items, branches or iterations to run.

use std::path::Path;

use dagmar_types::graph::Task;
use dagmar_types::ids::TaskNo;
use serde_json::{Value as Json, json};

use super::{Writer, annotate, finalizer_tasks, input_parameters, resources};
use crate::export::{INPUTS_VARIABLE, delivery_option};

/// The volume for the `dagmar` binary and the files of a step.
const VOLUME: &str = "dagmar";
const MOUNT_PATH: &str = "/dagmar";
/// Replaces the default /dev/shm, whose 64 MB are too small for data loaders.
const SHARED_MEMORY_VOLUME: &str = "shared-memory";
const SHARED_MEMORY_PATH: &str = "/dev/shm";
/// The file in which `dagmar execute-step` writes the frames of a composite.
const FRAMES_FILE: &str = "frames.json";
/// The file whose text Argo shows next to a failed pod.
const MESSAGE_FILE: &str = "message.txt";
/// The annotation that carries the workflow's parameters. Kubernetes would expand `$$` and `$(NAME)`
/// in them if they were set directly as a variable.
const INPUTS_ANNOTATION: &str = "dagmar-inputs";

/// Variables that accompany the credentials of a store but are not secret.
const PUBLIC_VARIABLES: [&str; 8] = [
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AZURE_STORAGE_ACCOUNT_NAME",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_STORAGE_USE_EMULATOR",
    "GOOGLE_BASE_URL",
];

/// What a pod does.
#[derive(Clone, Copy)]
pub enum PodJob<'a> {
    Start,
    /// Executes the step that is given as the input of its template.
    Step(&'a Task),
    /// Executes the finalizers, and delivers the run.
    End,
}

impl Writer<'_> {
    /// The template for steps with this task.
    pub fn task(&mut self, number: TaskNo, description: Option<&str>) -> String {
        let task = self.graph.task(number).clone();
        let mut template = self.pod("", PodJob::Step(&task));
        annotate(&mut template, description);

        // Reuse an equal template. Most tasks differ only in what `dagmar execute-step` looks up.
        for existing in &self.templates {
            template["name"] = existing["name"].clone();
            if *existing == template {
                return existing["name"].as_str().unwrap_or_default().to_owned();
            }
        }

        let name = self.unique_name(format!("step-{}", number.0));
        template["name"] = name.as_str().into();
        self.templates.push(template);
        name
    }

    /// The template that determines which frames of a composite run.
    pub fn open_template(&self) -> Json {
        let mut template = self.pod("open", PodJob::Step(&Task::default()));
        if let Some(args) = template["container"]["args"].as_array_mut() {
            args.splice(0..0, ["--frames".into(), FRAMES_FILE.into()]);
        }
        let path = format!("{MOUNT_PATH}/{FRAMES_FILE}");
        let output = json!({ "name": "frames", "valueFrom": { "path": path } });
        template["outputs"] = json!({ "parameters": [output] });
        template
    }

    pub fn pod(&self, name: &str, job: PodJob<'_>) -> Json {
        let args = self.step_arguments(job);
        let mut template = json!({ "name": name });
        if let PodJob::Step(_) = job {
            template["inputs"] = json!({ "parameters": [{ "name": "step" }] });
        }

        // A failed step exits with 1, and finalizing a cancelled run with 3. Any other exit code is
        // a pod failure, and does not use up an attempt.
        if !matches!(job, PodJob::Step(task) if task.guarantees.at_most_once) {
            template["retryStrategy"] = json!({
                "limit": "4",
                "retryPolicy": "Always",
                "expression":
                    "lastRetry.status == 'Error' || !(asInt(lastRetry.exitCode) in [1, 3])",
            });
        }

        // The pod that finalizes the run executes all finalizers.
        let tasks: Vec<&Task> = match job {
            PodJob::Start => Vec::new(),
            PodJob::Step(task) => vec![task],
            PodJob::End => finalizer_tasks(self.graph).map(|(_, task)| task).collect(),
        };
        let task = tasks.first().copied();
        if let Some(synchronization) = task.and_then(synchronization) {
            template["synchronization"] = synchronization;
        }
        template["initContainers"] = json!([self.init_container()]);

        let mut container = self.main_container(args, &tasks);
        if let Some(own) = task.and_then(|task| self.argo.override_for(task)) {
            for (field, value) in &own.container {
                container[field] = value.clone();
            }
            for (field, value) in &own.template {
                template[field] = value.clone();
            }
        }
        if let Some(resources) = self.resources(task) {
            container["resources"] = resources;
        }

        template["container"] = container;
        if self.has_inputs() {
            let inputs = "{{workflow.parameters.json}}";
            template["metadata"] = json!({ "annotations": { INPUTS_ANNOTATION: inputs } });
        }
        template
    }

    /// The binary is copied from its own image, so that steps can use any image.
    fn init_container(&self) -> Json {
        json!({
            "name": "dagmar",
            "image": self.argo.dagmar_image,
            "command": ["cp", "/usr/bin/dagmar", format!("{MOUNT_PATH}/dagmar")],
            "volumeMounts": [binary_mount()],
        })
    }

    /// The container that executes `tasks`, before the overrides for them.
    fn main_container(&self, args: Json, tasks: &[&Task]) -> Json {
        let mut mounts = vec![binary_mount()];
        for (index, (_, path)) in self.argo.claims.iter().enumerate() {
            mounts.push(json!({ "name": claim_volume_name(index), "mountPath": path }));
        }
        if !self.has_shared_memory_claim() {
            mounts.push(json!({ "name": SHARED_MEMORY_VOLUME, "mountPath": SHARED_MEMORY_PATH }));
        }

        let task_image = tasks
            .first()
            .and_then(|task| task.environment.container.as_ref());
        let mut container = json!({
            "image": task_image.unwrap_or(&self.argo.image),
            "command": [format!("{MOUNT_PATH}/dagmar"), "execute-step"],
            "args": args,
            "terminationMessagePath": format!("{MOUNT_PATH}/{MESSAGE_FILE}"),
            "workingDir": MOUNT_PATH,
            "env": self.environment(tasks),
            "volumeMounts": mounts,
        });
        for (field, value) in &self.argo.container {
            container[field] = value.clone();
        }
        container
    }

    /// The resources of a pod: the defaults, then its override, then the step's own.
    fn resources(&self, task: Option<&Task>) -> Option<Json> {
        let selected_override = task
            .and_then(|task| self.argo.override_for(task))
            .and_then(|selected_override| selected_override.container.get("resources"));
        let task_resources = task.and_then(resources::of_task);
        let layers = [
            self.argo.container.get("resources"),
            selected_override,
            task_resources.as_ref(),
        ];
        resources::merge(layers.into_iter().flatten())
    }

    /// The arguments of `dagmar execute-step`.
    fn step_arguments(&self, job: PodJob<'_>) -> Json {
        let store = self.request.store;
        let plan = self.request.plan.to_string();
        let mut args = vec![
            "--run",
            "{{workflow.name}}",
            "--store",
            store,
            "--plan",
            plan.as_str(),
        ];
        let secrets = self
            .argo
            .secrets
            .iter()
            .map(|secret| &*secret.variable)
            .filter(|name| !PUBLIC_VARIABLES.contains(name));
        args.extend(secrets.flat_map(|name| ["--masked", name]));
        args.extend(["--message", MESSAGE_FILE]);
        if self.graph.settings.triggers.schedule.is_some() {
            args.extend(["--scheduled-time", "{{workflow.scheduledTime}}"]);
        }

        let delivery_option = self.argo.delivery_timeout.map(delivery_option);
        match job {
            PodJob::Start => args.extend(["--start", "{{workflow.uid}}"]),
            PodJob::Step(_) => args.extend(["--", "{{inputs.parameters.step}}"]),
            PodJob::End => {
                args.extend(delivery_option.as_deref());
                if self.graph.time_limit.is_some() {
                    // Argo stops the steps at the time limit. The exit handler must distinguish
                    // that from `argo stop`.
                    args.extend(["--start-time", "{{workflow.creationTimestamp}}"]);
                }
            }
        }
        args.into()
    }

    /// The volumes of all pods.
    pub fn volumes(&self) -> Vec<Json> {
        let binary_volume = json!({ "name": VOLUME, "emptyDir": {} });
        let claims = self.argo.claims.iter().enumerate().map(|(index, (name, _))| {
            json!({ "name": claim_volume_name(index), "persistentVolumeClaim": { "claimName": name } })
        });
        let mut volumes = vec![binary_volume];
        volumes.extend(claims);
        if !self.has_shared_memory_claim() {
            // Kubernetes sizes it to the memory limit of the pod, or else to the node's memory.
            let source = json!({ "medium": "Memory" });
            volumes.push(json!({ "name": SHARED_MEMORY_VOLUME, "emptyDir": source }));
        }
        volumes
    }

    fn has_shared_memory_claim(&self) -> bool {
        let mut paths = self.argo.claims.iter().map(|(_, path)| Path::new(path));
        paths.any(|path| path == Path::new(SHARED_MEMORY_PATH))
    }

    /// Argo defines the list of a workflow's parameters only if it is not empty.
    fn has_inputs(&self) -> bool {
        input_parameters(self.argo, self.graph).next().is_some()
    }

    /// The workflow's parameters and secrets. Every pod gets all secrets in order to mask them;
    /// `dagmar execute-step` passes a declared secret only to the steps that declare it.
    fn environment(&self, tasks: &[&Task]) -> Vec<Json> {
        let mut variables = Vec::new();
        if self.has_inputs() {
            let path = format!("metadata.annotations['{INPUTS_ANNOTATION}']");
            let source = json!({ "fieldRef": { "fieldPath": path } });
            variables.push(json!({ "name": INPUTS_VARIABLE, "valueFrom": source }));
        }

        let secrets = self.argo.secrets.iter().map(|secret| {
            // A missing secret blocks only the pods whose steps need it.
            let is_declared_by = |task: &Task| declares_secret(task, &secret.variable);
            let optional = !tasks.iter().copied().any(is_declared_by)
                && self.graph.tasks.iter().any(is_declared_by);
            let reference = json!({ "name": secret.name, "key": secret.key, "optional": optional });
            json!({ "name": secret.variable, "valueFrom": { "secretKeyRef": reference } })
        });
        variables.extend(secrets);
        variables
    }
}

fn declares_secret(task: &Task, name: &str) -> bool {
    task.secrets
        .variables()
        .iter()
        .any(|declared| declared == name)
}

/// The semaphore or the mutex that the pod of a task waits for.
fn synchronization(task: &Task) -> Option<Json> {
    if let Some(pool) = &task.pool {
        let size = json!({ "name": "dagmar-pools", "key": pool });
        return Some(json!({ "semaphores": [{ "configMapKeyRef": size }] }));
    }
    let mutex = task.mutex.as_ref()?;
    Some(json!({ "mutexes": [{ "name": mutex }] }))
}

fn binary_mount() -> Json {
    json!({ "name": VOLUME, "mountPath": MOUNT_PATH })
}

/// The name of a volume for a claim.
fn claim_volume_name(index: usize) -> String {
    format!("claim-{index}")
}
