//! Streaming decoder of a graph: canonical bytes in chunks, each converted to rows at once.
//!
//! A section can be too large to decode in one go, so its protobuf framing is parsed by hand. Small
//! messages, such as tasks, are decoded by prost once they are complete. A chunk can end anywhere:
//! the reading functions return the number of bytes consumed, and 0 means that they need more
//! input.

use prost::Message;

use super::codec::composite::composite_from_wire;
use super::codec::parameter::parameter_from_wire;
use super::codec::result_from_wire;
use super::codec::task::task_from_wire;
use super::condition::condition_from_wire;
use super::decode_error::{DecodeError, malformed};
use super::field_numbers::{column, graph_field};
use super::footprint_meter::Meter;
use super::required_level::RequiredLevel;
use super::{EdgeKind, Graph, NodeKind, Section, StepDescription, Task, wire};
use crate::artifact;
use crate::ids::{CompositeNo, Digest, NodeNo, SectionNo, Sha256, TaskNo, WaitNo};
use crate::limits::SECTION_NODES_MAX;
use crate::time::Span;

/// The tag of a protobuf field is its number, followed by this many bits for its wire type.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_MASK: u64 = 0b111;
// The two wire types that a graph uses.
const VARINT: u64 = 0;
const DELIMITED: u64 = 2;
/// The placeholder for a node's index in the table of tasks, composites or waits. These indexes
/// arrive in a column after the kinds, with one entry for each node that needs one.
const UNRESOLVED: u32 = u32::MAX;

/// Decodes one graph from chunks of any length, and rejects bytes that are not canonical.
#[derive(Debug, Default)]
pub(super) struct StreamingDecoder {
    graph: Graph,
    hasher: Sha256,
    /// The unread end of the last chunk: an incomplete value.
    pending: Vec<u8>,
    /// The number of the last field that was started; 0, which no field has, before the first.
    last_field: u64,
    section: Option<OpenSection>,
    /// The highest level needed by what was read so far.
    pub(crate) required_level: RequiredLevel,
    pub(crate) meter: Meter,
}

/// A section that is being read.
#[derive(Debug, Default)]
struct OpenSection {
    rows: Section,
    /// Bytes of the section after the current column.
    remaining: u64,
    /// The field number of the current column; 0 before the first.
    column: u64,
    /// Bytes of the current column that are still to be read.
    column_remaining: usize,
    /// The first node that may still lack its table index.
    next_unresolved: usize,
}

fn can_compile_patterns(task: &Task) -> bool {
    let lists = [&task.catalog.get, &task.catalog.put, &task.varies];
    lists
        .into_iter()
        .all(|patterns| artifact::can_compile_all(patterns))
}

impl StreamingDecoder {
    pub fn push(&mut self, bytes: &[u8]) -> Result<(), DecodeError> {
        self.hasher.update(bytes);
        let mut rest = std::mem::take(&mut self.pending);
        // Without a leftover from the last chunk, read in place and copy only the incomplete end.
        if rest.is_empty() {
            let used = self.read(bytes)?;
            rest.extend_from_slice(&bytes[used..]);
        } else {
            rest.extend_from_slice(bytes);
            let used = self.read(&rest)?;
            rest.drain(..used);
        }
        self.pending = rest;
        Ok(())
    }

    /// Returns the decoded but unverified graph and its hash, after the last chunk.
    pub fn finish(self) -> Result<(Graph, Digest), DecodeError> {
        if self.last_field == 0 || !self.pending.is_empty() || self.section.is_some() {
            return Err(malformed("unexpected end of input"));
        }
        Ok((self.graph, self.hasher.finish()))
    }

    /// Reads as many complete values as there are and returns their length in bytes.
    fn read(&mut self, bytes: &[u8]) -> Result<usize, DecodeError> {
        let mut used = 0;
        loop {
            let rest = &bytes[used..];
            let consumed = match &mut self.section {
                Some(open) if open.column_remaining > 0 => open.read_column(rest)?,
                Some(open) => open.begin_column(rest, &mut self.meter)?,
                None => self.begin_field(rest)?,
            };

            used += consumed;
            if let Some(open) = self.section.take_if(|open| open.is_complete()) {
                self.graph.sections.push(open.finish()?);
            }
            if consumed == 0 {
                return Ok(used);
            }
        }
    }

