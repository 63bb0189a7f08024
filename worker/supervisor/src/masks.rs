//! Masks for secrets in the output of tasks: each secret in the forms in which programs print it.

mod forms;

use crate::packed::PackedView;

/// The replacement for a secret.
pub const MASK: &[u8] = b"***";

/// Shorter values are not masked, because they occur by chance too often.
pub const LENGTH_MIN: usize = 4;

/// The number of pairs of bytes.
const PAIRS: usize = 1 << 16;

fn pair_of(first: u8, second: u8) -> usize {
    usize::from(first) << 8 | usize::from(second)
}

/// Replaces secrets in both streams of a task, also where a secret is split over several writes.
#[derive(Clone)]
pub struct Masks {
    /// Longest first, so that a secret is fully masked even if another one is its prefix.
    forms: Vec<Vec<u8>>,
    /// Whether a form starts with this byte.
    first_bytes: [bool; 256],
    /// A bit for each two bytes with which a form starts, so that other text costs the same however
    /// many forms there are.
    pairs: Vec<u64>,
    /// For each stream, a suffix that may be the start of a secret.
    pending: [Vec<u8>; 2],
}

impl Masks {
    /// None if there is nothing to mask.
    pub fn new(secrets: PackedView<'_>) -> Option<Masks> {
        Masks::from_secrets(secrets.iter().map(|secret| secret.to_bytes()))
    }

