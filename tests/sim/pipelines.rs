//! Random pipelines as YAML: chains, needs, handlers, composites, conditions, retries, time limits.

use dagmar_types::graph::{
    self, Function, GPU_SHARE, GPUS, Graph, ProcessReuse, PythonFunction, TaskCommand,
};
use dagmar_types::ids::Fence;
use dagmar_types::time::Span;

use crate::random::Random;

/// The parameters of every run: lists for maps, one of them empty, and a condition.
pub const PARAMETERS: [(&str, &str); 4] = [
    ("xs", "[1, \"two\", {\"k\": 3}]"),
    ("ys", "[[1, 2], []]"),
    ("none", "[]"),
    ("flag", "true"),
];

/// Names of outputs that tasks write, for later tasks and maps.
pub const OUTPUT_NAMES: [&str; 3] = ["out0", "out1", "out2"];

/// Distinct graphs per simulation. Compiling them takes most of the time.
const POOL_SIZE: usize = 8;

/// Encoded graphs, most of which are submitted many times.
#[derive(Debug, Default)]
pub struct GraphPool {
    graphs: Vec<Vec<u8>>,
}

impl GraphPool {
    /// A pool that is full, so that no random graph is added.
    pub fn of(graphs: Vec<Vec<u8>>) -> Self {
        assert_eq!(graphs.len(), POOL_SIZE);
        GraphPool { graphs }
    }

    pub fn pick(&mut self, random: &mut Random) -> Vec<u8> {
        let index = random.below(POOL_SIZE);
        if index >= self.graphs.len() {
            self.graphs.push(graph::encode(&draw_graph(random)));
        }
        self.graphs[index.min(self.graphs.len() - 1)].clone()
    }
}

/// Compiles a random graph; about a third of its tasks are no-ops.
fn draw_graph(random: &mut Random) -> Graph {
    let mut text = String::new();
    write_section(&mut text, 0, 0, random);
    let compiled = dagmar_compiler::compile("random.yaml", &text);
    let Some(mut graph) = compiled.graph else {
        panic!("{}\n{text}", compiled.diagnostics.render(false));
    };
    if random.chance(1, 6) {
        graph.time_limit = Some(Span::from_secs(random.pick(&[2, 20, 200])));
    }

    for (number, task) in (0..).zip(&mut graph.tasks) {
        if random.chance(1, 3) {
            task.function = Function::Noop;
        }

        // Derived from the text, so that existing seeds keep their histories.
        let gpus = Fence(text.len() as u64 * 31 + number).hash() % 12;
        if (1..=2).contains(&gpus) {
            task.placement.amounts = vec![(GPUS.to_owned(), gpus)];
        } else if gpus == 3 {
            task.placement.amounts = vec![(GPU_SHARE.to_owned(), 300 + number % 2 * 300)];
        }
        let function = Fence(text.len() as u64 * 37 + number).hash() % 6;
        if function < 2 && task.function != Function::Noop && !task.guarantees.exclusive {
            let path = format!("work:f{function}");
            let function = PythonFunction {
                path,
                reuse: ProcessReuse::Always,
                ..PythonFunction::default()
            };
            task.function = Function::Process(TaskCommand::Python(function));
        }
    }

    let graph = graph.finish();
    assert_eq!(graph.verify(), Ok(()), "{text}");
    graph
}

/// Writes chains, whose first steps may need earlier steps.
fn write_section(text: &mut String, indent: usize, depth: usize, random: &mut Random) {
    write_line(text, indent, "steps:");
    let mut earlier: Vec<String> = Vec::new();
    for chain in 0..1 + random.below(4) {
        let length = 1 + random.below(3);
        let names: Vec<String> = (0..length)
            .map(|index| format!("c{chain}s{index}"))
            .collect();
        for (index, name) in names.iter().enumerate() {
            write_line(text, indent + 2, &format!("{name}:"));
            let following = &names[index + 1..];
            if index == 0 {
                let mut needs = earlier.clone();
                needs.retain(|_| random.chance(1, 3));
                write_line(text, indent + 4, &format!("needs: [{}]", needs.join(", ")));
            }

            let end = random.pick(&["success", "success", "fail"]);
            let next = following.first().map_or(end, String::as_str);
            if !following.is_empty() || random.chance(1, 3) {
                write_line(text, indent + 4, &format!("next: {next}"));
            }

            let handler = following.get(1).map_or("success", String::as_str);
            if handler != next && random.chance(1, 3) {
                write_line(text, indent + 4, &format!("on_failure: {handler}"));
            }
            write_step(text, indent + 4, depth, random);
        }
        earlier.extend(names);
    }

    for condition in ["always()", "failure()"] {
        if random.chance(1, 12) {
            write_line(text, indent + 2, &format!("at {condition}:"));
            write_line(text, indent + 4, &format!("when: {condition}"));
            write_task(text, indent + 4, random);
        }
    }
}

