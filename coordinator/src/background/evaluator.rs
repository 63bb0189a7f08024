//! The evaluator: evaluates step conditions, compiles generated sections, reads large lists, and
//! proposes the results.

use std::io;

use crossbeam_channel::{Receiver, Sender, unbounded};
use dagmar_common::graph::{self, Graph};
use dagmar_common::large;
use dagmar_common::limits::GENERATED_SECTION_BYTES_MAX;
use dagmar_compiler::{Bindings, CONDITION_THREAD_STACK_BYTES, Conditions, compile_section};
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::ask::{Asked, Question, approvals};
use dagmar_coordinator_core::command::{Command, Payload, StagedPart, Verdict};
use dagmar_coordinator_core::effect::Refusal;
use dagmar_daemon::panics::isolate;
use serde_json::Value as Json;

use crate::background::leader_state;
use crate::background::run_sinks::RunSinks;
use crate::live_runs::stage;
use crate::raft::handle::{Handle, Stopped};
use dagmar_integrations::sinks::notifier;

/// Key prefix of the leader note which records that an approval notification was sent. The run and
/// the ticket follow.
const ASKED: &str = "asked ";

/// A queue of pending evaluations. Its thread starts lazily, because few runs have any.
pub struct Evaluator {
    driver: Handle,
    texts: large::Read,
    run_sinks: RunSinks,
    open: Option<Sender<Box<Question>>>,
}

impl Evaluator {
    /// Reads large values with `texts`.
    pub fn new(driver: Handle, texts: large::Read, run_sinks: RunSinks) -> Self {
        Evaluator { driver, texts, run_sinks, open: None }
    }

    pub fn decide(&mut self, question: Box<Question>) -> io::Result<()> {
        let open = match &self.open {
            Some(open) => open,
            None => {
                let (open, questions) = unbounded();
                let (driver, texts) = (self.driver.clone(), self.texts.clone());
                let (run_sinks, conditions) = (self.run_sinks.clone(), Conditions::default());
                let mut work = Work { driver, texts, run_sinks, conditions };
                let work = move || work.serve(&questions).unwrap_or_default();
                let thread = std::thread::Builder::new().name("decider".to_owned());
                thread.stack_size(CONDITION_THREAD_STACK_BYTES).spawn(work)?;
                self.open.insert(open)
            }
        };
        // The thread ends only with the driver.
        let _ = open.send(question);
        Ok(())
    }
}

struct Work {
    driver: Handle,
    texts: large::Read,
    run_sinks: RunSinks,
    conditions: Conditions,
}

impl Work {
    /// Evaluates all pending questions as a batch, so that their results share a log entry.
    fn serve(&mut self, questions: &Receiver<Box<Question>>) -> Result<(), Stopped> {
        while let Ok(first) = questions.recv() {
            let all = std::iter::once(first).chain(questions.try_iter());
            let mut answers = Vec::new();
            for question in all {
                if let Asked::Approval { message } = &question.asked {
                    let message = message.clone();
                    // The step still waits for its approval if the notification fails.
                    isolate(|| self.notify(question, message)).unwrap_or(Ok(()))?;
                } else {
                    answers.extend(self.answer(&question)?);
                }
            }
            self.driver.propose_all(answers)?;
        }
        Ok(())
    }

    /// Notifies the run's and the coordinator's notifiers that a step is waiting for approval,
    /// unless an earlier leader has done so.
    fn notify(&self, question: Box<Question>, message: String) -> Result<(), Stopped> {
        let look = move |state: &State| {
            let subject = format!("{ASKED}{} {}", question.run.0, question.ticket);
            if leader_state::all(state).any(|(known, _)| known == subject) {
                return None;
            }
            let record = state.run(question.run)?.record();
            let open = approvals(state, question.run);
            let path = open.into_iter().find(|one| one.is_of(&question))?.path;
            Some((record, path, subject))
        };
        let Some((record, path, subject)) = self.driver.read(look)? else { return Ok(()) };
        let notifiers = self.run_sinks.notifiers(&record.run_id, &record.context);
        if notifiers.is_empty() {
            return Ok(());
        }
        self.driver.propose_all(self.driver.read(|state| leader_state::outdated(state, ASKED))?)?;
        let message = notifier::approval(&record.run_id, &path, &message);
        let driver = self.driver.clone();
        self.run_sinks.notify(&record.run_id, notifiers, message, move || {
            if let Err(error) = leader_state::write(&driver, &subject, &Json::Null) {
                tracing::debug!("the next leader tells of {path} again: {error}");
            }
        });
        Ok(())
    }

