//! A process's connection to its worker, which the SDK provides to a real one.

use dagmar_leases::AgentInput;
use dagmar_types::ids::Fence;
use dagmar_types::lease::{ProgressQuery, StepProgress, StepRequest, StepRequests};

#[derive(Clone, Debug)]
pub struct Channel {
    fence: Fence,
    requests: Vec<StepRequest>,
    /// The number of requests that the current daemon has got, and of those that are in the log.
    sent: usize,
    accepted: usize,
    query: ProgressQuery,
    is_query_sent: bool,
    is_waiting: bool,
}

impl Channel {
    pub fn new(fence: Fence) -> Self {
        Channel {
            fence,
            requests: Vec::new(),
            sent: 0,
            accepted: 0,
            query: ProgressQuery::first(fence, 0),
            is_query_sent: false,
            is_waiting: false,
        }
    }

    pub fn push(&mut self, request: StepRequest) {
        self.requests.push(request);
    }

    pub fn set_waiting(&mut self, is_waiting: bool) {
        if is_waiting != self.is_waiting {
            self.is_waiting = is_waiting;
            self.push(if is_waiting {
                StepRequest::Wait
            } else {
                StepRequest::Resume
            });
        }
    }

    pub fn flush(&mut self, events: &mut Vec<AgentInput>) {
        if self.sent < self.requests.len() {
            events.push(AgentInput::Requests(StepRequests {
                fence: self.fence,
                first: self.sent as u64,
                requests: self.requests[self.sent..].to_vec(),
            }));
            self.sent = self.requests.len();
        }
        if !self.is_query_sent {
            events.push(AgentInput::QueryProgress(self.query));
            self.is_query_sent = true;
        }
    }

    pub fn on_progress(&mut self, progress: &StepProgress) {
        let accepted = progress.accepted as usize;
        assert!(
            (self.accepted..=self.requests.len()).contains(&accepted),
            "{progress:?} does not match the requests of {self:?}"
        );
        self.accepted = accepted;
        self.query = ProgressQuery::after(progress);
        self.is_query_sent = false;
    }

    /// A new daemon knows nothing of what its predecessor was sent.
    pub fn reconnect(&mut self) {
        self.sent = self.accepted;
        self.is_query_sent = false;
    }

    pub fn is_drained(&self) -> bool {
        self.accepted == self.requests.len()
    }
}
