//! The pipeline builder. It generates a pipeline file, which the compiler validates.
//!
//! Each method sets keys of that file, and checks nothing itself. A program therefore has the same
//! rules and error messages as YAML, and `with` can set any key that has no method.

use serde_json::{Value as Json, json};

/// A pipeline: its steps, its parameters, and any other key of the pipeline file.
#[derive(Clone, Debug)]
pub struct Pipeline {
    keys: Keys,
    parameters: Keys,
}

/// Steps by name, in declaration order.
#[derive(Clone, Debug, Default)]
pub struct Steps(Keys);

/// A step definition, with the same keys as in a pipeline file.
#[derive(Clone, Debug)]
pub struct Step(Keys);

/// Keys with their values as JSON text. Order matters, and `serde_json` does not preserve it.
#[derive(Clone, Debug, Default)]
struct Keys(Vec<(String, String)>);

impl Keys {
    fn set(mut self, name: &str, value: String) -> Self {
        self.0.retain(|(other, _)| other != name);
        self.0.push((name.to_owned(), value));
        self
    }

    fn to_json(&self) -> String {
        let entries: Vec<String> = self
            .0
            .iter()
            .map(|(name, value)| format!("{}:{value}", json!(name)))
            .collect();
        format!("{{{}}}", entries.join(","))
    }
}

impl Pipeline {
    /// Creates a pipeline from its steps.
    pub fn new(name: &str, steps: Steps) -> Self {
        let keys = Keys::default().set("name", json!(name).to_string());
        Pipeline {
            keys: keys.set("steps", steps.0.to_json()),
            parameters: Keys::default(),
        }
    }

    /// Declares a parameter with its value.
    #[must_use]
    pub fn parameter(self, name: &str, value: impl Into<Json>) -> Self {
        let value: Json = value.into();
        // A bare object with a key such as `default` or `type` would be read as a declaration.
        let declaration = if value.is_object() {
            json!({ "default": value })
        } else {
            value
        };
        self.declare_parameter(name, declaration)
    }

    /// Declares a parameter whose value is the result of another run, such as `churn@prod`. For an
    /// `offset`, a `window` or a `default`, use [`Self::declare_parameter`] with the key `ref`.
    #[must_use]
    pub fn reference(self, name: &str, reference: &str) -> Self {
        self.declare_parameter(name, json!({ "ref": reference }))
    }

    /// Declares a parameter as in a pipeline file, with keys such as `type` and `choices`.
    #[must_use]
    pub fn declare_parameter(mut self, name: &str, declaration: Json) -> Self {
        self.parameters = self.parameters.set(name, declaration.to_string());
        self
    }

    /// Sets the default of [`Step::cache`] for all tasks.
    #[must_use]
    pub fn cache(self, policy: impl Into<Json>) -> Self {
        self.with("cache", policy)
    }

    /// Gives all tasks these environment variables of the submitter, and withholds the others.
    #[must_use]
    pub fn pass_env<'a>(self, names: impl IntoIterator<Item = &'a str>) -> Self {
        self.with("pass_env", Json::from_iter(names))
    }

    /// Sets the default of [`Step::trace`] for all tasks.
    #[must_use]
    pub fn trace(self, is_traced: bool) -> Self {
        self.with("trace", is_traced)
    }

    /// Sets what the pipeline returns. The value `"$name"` refers to a parameter or an output.
    #[must_use]
    pub fn result(self, value: impl Into<Json>) -> Self {
        self.with("result", value)
    }

    /// Sets any other key, such as `time_limit`, `partition`, `on` or `refresh`.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Json>) -> Self {
        self.keys = self.keys.set(key, value.into().to_string());
        self
    }

    /// The pipeline file as JSON, which is also valid YAML.
    pub fn to_json(&self) -> String {
        self.keys
            .clone()
            .set("parameters", self.parameters.to_json())
            .to_json()
    }
}

impl Steps {
    /// Adds a step. It starts immediately unless it has dependencies.
    #[must_use]
    pub fn add(self, name: &str, step: Step) -> Self {
        Steps(self.0.set(name, step.0.to_json()))
    }

    fn to_branch_json(&self) -> String {
        Keys::default().set("steps", self.0.to_json()).to_json()
    }
}

impl Step {
    /// Runs a shell script.
    pub fn shell(script: &str) -> Self {
        Step(Keys::default()).with("command", script)
    }

