//! How much memory a request will take, estimated from its bytes before anything decodes them.
//!
//! The size on the wire says little: an empty message takes two bytes there, and 240 in memory. So
//! the estimate walks the fields with the descriptors of the API, and covers every present and
//! future method.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor};
use thiserror::Error;

use crate::DECODED_DESCRIPTORS;
use crate::wire::take_field;

/// The deepest nesting of messages. The API itself needs fewer than ten levels.
pub const DEPTH_MAX: usize = 32;

/// How many copies of a request exist at once, on its way from the socket to the Raft log.
pub const COPIES: usize = 5;
/// The size of a `String` or a `Vec`, without its content.
const HANDLE_BYTES: usize = 24;
/// The smallest allocation.
const ALLOCATION_BYTES: usize = 32;
/// The extra memory for a byte outside printable ASCII. In a JSON value it can become an escape
/// such as `\u0001`, which is five bytes longer, and there are two copies of that value.
const ESCAPE_BYTES: usize = 10;
/// A key or a value in a tree of JSON.
const JSON_NODE_BYTES: usize = 104;
/// A list or an object in such a tree, which starts with room for several nodes.
const JSON_CONTAINER_BYTES: usize = 4 * JSON_NODE_BYTES;
/// The trees that exist while a request in JSON is transcoded.
const TRANSCODED_TREES: usize = 3;
/// An upper bound on the memory that one encoded byte decodes to.
const EXPANSION_MAX: usize = 1_024;

/// The fields of type `bytes` that hold a message, with the type of that message.
const EMBEDDED: [(&str, &str); 1] = [("dagmar.v1.SubmitRunRequest.graph", "dagmar.v1.Graph")];

/// The requests whose JSON is checked, but never parsed into a tree. If they were charged for one, a
/// step could have the lease stream of its worker refused.
const WITHOUT_TREES: &str = "dagmar.v1.LeaseRequest";

static LAYOUTS: LazyLock<Layouts> = LazyLock::new(|| {
    DECODED_DESCRIPTORS
        .as_ref()
        .map(Layouts::of)
        .unwrap_or_default()
});

/// Why the footprint of a message is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ScanError {
    #[error("the request is not a valid Protocol Buffers message")]
    Malformed,
    #[error("the request is nested more deeply than the limit of {DEPTH_MAX} levels")]
    TooDeep,
}

/// The requests of one method.
#[derive(Clone, Copy, Debug)]
pub struct RequestType {
    /// An index into [`Layouts::messages`]. None for methods outside our API (health checks and
    /// reflection): their requests have no lists, so their length is enough for an estimate.
    layout: Option<usize>,
    /// Whether a call may have more than one request.
    pub is_streamed: bool,
    has_trees: bool,
}

impl RequestType {
    /// For a path such as `/dagmar.v1.RunService/ListRuns`.
    pub fn of_method(path: &str) -> RequestType {
        let outside_api = RequestType {
            layout: None,
            is_streamed: true,
            has_trees: false,
        };
        LAYOUTS.methods.get(path).copied().unwrap_or(outside_api)
    }

    pub fn submission() -> RequestType {
        RequestType::of_method("/dagmar.v1.RunService/SubmitRun")
    }

    /// The bytes of memory that it takes to decode this message and to act on it.
    pub fn footprint(self, message: &[u8]) -> Result<usize, ScanError> {
        let mut scan = Scan {
            bytes: message.len() * COPIES,
            largest_tree_bytes: 0,
        };
        if let Some(layout) = self.layout {
            let depth = 1;
            scan.add_message(layout, message, depth)?;
        }
        if self.has_trees {
            scan.bytes += scan.largest_tree_bytes;
        }
        Ok(scan.bytes)
    }
}

/// The bytes of memory that it takes to turn a request in JSON into one in Protocol Buffers.
pub fn transcoding_footprint(json: &[u8]) -> usize {
    json.len() * COPIES + tree_bytes(json) * TRANSCODED_TREES
}

/// The running totals of a walk over an encoded message.
struct Scan {
    /// The memory that is held for as long as the request.
    bytes: usize,
    /// Any string field may hold JSON that is parsed into a tree. Each tree is dropped before the
    /// next one is parsed, so only the largest counts.
    largest_tree_bytes: usize,
}

impl Scan {
    fn add_message(
        &mut self,
        layout: usize,
        mut rest: &[u8],
        depth: usize,
    ) -> Result<(), ScanError> {
        if depth > DEPTH_MAX {
            return Err(ScanError::TooDeep);
        }
        let fields = &LAYOUTS.messages[layout];
        while !rest.is_empty() {
            // This error cannot be left to prost. It decodes a field that overruns its message
            // before it fails, and so would allocate memory that was not counted.
            let field = take_field(&mut rest).ok_or(ScanError::Malformed)?;
            // Decoders skip unknown fields.
            let Some(Some(field_layout)) = fields.get(field.number as usize) else {
                continue;
            };
            self.bytes += field_layout.occurrence_bytes;
            self.add_content(field_layout.content, field.content, depth)?;
        }
        Ok(())
    }

