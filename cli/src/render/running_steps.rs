//! Running attempts with what they use now, for `dagmar show`, `why` and `top`.

use dagmar_proto::convert::span;
use dagmar_proto::v1;
use dagmar_types::error::shell_quote;
use dagmar_types::formatting::{format_bytes, format_span_short, format_thousandths};
use dagmar_types::ids::RunId;
use dagmar_types::time::Span;
use serde_json::{Value as Json, json};

use super::Screen;
use super::table::{Cell, Table};
use super::text::{escaped, truncate_middle};

/// Rows of the table; `dagmar top -o json` has more.
pub const ROWS_MAX: usize = 20;

const UNKNOWN: &str = "-";

/// The table after an empty line, or nothing. `total` counts the steps that are not listed too.
pub fn table(steps: &[v1::RunningStep], total: u64, screen: &Screen) -> Vec<String> {
    if steps.is_empty() {
        return Vec::new();
    }
    let listed = &steps[..steps.len().min(ROWS_MAX)];
    let gpu_of = |step: &v1::RunningStep| step.process.as_ref()?.gpu;
    let has_gpus = listed.iter().any(|step| gpu_of(step).is_some());
    let mut headers = vec!["RUNNING", "WORKER", "PID", "ELAPSED", "CPUS", "MEMORY"];
    if has_gpus {
        headers.push("GPU");
    }
    let mut table = Table::new(&headers).with_optional_columns(&["WORKER", "PID"]);
    for step in listed {
        let name = truncate_middle(&escaped(&step.path), screen.width / 2);
        let figures = match &step.process {
            Some(process) => [
                process.pid.to_string(),
                format_span_short(elapsed(process)),
                cpus(process),
                memory(process),
            ],
            None => [UNKNOWN; 4].map(str::to_owned),
        };
        let mut cells = vec![name, escaped(&step.worker)];
        cells.extend(figures);
        if has_gpus {
            cells.push(gpu_of(step).map_or(UNKNOWN.to_owned(), gpu));
        }
        table.row(cells.iter().map(|text| Cell::plain(text)).collect());
    }

    let mut lines = [vec![String::new()], table.lines(screen)].concat();
    if total > listed.len() as u64 {
        lines.push(format!("and {} more", total - listed.len() as u64));
    }
    lines
}

/// `process 4711, running for 12s, CPUs 0.98/8, memory 1.2 GB/4.0 GB`
pub fn describe(process: &v1::RunningProcess) -> String {
    let elapsed = format_span_short(elapsed(process));
    let mut text = format!("process {}, running for {elapsed}", process.pid);
    if process.usage.is_some() {
        text += &format!(", CPUs {}, memory {}", cpus(process), memory(process));
    }
    if let Some(usage) = process.gpu {
        text += &format!(", GPU {}", gpu(usage));
    }
    text
}

pub fn stacks_hint(run: &RunId, path: Option<&str>) -> String {
    let target = path.map_or_else(|| run.to_string(), |path| format!("{run}/{path}"));
    let target = shell_quote(&escaped(&target));
    format!("to see where it is: dagmar show {target} --stacks")
}

/// The stacks of each step below a heading.
pub fn stacks(run: &RunId, running: &v1::ListRunningStepsResponse, screen: &Screen) -> Vec<String> {
    let mut lines = Vec::new();
    for step in &running.steps {
        if !lines.is_empty() {
            lines.push(String::new());
        }
        let name = screen.bold(&escaped(&format!("{run}/{}", step.path)));
        let worker = escaped(&step.worker);
        lines.push(format!("{name}  attempt {} on {worker}", step.attempt));
        let text = match &step.process {
            None => "its process has not started or has just ended, or its worker did not answer",
            Some(process) if process.stacks.is_empty() => "its stacks could not be read; try again",
            Some(process) => &process.stacks,
        };
        lines.extend(text.lines().map(|line| format!("  {}", escaped(line))));
    }

    let omitted = running.total_size - running.steps.len() as u64;
    if omitted > 0 {
        lines.push(format!("and {omitted} more; name a step to see its stacks"));
    }
    lines
}

pub fn json(run: &RunId, step: &v1::RunningStep) -> Json {
    let process = step.process.as_ref();
    let usage = process.and_then(|process| process.usage);
    let cpus = |millis: u32| f64::from(millis) / 1_000.0;
    let requested_memory = process.map(|process| process.requested_memory_bytes);
    let mut json = json!({
        "run_id": run.as_str(),
        "path": step.path,
        "attempt": step.attempt,
        "worker": step.worker,
        "pid": process.map(|process| process.pid),
        "elapsed_seconds": process.map(|process| elapsed(process).as_std().as_secs_f64()),
        "cpus": usage.map(|usage| cpus(usage.cpu_millis)),
        "requested_cpus": process.map(|process| cpus(process.requested_cpu_millis)),
        "memory_bytes": usage.map(|usage| usage.memory_bytes),
        "requested_memory_bytes": requested_memory.filter(|bytes| *bytes > 0),
    });
    if let Some(gpu) = process.and_then(|process| process.gpu) {
        json["gpu_percent"] = json!(gpu.utilization_percent);
        json["gpu_memory_bytes"] = json!(gpu.memory_bytes);
    }
    if let Some(process) = process.filter(|process| !process.stacks.is_empty()) {
        json["stacks"] = json!(process.stacks);
    }
    json
}

fn elapsed(process: &v1::RunningProcess) -> Span {
    process.elapsed.as_ref().map(span).unwrap_or_default()
}

pub fn format_cpus_in_use(usage: v1::CurrentUsage) -> String {
    format!("{:.2}", f64::from(usage.cpu_millis) / 1_000.0)
}

/// `0.98/8`
fn cpus(process: &v1::RunningProcess) -> String {
    let used = process.usage.map(format_cpus_in_use);
    let requested = format_thousandths(process.requested_cpu_millis.into());
    format!("{}/{requested}", used.as_deref().unwrap_or(UNKNOWN))
}

/// `97%, 12.0 GB`
fn gpu(usage: v1::CurrentGpuUsage) -> String {
    let memory = format_bytes(usage.memory_bytes);
    match usage.utilization_percent {
        Some(percent) => format!("{percent}%, {memory}"),
        None => memory,
    }
}

/// `1.2 GB/4.0 GB`, or only the first without a request.
fn memory(process: &v1::RunningProcess) -> String {
    let used = process.usage.map(|usage| format_bytes(usage.memory_bytes));
    let used = used.unwrap_or_else(|| UNKNOWN.to_owned());
    match process.requested_memory_bytes {
        0 => used,
        requested => format!("{used}/{}", format_bytes(requested)),
    }
}