    /// Reads one field of the graph; of a section only its header.
    fn begin_field(&mut self, bytes: &[u8]) -> Result<usize, DecodeError> {
        let Some((tag, mut used)) = read_varint(bytes)? else {
            return Ok(0);
        };
        let field = tag >> WIRE_TYPE_BITS;
        let is_first = self.last_field == 0;
        if is_first && tag != (graph_field::VERSION << WIRE_TYPE_BITS | VARINT) {
            return Err(malformed("the version is missing"));
        }

        // Protobuf tolerates unknown, reordered and repeated fields. We cannot, because each would
        // give the same graph another hash.
        let is_duplicate = field == self.last_field && !graph_field::is_repeated(field);
        if field > graph_field::LAST || field < self.last_field || is_duplicate {
            return Err(DecodeError::NotCanonical);
        }
        let wire_type = match field {
            graph_field::VERSION | graph_field::TIME_LIMIT => VARINT,
            _ => DELIMITED,
        };
        if tag & WIRE_TYPE_MASK != wire_type {
            return Err(malformed("a field has the wrong type"));
        }

        // This number is the value of a `VARINT` field, or the length of a `DELIMITED` field's
        // body.
        let Some((number, number_bytes)) = read_varint(&bytes[used..])? else {
            return Ok(0);
        };
        used += number_bytes;
        match field {
            graph_field::VERSION if number != u64::from(wire::VERSION) => {
                let found = u32::try_from(number).unwrap_or(u32::MAX);
                return Err(DecodeError::UnsupportedVersion { found });
            }
            graph_field::VERSION => {}
            graph_field::TIME_LIMIT => self.graph.time_limit = Some(Span(number)),
            graph_field::SECTIONS => {
                self.meter.add_section()?;
                self.section = Some(OpenSection {
                    remaining: number,
                    ..OpenSection::default()
                });
            }
            _ => {
                let length = usize::try_from(number).unwrap_or(usize::MAX);
                // Nothing has been recorded yet, so the tag is simply read again with more input.
                let Some(body) = bytes[used..].get(..length) else {
                    return Ok(0);
                };
                self.meter.add_row(field, body)?;
                self.read_field_body(field, body)?;
                used += length;
            }
        }
        self.last_field = field;
        Ok(used)
    }

    fn read_field_body(&mut self, field: u64, body: &[u8]) -> Result<(), DecodeError> {
        match field {
            graph_field::NAME => self.graph.name = decode_text(body)?,
            graph_field::DESCRIPTION => self.graph.description = decode_text(body)?,
            graph_field::PARAMETERS => {
                let parameter = parameter_from_wire(decode_canonical(body)?)?;
                self.graph.parameters.push(parameter);
            }
            graph_field::TASKS => {
                let task = task_from_wire(decode_canonical(body)?)?;
                self.required_level = self.required_level.max(RequiredLevel::of_task(&task));
                if !can_compile_patterns(&task) {
                    return Err(DecodeError::TooManyPatterns);
                }
                self.graph.tasks.push(task);
            }
            graph_field::WAITS => {
                let wait = super::Wait::from_wire(decode_canonical(body)?)?;
                self.graph.waits.push(wait);
            }
            graph_field::FAIL_FAST if body.is_empty() => return Err(DecodeError::NotCanonical),
            graph_field::FAIL_FAST => {
                let is_complete = true;
                read_varint_column(body, is_complete, |number| {
                    self.graph.fail_fast.push(SectionNo(number));
                    Ok(())
                })?;
            }
            graph_field::CONDITIONS => {
                let condition = condition_from_wire(decode_canonical(body)?)?;
                self.graph.conditions.push(condition);
            }
            graph_field::STEP_DESCRIPTIONS => {
                let description = StepDescription::from_wire(decode_canonical(body)?);
                self.graph.step_descriptions.push(description);
            }
            graph_field::RESULT => self.graph.result = Some(result_from_wire(decode_text(body)?)?),
            graph_field::SETTINGS => {
                self.graph.settings = super::PipelineSettings::from_wire(decode_canonical(body)?)?
            }
            // Only `COMPOSITES` is left: `begin_field` handles or rejects all other numbers.
            _ => {
                let composite = composite_from_wire(decode_canonical(body)?)?;
                self.graph.composites.push(composite);
            }
        }
        Ok(())
    }
}

impl OpenSection {
    fn is_complete(&self) -> bool {
        self.remaining == 0 && self.column_remaining == 0
    }