    fn add_content(
        &mut self,
        content: Content,
        bytes: &[u8],
        depth: usize,
    ) -> Result<(), ScanError> {
        match content {
            Content::Bytes => {}
            Content::Numbers { width } => {
                // In a packed list, each varint ends with a byte whose top bit is clear.
                let last_bytes = bytes.iter().filter(|byte| **byte < 0x80);
                self.bytes += last_bytes.count() * width;
            }
            Content::Text => {
                let escaped = bytes.iter().filter(|byte| !matches!(byte, b' '..=b'~'));
                self.bytes += escaped.count() * ESCAPE_BYTES;
                self.largest_tree_bytes = self.largest_tree_bytes.max(tree_bytes(bytes));
            }
            Content::Message(layout) => self.add_message(layout, bytes, depth + 1)?,
            Content::Embedded(layout) => match self.add_message(layout, bytes, depth + 1) {
                // Charge the worst case, and let the decoder of this field report a better error.
                Err(ScanError::Malformed) => self.bytes += bytes.len() * EXPANSION_MAX,
                scanned => scanned?,
            },
        }
        Ok(())
    }
}

/// The memory of a text as a tree of JSON, without its strings. A parser stops at the first error,
/// so it is enough to be right about valid JSON.
fn tree_bytes(text: &[u8]) -> usize {
    if !matches!(text.trim_ascii_start().first(), Some(b'[' | b'{')) {
        return 0;
    }
    let mut bytes = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in text {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            _ if is_in_string => {}
            b'[' | b'{' => bytes += JSON_CONTAINER_BYTES,
            b',' | b':' => bytes += JSON_NODE_BYTES,
            _ => {}
        }
    }
    bytes
}

/// What a scan needs from the descriptors.
#[derive(Default)]
struct Layouts {
    /// The fields of each message, by number.
    messages: Vec<Vec<Option<FieldLayout>>>,
    /// By path.
    methods: HashMap<String, RequestType>,
}

#[derive(Clone, Copy)]
struct FieldLayout {
    /// The memory for each occurrence of the field, without its content.
    occurrence_bytes: usize,
    content: Content,
}

/// A message is named by its index in [`Layouts::messages`].
#[derive(Clone, Copy)]
enum Content {
    Bytes,
    Numbers {
        width: usize,
    },
    Text,
    Message(usize),
    /// A message in a field of type `bytes`; see [`EMBEDDED`].
    Embedded(usize),
}

impl Layouts {
    fn of(descriptors: &DescriptorPool) -> Layouts {
        let names = descriptors
            .all_messages()
            .map(|message| message.full_name().to_owned());
        let indices: HashMap<String, usize> = names.zip(0..).collect();

        let mut layouts = Layouts::default();
        for message in descriptors.all_messages() {
            let mut fields = Vec::new();
            for field in message.fields() {
                let number = field.number() as usize;
                fields.resize(fields.len().max(number + 1), None);
                fields[number] = Some(FieldLayout::of(&field, &indices));
            }
            layouts.messages.push(fields);
        }

        for service in descriptors.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                let input = method.input();
                let request_type = RequestType {
                    layout: Some(indices[input.full_name()]),
                    is_streamed: method.is_client_streaming(),
                    has_trees: input.full_name() != WITHOUT_TREES,
                };
                layouts.methods.insert(path, request_type);
            }
        }
        layouts
    }
}

impl FieldLayout {
    fn of(field: &FieldDescriptor, indices: &HashMap<String, usize>) -> FieldLayout {
        let kind = field.kind();
        let content = match &kind {
            Kind::String => Content::Text,
            Kind::Message(message) => Content::Message(indices[message.full_name()]),
            Kind::Bytes => match EMBEDDED.iter().find(|(name, _)| *name == field.full_name()) {
                Some((_, message)) => Content::Embedded(indices[*message]),
                None => Content::Bytes,
            },
            number => Content::Numbers {
                width: value_bytes(number),
            },
        };

        let occurrence_bytes = match content {
            // A single number is part of its struct, and a packed list is counted as content.
            Content::Numbers { .. } => 0,
            // The margin covers the spare capacity of the list, and its conversion to a list of our
            // own types.
            _ if is_repeated(field) => value_bytes(&kind) + 2 * ALLOCATION_BYTES,
            _ => ALLOCATION_BYTES,
        };

        FieldLayout {
            occurrence_bytes,
            content,
        }
    }
}

fn is_repeated(field: &FieldDescriptor) -> bool {
    field.is_list() || field.is_map()
}

/// The size of a value's type in Rust.
fn value_bytes(kind: &Kind) -> usize {
    match kind {
        Kind::Message(message) => struct_bytes(message),
        Kind::String | Kind::Bytes => HANDLE_BYTES,
        Kind::Double | Kind::Int64 | Kind::Uint64 | Kind::Sint64 => 8,
        Kind::Fixed64 | Kind::Sfixed64 => 8,
        _ => 4,
    }
}

