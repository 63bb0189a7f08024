//! A pipeline whose steps are Rust functions. It squares each number in a separate process, then
//! sums the results.

use std::process::ExitCode;

use dagmar::{Failure, Functions, Pipeline, Step, Steps};
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct Item {
    number: u64,
}

#[derive(Serialize, Deserialize)]
struct Squares<T> {
    square: T,
}

#[derive(Serialize)]
struct Total {
    total: u64,
}

fn square(item: Item) -> Result<Squares<u64>, Failure> {
    let square = item
        .number
        .checked_mul(item.number)
        .ok_or("this number is too large")?;
    Ok(Squares { square })
}

/// After a map, each output is a list with one value per item.
fn add(all: Squares<Vec<u64>>) -> Result<Total, Failure> {
    Ok(Total {
        total: all.square.iter().sum(),
    })
}

fn main() -> Result<ExitCode, Failure> {
    let functions = Functions::default().add("square", square).add("add", add);
    if let Some(code) = functions.dispatch() {
        return Ok(code);
    }
    let each = Steps::default().add("square", functions.step("square")?.with("retry", 2));
    let steps = Steps::default()
        .add("each", Step::map("numbers", "number", each))
        .add("add", functions.step("add")?.needs(["each"]))
        .add("report", Step::shell("echo \"$total\"").needs(["add"]));
    let pipeline = Pipeline::new("squares", steps).parameter("numbers", vec![1, 2, 3, 4]);
    let run = pipeline.run()?;
    println!("{} in all: {}", run.id(), run.parameter::<u64>("total")?);
    Ok(ExitCode::SUCCESS)
}