    /// Runs a program with the given arguments.
    pub fn program<'a>(argv: impl IntoIterator<Item = &'a str>) -> Self {
        Step(Keys::default()).with("command", argv.into_iter().collect::<Vec<_>>())
    }

    /// Calls a Python function, such as `model:predict`.
    pub fn python(function: &str) -> Self {
        Step(Keys::default())
            .with("command_type", "python")
            .with("command", function)
    }

    /// Waits for a duration, such as `10m`, without holding a CPU.
    pub fn wait_for(duration: &str) -> Self {
        Step(Keys::default())
            .with("type", "wait")
            .with("for", duration)
    }

    /// Waits for a time in RFC 3339, or in a placeholder such as `${day_end}`.
    pub fn wait_at(time: &str) -> Self {
        Step(Keys::default()).with("type", "wait").with("at", time)
    }

    /// Runs a shell script at the interval `every` until it succeeds.
    pub fn wait_until(script: &str, every: &str) -> Self {
        Step(Keys::default())
            .with("type", "wait")
            .with("until", script)
            .with("every", every)
    }

    /// Waits until a person approves or rejects the step. `${name}` in `message` is replaced.
    pub fn approval(message: &str) -> Self {
        Step(Keys::default())
            .with("type", "approval")
            .with("message", message)
    }

    /// Shows artifacts to the approver: paths, glob patterns, or parameters that hold files.
    #[must_use]
    pub fn show<'a>(self, patterns: impl IntoIterator<Item = &'a str>) -> Self {
        self.with("show", patterns.into_iter().collect::<Vec<_>>())
    }

    /// Starts a deployed pipeline as a child run with [`Step::parameters`], and waits for it.
    /// Its result becomes the output that the key `returns` names.
    pub fn run_pipeline(name: &str) -> Self {
        Step(Keys::default())
            .with("type", "run")
            .with("pipeline", name)
    }

    /// Runs `steps` once for each element or file of the parameter `list`, passed as `item`.
    pub fn map(list: &str, item: &str, steps: Steps) -> Self {
        Step(Keys::default())
            .with("type", "map")
            .with("iterate_on", list)
            .with("iterate_as", item)
            .with_json_text("branch", steps.to_branch_json())
    }

    /// Runs `steps` once for each combination of the values, with each key as a parameter. A value
    /// is a list, or a parameter such as `"$rates"`. The first key varies slowest.
    pub fn matrix<'a>(dimensions: impl IntoIterator<Item = (&'a str, Json)>, steps: Steps) -> Self {
        let mut keys = Keys::default();
        for (key, values) in dimensions {
            keys = keys.set(key, values.to_string());
        }
        Step(Keys::default())
            .with("type", "map")
            .with_json_text("matrix", keys.to_json())
            .with_json_text("branch", steps.to_branch_json())
    }

    /// For a map over a directory: selects its files, such as `**/*.jpg`.
    #[must_use]
    pub fn glob(self, pattern: &str) -> Self {
        self.with("glob", pattern)
    }

    /// For a map: makes each item a list of up to `size` of the original items.
    #[must_use]
    pub fn batch(self, size: u32) -> Self {
        self.with("batch", size)
    }

    /// For a map: starts each item as soon as the generator or map before it has produced it.
    #[must_use]
    pub fn stream(self) -> Self {
        self.with("stream", true)
    }

    /// Lets a map succeed if at most `count` items fail.
    #[must_use]
    pub fn allow_failures(self, count: u32) -> Self {
        self.with("allow_failures", count)
    }

    /// Lets a map succeed however many items fail.
    #[must_use]
    pub fn allow_all_failures(self) -> Self {
        self.with("allow_failures", "all")
    }

    /// Runs groups of steps concurrently.
    pub fn parallel<'a>(branches: impl IntoIterator<Item = (&'a str, Steps)>) -> Self {
        let mut keys = Keys::default();
        for (name, steps) in branches {
            keys = keys.set(name, steps.to_branch_json());
        }
        Step(Keys::default())
            .with("type", "parallel")
            .with_json_text("branches", keys.to_json())
    }

    /// Says what the step does, for `dagmar show`, the web UI and diagrams.
    #[must_use]
    pub fn description(self, text: &str) -> Self {
        self.with("description", text)
    }

    /// Starts the step after all of `steps` have succeeded.
    #[must_use]
    pub fn needs<'a>(self, steps: impl IntoIterator<Item = &'a str>) -> Self {
        self.with("needs", steps.into_iter().collect::<Vec<_>>())
    }

    /// Sets the key `with`: the only parameters that a task sees. The value `"$name"` refers to a
    /// parameter or an upstream output.
    #[must_use]
    pub fn parameters<'a>(self, values: impl IntoIterator<Item = (&'a str, Json)>) -> Self {
        self.with("with", values.into_iter().collect::<Json>())
    }

    /// Reuses an earlier result whose inputs are unchanged. The policy is a boolean, or options
    /// such as `json!({"ttl": "1d"})`.
    #[must_use]
    pub fn cache(self, policy: impl Into<Json>) -> Self {
        self.with("cache", policy)
    }

    /// Records which files the step reads and writes.
    #[must_use]
    pub fn trace(self, is_traced: bool) -> Self {
        self.with("trace", is_traced)
    }

    /// Serves all calls of a Python function in a run from long-lived processes.
    #[must_use]
    pub fn reuse(self, is_reused: bool) -> Self {
        self.with("reuse", is_reused)
    }

    /// Runs up to this many calls of an async Python function at once in each process.
    #[must_use]
    pub fn concurrency(self, calls: u32) -> Self {
        self.with("concurrency", calls)
    }

    /// Runs the step on this many workers at once. Each process finds its number in `$RANK`.
    pub fn nodes(self, count: u32) -> Self {
        self.with("nodes", count)
    }

    /// Sets any other key of a step: `retry`, `timeout`, `resources`, `pool`, `when` and so on.
    #[must_use]
    pub fn with(self, key: &str, value: impl Into<Json>) -> Self {
        self.with_json_text(key, value.into().to_string())
    }

    fn with_json_text(self, key: &str, text: String) -> Self {
        Step(self.0.set(key, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parameters_of_a_step_become_its_with() {
        let step = Step::shell("fit").parameters([("df", json!("$train")), ("rate", json!(0.1))]);
        assert_eq!(
            step.0.to_json(),
            r#"{"command":"fit","with":{"df":"$train","rate":0.1}}"#
        );
    }

    #[test]
    fn a_python_step_can_reuse_its_process() {
        let expected = r#"{"command_type":"python","command":"model:predict","reuse":true}"#;
        assert_eq!(
            Step::python("model:predict").reuse(true).0.to_json(),
            expected
        );
    }

    #[test]
    fn the_keys_of_a_matrix_keep_their_order() {
        let step = Step::matrix([("z", json!("$zs")), ("a", json!([1]))], Steps::default());
        let expected = [
            r#"{"type":"map","matrix":{"z":"$zs","a":[1]},"branch":{"steps":{}},"#,
            r#""allow_failures":"all"}"#,
        ];
        assert_eq!(step.allow_all_failures().0.to_json(), expected.concat());
    }

    #[test]
    fn steps_keep_their_order_in_the_file() {
        let inner = Steps::default().add("work", Step::program(["a", "b c"]).with("retry", 3));
        let steps = Steps::default()
            .add("z", Step::shell("echo \"$x\"").description("d"))
            .add(
                "each",
                Step::map("items", "item", inner.clone()).needs(["z"]),
            )
            .add(
                "both",
                Step::parallel([("one", inner)]).with("when", "params.x > 1"),
            );
        let pipeline = Pipeline::new("p", steps)
            .parameter("x", 2)
            .with("time_limit", "1h");
        let work = r#"{"steps":{"work":{"command":["a","b c"],"retry":3}}}"#;
        let expected = [
            r#"{"name":"p","steps":{"z":{"command":"echo \"$x\"","description":"d"},"#,
            r#""each":{"type":"map","#,
            r#""iterate_on":"items","iterate_as":"item","branch":"#,
            work,
            r#","needs":["z"]},"both":{"type":"parallel","branches":{"one":"#,
            work,
            r#"},"when":"params.x > 1"}},"time_limit":"1h","parameters":{"x":2}}"#,
        ]
        .concat();
        assert_eq!(pipeline.to_json(), expected);
    }

    #[test]
    fn an_object_is_a_value_and_not_a_declaration() {
        let pipeline = Pipeline::new("p", Steps::default())
            .parameter("a", json!({"default": 1}))
            .declare_parameter("b", json!({"type": "file"}));
        let expected = r#"{"a":{"default":{"default":1}},"b":{"type":"file"}}"#;
        assert_eq!(pipeline.parameters.to_json(), expected);
    }
}
