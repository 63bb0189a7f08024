//! `dagmar run --gpus 1 -- COMMAND`: the resources of a single command.

use clap::Args;
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{WHOLE_GPU, parse_bytes, parse_thousandths};
use serde_json::{Map, Value as Json, json};

const HEADING: &str = "Resources of a command";

#[derive(Clone, Debug, Default, Args)]
pub struct ResourceArguments {
    /// Wait for this many GPUs, or for a share of one, such as 0.5
    #[arg(long, value_name = "N", value_parser = parse_gpus, help_heading = HEADING)]
    gpus: Option<f64>,
    /// CPUs to reserve, which is also the number of threads of numerical libraries [default: 1]
    #[arg(long, value_name = "N", value_parser = parse_cpus, help_heading = HEADING)]
    cpus: Option<f64>,
    /// Memory to reserve, such as 16GB. On a cluster, it is also a limit
    #[arg(long, value_name = "SIZE", value_parser = parse_memory, help_heading = HEADING)]
    memory: Option<String>,
}

impl ResourceArguments {
    /// Refuses these options in a run without a command.
    pub fn check_unused(&self) -> Result<(), Error> {
        if self.amounts().is_empty() {
            return Ok(());
        }
        let message = "--gpus, --cpus and --memory apply only to a command";
        Err(Error::new(Code::Usage, message)
            .with_detail("in a pipeline, each task has its own `resources`")
            .with_help("dagmar run --gpus 1 -- COMMAND"))
    }

    /// Adds the options to the other keys of a step.
    pub fn added_to(&self, mut keys: Json) -> Json {
        let amounts = self.amounts();
        if !amounts.is_empty() {
            keys["resources"] = amounts.into();
        }
        keys
    }

    fn amounts(&self) -> Map<String, Json> {
        let mut amounts = Map::new();
        amounts.insert("gpus".to_owned(), json!(self.gpus));
        amounts.insert("cpus".to_owned(), json!(self.cpus));
        amounts.insert("memory".to_owned(), json!(self.memory));
        amounts.retain(|_, amount| !amount.is_null());
        amounts
    }
}

fn parse_gpus(text: &str) -> Result<f64, &'static str> {
    match parse_thousandths(text) {
        Some(millis) if millis < WHOLE_GPU || millis.is_multiple_of(WHOLE_GPU) => {
            Ok(millis as f64 / 1e3)
        }
        _ => Err("expected a whole number, or a share such as 0.5"),
    }
}

fn parse_cpus(text: &str) -> Result<f64, &'static str> {
    let millis = parse_thousandths(text).ok_or("expected a number such as 4 or 0.5")?;
    Ok(millis as f64 / 1e3)
}

fn parse_memory(text: &str) -> Result<String, &'static str> {
    parse_bytes(text).ok_or("expected a size with a unit, such as 16GB")?;
    Ok(text.to_owned())
}
