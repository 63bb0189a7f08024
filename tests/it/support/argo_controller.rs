//! A minimal Argo controller: it schedules templates as Argo does, and runs their commands, each
//! pod in its own directory.

use std::ffi::OsString;
use std::process::Stdio;

use dagmar_types::collections::SortedMap;
use serde_json::{Value as Json, json};

use crate::support::project::{CommandOutput, RunningCommand, TestProject};

pub type Values = SortedMap<String, String>;

/// The final phase of a node, in Argo's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Succeeded,
    Failed,
    /// The pod did not start.
    Errored,
    Skipped,
    Omitted,
}

/// One workflow and its execution history.
pub struct FakeArgoController<'a> {
    project: &'a TestProject,
    workflow: Json,
    run: String,
    pub uid: String,
    pub parameters: Values,
    /// The last argument and the result of each pod, in order.
    pub pods: Vec<(String, CommandOutput)>,
    /// Pods that are killed before they start, identified by their last argument.
    pub failing_pods: Vec<String>,
    /// The Secrets of Kubernetes, as `NAME/KEY`.
    pub secrets: Values,
    /// Where pods look for programs.
    pub path: OsString,
}

impl<'a> FakeArgoController<'a> {
    /// Submits the workflow in a file, with values for its parameters.
    pub fn submit(
        project: &'a TestProject,
        file: &str,
        run: &str,
        inputs: &[(&str, &str)],
    ) -> Self {
        let workflow: Json = serde_saphyr::from_str(&project.read(file)).expect("it is YAML");
        let mut parameters = Values::new();
        for parameter in list(&workflow["spec"]["arguments"]["parameters"]) {
            let value = inputs.iter().find(|(name, _)| parameter["name"] == *name);
            let value =
                value.map_or_else(|| parameter["value"].as_str(), |(_, value)| Some(*value));
            let value = value.expect("each parameter has a value").to_owned();
            parameters.insert(text(&parameter["name"]), value);
        }

        // Argo also accepts names that the workflow does not declare.
        for (name, value) in inputs {
            parameters.insert((*name).to_owned(), (*value).to_owned());
        }

        let run = run.to_owned();
        let pods = Vec::new();
        let failing_pods = Vec::new();
        FakeArgoController {
            project,
            workflow,
            run,
            uid: "uid".to_owned(),
            parameters,
            pods,
            failing_pods,
            secrets: Values::new(),
            path: std::env::var_os("PATH").unwrap_or_default(),
        }
    }

    /// Runs the workflow and its exit handler, and returns the workflow's phase. A second call is
    /// like `argo retry --restart-successful`.
    pub fn run(&mut self) -> Phase {
        let spec = self.workflow["spec"].clone();
        let (phase, _) = self.run_template(&text(&spec["entrypoint"]), &Values::new());
        let (end, _) = self.run_template(&text(&spec["onExit"]), &Values::new());
        if phase == Phase::Succeeded {
            end
        } else {
            phase
        }
    }

    fn run_template(&mut self, name: &str, inputs: &Values) -> (Phase, Values) {
        let templates = list(&self.workflow["spec"]["templates"]);
        let found = templates.iter().find(|template| template["name"] == name);
        let template = found
            .unwrap_or_else(|| panic!("there is no template {name}"))
            .clone();
        let declared = list(&template["inputs"]["parameters"]);
        assert!(
            declared
                .iter()
                .all(|parameter| inputs.contains_key(&text(&parameter["name"]))),
            "{name}"
        );

        if template["container"].is_object() {
            let tries = template["retryStrategy"]["limit"]
                .as_str()
                .map_or(0, |limit| limit.parse().expect("a number"));
            for _ in 0..tries {
                let ended = self.run_pod(&template, inputs);
                let code = self.pods.last().and_then(|(_, output)| output.code);
                if matches!(code, Some(0 | 1 | 3)) || ended.0 == Phase::Errored {
                    return ended;
                }
            }
            return self.run_pod(&template, inputs);
        }

        let phase = match template["dag"]["tasks"].as_array() {
            Some(tasks) => self.run_dag(tasks, inputs),
            None => self.run_steps(&list(&template["steps"]), inputs),
        };
        (phase, Values::new())
    }

