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

use std::fmt::Write as _;

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// JSON with the escapes of Go. The value has only texts, numbers and lists.
pub fn to_json(value: &impl serde::Serialize) -> String {
    // Cannot fail for such values.
    let json = serde_json::to_string(value).unwrap_or_default();
    json.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}

/// Quotes `text` like Go's `%q`.
pub fn quote(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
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
            c if (c as u32) < 0x20 || c == '\u{7f}' => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\x{:02x}", c as u32);
            }
            '\u{80}'..='\u{ffff}' if !is_printable(c) => out += &format!("\\u{:04x}", c as u32),
            '\u{10000}'.. if !is_printable(c) => out += &format!("\\U{:08x}", c as u32),
            c => out.push(c),
        }
    }
    out.push('"');
    out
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