    fn begin_column(&mut self, bytes: &[u8], meter: &mut Meter) -> Result<usize, DecodeError> {
        let Some((tag, used)) = read_varint(bytes)? else {
            return Ok(0);
        };
        let Some((length, length_bytes)) = read_varint(&bytes[used..])? else {
            return Ok(0);
        };

        let field = tag >> WIRE_TYPE_BITS;
        let used = used + length_bytes;
        // In canonical form, columns are in ascending order and empty ones are omitted.
        if field <= self.column || field > column::LAST || length == 0 {
            return Err(DecodeError::NotCanonical);
        }

        let remaining = self
            .remaining
            .checked_sub(used as u64)
            .and_then(|remaining| remaining.checked_sub(length));
        match remaining {
            Some(remaining) if tag & WIRE_TYPE_MASK == DELIMITED => self.remaining = remaining,
            _ => return Err(malformed("a column is longer than its section")),
        }

        meter.add_column(field, length)?;
        self.column = field;
        self.column_remaining = length as usize;
        self.reserve();
        Ok(used)
    }

    /// Reserves memory for the new column, if its length determines the number of rows.
    fn reserve(&mut self) {
        // The length is only the sender's claim, so it must not cause an unbounded allocation.
        let capacity = self.column_remaining.min(SECTION_NODES_MAX);
        let nodes = self.rows.kinds.len();
        let rows = &mut self.rows;
        match self.column {
            column::NAMES => rows.names.reserve_exact(capacity),
            column::NAME_LENGTHS => rows.name_ends.reserve_exact(capacity),
            column::KINDS => rows.kinds.reserve_exact(capacity),
            column::HEADS => rows.heads.reserve_exact(capacity),
            column::EDGE_COUNTS => rows.edge_ends.reserve_exact(nodes.min(capacity)),
            column::TARGETS => {
                let edges = rows.edge_ends.last().map_or(0, |edges| *edges as usize);
                rows.targets.reserve_exact(edges.min(capacity));
            }
            column::EDGE_KINDS => rows.edge_kinds.reserve_exact(capacity),
            _ => {}
        }
    }

    /// Reads as many complete rows of the column as there are.
    fn read_column(&mut self, bytes: &[u8]) -> Result<usize, DecodeError> {
        let bytes = &bytes[..bytes.len().min(self.column_remaining)];
        let is_complete = bytes.len() == self.column_remaining;
        let rows = &mut self.rows;
        let used = match self.column {
            column::NAMES => {
                let text = utf8_prefix(bytes, is_complete)?;
                rows.names.push_str(text);
                text.len()
            }
            column::NAME_LENGTHS => read_varint_column(bytes, is_complete, |length| {
                push_end(&mut rows.name_ends, length)
            })?,
            column::KINDS => read_byte_column(bytes, &mut rows.kinds, parse_node_kind)?,
            column::REFERENCES => read_varint_column(bytes, is_complete, |number| {
                let Some((node, reference)) = next_reference(rows, self.next_unresolved) else {
                    return Err(malformed("a reference belongs to no node"));
                };
                *reference = number;
                self.next_unresolved = node + 1;
                Ok(())
            })?,
            column::HEADS => read_byte_column(bytes, &mut rows.heads, parse_head_flag)?,
            column::EDGE_COUNTS => read_varint_column(bytes, is_complete, |count| {
                push_end(&mut rows.edge_ends, count)
            })?,
            column::TARGETS => read_varint_column(bytes, is_complete, |target| {
                rows.targets.push(NodeNo(target));
                Ok(())
            })?,
            // Only `EDGE_KINDS` is left.
            _ => read_byte_column(bytes, &mut rows.edge_kinds, parse_edge_kind)?,
        };
        self.column_remaining -= used;
        Ok(used)
    }

    fn finish(mut self) -> Result<Section, DecodeError> {
        if next_reference(&mut self.rows, self.next_unresolved).is_some() {
            return Err(malformed("a node is missing its reference"));
        }
        Ok(self.rows)
    }
}

/// Finds the first node at or after `start` whose kind has a table index. Returns the index of that
/// node, and its table index.
fn next_reference(rows: &mut Section, start: usize) -> Option<(usize, &mut u32)> {
    for (node, kind) in (start..).zip(&mut rows.kinds[start..]) {
        match kind {
            NodeKind::Task(TaskNo(reference))
            | NodeKind::Composite(CompositeNo(reference))
            | NodeKind::Wait(WaitNo(reference)) => return Some((node, reference)),
            NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {}
        }
    }
    None
}

fn parse_node_kind(byte: u8) -> Result<NodeKind, DecodeError> {
    match wire::NodeKind::try_from(i32::from(byte)) {
        Ok(wire::NodeKind::Task) => Ok(NodeKind::Task(TaskNo(UNRESOLVED))),
        Ok(wire::NodeKind::Composite) => Ok(NodeKind::Composite(CompositeNo(UNRESOLVED))),
        Ok(wire::NodeKind::Wait) => Ok(NodeKind::Wait(WaitNo(UNRESOLVED))),
        Ok(wire::NodeKind::Stub) => Ok(NodeKind::Stub),
        Ok(wire::NodeKind::Success) => Ok(NodeKind::Success),
        Ok(wire::NodeKind::Fail) => Ok(NodeKind::Fail),
        Ok(wire::NodeKind::Unspecified) | Err(_) => Err(malformed("a node has an unknown kind")),
    }
}