    fn run_steps(&mut self, groups: &[Json], inputs: &Values) -> Phase {
        for step in groups.iter().flat_map(list) {
            let (phase, _) = self.run_task(&step, &self.scope(inputs));
            let continues_on_failure = step["continueOn"]["failed"] == true;
            if phase == Phase::Failed && !continues_on_failure {
                return Phase::Failed;
            }
        }
        Phase::Succeeded
    }

    /// Runs each task when all tasks that its `depends` names have ended.
    fn run_dag(&mut self, tasks: &[Json], inputs: &Values) -> Phase {
        let mut scope = self.scope(inputs);
        let mut ended: SortedMap<String, Phase> = SortedMap::new();
        let mut pending: Vec<&Json> = tasks.iter().collect();
        while !pending.is_empty() {
            let is_due = |task: &&Json| {
                tokenize(task["depends"].as_str().unwrap_or_default())
                    .iter()
                    .filter_map(|word| word.split_once('.'))
                    .all(|(name, _)| ended.contains_key(name))
            };

            let index = pending
                .iter()
                .position(is_due)
                .expect("the tasks have an order");
            let task = pending.remove(index);
            let name = text(&task["name"]);
            let depends = task["depends"].as_str();
            let should_run = depends.is_none_or(|depends| eval_depends(depends, &ended));
            let (phase, outputs) = if should_run {
                self.run_task(task, &scope)
            } else {
                (Phase::Omitted, Values::new())
            };

            for (output, value) in outputs {
                scope.insert(format!("tasks.{name}.outputs.parameters.{output}"), value);
            }
            ended.insert(name, phase);
        }

        let has_failed = ended
            .values()
            .any(|phase| matches!(phase, Phase::Failed | Phase::Errored));
        if has_failed {
            Phase::Failed
        } else {
            Phase::Succeeded
        }
    }

    /// Runs one task or step: once, or for each item of its list.
    fn run_task(&mut self, task: &Json, scope: &Values) -> (Phase, Values) {
        if let Some(when) = task["when"].as_str()
            && !eval_when(&substitute(when, scope))
        {
            return (Phase::Skipped, Values::new());
        }

        let items = task["withParam"].as_str().map(|items| {
            let items = substitute(items, scope);
            serde_json::from_str::<Vec<Json>>(&items).expect("`withParam` is a list")
        });
        let Some(items) = items else {
            return self.invoke(task, scope);
        };

        let mut phase = if items.is_empty() {
            Phase::Skipped
        } else {
            Phase::Succeeded
        };

        for item in items {
            let mut scope = scope.clone();
            scope.insert("item".to_owned(), item.to_string());
            if self.invoke(task, &scope).0 == Phase::Failed {
                phase = Phase::Failed;
            }
        }
        (phase, Values::new())
    }

    fn invoke(&mut self, task: &Json, scope: &Values) -> (Phase, Values) {
        let arguments = list(&task["arguments"]["parameters"]);
        let inputs = arguments.iter().map(|argument| {
            (
                text(&argument["name"]),
                substitute(&text(&argument["value"]), scope),
            )
        });
        self.run_template(&text(&task["template"]), &inputs.collect())
    }

