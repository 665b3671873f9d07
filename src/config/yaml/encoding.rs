//! Decodes a YAML file, which must be UTF-8, or UTF-16 with a byte order mark.

use super::error::{Position, Problem, YamlError};

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Decodes the bytes of a file into text. A leading byte order mark is dropped.
pub(super) fn decode(bytes: &[u8]) -> Result<String, YamlError> {
    match bytes {
        [0xff, 0xfe, ..] => collect(utf16(bytes, u16::from_le_bytes)),
        [0xfe, 0xff, ..] => collect(utf16(bytes, u16::from_be_bytes)),
        _ => collect(utf8(bytes)),
    }
}

/// Decodes UTF-8. Yields `None` for each invalid byte.
fn utf8(bytes: &[u8]) -> impl Iterator<Item = Option<char>> {
    bytes.utf8_chunks().flat_map(|chunk| {
        let valid = chunk.valid().chars().map(Some);
        let invalid = chunk.invalid().iter().map(|_| None);
        valid.chain(invalid)
    })
}

/// Decodes UTF-16. `to_code_unit` combines two bytes, and so determines the byte order. Yields
/// `None` for an unpaired surrogate, and for a leftover byte at the end.
fn utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> impl Iterator<Item = Option<char>> {
    let (pairs, odd_byte) = bytes.as_chunks();
    let characters = char::decode_utf16(pairs.iter().copied().map(to_code_unit));
    characters.map(Result::ok).chain(odd_byte.iter().map(|_| None))
}

/// Joins decoded characters into a string, and rejects characters that are not allowed in the file.
/// A `None` in `characters` stands for bytes that could not be decoded.
fn collect(characters: impl Iterator<Item = Option<char>>) -> Result<String, YamlError> {
    let mut text = String::new();
    let mut position = Position { line: 1, column: 1 };
    for character in characters.skip_while(|character| *character == Some(BYTE_ORDER_MARK)) {
        // A NUL character indicates an unsupported encoding: UTF-32, or UTF-16 without a byte order
        // mark.
        let character = match character {
            None | Some('\0') => return Err(Problem::Encoding.at(position)),
            Some(character) => character,
        };
        match character {
            // CR LF is one line break, which was already counted at the CR.
            '\n' if text.ends_with('\r') => {}
            '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                position = Position { line: position.line + 1, column: 1 };
            }
            // Concatenating files can leave a byte order mark at the start of a line. The parser
            // would count the mark as indentation.
            BYTE_ORDER_MARK if position.column == 1 => {
                return Err(Problem::LateByteOrderMark.at(position));
            }
            _ if character.is_control() && character != '\t' => {
                return Err(Problem::ControlCharacter(character).at(position));
            }
            _ => position.column += 1,
        }
        text.push(character);
    }
    Ok(text)
}
