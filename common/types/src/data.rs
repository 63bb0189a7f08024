//! Values that refer to data in the catalog: files, directories and Python objects.
//!
//! A reference is a small JSON object, so it can be stored, passed on and put into lists like any
//! other value. The worker replaces it by a path, or by the object, for the steps that need it.
//!
//! ```text
//! {"dagmar_data": "file", "name": "train.csv", "sha256": "9f86…", "size": 1024}
//! ```

use std::ffi::OsString;
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bincode::{Decode, Encode};
use serde_json::{Value as Json, json};

use crate::ids::Digest;
use crate::json_scan::{self, Replacer};
use crate::limits::TREE_PATH_BYTES_MAX;
use crate::tagged::Tag;
use crate::value::Value;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataRef {
    /// `name` is a plain relative path. A step gets the file at a path that ends with `name`.
    File {
        name: PathBuf,
        content: FileContent,
    },
    Dir {
        name: PathBuf,
        tree: TreeRef,
    },
    /// A pickled Python object.
    Object {
        type_name: String,
        blob: Digest,
        size: u64,
    },
}

/// A directory in the catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct TreeRef {
    /// The blob that lists the entries and where their contents are stored.
    pub root: Digest,
    /// The hash of names and contents. Unlike `root`, it does not depend on how files are packed.
    pub hash: Digest,
    /// The number of regular files.
    pub files: u64,
    /// Their total size.
    pub size: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileContent {
    /// The SHA-256 of the bytes; for an object in a bucket, [`BucketObject::identity`].
    pub hash: Digest,
    pub size: u64,
    pub is_executable: bool,
    pub location: FileLocation,
}

/// Where the bytes of a file are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileLocation {
    /// In the blob with the file's hash.
    Blob,
    /// In a pack. A store without that pack may have the file as a blob of its own.
    Packed { pack: Arc<Pack>, offset: u32 },
    /// In a user's bucket.
    Bucket(Arc<BucketObject>),
    /// Nowhere: the file is empty, or only its hash was recorded.
    Unstored,
}

/// A blob that is the concatenation of small files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Pack {
    pub blob: Digest,
    pub size: u32,
}

/// One version of an object in a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BucketObject {
    pub url: String,
    pub e_tag: Option<String>,
    pub version: Option<String>,
}

impl BucketObject {
    /// Stands in for the hash of the content, which is unknown without a download.
    pub fn identity(&self, size: u64) -> Digest {
        let identity = json!(["bucket object", self.url, self.e_tag, self.version, size]);
        Digest::of(identity.to_string().as_bytes())
    }
}

impl FileContent {
    /// The blob that holds the bytes.
    pub fn blob(&self) -> Option<Digest> {
        match &self.location {
            FileLocation::Blob => Some(self.hash),
            FileLocation::Packed { pack, .. } => Some(pack.blob),
            FileLocation::Bucket(_) | FileLocation::Unstored => None,
        }
    }

    /// False if only the hash was recorded.
    pub fn is_available(&self) -> bool {
        self.size == 0 || self.location != FileLocation::Unstored
    }
}

impl DataRef {
    /// Equal for equal data, wherever it is stored.
    pub fn hash(&self) -> Digest {
        match self {
            DataRef::File { content, .. } => content.hash,
            DataRef::Dir { tree, .. } => tree.hash,
            DataRef::Object { blob, .. } => *blob,
        }
    }

    pub fn size(&self) -> u64 {
        match self {
            DataRef::File { content, .. } => content.size,
            DataRef::Dir { tree, .. } => tree.size,
            DataRef::Object { size, .. } => *size,
        }
    }

    /// None for an object.
    pub fn name(&self) -> Option<&Path> {
        match self {
            DataRef::File { name, .. } | DataRef::Dir { name, .. } => Some(name),
            DataRef::Object { .. } => None,
        }
    }

