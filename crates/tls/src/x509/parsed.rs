//! The fields of a certificate (RFC 5280, section 4.1).

use std::ops::Range;

use x509_parser::prelude::{ASN1Time, FromDer};

use super::Invalid::{self, Malformed};
use super::der::{INTEGER, Reader, SEQUENCE, SET, constructed, primitive};
use super::extensions::Extensions;
use super::key::PublicKey;

/// The encoded number of X.509 version 3, the only version with extensions.
const VERSION_3: usize = 2;
/// 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

/// A well-formed certificate, which need not be trusted.
pub(crate) struct Parsed<'a> {
    pub(super) encoded: &'a [u8],
    /// The part that the issuer has signed.
    pub(super) signed: &'a [u8],
    pub(super) signature_algorithm: &'a [u8],
    pub(super) signature: &'a [u8],
    pub(super) is_version_3: bool,
    pub(crate) serial: &'a [u8],
    /// Encoded, as is `subject`: Go compares these names byte by byte.
    pub(super) issuer: &'a [u8],
    pub(crate) subject: &'a [u8],
    /// The last common name of the subject; may be empty.
    pub(crate) common_name: String,
    /// Seconds since 1970. For Go, a certificate expires when the second of notAfter begins.
    pub(crate) validity: Range<i64>,
    pub(crate) key: PublicKey<'a>,
    pub(super) extensions: Extensions<'a>,
}

impl<'a> Parsed<'a> {
    pub(crate) fn new(encoded: &'a [u8]) -> Result<Self, Invalid> {
        let read = |fields: &mut Reader<'a>| {
            Some((fields.encoded()?, fields.contents(SEQUENCE)?, fields.aligned_bits()?))
        };
        let (signed, signature_algorithm, signature) =
            Reader::all(encoded, |all| all.nested(SEQUENCE, read)).ok_or(Malformed("encoding"))?;
        let fields = Reader::all(signed, |all| all.nested(SEQUENCE, SignedFields::read));
        let fields = fields.ok_or(Malformed("encoding"))?;
        let is_version_3 = fields.version == VERSION_3;
        if fields.version > VERSION_3 || (!is_version_3 && fields.extensions.is_some()) {
            return Err(Malformed("version"));
        }
        if fields.signature_algorithm != signature_algorithm {
            return Err(Malformed("signature algorithm"));
        }
        common_name(fields.issuer).ok_or(Malformed("issuer"))?;
        let serial = Reader::all(fields.serial, |serial| serial.unsigned(INTEGER));
        let validity = Reader::all(fields.validity, |times| Some(time(times)?..time(times)?));
        Ok(Self {
            encoded,
            signed,
            signature_algorithm,
            signature,
            is_version_3,
            serial: serial.ok_or(Malformed("or negative serial number"))?,
            issuer: fields.issuer,
            subject: fields.subject,
            common_name: common_name(fields.subject).ok_or(Malformed("subject"))?,
            validity: validity.ok_or(Malformed("validity"))?,
            key: PublicKey::parse(fields.key).ok_or(Malformed("public key"))?,
            extensions: fields.extensions.map(Extensions::parse).transpose()?.unwrap_or_default(),
        })
    }

    /// The subject alternative names.
    pub(crate) fn names(&self) -> &[super::Name<'a>] {
        &self.extensions.names
    }

    /// Whether an alternative name matches a host name or address. The common name never does.
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        self.names().iter().any(|name| name.matches_host(host))
    }
}

/// The undecoded fields of a TBSCertificate.
struct SignedFields<'a> {
    version: usize,
    serial: &'a [u8],
    signature_algorithm: &'a [u8],
    issuer: &'a [u8],
    validity: &'a [u8],
    subject: &'a [u8],
    key: &'a [u8],
    extensions: Option<&'a [u8]>,
}

impl<'a> SignedFields<'a> {
    fn read(fields: &mut Reader<'a>) -> Option<Self> {
        let version = |field: &mut Reader<'a>, tag| field.nested(tag, |it| it.number(INTEGER));
        Some(Self {
            version: fields.optional(constructed(0), version)?.unwrap_or(0),
            serial: fields.encoded()?,
            signature_algorithm: fields.contents(SEQUENCE)?,
            issuer: fields.encoded()?,
            validity: fields.contents(SEQUENCE)?,
            subject: fields.encoded()?,
            key: fields.encoded()?,
            extensions: {
                let _issuer_id = fields.optional(primitive(1), Reader::contents)?;
                let _subject_id = fields.optional(primitive(2), Reader::contents)?;
                fields.optional(constructed(3), Reader::contents)?
            },
        })
    }
}

fn time(reader: &mut Reader<'_>) -> Option<i64> {
    const UTC: u8 = 0x17;
    const GENERALIZED: u8 = 0x18;
    let encoded = reader.encoded()?;
    let ([UTC, 13, digits @ .., b'Z'] | [GENERALIZED, 15, digits @ .., b'Z']) = encoded else {
        return None;
    };
    if !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    ASN1Time::from_der(encoded).ok().map(|(_, time)| time.timestamp())
}

/// The last common name in a distinguished name; `None` if any attribute is malformed.
fn common_name<'a>(encoded: &'a [u8]) -> Option<String> {
    let attribute = |fields: &mut Reader<'a>| Some((fields.oid()?, text(fields)?));
    let sets = Reader::all(encoded, |name| name.list(SEQUENCE, |set| set.records(SET, attribute)))?;
    let found = sets.into_iter().flatten().rfind(|(oid, _)| *oid == COMMON_NAME);
    Some(found.map(|(_, text)| text).unwrap_or_default())
}

fn text(reader: &mut Reader<'_>) -> Option<String> {
    const UTF8: u8 = 12;
    const NUMERIC: u8 = 18;
    const PRINTABLE: u8 = 19;
    const TELETEX: u8 = 20;
    const IA5: u8 = 22;
    const BMP: u8 = 30;
    let (tag, bytes) = reader.any()?;
    let latin_1 = |is_allowed: fn(&u8) -> bool| -> Option<String> {
        bytes.iter().map(|byte| is_allowed(byte).then_some(char::from(*byte))).collect()
    };
    match tag {
        UTF8 => String::from_utf8(bytes.to_vec()).ok(),
        NUMERIC => latin_1(|byte| byte.is_ascii_digit() || *byte == b' '),
        PRINTABLE => latin_1(|it| it.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(it)),
        TELETEX => latin_1(|_| true),
        IA5 => latin_1(u8::is_ascii),
        BMP => bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).chunks(2).map(bmp_char).collect(),
        _ => None,
    }
}

/// `None` for surrogates and noncharacters.
fn bmp_char(bytes: &[u8]) -> Option<char> {
    match u16::from_be_bytes(bytes.try_into().ok()?) {
        0xfdd0..=0xfdef | 0xfffe.. => None,
        code => char::from_u32(code.into()),
    }
}
