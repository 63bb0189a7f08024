//! What the processes of these pipelines do. No two attempts of a step add quite the same work.

use std::collections::VecDeque;

use dagmar_leases::AgentInput;
use dagmar_types::collections::SortedSet;
use dagmar_types::ids::{Digest, Fence};
use dagmar_types::lease::{
    Call, CallDelivery, CallKey, CallOutcome, NamedValue, StartTrial, StepProgress, StepRequest,
};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::value::Value;

use super::channel::Channel;
use super::pipelines::{
    CALLED_SECTION, StepRole, argument, double, list_value, number_value, numbers, weighted_sum,
};
use crate::random::Random;

/// Most attempts add most of these. As items, the two equal ones are different work.
pub const COMMON_ARGUMENTS: [u64; 8] = [1, 2, 3, 4, 1, 5, 6, 7];
const CALLS_IN_FLIGHT: usize = 3;

pub enum ProgramStep {
    Continue,
    Succeed(Vec<OutputValue>),
    Fail,
}

#[derive(Clone, Debug)]
pub struct Program {
    body: Body,
    channel: Channel,
    /// Only a first attempt fails by chance, so the result of a run is certain.
    may_fail: bool,
    /// Whether the function has raised, and fails as soon as that is on record.
    has_raised: bool,
}

#[derive(Clone, Debug)]
enum Body {
    /// Writes this output, or fails if it has no value.
    Task {
        output: &'static str,
        value: Option<u64>,
    },
    Producer(Producer),
    Function(Function),
}

impl Program {
    /// None for the steps of other pipelines.
    pub fn of(start: &StartTrial, random: &mut Random) -> Option<Program> {
        let mut channel = Channel::new(start.fence);
        let body = match StepRole::of(start)? {
            StepRole::Callee | StepRole::FirstStage => Body::Task {
                output: "y",
                value: double(argument(start, "x")[0]),
            },
            StepRole::SecondStage => Body::Task {
                output: "z",
                value: Some(weighted_sum(&argument(start, "x"))),
            },
            StepRole::Report => return None,
            StepRole::Producer => Body::Producer(Producer::draw(start.fence, random)),
            StepRole::Function => {
                channel.push(define());
                Body::Function(Function::draw(start.fence, random))
            }
        };
        Some(Program {
            body,
            channel,
            may_fail: start.name.attempt == 1,
            has_raised: false,
        })
    }

    /// Runs for a moment.
    pub fn step(&mut self, events: &mut Vec<AgentInput>, random: &mut Random) -> ProgramStep {
        if self.may_fail && !self.has_raised && random.chance(1, 20) {
            // A function that fails without an exception replays.
            if !matches!(self.body, Body::Function(_)) || random.chance(1, 2) {
                return ProgramStep::Fail;
            }
            self.has_raised = true;
            self.channel.push(StepRequest::Raised {
                unwinding_call: None,
            });
        }
        if self.has_raised {
            if self.channel.is_drained() {
                return ProgramStep::Fail;
            }
            self.channel.flush(events);
            return ProgramStep::Continue;
        }

        let result = match &mut self.body {
            Body::Task { value: None, .. } => return ProgramStep::Fail,
            Body::Task {
                output,
                value: Some(value),
            } => {
                return ProgramStep::Succeed(vec![output_value(output, number_value(*value))]);
            }
            Body::Producer(producer) => producer.step(&mut self.channel),
            Body::Function(function) => function.step(&mut self.channel, random),
        };
        match result {
            Some(output) if self.channel.is_drained() => ProgramStep::Succeed(vec![output]),
            _ => {
                self.channel.flush(events);
                ProgramStep::Continue
            }
        }
    }

    /// A function that gets SIGTERM wants to clean up.
    pub fn on_stop(&mut self, events: &mut Vec<AgentInput>) {
        if matches!(self.body, Body::Function(_)) {
            let has_timed_out = false;
            self.channel.push(StepRequest::CleanUp { has_timed_out });
            self.channel.flush(events);
        }
    }

    pub fn on_progress(&mut self, progress: StepProgress) {
        self.channel.on_progress(&progress);
        if let Body::Function(function) = &mut self.body {
            for delivery in progress.deliveries {
                function.on_delivery(delivery);
            }
        }
    }

    pub fn reconnect(&mut self) {
        self.channel.reconnect();
    }
}

