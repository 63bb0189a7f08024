//! Scalars in YAML's core schema: `yes`, `no`, `on` and `off` are text.
//!
//! A plain scalar is one without quotes, whose spelling decides its type. Numbers are converted to
//! JSON as text, never through `f64`, so that no digits are lost.

use dagmar_types::value::Value;

use super::{View, Yaml};
use crate::diagnostic::{DiagnosticCode, Report};
use crate::source::SourceSpan;

/// A scalar as it was written; quoted ones are always text.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scalar<'t> {
    pub(crate) text: &'t str,
    pub(crate) is_plain: bool,
    pub(crate) span: SourceSpan,
}

/// The type of a plain scalar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ScalarType {
    Null,
    Boolean(bool),
    Integer,
    Float,
    Text,
}

impl<'t> Scalar<'t> {
    pub fn is_null(self) -> bool {
        self.scalar_type() == ScalarType::Null
    }

    pub fn kind(self) -> &'static str {
        match self.scalar_type() {
            ScalarType::Null => "nothing",
            ScalarType::Boolean(_) => "a boolean",
            ScalarType::Integer => "an integer",
            ScalarType::Float => "a number",
            ScalarType::Text => "a string",
        }
    }

    /// Reads a plain decimal integer. Leading zeros are rejected, since they can mean octal.
    pub fn unsigned(self) -> Option<u64> {
        let is_decimal = self.text.bytes().all(|byte| byte.is_ascii_digit());
        let leads_with_zero = self.text.len() > 1 && self.text.starts_with('0');
        if !self.is_plain || !is_decimal || leads_with_zero {
            return None;
        }
        self.text.parse().ok()
    }

    /// Reads `true` or `false`; None for any other text.
    pub fn boolean(self) -> Option<bool> {
        match self.scalar_type() {
            ScalarType::Boolean(flag) => Some(flag),
            _ => None,
        }
    }

    fn scalar_type(self) -> ScalarType {
        if !self.is_plain {
            return ScalarType::Text;
        }
        match self.text {
            "" | "~" | "null" | "Null" | "NULL" => ScalarType::Null,
            "true" | "True" | "TRUE" => ScalarType::Boolean(true),
            "false" | "False" | "FALSE" => ScalarType::Boolean(false),
            text if is_integer(text) => ScalarType::Integer,
            text if is_float(text) => ScalarType::Float,
            _ => ScalarType::Text,
        }
    }

    fn to_value(self) -> Result<Value, &'static str> {
        Ok(match self.scalar_type() {
            ScalarType::Null => Value::from_raw_json("null"),
            ScalarType::Boolean(flag) => Value::from_raw_json(if flag { "true" } else { "false" }),
            ScalarType::Text => Value::text(self.text),
            ScalarType::Integer => {
                Value::from_raw_json(integer_to_json(self.text).ok_or("is out of range")?)
            }
            ScalarType::Float => {
                Value::from_raw_json(decimal_to_json(self.text).ok_or("is not a finite number")?)
            }
        })
    }
}

/// Numbers with a leading zero are text: some parsers read `010` as eight, and it may be a postal
/// code.
fn is_integer(text: &str) -> bool {
    let consists_of = |digits: &str, is_digit: fn(&u8) -> bool| {
        !digits.is_empty() && digits.as_bytes().iter().all(is_digit)
    };
    if let Some(digits) = text.strip_prefix("0x") {
        return consists_of(digits, u8::is_ascii_hexdigit);
    }
    if let Some(digits) = text.strip_prefix("0o") {
        return consists_of(digits, |byte| (b'0'..=b'7').contains(byte));
    }
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    consists_of(digits, u8::is_ascii_digit) && (digits.len() == 1 || !digits.starts_with('0'))
}

fn is_float(text: &str) -> bool {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    matches!(unsigned, ".inf" | ".Inf" | ".INF")
        || matches!(text, ".nan" | ".NaN" | ".NAN")
        || decimal_to_json(text).is_some()
}

/// An integer as JSON text, with all its digits.
fn integer_to_json(text: &str) -> Option<String> {
    let radix = |digits, radix| u64::from_str_radix(digits, radix).ok();
    if let Some(digits) = text.strip_prefix("0x") {
        return radix(digits, 16).map(|number| number.to_string());
    }
    if let Some(digits) = text.strip_prefix("0o") {
        return radix(digits, 8).map(|number| number.to_string());
    }
    Some(text.strip_prefix('+').unwrap_or(text).to_owned())
}