fn write_step(text: &mut String, indent: usize, depth: usize, random: &mut Random) {
    if random.chance(1, 6) {
        write_line(text, indent, "type: stub");
    } else if depth < 2 && random.chance(1, 5) {
        write_line(text, indent, "type: map");
        let list = random.pick(&["xs", "ys", "none", "absent", "out1"]);
        if random.chance(1, 4) {
            write_line(
                text,
                indent,
                &format!("matrix: {{a{depth}: ${list}, b{depth}: [1]}}"),
            );
        } else {
            write_line(text, indent, &format!("iterate_on: {list}"));
        }

        if random.chance(1, 3) {
            let option = random.pick(&["batch: 2", "allow_failures: 1", "allow_failures: all"]);
            write_line(text, indent, option);
        }
        write_line(text, indent, &format!("iterate_as: x{depth}"));
        if random.chance(1, 3) {
            write_line(
                text,
                indent,
                &format!("max_parallel: {}", 1 + random.below(2)),
            );
        }
        write_line(text, indent, "branch:");
        write_section(text, indent + 2, depth + 1, random);
    } else if depth < 2 && random.chance(1, 6) {
        write_composite(text, indent, depth, random);
    } else {
        write_task(text, indent, random);
    }
    if random.chance(1, 10) {
        let condition = random.pick(&[
            "enabled: false",
            "when: params.flag",
            "when: '!params.flag'",
        ]);
        write_line(text, indent, condition);
    }
}

/// A composite step other than a map.
fn write_composite(text: &mut String, indent: usize, depth: usize, random: &mut Random) {
    let kind = random.pick(&["parallel", "conditional", "loop"]);
    write_line(text, indent, &format!("type: {kind}"));
    if random.chance(1, 3) {
        write_line(text, indent, "fail_fast: true");
    }

    if kind == "loop" {
        write_line(text, indent, "max_iterations: 3");
        write_line(text, indent, "break_on: out0");
        write_line(text, indent, "branch:");
        return write_section(text, indent + 2, depth + 1, random);
    }

    if kind == "conditional" {
        write_line(
            text,
            indent,
            &format!("parameter: {}", random.pick(&["flag", "absent"])),
        );
    }

    write_line(text, indent, "branches:");
    for name in ["true", "other"] {
        write_line(text, indent + 2, &format!("{name}:"));
        write_section(text, indent + 4, depth + 1, random);
    }
}

fn write_task(text: &mut String, indent: usize, random: &mut Random) {
    write_line(text, indent, "command: [work]");
    if random.chance(1, 3) {
        let backoff = random.pick(&["", ", backoff: 100ms", ", backoff: 3s"]);
        let attempts = 1 + random.below(4);
        write_line(
            text,
            indent,
            &format!("retry: {{max_attempts: {attempts}{backoff}}}"),
        );
    }

    if random.chance(1, 6) {
        write_line(text, indent, &format!("timeout: {}s", 1 + random.below(4)));
    }
    if random.chance(1, 8) {
        write_line(text, indent, "exclusive: true");
    }
    if random.chance(1, 8) {
        write_line(text, indent, "idempotent: false");
    }
    let cpus = random.pick(&["0.25", "1", "1", "2"]);
    write_line(text, indent, &format!("resources: {{cpus: {cpus}}}"));
}

fn write_line(text: &mut String, indent: usize, line: &str) {
    text.extend(std::iter::repeat_n(' ', indent));
    text.push_str(line);
    text.push('\n');
}