    pub fn to_value(&self) -> Value {
        let sha256 = self.hash().to_string();
        let size = self.size();
        // The tag must be the first key.
        let json = match self {
            DataRef::File { name, content } => {
                let name = name_to_json(name);
                let mut json =
                    json!({ "dagmar_data": "file", "name": name, "sha256": sha256, "size": size });
                if content.is_executable {
                    json["executable"] = json!(true);
                }

                match &content.location {
                    FileLocation::Blob => {}
                    FileLocation::Packed { pack, offset } => {
                        json["pack"] = json!([pack.blob.to_string(), pack.size, offset]);
                    }
                    FileLocation::Bucket(object) => {
                        json["bucket"] = json!([object.url, object.e_tag, object.version]);
                    }
                    FileLocation::Unstored => json["stored"] = json!(false),
                }
                json
            }
            DataRef::Dir { name, tree } => json!({
                "dagmar_data": "dir", "name": name_to_json(name), "sha256": sha256, "size": size,
                "files": tree.files, "tree": tree.root.to_string(),
            }),
            DataRef::Object { type_name, .. } => {
                json!({ "dagmar_data": "object", "type": type_name, "sha256": sha256, "size": size })
            }
        };
        Value::from_json(&json)
    }

    /// The reference, if the whole value is one.
    pub fn from_value(value: &Value) -> Option<DataRef> {
        if value.tag() != Some(Tag::Data) {
            return None;
        }
        DataRef::from_json(&json_scan::parse_reference(value.raw_json())?)
    }

    /// Validates a reference, which may come from anybody who can submit a run.
    pub fn from_json(json: &Json) -> Option<DataRef> {
        let digest = |json: &Json| Digest::from_hex(json.as_str()?);
        let hash = digest(&json["sha256"])?;
        let size = json["size"].as_u64()?;
        Some(match json["dagmar_data"].as_str()? {
            "file" => {
                let is_executable = json["executable"] == true;
                let location = location_of(json)?;
                let content = FileContent {
                    hash,
                    size,
                    is_executable,
                    location,
                };
                DataRef::File {
                    name: name_from_json(&json["name"])?,
                    content,
                }
            }
            "dir" => {
                let root = digest(&json["tree"])?;
                let files = json["files"].as_u64()?;
                let tree = TreeRef {
                    root,
                    hash,
                    files,
                    size,
                };
                DataRef::Dir {
                    name: name_from_json(&json["name"])?,
                    tree,
                }
            }
            "object" => DataRef::Object {
                type_name: json["type"].as_str()?.to_owned(),
                blob: hash,
                size,
            },
            _ => return None,
        })
    }
}

/// Reads `"pack": [BLOB, SIZE, OFFSET]`, `"bucket": [URL, ETAG, VERSION]` or `"stored": false` from
/// the reference to a file. None if the location is malformed.
fn location_of(file: &Json) -> Option<FileLocation> {
    let number = |json: &Json| u32::try_from(json.as_u64()?).ok();
    let text = |json: &Json| json.as_str().map(str::to_owned);
    Some(if let Some(pack) = file.get("pack") {
        let blob = Digest::from_hex(pack[0].as_str()?)?;
        let size = number(&pack[1])?;
        FileLocation::Packed {
            pack: Arc::new(Pack { blob, size }),
            offset: number(&pack[2])?,
        }
    } else if let Some(object) = file.get("bucket") {
        let url = text(&object[0])?;
        let e_tag = text(&object[1]);
        let version = text(&object[2]);
        FileLocation::Bucket(Arc::new(BucketObject {
            url,
            e_tag,
            version,
        }))
    } else if file["stored"] == false {
        FileLocation::Unstored
    } else {
        FileLocation::Blob
    })
}

/// A string, or a list of bytes for a name that is not UTF-8.
fn name_to_json(name: &Path) -> Json {
    match name.to_str() {
        Some(text) => json!(text),
        None => json!(name.as_os_str().as_bytes()),
    }
}

fn name_from_json(json: &Json) -> Option<PathBuf> {
    let name = match json {
        Json::Array(bytes) => {
            let bytes = bytes.iter().map(|byte| u8::try_from(byte.as_u64()?).ok());
            OsString::from_vec(bytes.collect::<Option<_>>()?).into()
        }
        text => PathBuf::from(text.as_str()?),
    };
    is_plain_path(&name).then_some(name)
}

/// True for a relative path in normal form: no `.`, no `..` and no redundant slashes.
pub fn is_plain_path(path: &Path) -> bool {
    let bytes = path.as_os_str().as_bytes();
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    bytes.len() <= TREE_PATH_BYTES_MAX && bytes.split(|byte| *byte == b'/').all(is_name)
}

