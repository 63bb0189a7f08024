//! Masks for secrets in the output of tasks: each secret in the forms in which programs print it.
//!
//! Output arrives in arbitrary chunks. With the secret `hunter2`, the chunk `pw=hun` yields `pw=`,
//! and `hun` is held back. If `ter2` follows, the log gets `***`; if `gry` follows, it gets
//! `hungry`.

mod automaton;
mod forms;

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use automaton::{Automaton, State};

use crate::limits::MASKED_FORMS_BYTES_MAX;
use crate::packed::PackedView;
use crate::protocol::Stream;

/// The replacement for a secret.
pub const MASK: &[u8] = b"***";

/// Shorter values are not masked, because they occur by chance too often.
pub const LENGTH_MIN: usize = 4;

/// Replaces secrets in both streams of a task, also where a secret is split over several writes.
/// Secrets that overlap share one mask. The time is linear in the length of the output.
#[derive(Clone)]
pub struct Masks {
    automaton: Arc<Automaton>,
    streams: [Scan; 2],
}

/// The forms of some secrets exceed [`MASKED_FORMS_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooLargeToMask;

impl fmt::Display for TooLargeToMask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit_mib = MASKED_FORMS_BYTES_MAX >> 20;
        write!(
            f,
            "the secrets are too large to mask: their encodings exceed the limit of {limit_mib} \
             MiB; keep large values in a file that the step reads"
        )
    }
}

impl std::error::Error for TooLargeToMask {}

/// Lets the tasks that have the same secrets share the memory of their masks.
#[derive(Default)]
pub struct MaskCache(HashMap<Vec<u8>, Arc<Automaton>>);

impl MaskCache {
    /// None if there is nothing to mask.
    pub fn get(&mut self, secrets: PackedView<'_>) -> Result<Option<Masks>, TooLargeToMask> {
        if let Some(automaton) = self.0.get(secrets.bytes()) {
            return Ok(Some(Masks {
                automaton: automaton.clone(),
                streams: Default::default(),
            }));
        }

        let masks = Masks::from_secrets(secrets.iter().map(|secret| secret.to_bytes()))?;
        if let Some(masks) = &masks {
            self.0.retain(|_, automaton| is_in_use(automaton));
            self.0
                .insert(secrets.bytes().to_vec(), masks.automaton.clone());
        }
        Ok(masks)
    }

    /// Whether these secrets need no more memory, or the masks in use take less than `bytes_max`.
    pub fn has_room_for(&self, secrets: PackedView<'_>, bytes_max: usize) -> bool {
        if secrets.is_empty() || self.0.contains_key(secrets.bytes()) {
            return true;
        }
        let in_use = self.0.values().filter(|automaton| is_in_use(automaton));
        in_use
            .map(|automaton| automaton.memory_size())
            .sum::<usize>()
            < bytes_max
    }
}

fn is_in_use(cached: &Arc<Automaton>) -> bool {
    // One reference is that of the cache itself.
    Arc::strong_count(cached) > 1
}

impl Masks {
    /// None if there is nothing to mask.
    pub fn from_secrets<'a>(
        secrets: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Option<Masks>, TooLargeToMask> {
        let forms = forms::forms_of(secrets)?;
        if forms.is_empty() {
            return Ok(None);
        }
        let automaton = Arc::new(Automaton::new(&forms));
        Ok(Some(Masks {
            automaton,
            streams: Default::default(),
        }))
    }

    /// Returns the next output of a stream without secrets. Bytes that may be the beginning of one
    /// are held back until more is known.
    pub fn mask_chunk(&mut self, stream: Stream, bytes: &[u8]) -> Vec<u8> {
        let mut masked = Vec::with_capacity(bytes.len());
        self.streams[stream as usize].push(&self.automaton, bytes, &mut masked);
        masked
    }

