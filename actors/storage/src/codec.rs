//! Encodes and decodes castd's own records with bincode, where one record fills a whole buffer. WAL
//! headers and the parts of a checkpoint do not use this module, because they are read from the
//! front of longer buffers, and have their own size limits.
//!
//! Callers verify a record's checksum before they decode it. Decoding always has a size limit,
//! because without one bincode 2.0.1 aborts on a corrupt length. Bytes after the record are an
//! error.

use bincode::config::{Configuration, Limit, LittleEndian, Varint};

/// Length limit of a record in bytes.
const LIMIT: usize = 1 << 30;

type Config = Configuration<LittleEndian, Varint, Limit<LIMIT>>;

const fn config() -> Config {
    bincode::config::standard().with_limit::<LIMIT>()
}

/// Why a record cannot be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The bytes end too early.
    #[error("the record is truncated")]
    Truncated,
    /// A number is out of its field's range.
    #[error("a field is out of range")]
    OutOfRange,
    /// This many unexpected bytes follow the record.
    #[error("{0} trailing bytes after the record")]
    TrailingBytes(usize),
    /// The record is invalid for any other reason. Holds the error message.
    #[error("not a valid record: {0}")]
    Invalid(String),
}

/// Appends the encoded `value` to `out`.
pub fn append<T: bincode::Encode>(value: &T, out: &mut Vec<u8>) {
    bincode::encode_into_std_write(value, out, config())
        .expect("a Vec takes every byte, and records are below the limit");
}

/// Decodes a value that borrows from `bytes`.
///
/// # Errors
/// When the bytes are not exactly one value.
pub fn read_borrowed<'a, T: bincode::BorrowDecode<'a, ()>>(
    bytes: &'a [u8],
) -> Result<T, CodecError> {
    let (value, used) =
        bincode::borrow_decode_from_slice(bytes, config()).map_err(|error| codec_error(&error))?;
    check_length(value, used, bytes)
}

/// Decodes a value.
///
/// # Errors
/// When the bytes are not exactly one value.
pub fn read<T: bincode::Decode<()>>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) =
        bincode::decode_from_slice(bytes, config()).map_err(|error| codec_error(&error))?;
    check_length(value, used, bytes)
}

/// Returns the decoded `value`, or an error if `bytes` continues after the `used` bytes.
fn check_length<T>(value: T, used: usize, bytes: &[u8]) -> Result<T, CodecError> {
    match bytes.len() - used {
        0 => Ok(value),
        trailing => Err(CodecError::TrailingBytes(trailing)),
    }
}

fn codec_error(error: &bincode::error::DecodeError) -> CodecError {
    match error {
        bincode::error::DecodeError::UnexpectedEnd { .. } => CodecError::Truncated,
        other => CodecError::Invalid(other.to_string()),
    }
}
