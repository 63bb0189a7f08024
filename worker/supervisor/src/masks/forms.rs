//! The forms in which programs print a secret: quoted for shells, and encoded for other readers.

use std::collections::BTreeSet;

use super::{LENGTH_MIN, TooLargeToMask};
use crate::limits::MASKED_FORMS_BYTES_MAX;

/// Shorter lines of a multi-line secret are masked only as part of the whole secret.
const LINE_MIN: usize = 8;

/// Bytes and their escape sequences.
type Rules = &'static [(u8, &'static str)];

/// Between quotes in a shell: in `set -x` and `set` of bash, in `set` of dash and `shlex` of
/// Python, and in `export -p` of bash.
const SHELL_QUOTES: [Rules; 3] = [
    &[(b'\'', r"'\''")],
    &[(b'\'', r#"'"'"'"#)],
    &[
        (b'"', r#"\""#),
        (b'\\', r"\\"),
        (b'$', r"\$"),
        (b'`', r"\`"),
    ],
];

/// In `$'…'` of bash and in `repr` of Python, which escapes a quote only if there are both.
const BACKSLASH_ESCAPES: [Rules; 2] = [
    &[
        (b'\'', r"\'"),
        (b'\\', r"\\"),
        (b'\n', r"\n"),
        (b'\r', r"\r"),
        (b'\t', r"\t"),
    ],
    &[
        (b'\\', r"\\"),
        (b'\n', r"\n"),
        (b'\r', r"\r"),
        (b'\t', r"\t"),
    ],
];

const JSON: Rules = &[
    (b'"', r#"\""#),
    (b'\\', r"\\"),
    (b'\n', r"\n"),
    (b'\r', r"\r"),
    (b'\t', r"\t"),
];
/// Additional rules of Go and PHP.
const JSON_EXTRA: [Rules; 3] = [
    &[],
    &[(b'<', r"\u003c"), (b'>', r"\u003e"), (b'&', r"\u0026")],
    &[(b'/', r"\/")],
];

const HTML: Rules = &[(b'&', "&amp;"), (b'<', "&lt;"), (b'>', "&gt;")];
/// Quotes in HTML, which each library escapes differently, or not at all between tags.
const HTML_QUOTES: [Rules; 6] = [
    &[],
    &[(b'"', "&quot;"), (b'\'', "&#x27;")],
    &[(b'"', "&quot;"), (b'\'', "&#39;")],
    &[(b'"', "&quot;"), (b'\'', "&#039;")],
    &[(b'"', "&quot;"), (b'\'', "&apos;")],
    &[(b'"', "&#34;"), (b'\'', "&#39;")],
];

/// The characters that stay in URLs beside letters and digits, and the text for a space: in
/// general, in paths, in forms, by `encodeURIComponent`, and in forms of browsers and Java.
const URLS: [(&[u8], &str); 5] = [
    (b"-_.~", "%20"),
    (b"-_.~/", "%20"),
    (b"-_.~", "+"),
    (b"-_.~!*'()", "%20"),
    (b"-_.*", "+"),
];

/// The lengths of lines in base64: those of `base64` and Python, and of `openssl` and PEM.
const BASE64_LINE_WIDTHS: [usize; 2] = [76, 64];

/// The secrets and their lines, each in all forms; sorted and distinct.
pub(super) fn forms_of<'a>(
    secrets: impl Iterator<Item = &'a [u8]>,
) -> Result<Vec<Vec<u8>>, TooLargeToMask> {
    let mut texts = BTreeSet::new();
    for secret in secrets.filter(|secret| secret.len() >= LENGTH_MIN) {
        let trimmed = secret.trim_ascii();
        let lines = trimmed.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        texts.extend([secret, trimmed]);
        texts.extend(lines.filter(|line| line.len() >= LINE_MIN));
    }

    let mut forms = BTreeSet::new();
    let mut bytes = 0;
    for form in texts.into_iter().flat_map(forms_of_text) {
        let length = form.len();
        if length >= LENGTH_MIN && forms.insert(form) {
            bytes += length;
        }
        if bytes > MASKED_FORMS_BYTES_MAX {
            return Err(TooLargeToMask);
        }
    }
    Ok(forms.into_iter().collect())
}

fn forms_of_text(text: &[u8]) -> Vec<Vec<u8>> {
    let mut forms = Vec::new();
    // Base64 encodes groups of three bytes, so a secret inside a longer text, such as
    // `user:secret`, has three encodings, depending on where it starts.
    let base64 = (0..3).filter_map(|offset| base64_at_offset(text, offset));
    let encoded = base64_at_offset(text, 0).unwrap_or_default();
    forms.extend(
        BASE64_LINE_WIDTHS
            .iter()
            .filter_map(|width| wrap(&encoded, *width)),
    );

    // The secret may itself be base64, so it gets a URL-safe form too.
    for form in base64.chain([text.to_vec()]) {
        forms.push(form.iter().map(|byte| to_url_safe(*byte)).collect());
        forms.push(form);
    }

    // Plain letters and digits are written as they are everywhere.
    if !text
        .iter()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(byte))
    {
        add_escaped(text, &mut forms);
    }
    forms
}

/// Adds the escaped forms of a text.
fn add_escaped(text: &[u8], forms: &mut Vec<Vec<u8>>) {
    forms.extend(
        SHELL_QUOTES
            .iter()
            .map(|rules| escape(text, rules, |_| None)),
    );
    for rules in BACKSLASH_ESCAPES {
        forms.push(escape(text, rules, |_| None));
        forms.push(escape(text, rules, |byte| Some(format!("\\{byte:03o}"))));
        forms.push(escape(text, rules, |byte| Some(format!("\\x{byte:02x}"))));
    }

    for extra in JSON_EXTRA {
        let json = escape(text, &[JSON, extra].concat(), |_| None);
        for json in [escape_non_ascii(&json), json] {
            // JSON can be a text in other JSON.
            forms.push(escape(&json, JSON, |_| None));
            forms.push(json);
        }
    }

    let html = HTML_QUOTES.iter().map(|quotes| [HTML, quotes].concat());
    forms.extend(html.map(|rules| escape(text, &rules, |_| None)));
    for (unreserved, space) in URLS {
        forms.push(url_encode(text, unreserved, space, true));
        forms.push(url_encode(text, unreserved, space, false));
    }
}

/// Replaces the bytes of the rules, and by `encode` those that ASCII does not print.
fn escape(text: &[u8], rules: &[(u8, &str)], encode: impl Fn(u8) -> Option<String>) -> Vec<u8> {
    let mut form = Vec::with_capacity(text.len());
    for byte in text {
        if let Some((_, to)) = rules.iter().find(|(from, _)| from == byte) {
            form.extend_from_slice(to.as_bytes());
            continue;
        }
        let is_printable = matches!(byte, b' '..=b'~');
        let encoded = if is_printable { None } else { encode(*byte) };
        match encoded {
            Some(to) => form.extend_from_slice(to.as_bytes()),
            None => form.push(*byte),
        }
    }
    form
}

/// Wraps base64 at `width`; None if it fits on one line.
fn wrap(letters: &[u8], width: usize) -> Option<Vec<u8>> {
    let lines: Vec<&[u8]> = letters.chunks(width).collect();
    (lines.len() > 1).then(|| lines.join(&b'\n'))
}

/// Maps a character to the URL-safe base64 alphabet.
fn to_url_safe(byte: u8) -> u8 {
    match byte {
        b'+' => b'-',
        b'/' => b'_',
        other => other,
    }
}

/// JSON as Python writes it: other characters than those of ASCII as `\u00e9`.
fn escape_non_ascii(json: &[u8]) -> Vec<u8> {
    let mut ascii = String::with_capacity(json.len());
    for character in String::from_utf8_lossy(json).chars() {
        if character.is_ascii() {
            ascii.push(character);
            continue;
        }
        for unit in character.encode_utf16(&mut [0; 2]).iter() {
            ascii.push_str(&format!("\\u{unit:04x}"));
        }
    }
    ascii.into_bytes()
}

fn url_encode(text: &[u8], unreserved: &[u8], space: &str, is_upper: bool) -> Vec<u8> {
    let mut url = Vec::with_capacity(text.len());
    for byte in text {
        if byte.is_ascii_alphanumeric() || unreserved.contains(byte) {
            url.push(*byte);
        } else if *byte == b' ' {
            url.extend_from_slice(space.as_bytes());
        } else {
            let digits = if is_upper {
                b"0123456789ABCDEF"
            } else {
                b"0123456789abcdef"
            };
            url.extend([
                b'%',
                digits[usize::from(byte >> 4)],
                digits[usize::from(byte & 15)],
            ]);
        }
    }
    url
}

/// The base64 characters that depend only on the text when it follows `offset` other bytes.
fn base64_at_offset(text: &[u8], offset: usize) -> Option<Vec<u8>> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let bits = (offset + text.len()) * 8;
    let byte = |at: usize| {
        at.checked_sub(offset)
            .and_then(|at| text.get(at))
            .copied()
            .unwrap_or(0)
    };

    // A letter has six bits; those that it shares with other bytes are left out.
    let letters = (offset * 8).div_ceil(6)..bits / 6;
    let letter = |at: usize| {
        let first = at * 6 / 8;
        let shift = at * 6 % 8;
        let two = u16::from(byte(first)) << 8 | u16::from(byte(first + 1));
        ALPHABET[usize::from(two >> (10 - shift) & 63)]
    };
    (letters.len() >= LENGTH_MIN).then(|| letters.map(letter).collect())
}