    /// Returns the bytes of a stream that were held back, at its end.
    pub fn finish(&mut self, stream: Stream) -> Vec<u8> {
        let mut masked = Vec::new();
        std::mem::take(&mut self.streams[stream as usize]).finish(&mut masked);
        masked
    }

    /// Masks a whole text.
    pub fn mask_bytes(&self, text: &[u8]) -> Vec<u8> {
        let mut masked = Vec::with_capacity(text.len());
        let mut scan = Scan::default();
        for chunk in text.chunks(CHUNK_BYTES) {
            scan.push(&self.automaton, chunk, &mut masked);
        }
        scan.finish(&mut masked);
        masked
    }

    /// Like [`mask_bytes`](Self::mask_bytes), for a string.
    pub fn mask_str(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.mask_bytes(text.as_bytes())).into_owned()
    }

    /// Whether a secret occurs in a file, in any of its forms.
    pub fn occur_in(&self, mut file: impl std::io::Read) -> std::io::Result<bool> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut state = State::default();
        let mut is_found = false;
        while !is_found {
            let length = file.read(&mut chunk)?;
            if length == 0 {
                break;
            }
            state = self
                .automaton
                .search(state, &chunk[..length], |_, _| is_found = true);
        }
        Ok(is_found)
    }
}

/// How much of a long text is searched at once.
const CHUNK_BYTES: usize = 64 << 10;

/// The search in one stream. Positions count its bytes from the start.
#[derive(Clone, Default)]
struct Scan {
    state: State,
    /// Everything before this position was passed on, as it is or as a mask.
    passed: u64,
    /// The bytes from `passed` on.
    held: VecDeque<u8>,
    /// The secrets in `held`, in order and without overlaps.
    found: VecDeque<Range<u64>>,
}

impl Scan {
    fn end(&self) -> u64 {
        self.passed + self.held.len() as u64
    }

    fn push(&mut self, automaton: &Automaton, bytes: &[u8], masked: &mut Vec<u8>) {
        let offset = self.end();
        self.held.extend(bytes);
        self.state = automaton.search(self.state, bytes, |end, length| {
            let end = offset + end as u64;
            self.add_match(end - length as u64..end);
        });
        let partial_match_start = self.end() - automaton.open_length(self.state) as u64;
        self.pass_on(partial_match_start, masked);
    }

    fn finish(mut self, masked: &mut Vec<u8>) {
        self.pass_on(self.end(), masked);
    }

    fn add_match(&mut self, mut secret: Range<u64>) {
        // Matches arrive in the order of their ends, so a long one can overlap several earlier
        // ones.
        while let Some(earlier) = self
            .found
            .back()
            .filter(|earlier| earlier.end > secret.start)
        {
            secret.start = secret.start.min(earlier.start);
            self.found.pop_back();
        }
        if secret.start < self.passed {
            // It continues the last mask that was passed on.
            self.skip_to(secret.end);
        } else {
            self.found.push_back(secret);
        }
    }

    /// Appends the held bytes before `position` to `masked`, with a mask for each secret. The
    /// caller guarantees that no later match starts before `position`.
    fn pass_on(&mut self, position: u64, masked: &mut Vec<u8>) {
        while let Some(secret) = self
            .found
            .front()
            .filter(|next| next.start <= position)
            .cloned()
        {
            self.found.pop_front();
            self.copy_to(secret.start, masked);
            masked.extend_from_slice(MASK);
            self.skip_to(secret.end);
        }
        // The last masked secret may have reached beyond `position`.
        self.copy_to(position.max(self.passed), masked);
    }

    fn copy_to(&mut self, position: u64, masked: &mut Vec<u8>) {
        let length = (position - self.passed) as usize;
        let (front, back) = self.held.as_slices();
        let from_front = length.min(front.len());
        masked.extend_from_slice(&front[..from_front]);
        masked.extend_from_slice(&back[..length - from_front]);
        self.skip_to(position);
    }

