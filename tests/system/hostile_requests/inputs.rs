//! Hostile messages for any method, generated from the descriptors of the API.

use std::cmp::Reverse;
use std::ops::RangeBounds;

use dagmar_proto::DESCRIPTORS;
use dagmar_proto::rules::MethodRule;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};

/// Deep enough to overflow the stack of a parser without a limit.
const LEVELS: usize = 10_000;
const UNKNOWN_FIELD: u32 = 9_999;

/// Every method, with its rule.
pub fn methods() -> Vec<(MethodDescriptor, &'static MethodRule)> {
    let pool = DescriptorPool::decode(DESCRIPTORS).expect("the descriptors are valid");
    let mut methods = Vec::new();
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            methods.push((method, MethodRule::find(&path).expect("it has a rule")));
        }
    }
    methods
}

/// A string, bytes or a message.
pub fn field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut encoded);
    encode_varint(content.len() as u64, &mut encoded);
    encoded.extend_from_slice(content);
    encoded
}

/// A message that is valid for any method.
pub fn padding(bytes: usize) -> Vec<u8> {
    field(UNKNOWN_FIELD, &vec![0; bytes])
}

/// The fields that lead from a request to one that is nested in it.
type FieldPath = Vec<FieldDescriptor>;

fn message_in(field: &FieldDescriptor) -> Option<MessageDescriptor> {
    if field.full_name() == "dagmar.v1.SubmitRunRequest.graph" {
        return field.parent_pool().get_message_by_name("dagmar.v1.Graph");
    }
    field.kind().as_message().cloned()
}

/// The paths to all fields at any depth. A recursive field ends its path.
fn paths(message: &MessageDescriptor, prefix: &[FieldDescriptor]) -> Vec<FieldPath> {
    let mut found = Vec::new();
    for field in message.fields() {
        let path = [prefix, std::slice::from_ref(&field)].concat();
        if let Some(inner) = message_in(&field).filter(|inner| inner != message) {
            found.extend(paths(&inner, &path));
        }
        found.push(path);
    }
    found
}

fn last(path: &FieldPath) -> &FieldDescriptor {
    path.last().expect("a path has a field")
}

/// A request in which `content` is the message that has the last field of the path.
fn wrap(path: &FieldPath, mut content: Vec<u8>) -> Vec<u8> {
    for pair in path.windows(2).rev() {
        let mut start = Vec::new();
        if pair[1].parent_message().name() == "Graph" {
            // Its version.
            start.extend([8, 2]);
        }
        start.extend(request_id(pair[1].parent_message()));
        content = field(pair[0].number(), &[start, content].concat());
    }
    [request_id(path[0].parent_message()), content].concat()
}

/// Without it, a handler would not look at the other fields.
fn request_id(message: &MessageDescriptor) -> Vec<u8> {
    let id = message.get_field_by_name("request_id");
    id.map(|id| field(id.number(), &[7; 16]))
        .unwrap_or_default()
}

/// For each field of the request that is or contains a list: one that consists of empty elements of
/// the list with the widest type. Only types with a number of fields in `widths` are returned.
pub fn empty_elements(
    request: &MessageDescriptor,
    widths: impl RangeBounds<usize>,
    bytes: usize,
) -> Vec<Vec<u8>> {
    let width =
        |path: &FieldPath| message_in(last(path)).map_or(0, |element| element.fields().len());
    let mut lists = paths(request, &[]);
    lists.retain(|path| last(path).is_list() || last(path).is_map());
    lists.sort_by_key(|path| (path[0].number(), Reverse(width(path))));
    lists.dedup_by_key(|path| path[0].number());
    lists.retain(|path| widths.contains(&width(path)));

    let fill = |path: &FieldPath| {
        let element = field(last(path).number(), &[]);
        wrap(path, element.repeat(bytes / element.len()))
    };
    lists.iter().map(fill).collect()
}

/// Requests with groups inside groups, and with each recursive field inside itself.
pub fn deeply_nested(request: &MessageDescriptor) -> Vec<Vec<u8>> {
    let mut groups = Vec::new();
    for wire_type in [WireType::StartGroup, WireType::EndGroup] {
        for _ in 0..LEVELS {
            encode_key(UNKNOWN_FIELD, wire_type, &mut groups);
        }
    }

    let mut requests = vec![groups];
    for path in paths(request, &[]) {
        let recursive = last(&path);
        if message_in(recursive).as_ref() == Some(recursive.parent_message()) {
            let nested = (0..LEVELS).fold(Vec::new(), |inner, _| field(recursive.number(), &inner));
            requests.push(wrap(&path, nested));
        }
    }
    requests
}

/// Requests with this text in one field: in each of the request's own, and in each nested one that
/// takes a pipeline or a value.
pub fn with_text(request: &MessageDescriptor, text: &str) -> Vec<Vec<u8>> {
    let mut requests = Vec::new();
    for path in paths(request, &[]) {
        let target = last(&path);
        let is_parsed = ["pipeline", "json", "value"].contains(&target.name());
        if target.kind() == Kind::String && (path.len() == 1 || (is_parsed && path.len() <= 3)) {
            requests.push(wrap(&path, field(target.number(), text.as_bytes())));
        }
    }
    requests
}

pub fn deep_json() -> String {
    "[".repeat(LEVELS) + &"]".repeat(LEVELS)
}

/// Every five bytes become two lists.
pub fn wide_json(bytes: usize) -> String {
    format!("[{}0]", "[[]],".repeat(bytes / 5))
}