    pub fn from_secrets<'a>(secrets: impl Iterator<Item = &'a [u8]>) -> Option<Masks> {
        let mut forms: Vec<Vec<u8>> =
            secrets.filter(|secret| secret.len() >= LENGTH_MIN).flat_map(forms::forms_of).collect();
        forms.sort_unstable_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        forms.dedup();
        let (mut first_bytes, mut pairs) = ([false; 256], vec![0; PAIRS / 64]);
        for form in &forms {
            let pair = pair_of(form[0], form[1]);
            first_bytes[usize::from(form[0])] = true;
            pairs[pair / 64] |= 1 << (pair % 64);
        }
        (!forms.is_empty()).then(|| Masks {
            forms,
            first_bytes,
            pairs,
            pending: Default::default(),
        })
    }

    /// Whether a form may match at the start of a non-empty text.
    fn may_match(&self, text: &[u8]) -> bool {
        let has = |pair: usize| self.pairs[pair / 64] >> (pair % 64) & 1 == 1;
        self.first_bytes[usize::from(text[0])]
            && text.get(1).is_none_or(|second| has(pair_of(text[0], *second)))
    }

    /// Returns the next output of a stream without secrets. What may be the beginning of one is
    /// held back until more is known.
    pub fn mask_chunk(&mut self, stream: usize, bytes: &[u8]) -> Vec<u8> {
        let mut input = std::mem::take(&mut self.pending[stream]);
        input.extend_from_slice(bytes);
        let (masked, consumed) = self.mask_prefix(&input, false);
        self.pending[stream] = input[consumed..].to_vec();
        masked
    }

    /// Returns the bytes of a stream that were held back, at its end.
    pub fn finish(&mut self, stream: usize) -> Vec<u8> {
        let pending = std::mem::take(&mut self.pending[stream]);
        self.mask_prefix(&pending, true).0
    }

    /// Masks a whole text.
    pub fn mask_bytes(&self, text: &[u8]) -> Vec<u8> {
        self.mask_prefix(text, true).0
    }

    /// Like [`mask_bytes`](Self::mask_bytes), for a string.
    pub fn mask_str(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.mask_bytes(text.as_bytes())).into_owned()
    }

    /// Whether a secret occurs in a file, in any of its forms.
    pub fn occur_in(&self, mut file: impl std::io::Read) -> std::io::Result<bool> {
        let (mut text, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
        loop {
            let read = file.read(&mut chunk)?;
            text.extend_from_slice(&chunk[..read]);
            let (masked, consumed) = self.mask_prefix(&text, read == 0);
            if masked != text[..consumed] || read == 0 {
                return Ok(masked != text[..consumed]);
            }
            text.drain(..consumed);
        }
    }

    /// Returns the masked bytes, and how many bytes of `input` were consumed.
    fn mask_prefix(&self, input: &[u8], is_end: bool) -> (Vec<u8>, usize) {
        let (mut masked, mut copied, mut at) = (Vec::with_capacity(input.len()), 0, 0);
        while at < input.len() {
            let rest = &input[at..];
            if !self.may_match(rest) {
                at += 1;
                continue;
            }
            // A longer form may still match, even if a shorter one already does.
            if !is_end
                && self.forms.iter().any(|form| form.len() > rest.len() && form.starts_with(rest))
            {
                break;
            }
            match self.forms.iter().find(|form| rest.starts_with(form)) {
                Some(form) => {
                    masked.extend_from_slice(&input[copied..at]);
                    masked.extend_from_slice(MASK);
                    at += form.len();
                    copied = at;
                }
                None => at += 1,
            }
        }
        masked.extend_from_slice(&input[copied..at]);
        (masked, at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "pa ss/wörd\"1";

    fn masks(secrets: &[&str]) -> Masks {
        Masks::from_secrets(secrets.iter().map(|secret| secret.as_bytes())).unwrap()
    }

    #[test]
    fn a_secret_is_found_across_reads() {
        use std::io::Read;
        let masks = masks(&["password"]);
        assert!(masks.occur_in(b"a pass".chain(&b"word b"[..])).unwrap());
        assert!(!masks.occur_in(b"a pass".chain(&b"wor"[..])).unwrap());
    }

    #[track_caller]
    fn check(secrets: &[&str], text: &str, expected: &str) {
        let masked = masks(secrets).mask_bytes(text.as_bytes());
        assert_eq!(String::from_utf8_lossy(&masked), expected);
        // Split at every offset, into three writes.
        for first in 0..text.len() {
            for second in first..text.len() {
                let mut masks = masks(secrets);
                let bytes = text.as_bytes();
                let mut actual = masks.mask_chunk(1, &bytes[..first]);
                actual.extend(masks.mask_chunk(1, &bytes[first..second]));
                actual.extend(masks.mask_chunk(1, &bytes[second..]));
                actual.extend(masks.finish(1));
                assert_eq!(String::from_utf8_lossy(&actual), expected, "{first}, {second}");
            }
        }
    }

    #[test]
    fn a_long_secret_is_masked_in_lines_of_base64() {
        // The output of `printf %s SECRET | base64`, for 80 digits.
        let secret = "1234567890".repeat(8);
        let text = "MTIzNDU2Nzg5MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTIzNDU2Nzg5MDEyMzQ1Njc4OTAxMjM0NTY3\n\
                    ODkwMTIzNDU2Nzg5MDEyMzQ1Njc4OTA=\n";
        let masked = masks(&[&secret]).mask_bytes(text.as_bytes());
        let masked = String::from_utf8_lossy(&masked);
        assert!(masked.starts_with("***") && masked.len() < 8, "{masked}");
    }

    #[test]
    fn a_secret_is_masked_wherever_it_is_split() {
        check(&["hunter22"], "a hunter22b hunter2 hunthunter22", "a ***b hunter2 hunt***");
        check(&["abcd", "abcdefgh"], "abcdefgh abcdefg abcd", "*** ***efg ***");
        check(&["aaab"], "aaaaab", "aa***");
    }

    #[test]
    fn url_and_json_encodings_of_a_secret_are_masked() {
        check(&[SECRET], "x=pa%20ss%2Fw%C3%B6rd%221;", "x=***;");
        check(&[SECRET], "x=pa+ss%2fw%c3%b6rd%221;", "x=***;");
        check(&[SECRET], r#"{"x": "pa ss/wörd\"1"}"#, r#"{"x": "***"}"#);
        check(&[SECRET], r#"{"x": "pa ss/w\u00f6rd\"1"}"#, r#"{"x": "***"}"#);
    }

    #[test]
    fn quoted_and_escaped_forms_of_a_secret_are_masked() {
        let masks = masks(&["it's $5 \"a\\b\" & <é>(x)!"]);
        for printed in [
            r#"+ curl -H 'it'\''s $5 "a\b" & <é>(x)!'"#,
            r#"K='it'"'"'s $5 "a\b" & <é>(x)!'"#,
            r#"declare -x K="it's \$5 \"a\\b\" & <é>(x)!""#,
            r#"K=$'it\'s $5 "a\\b" & <\303\251>(x)!'"#,
            r#"['it\'s $5 "a\\b" & <é>(x)!']"#,
            r#"b'it\'s $5 "a\\b" & <\xc3\xa9>(x)!'"#,
            r#"{"k": "it's $5 \"a\\b\" \u0026 \u003cé\u003e(x)!"}"#,
            r#""{\"k\": \"it's $5 \\\"a\\\\b\\\" & <\\u00e9>(x)!\"}""#,
            r"<p>it&#x27;s $5 &quot;a\b&quot; &amp; &lt;é&gt;(x)!</p>",
            r"<p>it&#39;s $5 &#34;a\b&#34; &amp; &lt;é&gt;(x)!</p>",
            r"?k=it's%20%245%20%22a%5Cb%22%20%26%20%3C%C3%A9%3E(x)!&",
        ] {
            let masked = masks.mask_bytes(printed.as_bytes());
            let masked = String::from_utf8_lossy(&masked);
            let has_leaked = ["it", "5", "(x)"].iter().any(|part| masked.contains(part));
            assert!(masked.contains("***") && !has_leaked, "{printed}: {masked}");
        }
        check(&["BEGIN\nKEY\n"], r"K=$'BEGIN\nKEY\n'", "K=$'***'");
    }

    /// Each form beyond these would cost time in all output.
    #[test]
    fn an_ordinary_secret_has_few_forms() {
        assert_eq!(masks(&["ghp_16C7e42F292c6912E7"]).forms.len(), 4, "itself, and in base64");
    }

    #[test]
    fn base64_of_a_secret_is_masked_at_every_offset() {
        // `user:` and `hunter22secret` in one text, at each of the three offsets in a group.
        check(&["hunter22secret"], "dTpodW50ZXIyMnNlY3JldA==", "dTp***A==");
        check(&["hunter22secret"], "dXM6aHVudGVyMjJzZWNyZXQ=", "dXM6***Q=");
        check(&["hunter22secret"], "aHVudGVyMjJzZWNyZXQ=", "***Q=");
    }

    #[test]
    fn each_line_of_a_key_is_masked_and_short_values_are_not() {
        check(
            &["BEGIN KEY\nabcdefgh\nab\n"],
            "> BEGIN KEY\n> abcdefgh\n> ab",
            "> ***\n> ***\n> ab",
        );
        assert!(Masks::from_secrets([&b"abc"[..], b""].into_iter()).is_none());
    }
}