    fn skip_to(&mut self, position: u64) {
        self.held.drain(..(position - self.passed) as usize);
        self.passed = position;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "pa ss/wörd\"1";

    fn masks(secrets: &[&str]) -> Masks {
        Masks::from_secrets(secrets.iter().map(|secret| secret.as_bytes()))
            .unwrap()
            .unwrap()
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
                let mut actual = masks.mask_chunk(Stream::Stderr, &bytes[..first]);
                actual.extend(masks.mask_chunk(Stream::Stderr, &bytes[first..second]));
                actual.extend(masks.mask_chunk(Stream::Stderr, &bytes[second..]));
                actual.extend(masks.finish(Stream::Stderr));
                assert_eq!(
                    String::from_utf8_lossy(&actual),
                    expected,
                    "{first}, {second}"
                );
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
        check(
            &["hunter22"],
            "a hunter22b hunter2 hunthunter22",
            "a ***b hunter2 hunt***",
        );
        check(
            &["abcd", "abcdefgh"],
            "abcdefgh abcdefg abcd",
            "*** ***efg ***",
        );
        check(&["aaab"], "aaaaab", "aa***");
    }

    #[test]
    fn secrets_that_overlap_share_a_mask() {
        check(&["abcdef", "defghi"], "abcdefghi abcdefgh", "*** ***gh");
        check(&["bcde", "abcdefg", "efgh"], "abcdefgh abcdef", "*** a***f");
        check(&["abcd"], "abcdabcd", "******");
    }

    #[test]
    fn a_complete_secret_is_not_held_back() {
        assert_eq!(
            masks(&["hunter22"]).mask_chunk(Stream::Stdout, b"a hunter22"),
            b"a ***"
        );
    }

    /// A search that starts anew at each byte, or for each form, would not end.
    #[test]
    fn output_that_keeps_resembling_many_secrets_is_searched_once() {
        let lines: String = (0..1_000).map(|line| format!("aaaaaaaa{line}\n")).collect();
        let masks = masks(&[&lines, &format!("{}b", "a".repeat(20_000))]);
        let text = vec![b'a'; 1 << 20];
        assert!(masks.mask_bytes(&text) == text);
    }

    #[test]
    fn secrets_with_too_many_encodings_are_refused() {
        let secret = "\"é'<\\ /".repeat(15_000);
        assert_eq!(
            Masks::from_secrets([secret.as_bytes()].into_iter()).err(),
            Some(TooLargeToMask)
        );
    }

    #[test]
    fn only_different_secrets_in_use_count_against_a_budget() {
        let first = PackedView::from_bytes(b"first secret\0").unwrap();
        let second = PackedView::from_bytes(b"second secret\0").unwrap();
        let mut cache = MaskCache::default();
        let in_use = cache.get(first).unwrap();
        assert!(cache.has_room_for(first, 1) && !cache.has_room_for(second, 1));
        drop(in_use);
        assert!(cache.has_room_for(second, 1));
    }

    #[test]
    fn url_and_json_encodings_of_a_secret_are_masked() {
        check(&[SECRET], "x=pa%20ss%2Fw%C3%B6rd%221;", "x=***;");
        check(&[SECRET], "x=pa+ss%2fw%c3%b6rd%221;", "x=***;");
        check(&[SECRET], r#"{"x": "pa ss/wörd\"1"}"#, r#"{"x": "***"}"#);
        check(
            &[SECRET],
            r#"{"x": "pa ss/w\u00f6rd\"1"}"#,
            r#"{"x": "***"}"#,
        );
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

    /// Each form beyond these would cost time at the start of every task.
    #[test]
    fn an_ordinary_secret_has_few_forms() {
        let forms = forms::forms_of([&b"ghp_16C7e42F292c6912E7"[..]].into_iter()).unwrap();
        assert_eq!(forms.len(), 4, "itself, and in base64");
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
        assert!(
            Masks::from_secrets([&b"abc"[..], b""].into_iter())
                .unwrap()
                .is_none()
        );
    }
}
