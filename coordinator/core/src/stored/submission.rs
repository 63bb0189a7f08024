//! The frozen first form of submissions, imports, pauses and retries in the log.

use bincode::{Decode, Encode};
use dagmar_common::ids::{Digest, RequestId, RunId};

use crate::command::{Command, Import, Payload, RetryStep, Submit};

#[derive(Encode, Decode)]
pub(super) struct SubmitV1 {
    request: [u8; 16],
    run: String,
    generated: bool,
    tag: String,
    graph: PayloadV1,
    parameters: PayloadV1,
    context: Vec<u8>,
}

#[derive(Encode, Decode)]
pub(super) struct ImportV1 {
    submit: SubmitV1,
    generation: u32,
    steps: PayloadV1,
}

#[derive(Encode, Decode)]
pub(super) struct PauseV1 {
    request: [u8; 16],
    run: String,
    by: Option<String>,
}

impl PauseV1 {
    pub fn of(request: &RequestId, run: &RunId, by: &Option<String>) -> Self {
        PauseV1 { request: request.0.to_le_bytes(), run: run.to_string(), by: by.clone() }
    }
}

impl From<PauseV1> for Command {
    fn from(pause: PauseV1) -> Self {
        let request = RequestId(u128::from_le_bytes(pause.request));
        Command::Pause { request, run: RunId::new(&pause.run), by: pause.by }
    }
}

#[derive(Encode, Decode)]
pub(super) struct RetryStepV1 {
    request: [u8; 16],
    run: String,
    path: String,
}

impl From<&RetryStep> for RetryStepV1 {
    fn from(retry: &RetryStep) -> Self {
        let RetryStep { request, run, path } = retry;
        let request = request.0.to_le_bytes();
        RetryStepV1 { request, run: run.to_string(), path: path.clone() }
    }
}

impl From<RetryStepV1> for RetryStep {
    fn from(retry: RetryStepV1) -> Self {
        let request = RequestId(u128::from_le_bytes(retry.request));
        RetryStep { request, run: RunId::new(&retry.run), path: retry.path }
    }
}

#[derive(Encode, Decode)]
enum PayloadV1 {
    Inline(Vec<u8>),
    Staged([u8; 32]),
}

impl From<&Submit> for SubmitV1 {
    fn from(submit: &Submit) -> Self {
        SubmitV1 {
            request: submit.request.0.to_le_bytes(),
            run: submit.run.to_string(),
            generated: submit.generated,
            tag: submit.tag.clone(),
            graph: (&submit.graph).into(),
            parameters: (&submit.parameters).into(),
            context: submit.context.clone(),
        }
    }
}

impl From<SubmitV1> for Submit {
    fn from(submit: SubmitV1) -> Self {
        Submit {
            request: RequestId(u128::from_le_bytes(submit.request)),
            run: RunId::new(&submit.run),
            generated: submit.generated,
            tag: submit.tag,
            graph: submit.graph.into(),
            parameters: submit.parameters.into(),
            context: submit.context,
        }
    }
}

impl From<&Import> for ImportV1 {
    fn from(import: &Import) -> Self {
        ImportV1 {
            submit: (&import.submit).into(),
            generation: import.generation,
            steps: (&import.steps).into(),
        }
    }
}

impl From<ImportV1> for Import {
    fn from(import: ImportV1) -> Self {
        Import {
            submit: import.submit.into(),
            generation: import.generation,
            steps: import.steps.into(),
        }
    }
}

impl From<&Payload> for PayloadV1 {
    fn from(payload: &Payload) -> Self {
        match payload {
            Payload::Inline(bytes) => PayloadV1::Inline(bytes.clone()),
            Payload::Staged(digest) => PayloadV1::Staged(digest.0),
        }
    }
}

impl From<PayloadV1> for Payload {
    fn from(payload: PayloadV1) -> Self {
        match payload {
            PayloadV1::Inline(bytes) => Payload::Inline(bytes),
            PayloadV1::Staged(digest) => Payload::Staged(Digest(digest)),
        }
    }
}