    /// The command that answers a question.
    fn answer(&mut self, question: &Question) -> Result<Option<Command>, Stopped> {
        let answer = answer(question, &mut self.conditions, &self.texts);
        let Some(Command::Decided {
            run,
            node,
            ticket,
            verdict: Verdict::List(Payload::Inline(list)),
        }) = answer
        else {
            return Ok(answer);
        };
        let verdict = loop {
            match stage(&self.driver, StagedPart::List, &list)? {
                Ok(payload) => break Verdict::List(payload),
                Err(Refusal::NotStaged) => {}
                Err(refusal) => break Verdict::Fault(format!("its list: {refusal:?}").into()),
            }
        };
        Ok(Some(Command::Decided { run, node, ticket, verdict }))
    }
}

/// Evaluates a question; `None` if it needs a human. Lists are inlined, whatever their length. A
/// panic fails the step: an unanswered question would go to the next leader and panic there too.
pub fn answer(
    question: &Question,
    conditions: &mut Conditions,
    texts: &large::Read,
) -> Option<Command> {
    let Question { run, node, ticket, asked, .. } = question;
    let verdict = isolate(|| verdict(asked, conditions, texts)).unwrap_or_else(|panicked| {
        *conditions = Conditions::default();
        Some(Verdict::Fault(panicked.to_string().into()))
    })?;
    Some(Command::Decided { run: *run, node: *node, ticket: *ticket, verdict })
}

fn verdict(asked: &Asked, conditions: &mut Conditions, texts: &large::Read) -> Option<Verdict> {
    let texts = |text| texts(text).map_err(|error| error.to_string());
    let read = &mut |text| texts(text);
    let verdict = match asked {
        Asked::Approval { .. } => return None,
        Asked::Condition { when, parameters, states, fails } => {
            // Load only the large values that the condition mentions.
            let parameters = large::resolve_scope(parameters, |name| when.contains(name), read);
            parameters.and_then(|parameters| {
                let bindings = Bindings { parameters: &parameters, states, fails: *fails };
                conditions.decide(when, &bindings).map(|value| match value {
                    true => Verdict::True,
                    false => Verdict::False,
                })
            })
        }
        Asked::Section { value, secrets, data_folder, executor } => large::whole(value, read)
            .and_then(|value| {
                compile_section(&value, secrets.clone(), data_folder.clone(), executor.clone())
            })
            .and_then(|graph| section(&graph)),
        Asked::List { text } => {
            texts(*text).map(|list| Verdict::List(Payload::Inline(list.into_bytes())))
        }
    };
    Some(verdict.unwrap_or_else(|why| Verdict::Fault(why.into())))
}

fn section(graph: &Graph) -> Result<Verdict, String> {
    let graph = graph::encode(graph);
    match graph.len() {
        ..=GENERATED_SECTION_BYTES_MAX => Ok(Verdict::Section(graph)),
        bytes => Err(format!("it takes {bytes} bytes; limit {GENERATED_SECTION_BYTES_MAX}")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use dagmar_common::graph::SecretSource;
    use dagmar_common::ids::{Digest, RunNo};
    use dagmar_common::view::Scope;

    use super::*;

    #[test]
    fn a_panic_fails_the_step_that_asked_and_no_other() {
        let texts: large::Read = Arc::new(|_| panic!("a bug"));
        let mut conditions = Conditions::default();
        let mut ask = |asked| {
            let question = Question { run: RunNo(1), node: 0, ticket: 1, asked };
            match answer(&question, &mut conditions, &texts) {
                Some(Command::Decided { verdict, .. }) => verdict,
                other => panic!("{other:?}"),
            }
        };
        let text = Digest::of(b"a large value");
        let value = large::reference(text, 1 << 20);
        let mut parameters = Scope::default();
        parameters.overlay = parameters.overlay.with(&"large".into(), 0, value.clone());
        let condition = |when: &str| Asked::Condition {
            when: when.to_owned(),
            parameters: parameters.clone(),
            states: Vec::new(),
            fails: false,
        };
        let section = Asked::Section {
            value,
            secrets: SecretSource::default(),
            data_folder: None,
            executor: None,
        };
        for asked in [condition("params.large == 1"), section, Asked::List { text }] {
            assert_eq!(ask(asked), Verdict::Fault("internal error: a bug".into()));
            assert_eq!(ask(condition("1 < 2")), Verdict::True);
        }
    }
}