#[derive(Clone, Debug)]
struct Producer {
    list: Vec<u64>,
    unsent: VecDeque<StepRequest>,
}

impl Producer {
    fn draw(fence: Fence, random: &mut Random) -> Self {
        let list = draw_arguments(fence, random);
        let mut unsent = VecDeque::new();
        // The others return their list without yielding it, as a cache hit does.
        if random.chance(5, 6) {
            unsent.extend(list.iter().map(|x| StepRequest::Yield(number_value(*x))));
            unsent.push_back(StepRequest::EndOfItems);
        }
        Producer { list, unsent }
    }

    fn step(&mut self, channel: &mut Channel) -> Option<OutputValue> {
        let Some(request) = self.unsent.pop_front() else {
            return Some(output_value("list", list_value(&self.list)));
        };
        channel.push(request);
        None
    }
}

#[derive(Clone, Debug, Default)]
struct Function {
    /// The arguments of the calls that it has yet to make, and of those that it waits for.
    unsent: Vec<u64>,
    awaited: Vec<u64>,
    ended: SortedSet<CallKey>,
    /// The results of the successful calls, in the order of their delivery.
    history: Vec<u64>,
}

impl Function {
    fn draw(fence: Fence, random: &mut Random) -> Self {
        let mut unsent = draw_arguments(fence, random);
        let mut seen = SortedSet::new();
        unsent.retain(|x| seen.insert(*x));
        Function {
            unsent,
            ..Function::default()
        }
    }

    fn step(&mut self, channel: &mut Channel, random: &mut Random) -> Option<OutputValue> {
        self.awaited.retain(|x| !self.ended.contains(&key_of(*x)));
        if random.chance(1, 30)
            && let Some(x) = self.awaited.pop()
        {
            channel.push(StepRequest::Cancel(key_of(x)));
        }

        if self.awaited.len() < CALLS_IN_FLIGHT
            && let Some(x) = self.unsent.pop()
        {
            channel.set_waiting(false);
            channel.push(call(x, &self.history));
            self.awaited.push(x);
            return None;
        }

        channel.set_waiting(!self.awaited.is_empty());
        self.awaited
            .is_empty()
            .then(|| output_value("document", Value::infer("null")))
    }

    fn on_delivery(&mut self, CallDelivery { key, outcome, .. }: CallDelivery) {
        assert!(
            self.ended.insert(key),
            "{key:?} is delivered twice, now as {outcome:?}"
        );
        if let CallOutcome::Succeeded(values) = outcome {
            let [NamedValue { value, .. }] = &values[..] else {
                panic!("a call has one result, not {values:?}");
            };
            let result = numbers(value)[0];
            assert_eq!(
                key,
                key_of(result / 2),
                "{result} is the result of another call"
            );
            self.history.push(result);
        }
    }
}

/// The common arguments, now and then with one missing or moved, and one of this attempt alone.
fn draw_arguments(fence: Fence, random: &mut Random) -> Vec<u64> {
    let mut arguments = COMMON_ARGUMENTS.to_vec();
    if random.chance(1, 2) {
        let removed = arguments.remove(random.below(arguments.len()));
        if random.chance(1, 2) {
            arguments.push(removed);
        }
    }
    arguments.insert(random.below(arguments.len()), 100 + fence.0);
    arguments
}

pub fn define() -> StepRequest {
    StepRequest::Define {
        definition: Digest::of(CALLED_SECTION.as_bytes()),
        document: Value::infer(CALLED_SECTION),
    }
}

/// The call also carries what its function has seen so far, which only the judge reads.
pub fn call(x: u64, history: &[u64]) -> StepRequest {
    StepRequest::Call(Call {
        key: key_of(x),
        definition: Digest::of(CALLED_SECTION.as_bytes()),
        arguments: vec![
            NamedValue {
                name: "history".into(),
                value: list_value(history),
            },
            NamedValue {
                name: "x".into(),
                value: number_value(x),
            },
        ],
        producers: Vec::new(),
        has_explicit_key: true,
        repeats: None,
        ends_seen: 0,
        is_unwinding: false,
    })
}

fn key_of(x: u64) -> CallKey {
    CallKey(Digest::of(&x.to_le_bytes()))
}

fn output_value(name: &str, value: Value) -> OutputValue {
    OutputValue {
        name: name.into(),
        value,
        source: OutputSource::File,
    }
}
