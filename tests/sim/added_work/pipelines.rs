//! The pipelines with added work, and what they compute. The name of a step selects its program.

use dagmar_types::graph;
use dagmar_types::lease::StartTrial;
use dagmar_types::value::Value;

/// What the second stream gets for an item that has failed in the first one, if it has `fill`.
const FILL: u64 = 5;

/// The only definition that the function calls.
pub const CALLED_SECTION: &str =
    r#"{"steps": {"callee": {"command": "true", "with": {"x": "$x"}, "retry": 2}}}"#;

const CALLS: &str = "
steps:
  function: {command: 'true', returns: [document], retry: 3}
  calls: {type: section, needs: [function], from: document, calls: true}
";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepRole {
    Function,
    Callee,
    Producer,
    FirstStage,
    SecondStage,
    /// Receives the results of the second stage.
    Report,
}

impl StepRole {
    pub fn of(start: &StartTrial) -> Option<StepRole> {
        match start.name.path.rsplit('.').next()? {
            "function" => Some(StepRole::Function),
            "callee" => Some(StepRole::Callee),
            "producer" => Some(StepRole::Producer),
            "first_stage" => Some(StepRole::FirstStage),
            "second_stage" => Some(StepRole::SecondStage),
            "report" => Some(StepRole::Report),
            _ => None,
        }
    }
}

/// The options of the second of two streams.
#[derive(Clone, Copy)]
pub struct StreamOptions {
    batch: usize,
    has_fill: bool,
}

impl StreamOptions {
    /// The pipeline passes its options to its report.
    pub fn of_report(start: &StartTrial) -> Self {
        StreamOptions {
            batch: argument(start, "batch")[0] as usize,
            has_fill: argument(start, "has_fill") == [1],
        }
    }

    /// What the report would get from plain loops over the producer's list.
    pub fn plain_result(self, list: &[u64]) -> Vec<u64> {
        let fill = self.has_fill.then_some(FILL);
        let items: Vec<u64> = list.iter().filter_map(|x| double(*x).or(fill)).collect();
        items.chunks(self.batch).map(weighted_sum).collect()
    }

    fn pipeline(self) -> String {
        let StreamOptions { batch, has_fill } = self;
        let batch_key = if batch > 1 {
            format!("batch: {batch}")
        } else {
            String::new()
        };
        let fill_key = if has_fill {
            format!("fill: {FILL}")
        } else {
            String::new()
        };
        let has_fill = u8::from(has_fill);
        format!(
            "
steps:
  producer: {{command: 'true', returns: [list], retry: 3}}
  first:
    type: map
    needs: [producer]
    stream: true
    iterate_on: list
    iterate_as: x
    allow_failures: all
    max_parallel: 3
    branch:
      steps:
        first_stage: {{command: 'true', with: {{x: $x}}, returns: [y], retry: 2}}
  second:
    type: map
    needs: [first]
    stream: true
    iterate_on: y
    iterate_as: x
    {batch_key}
    {fill_key}
    branch:
      steps:
        second_stage: {{command: 'true', with: {{x: $x}}, returns: [z], retry: 2}}
  report:
    command: 'true'
    needs: [second]
    with: {{z: $z, batch: {batch}, has_fill: {has_fill}}}
"
        )
    }
}

/// The encoded graphs. Half of them have calls.
pub fn graphs() -> Vec<Vec<u8>> {
    let mut graphs = Vec::new();
    for batch in [1, 3] {
        for has_fill in [false, true] {
            graphs.push(compile(&StreamOptions { batch, has_fill }.pipeline()));
            graphs.push(compile(CALLS));
        }
    }
    graphs
}

pub fn compile(text: &str) -> Vec<u8> {
    let compiled = dagmar_compiler::compile("added-work.yaml", text);
    let Some(graph) = compiled.graph else {
        panic!("{}\n{text}", compiled.diagnostics.render(false));
    };
    graph::encode(&graph)
}

/// What a call and the first stage compute. They always fail for some arguments.
pub fn double(x: u64) -> Option<u64> {
    (x % 5 != 4).then_some(2 * x)
}

/// What the second stage computes. It depends on the order within a batch.
pub fn weighted_sum(batch: &[u64]) -> u64 {
    batch.iter().zip(1..).map(|(x, weight)| x * weight).sum()
}

pub fn argument(start: &StartTrial, name: &str) -> Vec<u64> {
    let value = start.scope.get(name);
    numbers(value.unwrap_or_else(|| panic!("{} does not get `{name}`", start.name.path)))
}

/// Reads a number, or a list of numbers.
pub fn numbers(value: &Value) -> Vec<u64> {
    let words = value
        .raw_json()
        .split(['[', ']', ',', ' '])
        .filter(|word| !word.is_empty());
    words
        .map(|word| word.parse().expect("it is a number"))
        .collect()
}

pub fn number_value(number: u64) -> Value {
    Value::infer(&number.to_string())
}

pub fn list_value(numbers: &[u64]) -> Value {
    Value::infer(&format!("{numbers:?}"))
}
