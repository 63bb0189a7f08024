//! The queue of commands to propose; all that arrive during one write form the next entry.
//!
//! Chunks of large uploads have a queue of their own, so that they cannot hold up outcomes. A
//! `Ticket` identifies the client that waits for a command's reply.

use std::collections::VecDeque;

use dagmar_state_machine::command::Command;
use dagmar_types::limits::ENTRY_BYTES_MAX;

/// A command and the ticket of its client; commands of the leader itself have no ticket.
#[derive(Debug)]
pub struct Proposal<T> {
    pub(crate) command: Command,
    pub(crate) ticket: Option<T>,
}

#[derive(Debug)]
pub struct ProposalQueue<T> {
    waiting: VecDeque<Proposal<T>>,
    /// Staged chunks, which yield to all other traffic.
    chunks: VecDeque<Proposal<T>>,
}

/// The commands of one entry, and the ticket of each.
#[derive(Debug)]
pub struct QueuedBatch<T> {
    pub(crate) commands: Vec<Command>,
    pub(crate) tickets: Vec<Option<T>>,
}

impl<T> Proposal<T> {
    /// Whether it refers to the proposal before it, from which it must not be separated.
    fn is_attached(&self) -> bool {
        matches!(self.command, Command::AuditChange(_))
    }
}

impl<T> ProposalQueue<T> {
    pub fn new() -> Self {
        ProposalQueue {
            waiting: VecDeque::new(),
            chunks: VecDeque::new(),
        }
    }

    pub fn push(&mut self, proposal: Proposal<T>) {
        match proposal.command {
            Command::Stage { .. } => self.chunks.push_back(proposal),
            _ => self.waiting.push_back(proposal),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.chunks.is_empty()
    }

    pub fn commands(&self) -> impl Iterator<Item = &Command> {
        self.waiting
            .iter()
            .chain(&self.chunks)
            .map(|proposal| &proposal.command)
    }

    /// Inserts commands at the front, in the given order.
    pub fn push_front_all(&mut self, commands: Vec<Command>) {
        for command in commands.into_iter().rev() {
            self.waiting.push_front(Proposal {
                command,
                ticket: None,
            });
        }
    }

    /// Returns a batch that the full log rejected to the front of the queue.
    pub fn requeue(&mut self, batch: QueuedBatch<T>) {
        let QueuedBatch { commands, tickets } = batch;
        for (command, ticket) in commands.into_iter().zip(tickets).rev() {
            self.waiting.push_front(Proposal { command, ticket });
        }
    }

    /// Takes as many commands as one entry holds, in order, with at most one staged chunk.
    pub fn take_batch(&mut self) -> QueuedBatch<T> {
        let mut batch = QueuedBatch {
            commands: Vec::new(),
            tickets: Vec::new(),
        };
        let mut bytes = 0;
        while let Some(proposal) = self.waiting.pop_front() {
            bytes += proposal.command.estimated_size();
            // The first command is taken whatever its size, or it would block the queue forever.
            if bytes > ENTRY_BYTES_MAX && !batch.commands.is_empty() && !proposal.is_attached() {
                self.waiting.push_front(proposal);
                return batch;
            }
            batch.push(proposal);
        }

        let has_room_for_chunk = self.chunks.front().is_some_and(|chunk| {
            batch.commands.is_empty() || bytes + chunk.command.estimated_size() <= ENTRY_BYTES_MAX
        });
        if has_room_for_chunk && let Some(chunk) = self.chunks.pop_front() {
            batch.push(chunk);
        }
        batch
    }

    /// Removes the commands that need a level above `level`, and returns their tickets.
    pub fn remove_unsupported(&mut self, level: u32) -> Vec<T> {
        let mut refused = Vec::new();
        let mut is_supported = true;
        for proposal in std::mem::take(&mut self.waiting) {
            // An attached proposal stays or goes with the proposal before it.
            if !proposal.is_attached() {
                is_supported = proposal.command.level() <= level;
            }
            if is_supported {
                self.waiting.push_back(proposal);
            } else if let Some(ticket) = proposal.ticket {
                refused.push(ticket);
            }
        }
        refused
    }

    /// Empties the queue when this replica cannot propose; the clients retry at the leader.
    pub fn drain_tickets(&mut self) -> impl Iterator<Item = T> {
        let all = self.waiting.drain(..).chain(self.chunks.drain(..));
        all.filter_map(|proposal| proposal.ticket)
    }
}

impl<T> QueuedBatch<T> {
    fn push(&mut self, proposal: Proposal<T>) {
        self.commands.push(proposal.command);
        self.tickets.push(proposal.ticket);
    }
}

#[cfg(test)]
mod tests {
    use dagmar_state_types::payload::{StagedChunk, StagedPart};
    use dagmar_types::ids::Digest;
    use dagmar_types::limits::STAGE_CHUNK_BYTES;
    use dagmar_types::namespace::Namespace;

    use super::*;

    fn chunk(offset: u64) -> Command {
        let bytes = vec![0; STAGE_CHUNK_BYTES];
        Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part: StagedPart::Graph,
                digest: Digest::of(b""),
                offset,
                total: 1 << 20,
                bytes,
            },
        }
    }

    fn queue(commands: Vec<Command>) -> ProposalQueue<usize> {
        let mut queue = ProposalQueue::new();
        for (number, command) in commands.into_iter().enumerate() {
            queue.push(Proposal {
                command,
                ticket: Some(number),
            });
        }
        queue
    }

    fn take_batch(queue: &mut ProposalQueue<usize>) -> Vec<usize> {
        queue.take_batch().tickets.into_iter().flatten().collect()
    }

    #[test]
    fn an_entry_takes_one_staged_chunk_after_all_other_commands() {
        let mut queue = queue(vec![
            chunk(0),
            chunk(1),
            Command::Continue,
            Command::Continue,
        ]);
        assert_eq!(take_batch(&mut queue), [2, 3, 0]);
        assert_eq!(take_batch(&mut queue), [1]);
        assert!(queue.is_empty() && take_batch(&mut queue).is_empty());
    }

    #[test]
    fn an_audit_record_stays_with_its_change() {
        let record = || Command::AuditChange(Box::default());
        let fitting = ENTRY_BYTES_MAX / Command::Continue.estimated_size();
        let mut commands = vec![Command::Continue; fitting];
        commands.extend([record(), Command::Continue, Command::TestOnly, record()]);
        let mut queue = queue(commands);
        assert_eq!(take_batch(&mut queue).last(), Some(&fitting));
        assert_eq!(
            queue.remove_unsupported(dagmar_types::rule_level::LEVEL),
            [fitting + 2, fitting + 3]
        );
    }

    #[test]
    fn a_refused_entry_is_proposed_next() {
        let mut queue = queue(vec![Command::Continue, chunk(0)]);
        let refused = queue.take_batch();
        queue.push(Proposal {
            command: Command::Continue,
            ticket: Some(2),
        });
        queue.requeue(refused);
        assert_eq!(take_batch(&mut queue), [0, 1, 2]);

        queue.push_front_all(vec![Command::leader_up()]);
        assert!(!queue.is_empty());
        assert_eq!(
            queue.drain_tickets().count(),
            0,
            "a leader's own commands have no ticket"
        );
    }
}
