//! Prints results in the formats of etcdctl.

use castd_common::cli::{self, Failure, Format};
use castd_proto::mvccpb::KeyValue;

use super::fields::Show;

/// The exit code for formats that a command does not have.
const UNSUPPORTED: u8 = 4;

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
            Format::Json => cli::write(format!("{}\n", response.json(self.hex)).as_bytes()),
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

    /// A key and its value, a line each.
    pub(super) fn pair(self, kv: &KeyValue, value_only: bool) -> Vec<u8> {
        let text = |bytes: &[u8]| {
            if self.hex {
                bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect::<String>().into()
            } else {
                bytes.to_vec()
            }
        };
        let mut lines = Vec::new();
        if !value_only {
            lines.extend(text(&kv.key));
            lines.push(b'\n');
        }
        lines.extend(text(&kv.value));
        lines.push(b'\n');
        lines
    }
}

pub(super) fn lines(rows: &[Vec<String>]) -> String {
    rows.iter().map(|row| row.join(", ") + "\n").collect()
}
