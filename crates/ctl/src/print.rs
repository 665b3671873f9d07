//! Prints results in the formats of etcdctl.

use castd_common::cli::{self, Failure, Format};
use castd_common::go::hex_escape;
use castd_proto::mvccpb::KeyValue;

use super::fields::Show;

/// The exit code for formats that a command does not have.
const UNSUPPORTED: u8 = 4;

/// A long list is written in parts of this size.
const WRITE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy)]
pub(super) struct Printer {
    pub(super) format: Format,
    pub(super) hex: bool,
}

impl Printer {
    /// Prints a response. `simple` writes it for people, with the end of its last line.
    pub(super) fn print<M: Show>(
        self,
        response: &M,
        simple: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        match self.format {
            Format::Simple => cli::write(simple().as_bytes()),
            Format::Json => cli::write((response.json(self.hex) + "\n").as_bytes()),
            Format::Protobuf => cli::write(&response.encode_to_vec()),
            Format::Fields => match response.fields(self.hex) {
                Some(fields) => cli::write(fields.as_bytes()),
                None => Err(self.unsupported()),
            },
            Format::Table => Err(self.unsupported()),
        }
    }

    pub(super) fn unsupported(self) -> Failure {
        let name = format!("{:?}", self.format).to_lowercase();
        Failure::new(UNSUPPORTED, format!("{name} not supported as output format"))
    }

    /// Prints `heading`, and then each key and its value, a line each.
    pub(super) fn print_pairs(
        self,
        heading: &str,
        pairs: &[KeyValue],
        value_only: bool,
    ) -> Result<(), Failure> {
        let mut text = heading.as_bytes().to_vec();
        for kv in pairs {
            self.append_pair(kv, value_only, &mut text);
            if text.len() >= WRITE_BYTES {
                cli::write(&text)?;
                text.clear();
            }
        }
        cli::write(&text)
    }

    /// Appends a key and its value, a line each.
    pub(super) fn append_pair(self, kv: &KeyValue, value_only: bool, text: &mut Vec<u8>) {
        if !value_only {
            self.append_line(&kv.key, text);
        }
        self.append_line(&kv.value, text);
    }

    fn append_line(self, bytes: &[u8], text: &mut Vec<u8>) {
        if self.hex {
            text.extend(bytes.iter().copied().flat_map(hex_escape));
        } else {
            text.extend_from_slice(bytes);
        }
        text.push(b'\n');
    }
}

pub(super) fn lines(rows: &[Vec<String>]) -> String {
    rows.iter().map(|row| row.join(", ") + "\n").collect()
}