fn parse_head_flag(byte: u8) -> Result<bool, DecodeError> {
    match byte {
        0 | 1 => Ok(byte == 1),
        _ => Err(malformed("a head flag is neither 0 nor 1")),
    }
}

fn parse_edge_kind(byte: u8) -> Result<EdgeKind, DecodeError> {
    match wire::EdgeKind::try_from(i32::from(byte)) {
        Ok(wire::EdgeKind::Next) => Ok(EdgeKind::Next),
        Ok(wire::EdgeKind::OnFailure) => Ok(EdgeKind::OnFailure),
        Ok(wire::EdgeKind::Needs) => Ok(EdgeKind::Needs),
        Ok(wire::EdgeKind::State) => Ok(EdgeKind::State),
        Ok(wire::EdgeKind::Unspecified) | Err(_) => Err(malformed("an edge has an unknown kind")),
    }
}

/// Converts a length, as it is stored, to an end offset, as it is kept in memory.
fn push_end(ends: &mut Vec<u32>, length: u32) -> Result<(), DecodeError> {
    let end = ends.last().copied().unwrap_or(0).checked_add(length);
    ends.push(end.ok_or(malformed("a column is too long"))?);
    Ok(())
}

/// Reads a column in which each row is one byte.
fn read_byte_column<T>(
    bytes: &[u8],
    column: &mut Vec<T>,
    row: impl Fn(u8) -> Result<T, DecodeError>,
) -> Result<usize, DecodeError> {
    for byte in bytes {
        column.push(row(*byte)?);
    }
    Ok(bytes.len())
}

/// Reads a column in which each row is one number. Unless `is_complete` says that `bytes` reach the
/// end of the column, the last number may be cut off, and is then left unread.
fn read_varint_column(
    bytes: &[u8],
    is_complete: bool,
    mut row: impl FnMut(u32) -> Result<(), DecodeError>,
) -> Result<usize, DecodeError> {
    let mut used = 0;
    while used < bytes.len() {
        let Some((number, length)) = read_varint(&bytes[used..])? else {
            return if is_complete {
                Err(malformed("a number is too long"))
            } else {
                Ok(used)
            };
        };
        used += length;
        row(u32::try_from(number).map_err(|_| malformed("a number is out of range"))?)?;
    }
    Ok(used)
}

/// The part of `bytes` that ends at a character boundary.
fn utf8_prefix(bytes: &[u8], is_complete: bool) -> Result<&str, DecodeError> {
    let valid = match std::str::from_utf8(bytes) {
        Ok(text) => return Ok(text),
        // The chunk ends within a character, whose other bytes are still to come.
        Err(error) if error.error_len().is_none() && !is_complete => &bytes[..error.valid_up_to()],
        Err(_) => return Err(malformed("a name is not valid UTF-8")),
    };
    std::str::from_utf8(valid).map_err(|_| malformed("a name is not valid UTF-8"))
}

/// Reads a number in its shortest form and returns it with its length; None if bytes are missing.
fn read_varint(bytes: &[u8]) -> Result<Option<(u64, usize)>, DecodeError> {
    let mut number = 0_u64;
    for (index, byte) in bytes.iter().enumerate() {
        let bits = u64::from(byte & 0x7f);
        // Nine bytes hold 63 bits, so the tenth may add only one.
        if index > 9 || (index == 9 && bits > 1) {
            return Err(malformed("a number is too long"));
        }
        number |= bits << (7 * index);
        if byte & 0x80 == 0 {
            let is_shortest = index == 0 || *byte != 0;
            return if is_shortest {
                Ok(Some((number, index + 1)))
            } else {
                Err(DecodeError::NotCanonical)
            };
        }
    }
    Ok(None)
}

/// Decodes a message of a table, and rejects it if it would be encoded differently.
fn decode_canonical<M: Message + Default>(body: &[u8]) -> Result<M, DecodeError> {
    let message = M::decode(body)?;
    if message.encode_to_vec() == body {
        Ok(message)
    } else {
        Err(DecodeError::NotCanonical)
    }
}

/// Decodes a string field. The canonical encoding omits an empty string.
fn decode_text(body: &[u8]) -> Result<String, DecodeError> {
    match std::str::from_utf8(body) {
        Ok("") => Err(DecodeError::NotCanonical),
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err(malformed("a string is not valid UTF-8")),
    }
}
