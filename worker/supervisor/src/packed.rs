//! Lists of NUL-terminated strings: the form in which arguments and environments are sent and
//! passed to the kernel.

use std::ffi::{CStr, OsStr};

use bincode::de::BorrowDecoder;
use bincode::error::DecodeError;
use bincode::{BorrowDecode, Encode};

/// An owned list of NUL-terminated strings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PackedStrings(Vec<u8>);

impl PackedStrings {
    pub fn new() -> Self {
        PackedStrings::default()
    }

    /// None if a word contains a NUL.
    pub fn from_words(words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Option<Self> {
        let mut packed = PackedStrings::new();
        for word in words {
            if !packed.push(word.as_ref().as_encoded_bytes()) {
                return None;
            }
        }
        Some(packed)
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Adds a string; false if it contains a NUL, which no process can be given.
    pub fn push(&mut self, text: &[u8]) -> bool {
        if text.contains(&0) {
            return false;
        }
        self.0.extend_from_slice(text);
        self.0.push(0);
        true
    }

    pub(crate) fn with_capacity(bytes: usize) -> Self {
        PackedStrings(Vec::with_capacity(bytes))
    }

    /// Adds a string without searching it for a NUL.
    pub(crate) fn push_c_str(&mut self, text: &CStr) {
        self.0.extend_from_slice(text.to_bytes_with_nul());
    }

    pub fn view(&self) -> PackedView<'_> {
        PackedView(&self.0)
    }
}

/// Whether the kernel accepts a variable of this name; shells are stricter.
pub fn is_valid_name(name: &[u8]) -> bool {
    !name.is_empty() && !name.contains(&b'=') && !name.contains(&0)
}

/// A borrowed list. The last byte is a NUL unless the list is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode)]
pub struct PackedView<'a>(&'a [u8]);

impl<'a, 'de: 'a, Context> BorrowDecode<'de, Context> for PackedView<'a> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        let bytes = <&[u8]>::borrow_decode(decoder)?;
        PackedView::from_bytes(bytes).ok_or(DecodeError::Other("a string is not terminated"))
    }
}

impl<'a> PackedView<'a> {
    /// None if the last string is not terminated.
    pub fn from_bytes(bytes: &'a [u8]) -> Option<Self> {
        matches!(bytes.last(), None | Some(0)).then_some(PackedView(bytes))
    }

    pub fn bytes(self) -> &'a [u8] {
        self.0
    }

    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    pub fn to_packed(self) -> PackedStrings {
        PackedStrings(self.0.to_vec())
    }

    pub fn iter(self) -> impl Iterator<Item = &'a CStr> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let text = CStr::from_bytes_until_nul(rest).ok()?;
            rest = &rest[text.count_bytes() + 1..];
            Some(text)
        })
    }

    /// The size of the strings with which both lists start.
    pub(crate) fn common_prefix_bytes(self, other: PackedView<'_>) -> usize {
        let equal_bytes = std::iter::zip(self.0, other.0)
            .take_while(|(ours, theirs)| ours == theirs)
            .count();
        let last_end = self.0[..equal_bytes].iter().rposition(|byte| *byte == 0);
        last_end.map_or(0, |index| index + 1)
    }

    /// The strings after the first `count` bytes, which must be whole strings.
    pub(crate) fn skip_bytes(self, count: usize) -> Self {
        PackedView(&self.0[count..])
    }

    /// The value of the last entry called `name`.
    pub fn value_of(self, name: &str) -> Option<&'a [u8]> {
        let mut found = None;
        for entry in self.iter() {
            if let Some(rest) = entry.to_bytes().strip_prefix(name.as_bytes())
                && let Some(value) = rest.strip_prefix(b"=")
            {
                found = Some(value);
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_survive_a_round_trip() {
        let mut packed = PackedStrings::new();
        for text in ["", "one", "", "två\n"] {
            assert!(packed.push(text.as_bytes()));
        }
        assert!(!packed.push(b"a\0b"));
        let strings: Vec<_> = packed
            .view()
            .iter()
            .map(|text| text.to_str().unwrap())
            .collect();
        assert_eq!(strings, ["", "one", "", "två\n"]);
        assert!(PackedView::from_bytes(b"open").is_none());
    }
}
