//! Go's formats for plain values, as users of etcd write them in flags, variables and files,
//! with Go's error texts.
//!
//! Owns: numbers, booleans, durations and quoting.

mod duration;
mod grpc;
mod number;

pub use duration::{GoDuration, parse_duration};
pub use grpc::{too_large, with_go_text};
pub use number::{ParseError, parse_bool, parse_int, parse_uint};

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// JSON with the escapes of Go. The value has only texts, numbers and lists.
pub fn to_json(value: &impl serde::Serialize) -> String {
    // Cannot fail for such values.
    let json = serde_json::to_string(value).unwrap_or_default();
    json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}

/// Quotes `text` like Go's `%q`.
pub fn quote(text: &str) -> String {
    quote_bytes(text.as_bytes())
}

/// As [`quote`], for bytes that need not be UTF-8.
pub fn quote_bytes(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len() + 2);
    out.push('"');
    for chunk in bytes.utf8_chunks() {
        append_escaped(chunk.valid(), &mut out);
        for byte in chunk.invalid() {
            append_hex_escape(*byte, &mut out);
        }
    }
    out.push('"');
    out
}

/// A byte as Go's `\xNN`.
pub fn hex_escape(byte: u8) -> [u8; 4] {
    let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
    [b'\\', b'x', digit(byte >> 4), digit(byte & 15)]
}

fn append_hex_escape(byte: u8, out: &mut String) {
    for ascii in hex_escape(byte) {
        out.push(char::from(ascii));
    }
}

fn append_escaped(text: &str, out: &mut String) {
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{b}' => out.push_str("\\v"),
            '\u{c}' => out.push_str("\\f"),
            '\0'..='\u{1f}' | '\u{7f}' => append_hex_escape(c as u8, out),
            '\u{80}'..='\u{ffff}' if !is_printable(c) => *out += &format!("\\u{:04x}", c as u32),
            '\u{10000}'.. if !is_printable(c) => *out += &format!("\\U{:08x}", c as u32),
            c => out.push(c),
        }
    }
}

/// Go's rule for characters outside ASCII.
fn is_printable(c: char) -> bool {
    !matches!(
        c.general_category_group(),
        GeneralCategoryGroup::Other | GeneralCategoryGroup::Separator
    )
}

#[cfg(test)]
mod tests {
    use super::quote;

    #[test]
    fn invisible_characters_are_escaped() {
        assert_eq!(quote("\u{9b}\u{202e}\u{e0001}"), r#""\u009b\u202e\U000e0001""#);
        assert_eq!(quote("üe\u{301}語"), "\"üe\u{301}語\"");
    }

    #[test]
    fn text_is_quoted_like_in_go() {
        assert_eq!(quote("a\"b\\c\nd\u{1}é"), "\"a\\\"b\\\\c\\nd\\x01é\"");
    }
}
