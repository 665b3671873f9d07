//! Reads PEM files (RFC 7468) in every form that Go reads.
//!
//! The readers of rustls and x509-parser fail on header lines and on a damaged block anywhere in the
//! file, and rustls takes the format of a key from its label.

use std::path::Path;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use rustls::pki_types::PrivateKeyDer;

use crate::x509::der::{INTEGER, OCTET_STRING, Reader, SEQUENCE};

static BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_allow_trailing_bits(true)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// The part of a file between a `BEGIN` line and its `END` line.
pub struct Block {
    /// The type, such as `CERTIFICATE`.
    pub label: String,
    /// The decoded bytes.
    pub contents: Vec<u8>,
}

impl Block {
    /// The contents as a private key in PKCS #1, PKCS #8 or SEC 1, whatever the label says.
    pub fn private_key(&self) -> Option<PrivateKeyDer<'static>> {
        let der = Reader::new(&self.contents).encoded()?;
        let mut fields = Reader::new(Reader::new(der).contents(SEQUENCE)?);
        // Each format starts with a version, and has another type in its second field.
        fields.number(INTEGER)?;
        match fields.any()?.0 {
            INTEGER => Some(PrivateKeyDer::Pkcs1(der.to_vec().into())),
            SEQUENCE => Some(PrivateKeyDer::Pkcs8(der.to_vec().into())),
            OCTET_STRING => Some(PrivateKeyDer::Sec1(der.to_vec().into())),
            _ => None,
        }
    }
}

/// The blocks in the `text` of a file. Damaged blocks are skipped with a warning that names `path`.
pub fn blocks(text: &[u8], path: &Path) -> Vec<Block> {
    let text = format!("\n{}", String::from_utf8_lossy(text).replace('\r', "\n"));
    let mut blocks = Vec::new();
    for (section, position) in text.split("\n-----BEGIN ").skip(1).zip(1..) {
        match decode(section) {
            Some(block) => blocks.push(block),
            None => tracing::warn!(path = %path.display(), position, "skipped a damaged PEM block"),
        }
    }
    blocks
}

/// Decodes the block whose label starts `section`.
fn decode(section: &str) -> Option<Block> {
    let (first_line, rest) = section.split_once('\n')?;
    let label = first_line.trim_end().strip_suffix("-----")?;
    let (body, _) = rest.split_once(&format!("\n-----END {label}-----"))?;
    let data = body.lines().skip_while(|line| line.is_empty() || line.contains(':'));
    let data: String = data.flat_map(str::split_ascii_whitespace).collect();
    Some(Block { label: label.to_owned(), contents: BASE64.decode(data).ok()? })
}