/// A path as text. Bytes that are not UTF-8, control characters and characters that reorder the
/// text after them appear as `\xNN`.
pub fn display_path(path: &Path) -> String {
    let escape = |byte: &u8| format!("\\x{byte:02x}");
    let mut text = String::new();
    for chunk in path.as_os_str().as_bytes().utf8_chunks() {
        for character in chunk.valid().chars() {
            let reorders = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if character.is_ascii_control() || reorders {
                text.extend(character.to_string().as_bytes().iter().map(escape));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().iter().map(escape));
    }
    text
}

/// All references in a value, such as the list of a map's results.
pub fn references_in(value: &Value) -> impl Iterator<Item = DataRef> {
    find_references(value).map(|(_, reference)| reference)
}

/// Replaces each reference for which `replacement` returns a value.
pub fn replace_references(
    value: &Value,
    mut replacement: impl FnMut(&DataRef) -> Option<Value>,
) -> Value {
    let mut replacer = Replacer::new(value);
    for (range, reference) in find_references(value) {
        if let Some(replacement) = replacement(&reference) {
            replacer.replace(range, &replacement);
        }
    }
    replacer.finish()
}

/// A value for comparisons, in which references have names and contents, but no storage locations.
pub fn identity(value: &Value) -> Value {
    replace_references(value, |reference| {
        let is_executable =
            matches!(reference, DataRef::File { content, .. } if content.is_executable);
        let name = reference.name().map(display_path);
        let hash = reference.hash().to_string();
        Some(Value::from_json(
            &json!({ "dagmar_content": [name, hash, is_executable] }),
        ))
    })
}

fn find_references(value: &Value) -> impl Iterator<Item = (Range<usize>, DataRef)> {
    value.tagged(&[Tag::Data]).filter_map(|(range, object)| {
        Some((
            range,
            DataRef::from_json(&json_scan::parse_reference(object)?)?,
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    fn file(name: &[u8], location: FileLocation) -> DataRef {
        let content = FileContent {
            hash: Digest::of(b"x"),
            size: 1,
            is_executable: true,
            location,
        };
        DataRef::File {
            name: OsStr::from_bytes(name).into(),
            content,
        }
    }

    #[test]
    fn a_displayed_path_cannot_fake_its_extension() {
        let path = Path::new("é\n\u{202e}txt.exe");
        assert_eq!(display_path(path), r"é\x0a\xe2\x80\xaetxt.exe");
    }

    #[test]
    fn references_round_trip() {
        let pack = Arc::new(Pack {
            blob: Digest::of(b"pack"),
            size: 9,
        });
        let object = BucketObject {
            url: "s3://b/k".into(),
            e_tag: Some("\"1\"".into()),
            version: None,
        };
        let tree = TreeRef {
            root: Digest::of(b"r"),
            hash: Digest::of(b"h"),
            files: 2,
            size: 3,
        };
        for reference in [
            file(b"a/b.jpg", FileLocation::Blob),
            file(b"caf\xe9\n}", FileLocation::Packed { pack, offset: 4 }),
            file(b"k", FileLocation::Bucket(Arc::new(object))),
            file(b"empty", FileLocation::Unstored),
            DataRef::Dir {
                name: "raw".into(),
                tree,
            },
            DataRef::Object {
                type_name: "numpy.ndarray".into(),
                blob: tree.root,
                size: 7,
            },
        ] {
            assert_eq!(DataRef::from_value(&reference.to_value()), Some(reference));
        }
    }

    #[test]
    fn a_name_cannot_leave_its_directory() {
        for name in [
            "",
            "/etc/passwd",
            "..",
            "a/../../b",
            "a//b",
            "./a",
            "a/",
            "a\0",
        ] {
            let value = file(name.as_bytes(), FileLocation::Blob).to_value();
            assert_eq!(DataRef::from_value(&value), None, "{name}");
        }
    }

    #[test]
    fn references_are_replaced_in_lists_but_not_in_strings() {
        let json = file(b"a", FileLocation::Blob).to_value().to_json();
        let quoted = Value::from_json(&json).raw_json().to_owned();
        let lookalike = json!({ "dagmar_data": "file" });
        let value = Value::from_json(&json!([json, [lookalike, json], quoted]));
        assert_eq!(references_in(&value).count(), 2);
        let replaced = replace_references(&value, |_| Some(Value::text("/p")));
        assert_eq!(replaced.to_json(), json!(["/p", [lookalike, "/p"], quoted]));
    }
}
