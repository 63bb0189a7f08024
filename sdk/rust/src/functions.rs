//! A registry of the functions that steps call.
//!
//! A function cannot be sent to a worker, so its step starts this same executable again, as
//! `PROGRAM dagmar-call NAME`. [`Functions::dispatch`] recognizes that command line and calls the
//! function. Inputs and outputs pass through files, as for any other command.

use std::env;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use dagmar_types::collections::SortedMap;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json};

use crate::{Error, Step};

/// The error of a failed step.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

type Function = Box<dyn Fn(Json) -> Result<Json, Failure>>;

/// The directory that is saved for the next attempt of this step. None outside of a step.
pub fn checkpoint_dir() -> Option<PathBuf> {
    env::var_os("DAGMAR_CHECKPOINT").map(PathBuf::from)
}

/// The first argument of a process that calls a function for a step.
const CALL_ARGUMENT: &str = "dagmar-call";

/// Functions that steps can call.
#[derive(Default)]
pub struct Functions(SortedMap<String, Function>);

impl Functions {
    /// Registers a function. It takes a struct of input parameters and returns a struct of outputs.
    /// Use `()` for no inputs or no outputs.
    #[must_use]
    pub fn add<I: DeserializeOwned, O: Serialize>(
        mut self,
        name: &str,
        function: impl Fn(I) -> Result<O, Failure> + 'static,
    ) -> Self {
        let call = move |parameters: Json| {
            // serde deserializes `()` from null, but not from a map, so try null too. If that also
            // fails, the first error is the useful one.
            let input = serde_json::from_value(parameters)
                .or_else(|error| serde_json::from_value(Json::Null).map_err(|_| error))?;
            Ok(serde_json::to_value(function(input)?)?)
        };
        self.0.insert(name.to_owned(), Box::new(call));
        self
    }

    /// Returns a step that calls the function registered as `name`.
    pub fn step(&self, name: &str) -> Result<Step, Error> {
        if !self.0.contains_key(name) {
            return Err(Error::NoFunction(name.to_owned()));
        }
        let program = env::current_exe().map_err(Error::Program)?;
        Ok(Step::program([
            &*program.to_string_lossy(),
            CALL_ARGUMENT,
            name,
        ]))
    }

    /// If this process was started for a step, calls the step's function and returns the exit
    /// code. Call this at the start of `main`.
    pub fn dispatch(&self) -> Option<ExitCode> {
        let mut arguments = env::args().skip(1);
        if arguments.next()? != CALL_ARGUMENT {
            return None;
        }
        let name = arguments.next()?;
        let result = match self.0.get(&name) {
            Some(function) => run_as_step(function),
            None => Err(format!("function `{name}` is not registered in this program").into()),
        };
        Some(match result {
            Ok(()) => ExitCode::SUCCESS,
            Err(failure) => {
                eprintln!("{name}: {failure}");
                ExitCode::FAILURE
            }
        })
    }
}

/// Calls a function with the parameters of the current step, and writes the step's outputs.
fn run_as_step(function: &Function) -> Result<(), Failure> {
    let mut parameters = read_json_file("DAGMAR_PARAMETERS")?;
    // Inside a map, the list being iterated is passed in a separate file.
    if env::var_os("DAGMAR_LISTS").is_some() {
        parameters.extend(read_json_file("DAGMAR_LISTS")?);
    }

    let outputs = match function(Json::Object(parameters))? {
        Json::Object(outputs) => outputs,
        Json::Null => return Ok(()),
        other => {
            return Err(
                format!("a step function must return a struct or (), found {other}").into(),
            );
        }
    };

    let mut output_file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(env::var("DAGMAR_OUTPUT")?)?;

    // Compact JSON contains no line breaks, so each output takes exactly one line.
    for (name, value) in &outputs {
        writeln!(output_file, "{name}={value}")?;
    }
    Ok(())
}

/// Reads the JSON file that an environment variable points to.
fn read_json_file(variable: &str) -> Result<Map<String, Json>, Failure> {
    let path = env::var(variable)
        .map_err(|_| format!("{variable} is not set; `{CALL_ARGUMENT}` is for internal use"))?;
    Ok(serde_json::from_str(&fs::read_to_string(path)?)?)
}
