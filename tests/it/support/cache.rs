//! Projects that are edited with shell scripts, and the steps that run after each edit.

use std::cell::Cell;
use std::collections::HashSet;
use std::process::Command;

use serde_json::Value as Json;

use super::cluster::Cluster;
use super::project::{CommandOutput, RunningCommand, TestProject};

/// Returns a value that differs each time the step really runs. The cache does not see `/proc`.
pub const TOKEN: &str = "echo token=t$(cat /proc/sys/kernel/random/uuid) >> $DAGMAR_OUTPUT";

/// A function that runs the pipeline, and returns whether the step with [`TOKEN`] was executed.
/// The runs are named `r1`, `r2` and so on.
pub fn executes(project: &TestProject) -> impl FnMut(&[&str]) -> bool {
    let mut tokens = HashSet::new();
    let mut count = 0;
    move |flags| {
        count += 1;
        let name = format!("r{count}");
        let run = project.dagmar(&[&["run", "--run-id", &name][..], flags].concat());
        assert_eq!(run.code, Some(0), "{}", run.err);
        let record = project.run_log(&name).expect("the run has a log");
        tokens.insert(
            record["parameters"]["token"]
                .as_str()
                .expect("it has a token")
                .to_owned(),
        )
    }
}

/// A script that edits the project, the steps that must run after it, and what the step `s` prints.
pub type Edit<'a> = (&'a str, &'a str, &'a str);

/// A project, and a directory outside of it that pipelines and scripts call `$OUT`.
///
/// `$OUT/bin` and `$OUT/usr/bin` are in `PATH`. A run gets the words of `$OUT/flags` as arguments,
/// and those of `$OUT/variables` as its environment.
pub struct EditedProject<'a> {
    pub project: TestProject,
    outside: TestProject,
    cluster: Option<&'a Cluster>,
    run_count: Cell<u32>,
}

/// A run that has succeeded.
pub struct CachedRun {
    pub id: String,
    pub stderr: String,
    pub log: Json,
}

impl<'a> EditedProject<'a> {
    pub fn new(pipeline: &str) -> Self {
        let outside = TestProject::new();
        let project = TestProject::with(&pipeline.replace("$OUT", &directory_of(&outside)));
        EditedProject {
            project,
            outside,
            cluster: None,
            run_count: Cell::new(0),
        }
    }

    pub fn on(self, cluster: &'a Cluster) -> Self {
        EditedProject {
            cluster: Some(cluster),
            ..self
        }
    }

    #[track_caller]
    pub fn edit(&self, script: &str) {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", script])
            .env("OUT", directory_of(&self.outside));
        let output = shell
            .current_dir(self.project.path(""))
            .output()
            .expect("sh is installed");
        assert!(output.status.success(), "{script}: {output:?}");
    }

    pub fn dagmar(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = self.project.command(arguments);
        command.args(
            self.cluster
                .iter()
                .flat_map(|cluster| ["--on", &cluster.address]),
        );
        let outside = directory_of(&self.outside);
        let path = std::env::var("PATH").expect("it is set");
        command.env("PATH", format!("{outside}/bin:{outside}/usr/bin:{path}"));
        let variables = self.outside.read("variables");
        command.envs(
            variables
                .split_whitespace()
                .filter_map(|assignment| assignment.split_once('=')),
        );
        RunningCommand::start(command).wait()
    }

    #[track_caller]
    pub fn run(&self) -> CachedRun {
        self.run_count.set(self.run_count.get() + 1);
        let id = format!("r{}", self.run_count.get());
        let flags = self.outside.read("flags");
        let arguments = ["run", "-o", "json", "--run-id", &id]
            .into_iter()
            .chain(flags.split_whitespace());
        let output = self.dagmar(&Vec::from_iter(arguments));
        assert_eq!(output.code, Some(0), "{}", output.err);

        let log = serde_json::from_str(&output.out).expect("stdout is the run log");
        CachedRun {
            id,
            stderr: output.err,
            log,
        }
    }

    /// Runs the pipeline after each edit.
    #[track_caller]
    pub fn check(&self, edits: &[Edit<'_>]) {
        for (script, steps, printed) in edits {
            self.edit(script);
            let run = self.run();
            let statuses = Vec::from_iter(
                run.tasks()
                    .into_iter()
                    .map(|task| task["cache"].to_string()),
            );
            let output = self.dagmar(&["logs", &format!("{}/s", run.id)]).out;
            let actual = (run.executed().join(" "), output.trim_end());
            assert_eq!(
                actual,
                (steps.to_string(), *printed),
                "{} after `{script}`: {statuses:#?}",
                run.id
            );
        }
    }
}

impl CachedRun {
    /// The records of the steps that have attempts, including cache hits.
    pub fn tasks(&self) -> Vec<&Json> {
        let mut tasks = Vec::new();
        let mut sections = vec![&self.log];
        while let Some(section) = sections.pop() {
            for step in values(&section["steps"]) {
                sections.extend(values(&step["branches"]));
                tasks.extend(step["attempts"][0].is_object().then_some(step));
            }
        }
        tasks
    }

    /// The sorted paths of the steps that were not cache hits.
    pub fn executed(&self) -> Vec<&str> {
        let executed = self
            .tasks()
            .into_iter()
            .filter(|step| step["cache"]["from"].is_null());
        let mut paths = Vec::from_iter(executed.filter_map(|step| step["path"].as_str()));
        paths.sort_unstable();
        paths
    }
}

fn values(object: &Json) -> impl Iterator<Item = &Json> {
    object
        .as_object()
        .into_iter()
        .flat_map(|object| object.values())
}

fn directory_of(project: &TestProject) -> String {
    project
        .path("")
        .display()
        .to_string()
        .trim_end_matches('/')
        .to_owned()
}

/// A pipeline whose only step, `s`, is this cached script.
pub fn cached_script(script: &str) -> String {
    format!(
        "steps: {{s: {{cache: true, command: {}}}}}",
        Json::from(script)
    )
}

/// Checks the edits in place, in copies of the project, and on a cluster.
#[track_caller]
pub fn check_everywhere(pipeline: &str, edits: &[Edit<'_>]) {
    EditedProject::new(pipeline).check(edits);
    let isolated = EditedProject::new(pipeline);
    isolated.edit("echo --isolated > $OUT/flags");
    isolated.check(edits);
    let cluster = Cluster::with("");
    EditedProject::new(pipeline).on(&cluster).check(edits);
}
