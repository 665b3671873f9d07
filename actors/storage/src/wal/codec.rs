//! Encodes and decodes values with bincode. Decoding limits the memory that it allocates, and
//! `decode` rejects trailing bytes.

use super::WalError;

/// Maximum number of bytes that decoding one value may allocate. Without a limit, a damaged length
/// field could make bincode allocate so much memory that the process aborts.
const LIMIT_BYTES: usize = 1 << 20;

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_little_endian().with_limit::<LIMIT_BYTES>()
}

/// Appends the encoding of `value` to `out`.
pub(super) fn encode<T: bincode::Encode>(value: &T, out: &mut Vec<u8>) -> Result<(), WalError> {
    bincode::encode_into_std_write(value, out, config())
        .map(|_| ())
        .map_err(|e| WalError::Encode(e.to_string()))
}

/// Decodes a value at the start of `bytes` and returns it with the remaining bytes.
pub(super) fn decode_front<T: bincode::Decode<()>>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    let (value, used) =
        bincode::decode_from_slice(bytes, config()).map_err(|e| format!("does not decode: {e}"))?;
    let rest = bytes.get(used..).ok_or("decoded beyond the end")?;
    Ok((value, rest))
}

/// Decodes one value from `bytes`. Fails if any bytes are left over.
pub(super) fn decode<T: bincode::Decode<()>>(bytes: &[u8]) -> Result<T, String> {
    let (value, rest) = decode_front(bytes)?;
    if !rest.is_empty() {
        return Err(format!("{} bytes follow the value", rest.len()));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut bytes = Vec::new();
        encode(&7u64, &mut bytes).unwrap();
        assert_eq!(decode::<u64>(&bytes), Ok(7));
        bytes.push(0);
        assert!(decode::<u64>(&bytes).unwrap_err().contains("1 bytes follow"));
    }

    #[test]
    fn damaged_length_is_an_error_without_allocation() {
        let mut bytes = Vec::new();
        encode(&u64::MAX, &mut bytes).unwrap();
        assert!(decode::<Vec<u8>>(&bytes).is_err());
    }
}
