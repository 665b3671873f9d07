//! The encodings of a file: UTF-8, and UTF-16 with a byte order mark.

use super::error::{Position, Problem, YamlError};

const BYTE_ORDER_MARK: char = '\u{feff}';

/// The text of a file, without a byte order mark.
pub(super) fn decode(bytes: &[u8]) -> Result<String, YamlError> {
    match bytes {
        [0xff, 0xfe, ..] => collect(utf16(bytes, u16::from_le_bytes)),
        [0xfe, 0xff, ..] => collect(utf16(bytes, u16::from_be_bytes)),
        _ => collect(bytes.utf8_chunks().flat_map(|chunk| {
            chunk.valid().chars().map(Some).chain(chunk.invalid().iter().map(|_| None))
        })),
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> impl Iterator<Item = Option<char>> {
    let (pairs, rest) = bytes.as_chunks();
    let characters = char::decode_utf16(pairs.iter().copied().map(unit));
    characters.map(Result::ok).chain(rest.iter().map(|_| None))
}

/// Checks and joins characters. `None` stands for invalid bytes.
fn collect(characters: impl Iterator<Item = Option<char>>) -> Result<String, YamlError> {
    let mut text = String::new();
    let mut position = Position { line: 1, column: 1 };
    for character in characters.skip_while(|character| *character == Some(BYTE_ORDER_MARK)) {
        // UTF-32, and UTF-16 without a mark, appear as text with zeros.
        let character = match character {
            None | Some('\0') => return Err(Problem::Encoding.at(position)),
            Some(character) => character,
        };
        match character {
            '\n' if text.ends_with('\r') => {}
            '\n' | '\r' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                position = Position { line: position.line + 1, column: 1 };
            }
            // Concatenating files leaves such a mark. The parser would count it as indentation.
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