    /// Runs a container's command, with the binary that its init container would provide.
    fn run_pod(&mut self, template: &Json, inputs: &Values) -> (Phase, Values) {
        let copy_binary = json!(["cp", "/usr/bin/dagmar", "/dagmar/dagmar"]);
        assert_eq!(template["initContainers"][0]["command"], copy_binary);
        let container = &template["container"];
        let scope = self.scope(inputs);
        let argv = list(&container["command"])
            .into_iter()
            .chain(list(&container["args"]));

        // Kubernetes unescapes `$$` to `$`.
        let argv = argv.map(|word| substitute(&text(&word), &scope).replace("$$", "$"));
        let argv: Vec<String> = argv.collect();
        assert_eq!(argv[0], "/dagmar/dagmar");

        let last = argv.last().cloned().unwrap_or_default();
        if self.failing_pods.contains(&last) {
            return (Phase::Errored, Values::new());
        }
        let directory = format!("pod-{}", self.pods.len());
        let pod_dir = self.project.path(&directory);
        std::fs::create_dir(&pod_dir).expect("the directory is writable");
        let argv: Vec<&str> = argv[1..].iter().map(String::as_str).collect();
        let mut command = self.project.command(&argv);
        command
            .env_clear()
            .current_dir(&pod_dir)
            .stdin(Stdio::null());
        command.env("PATH", &self.path);
        for variable in list(&container["env"]) {
            let secret = &variable["valueFrom"]["secretKeyRef"];
            let value = match secret["name"].as_str() {
                Some(name) => self.secrets[&format!("{name}/{}", text(&secret["key"]))].clone(),
                None => {
                    let field = text(&variable["valueFrom"]["fieldRef"]["fieldPath"]);
                    let name = field
                        .split('\'')
                        .nth(1)
                        .expect("the field is an annotation");
                    substitute(&text(&template["metadata"]["annotations"][name]), &scope)
                }
            };
            command.env(text(&variable["name"]), value);
        }

        let result = RunningCommand::start(command).wait();
        let phase = if result.code == Some(0) {
            Phase::Succeeded
        } else {
            Phase::Failed
        };

        let outputs = list(&template["outputs"]["parameters"])
            .into_iter()
            .map(|output| {
                let path = text(&output["valueFrom"]["path"]);
                let name = path.strip_prefix("/dagmar/").expect("a file of the step");
                (
                    text(&output["name"]),
                    self.project.read(&format!("{directory}/{name}")),
                )
            });
        let outputs = outputs.collect();
        self.pods.push((last, result));
        (phase, outputs)
    }

    fn scope(&self, inputs: &Values) -> Values {
        let mut scope = Values::from([("workflow.name".to_owned(), self.run.clone())]);
        // Every time limit is over when the exit handler runs.
        scope.insert(
            "workflow.creationTimestamp".to_owned(),
            "2020-01-01T00:00:00Z".to_owned(),
        );
        scope.insert("workflow.uid".to_owned(), self.uid.clone());
        if !self.parameters.is_empty() {
            let parameters = self.parameters.iter();
            let all: Json = parameters
                .map(|(name, value)| json!({ "name": name, "value": value }))
                .collect();
            scope.insert("workflow.parameters.json".to_owned(), all.to_string());
        }
        for (name, value) in inputs {
            scope.insert(format!("inputs.parameters.{name}"), value.clone());
        }
        scope
    }
}

fn list(json: &Json) -> Vec<Json> {
    json.as_array().cloned().unwrap_or_default()
}

fn text(json: &Json) -> String {
    json.as_str()
        .unwrap_or_else(|| panic!("{json} is no text"))
        .to_owned()
}

/// Replaces each `{{name}}` by its value.
fn substitute(text: &str, scope: &Values) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, tail)) = rest.split_once("{{") {
        let (name, after) = tail.split_once("}}").expect("the name ends");
        out += before;
        out += scope
            .get(name)
            .unwrap_or_else(|| panic!("{name} has no value in {text}"));
        rest = after;
    }
    out + rest
}

/// Tokenizes an expression; brackets are separate tokens.
fn tokenize(expression: &str) -> Vec<String> {
    let spaced = expression.replace('(', " ( ").replace(')', " ) ");
    spaced.split_whitespace().map(str::to_owned).collect()
}

/// Evaluates `depends`, such as `a.Succeeded && (b.Failed || b.Errored)`.
fn eval_depends(depends: &str, ended: &SortedMap<String, Phase>) -> bool {
    fn eval(tokens: &mut std::vec::IntoIter<String>, ended: &SortedMap<String, Phase>) -> bool {
        let mut all = true;
        let mut any = false;
        loop {
            let token = tokens.next().expect("an operand follows");
            let value = match token.split_once('.') {
                Some((name, state)) => format!("{:?}", ended[name]) == state,
                None => eval(tokens, ended),
            };
            all &= value;
            match tokens.next().as_deref() {
                Some("&&") => {}
                Some("||") => (any, all) = (any || all, true),
                _ => return any || all,
            }
        }
    }
    eval(&mut tokenize(depends).into_iter(), ended)
}

/// Evaluates `'a' == 'b'` and `'a' != 'b'`.
fn eval_when(condition: &str) -> bool {
    match (condition.split_once(" == "), condition.split_once(" != ")) {
        (Some((left, right)), _) => left == right,
        (None, Some((left, right))) => left != right,
        _ => panic!("{condition} is no condition"),
    }
}
