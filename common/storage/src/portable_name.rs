//! Adapts file names to destinations that allow fewer names than Linux, such as buckets and SQL.
//!
//! A name is kept if possible. Otherwise it is escaped: forbidden bytes are written as `%NN`, and a
//! hash of the original is added, as in `a%09b~dagmar-894891f8b78a9945.csv`. A name that looks
//! escaped is escaped again, so different names never have the same result.

use std::str;

use dagmar_types::ids::Digest;

const MARK: &str = "~dagmar-";
const HASH_DIGITS: usize = 16;
/// An extension up to this length stays at the end of an escaped name.
const EXTENSION_BYTES_MAX: usize = 10;

/// What a destination accepts. Names must also be UTF-8.
#[derive(Clone, Copy, Debug)]
pub struct NameRules {
    pub is_forbidden: fn(char) -> bool,
    pub bytes_max: usize,
}

impl NameRules {
    /// For text in SQL and JSON.
    pub const TEXT: NameRules = NameRules {
        is_forbidden: |character| character == '\0',
        bytes_max: usize::MAX,
    };

    /// For one component of a path.
    pub const FILE: NameRules = NameRules {
        // Buckets list their keys in XML, which cannot represent U+FFFE and U+FFFF.
        is_forbidden: |character| {
            character.is_ascii_control() || matches!(character, '/' | '\u{fffe}' | '\u{ffff}')
        },
        bytes_max: 255,
    };

    /// The name itself if it is allowed, or else its escaped form.
    pub fn apply(self, name: &[u8]) -> String {
        match str::from_utf8(name) {
            Ok(text) if self.allows(text) => text.to_owned(),
            _ => self.mark(name),
        }
    }

    pub fn allows(self, name: &str) -> bool {
        name.len() <= self.bytes_max && !name.contains(self.is_forbidden) && !looks_marked(name)
    }

    pub fn mark(self, name: &[u8]) -> String {
        let escaped = self.escape(name);
        let (stem, extension) = split_extension(&escaped);
        let end = format!("{MARK}{:.HASH_DIGITS$}{extension}", Digest::of(name));
        let kept = stem.floor_char_boundary(self.bytes_max.saturating_sub(end.len()));
        format!("{}{end}", &stem[..kept])
    }

    fn escape(self, name: &[u8]) -> String {
        let escape_byte = |byte: &u8| format!("%{byte:02X}");
        let mut text = String::new();
        for chunk in name.utf8_chunks() {
            for character in chunk.valid().chars() {
                // A backslash may be the reason for escaping: some servers take it for a slash.
                if (self.is_forbidden)(character) || matches!(character, '%' | '\\') {
                    text.extend(character.to_string().as_bytes().iter().map(escape_byte));
                } else {
                    text.push(character);
                }
            }
            text.extend(chunk.invalid().iter().map(escape_byte));
        }
        text
    }
}

fn looks_marked(name: &str) -> bool {
    name.split(MARK)
        .skip(1)
        .any(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() == HASH_DIGITS)
}

/// Splits a name into its stem and its extension. The extension includes the dot, or is empty.
fn split_extension(name: &str) -> (&str, &str) {
    match name.rsplit_once('.') {
        Some((stem, extension))
            if (1..=EXTENSION_BYTES_MAX).contains(&extension.len())
                && extension.bytes().all(|byte| byte.is_ascii_alphanumeric()) =>
        {
            name.split_at(stem.len())
        }
        _ => (name, ""),
    }
}

#[cfg(test)]
mod tests {

    use dagmar_types::collections::SortedSet;

    use super::*;

    #[test]
    fn allowed_names_are_kept() {
        for name in ["Tromsø.csv", "Troms%C3%B8.csv", "a\\x09 #?*~dagmar-"] {
            assert_eq!(NameRules::FILE.apply(name.as_bytes()), name);
        }
    }

    #[test]
    fn different_names_stay_different() {
        let rules = NameRules::FILE;
        let names: [Vec<u8>; 7] = [
            "a\tb".into(),
            "a%09b".into(),
            rules.apply(b"a\tb").into(),
            b"\xff".into(),
            b"\xfe".into(),
            "ø".repeat(200).into(),
            "ø".repeat(201).into(),
        ];
        let results: SortedSet<_> = names.iter().map(|name| rules.apply(name)).collect();
        assert_eq!(results.len(), names.len());
        for result in results {
            assert!(result.len() <= rules.bytes_max && !result.contains(rules.is_forbidden));
        }
    }
}