/// A number with a point or an exponent as JSON text, with all its digits: `.50` becomes `0.50`.
/// None for other texts, and for exponents without a sign, as in `12e4567`.
fn decimal_to_json(text: &str) -> Option<String> {
    let sign = if text.starts_with('-') { "-" } else { "" };
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (mantissa, exponent) =
        unsigned.split_at(unsigned.find(['e', 'E']).unwrap_or(unsigned.len()));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    let has_point = mantissa.contains('.');
    if !has_point && exponent.is_empty() {
        return None;
    }
    let has_digits = !integer.is_empty() || !fraction.is_empty();
    let has_leading_zero = integer.len() > 1 && integer.starts_with('0');
    if !has_digits || has_leading_zero || !is_digits(integer) || !is_digits(fraction) {
        return None;
    }
    if !exponent.is_empty() && !is_signed_exponent(exponent) {
        return None;
    }

    let point = if has_point {
        format!(".{}", or_zero(fraction))
    } else {
        String::new()
    };
    Some(format!("{sign}{}{point}{exponent}", or_zero(integer)))
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Accepts `e-3` and `E+07`, but not `e3`.
fn is_signed_exponent(text: &str) -> bool {
    text.strip_prefix(['e', 'E'])
        .and_then(|signed| signed.strip_prefix(['-', '+']))
        .is_some_and(|digits| !digits.is_empty() && is_digits(digits))
}

/// JSON needs a digit on each side of the point.
fn or_zero(digits: &str) -> &str {
    if digits.is_empty() { "0" } else { digits }
}

/// Converts a node to a value. Reports an error and returns None if JSON cannot represent it.
pub(crate) fn to_value(yaml: Yaml<'_>, report: &mut Report<'_>) -> Option<Value> {
    let mut json = String::new();
    write_json(yaml, &mut json, report).then(|| Value::from_raw_json(json))
}

/// Appends a node to `out`; false if JSON cannot represent a part of it.
fn write_json(yaml: Yaml<'_>, out: &mut String, report: &mut Report<'_>) -> bool {
    let mut is_valid = true;
    match yaml.view() {
        View::Invalid => return false,
        View::Scalar(scalar) => match scalar.to_value() {
            Ok(value) => out.push_str(value.raw_json()),
            Err(error) => {
                let message = format!("`{}` {error}", crate::diagnostic::sanitize(scalar.text));
                let help = "quote the value if it is a string";
                report
                    .error(DiagnosticCode::Number, scalar.span, message)
                    .help(help);
                return false;
            }
        },
        View::List(list) => {
            out.push('[');
            for (index, item) in list.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                is_valid &= write_json(item, out, report);
            }
            out.push(']');
        }
        View::Map(map) => {
            out.push('{');
            for (index, (key, value)) in map.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                out.push_str(Value::text(key.value).raw_json());
                out.push_str(": ");
                is_valid &= write_json(value, out, report);
            }
            out.push('}');
        }
    }
    is_valid
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, kind: &str, json: &str) {
        let scalar = Scalar {
            text,
            is_plain: true,
            span: SourceSpan::default(),
        };
        assert_eq!(scalar.kind(), kind, "{text}");
        let found = scalar.to_value();
        assert_eq!(
            found.as_ref().map_or_else(|error| error, Value::raw_json),
            json,
            "{text}"
        );
    }

    #[test]
    fn scalars_follow_the_core_schema() {
        check("yes", "a string", r#""yes""#);
        check("off", "a string", r#""off""#);
        check("True", "a boolean", "true");
        check("", "nothing", "null");
        check("~", "nothing", "null");
        check("0", "an integer", "0");
        check("-17", "an integer", "-17");
        check("+17", "an integer", "17");
        check("0x1f", "an integer", "31");
        check("0o17", "an integer", "15");
        check("010", "a string", r#""010""#);
        check(
            "99999999999999999999999",
            "an integer",
            "99999999999999999999999",
        );
        check("1.5", "a number", "1.5");
        check("1.10", "a number", "1.10");
        check("-.50", "a number", "-0.50");
        check("+2.", "a number", "2.0");
        check("1e-3", "a number", "1e-3");
        check("2.5E+07", "a number", "2.5E+07");
        check("12e4567", "a string", r#""12e4567""#);
        check("1e3", "a string", r#""1e3""#);
        check("01.5", "a string", r#""01.5""#);
        check(".nan", "a number", "is not a finite number");
        check("-.inf", "a number", "is not a finite number");
        check(".", "a string", r#"".""#);
        check("1.2.3", "a string", r#""1.2.3""#);
        check("2024-01-01", "a string", r#""2024-01-01""#);
        check("e5", "a string", r#""e5""#);
    }
}
