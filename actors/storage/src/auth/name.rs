//! Handles user and role names that are not valid UTF-8. etcd 3.6 and older accept such names.
//!
//! The API of etcd 3.7 allows only valid UTF-8 in names. So castd replaces each invalid byte with a
//! private-use character: U+10FE00 plus the byte's value. When castd writes files in etcd's format,
//! it restores the original bytes.

/// A byte that is not valid UTF-8 is replaced by the character `ESCAPE_BASE + byte`.
const ESCAPE_BASE: u32 = 0x10_fe00;

/// Converts bytes to a name, and escapes each byte that is not valid UTF-8.
pub(crate) fn name_from_bytes(bytes: &[u8]) -> String {
    let mut name = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        name.push_str(chunk.valid());
        let escape = |byte: &u8| char::from_u32(ESCAPE_BASE + u32::from(*byte));
        name.extend(chunk.invalid().iter().filter_map(escape));
    }
    name
}

/// The inverse of [`name_from_bytes`]: turns the escape characters in `name` back into the original
/// bytes.
pub(super) fn name_to_bytes(name: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(name.len());
    for character in name.chars() {
        // The offset fits into a byte only for the 256 escape characters.
        let escape_offset = u32::from(character).wrapping_sub(ESCAPE_BASE);
        match u8::try_from(escape_offset) {
            Ok(byte) => bytes.push(byte),
            Err(_) => {
                let mut buffer = [0; 4];
                let utf8 = character.encode_utf8(&mut buffer);
                bytes.extend_from_slice(utf8.as_bytes());
            }
        }
    }
    // A client may have put escape characters into a name itself. Unescaping them could produce
    // another user's name, such as `root`. So keep the name unchanged unless escaping `bytes`
    // reproduces it.
    if name_from_bytes(&bytes) == name { bytes } else { name.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_through_bytes() {
        for bytes in [&b"root"[..], b"\xff", b"a\xc3", "ä".as_bytes()] {
            assert_eq!(name_to_bytes(&name_from_bytes(bytes)), bytes);
        }
        for name in ["\u{10fe72}oot", "\u{10fec3}\u{10fea4}"] {
            assert_eq!(name_to_bytes(name), name.as_bytes());
        }
    }
}
