//! A parser for words that a shell has quoted: single quotes, double quotes, backslashes, `$'…'`.
//!
//! `exported_variables` uses it to read the output of `export -p`, which dash writes as `export
//! A='x y'` and bash as `declare -x A="x y"`. Nothing is expanded.

/// The error for a quote without an end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unterminated;

/// An iterator over commands. A command ends with its line, unless a quote is open.
pub struct Commands<'a> {
    rest: &'a [u8],
}

impl<'a> Commands<'a> {
    pub fn new(text: &'a [u8]) -> Self {
        Commands { rest: text }
    }

    fn next_byte(&mut self) -> Option<u8> {
        let (first, rest) = self.rest.split_first()?;
        self.rest = rest;
        Some(*first)
    }

    fn command(&mut self) -> Result<Vec<Vec<u8>>, Unterminated> {
        let mut words = Vec::new();
        // None between words, which differs from the empty word `''`.
        let mut word: Option<Vec<u8>> = None;
        while let Some(byte) = self.next_byte() {
            match byte {
                b'\n' => break,
                b' ' | b'\t' => words.extend(word.take()),
                b'\'' => self.single_quoted(word.get_or_insert_default())?,
                b'"' => self.double_quoted(word.get_or_insert_default())?,
                b'$' if self.rest.first() == Some(&b'\'') => {
                    self.next_byte();
                    self.ansi_c_quoted(word.get_or_insert_default())?;
                }
                b'\\' => word
                    .get_or_insert_default()
                    .push(self.next_byte().ok_or(Unterminated)?),
                _ => word.get_or_insert_default().push(byte),
            }
        }
        words.extend(word);
        Ok(words)
    }

    fn single_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), Unterminated> {
        let end = self
            .rest
            .iter()
            .position(|byte| *byte == b'\'')
            .ok_or(Unterminated)?;
        word.extend_from_slice(&self.rest[..end]);
        self.rest = &self.rest[end + 1..];
        Ok(())
    }

    fn double_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), Unterminated> {
        loop {
            match self.next_byte().ok_or(Unterminated)? {
                b'"' => return Ok(()),
                b'\\' => match self.next_byte().ok_or(Unterminated)? {
                    b'\n' => {}
                    special @ (b'$' | b'`' | b'"' | b'\\') => word.push(special),
                    other => word.extend([b'\\', other]),
                },
                byte => word.push(byte),
            }
        }
    }

    /// Reads `$'…'`, the form in which bash writes unprintable characters.
    fn ansi_c_quoted(&mut self, word: &mut Vec<u8>) -> Result<(), Unterminated> {
        loop {
            match self.next_byte().ok_or(Unterminated)? {
                b'\'' => return Ok(()),
                b'\\' => match self.next_byte().ok_or(Unterminated)? {
                    b'a' => word.push(7),
                    b'b' => word.push(8),
                    b'e' | b'E' => word.push(27),
                    b'f' => word.push(12),
                    b'n' => word.push(b'\n'),
                    b'r' => word.push(b'\r'),
                    b't' => word.push(b'\t'),
                    b'v' => word.push(11),
                    b'x' => word.push(self.finish_number(0, 16)),
                    octal @ b'0'..=b'7' => word.push(self.finish_number(octal - b'0', 8)),
                    literal @ (b'\\' | b'\'' | b'"' | b'?') => word.push(literal),
                    other => word.extend([b'\\', other]),
                },
                byte => word.push(byte),
            }
        }
    }

    /// Reads up to two more digits of an escape such as `\x41` or `\101`.
    fn finish_number(&mut self, value_so_far: u8, radix: u32) -> u8 {
        let mut number = u32::from(value_so_far);
        for _ in 0..2 {
            let digit = self
                .rest
                .first()
                .and_then(|byte| char::from(*byte).to_digit(radix));
            let Some(digit) = digit else { break };
            number = number * radix + digit;
            self.next_byte();
        }
        // Shells drop the upper bits of octal numbers over a byte.
        number as u8
    }
}

impl Iterator for Commands<'_> {
    type Item = Result<Vec<Vec<u8>>, Unterminated>;

    fn next(&mut self) -> Option<Self::Item> {
        (!self.rest.is_empty()).then(|| self.command())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &[u8], expected: &[&[&[u8]]]) {
        let commands: Result<Vec<_>, _> = Commands::new(text).collect();
        assert_eq!(commands.unwrap(), expected);
    }

    #[test]
    fn each_quote_has_its_rules() {
        check(
            b"export A='a b'\nexport B\n",
            &[&[b"export", b"A=a b"], &[b"export", b"B"]],
        );
        check(br#"A='it'"'"'s "x" \y'"#, &[&[br#"A=it's "x" \y"#]]);
        check(br#"A="\$x \"q\" \\ \z `""#, &[&[br#"A=$x "q" \ \z `"#]]);
        check(
            br"A=$'a\nb\t\'\\\001\377\x41'c",
            &[&[b"A=a\nb\t'\\\x01\xffAc"]],
        );
        check(
            b"A='one\n\ntwo' B=\"x\ny\"\nC=a\\ b",
            &[&[b"A=one\n\ntwo", b"B=x\ny"], &[b"C=a b"]],
        );
        check(
            b"A=''\n\n  \nB=\xff\xfe",
            &[&[b"A="], &[], &[], &[b"B=\xff\xfe"]],
        );
    }

    #[test]
    fn an_unterminated_quote_is_an_error() {
        for text in ["A='x", "A=\"x", "A=$'x", "A=x\\"] {
            assert_eq!(
                Commands::new(text.as_bytes()).next(),
                Some(Err(Unterminated)),
                "{text}"
            );
        }
    }
}