/// A struct has room for all of its fields, even if the message has none of them.
fn struct_bytes(message: &MessageDescriptor) -> usize {
    let plain = message
        .fields()
        .filter(|field| field.containing_oneof().is_none());
    let oneofs = message
        .oneofs()
        .filter_map(|oneof| oneof.fields().map(field_bytes).max());
    plain.map(field_bytes).chain(oneofs).sum()
}

fn field_bytes(field: FieldDescriptor) -> usize {
    if is_repeated(&field) {
        HANDLE_BYTES
    } else {
        value_bytes(&field.kind())
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::{
        EdgeKind, Function, Graph, NodeKind, SectionBuilder, Task, TaskCommand, encode,
    };
    use dagmar_types::ids::{NodeNo, TaskNo};
    use prost::Message as _;

    use super::*;
    use crate::v1;

    const COUNT: usize = 1_000;

    fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
        encoded
    }

    fn footprint(submission: &[u8]) -> Result<usize, ScanError> {
        RequestType::submission().footprint(submission)
    }

    #[test]
    fn empty_messages_count_with_the_size_of_their_type() {
        let steps = field(10, &field(2, &[]).repeat(COUNT));
        assert!(footprint(&steps).unwrap() > COUNT * size_of::<v1::NodeRecord>());

        let tasks = footprint(&field(5, &field(5, &[]).repeat(COUNT))).unwrap();
        let decoded = COUNT * size_of::<Task>();
        assert!(
            (decoded..2 * decoded).contains(&tasks),
            "{tasks} for {decoded}"
        );
    }

    /// The documentation promises a million nodes or 100,000 tasks in 200 MB.
    #[test]
    fn real_graphs_are_not_overestimated() {
        let bytes_per_step = |task_count: u32| {
            let mut section = SectionBuilder::default();
            for number in 0..COUNT as u32 {
                let kind = NodeKind::Task(TaskNo(number % task_count));
                let node = section.node(&format!("step_{number:06}"), kind, true);
                for parent in number.saturating_sub(3)..number {
                    section.edge(NodeNo(parent), EdgeKind::Needs, node);
                }
            }

            let task = |number| {
                let argv = ["./train".to_owned(), format!("--seed={number}")].into();
                Task {
                    function: Function::Process(TaskCommand::Argv(argv)),
                    ..Task::default()
                }
            };

            let tasks = (0..task_count).map(task).collect();
            let graph = Graph {
                tasks,
                sections: vec![section.finish()],
                ..Graph::default()
            };
            footprint(&field(5, &encode(&graph.finish()))).unwrap() / COUNT
        };

        assert!(bytes_per_step(1) < 180, "{}", bytes_per_step(1));
        assert!(
            bytes_per_step(COUNT as u32) < 1_800,
            "{}",
            bytes_per_step(COUNT as u32)
        );
    }

    #[test]
    fn json_in_a_string_counts_as_a_tree() {
        let with_values = |json: String, count| {
            let parameters = vec![
                v1::NamedValue {
                    json,
                    ..<_>::default()
                };
                count
            ];
            let request = v1::SubmitRunRequest {
                parameters,
                ..<_>::default()
            };
            footprint(&request.encode_to_vec()).unwrap()
        };
        let tree = COUNT * size_of::<serde_json::Value>();
        let items = "0,".repeat(COUNT);

        assert!(with_values(format!(r#" ["\"\\", {items} 0]"#), 1) > tree);
        assert!(with_values(format!(r#"["\"{items}"]"#), 1) < tree);
        assert!(with_values(format!("[{items} 0]"), 5) < 5 * tree);
    }

    #[test]
    fn nesting_is_limited_also_inside_a_graph() {
        let with_sources = |levels| {
            let secrets = (0..levels).fold(Vec::new(), |inner, _| field(10, &inner));
            footprint(&field(5, &field(5, &field(25, &secrets))))
        };
        assert!(with_sources(2).is_ok());
        assert_eq!(with_sources(DEPTH_MAX), Err(ScanError::TooDeep));
    }

    #[test]
    fn nothing_hides_behind_a_field_that_a_decoder_reads_differently() {
        let steps = field(2, &[]).repeat(COUNT);
        let group = b"\xa3\x06\xa4\x06";
        let after_group = [&group[..], &field(10, &steps)].concat();
        assert!(footprint(&after_group).unwrap() > COUNT * size_of::<v1::NodeRecord>());

        // The attempts of a step lie beyond the end of `transferred`, where they look like tags.
        let step = field(2, &field(4, &[]).repeat(COUNT));
        let (header, attempts) = step.split_at(3);
        let overrun = [&field(10, header)[..], attempts].concat();
        assert_eq!(footprint(&overrun), Err(ScanError::Malformed));

        assert!(footprint(&field(5, &[0xff; COUNT])).unwrap() > COUNT * EXPANSION_MAX);
    }
}
