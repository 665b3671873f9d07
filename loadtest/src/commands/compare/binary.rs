//! What a comparison compares: castd, etcd, or a mix of both.

use std::path::{Path, PathBuf};

use crate::cluster::program::Program;
use crate::error::LoadError;

/// The programs behind one row of each workload.
#[derive(Debug, Clone)]
pub(super) struct Binary {
    /// Unique in a comparison.
    pub(super) name: String,
    pub(super) program: Program,
    /// What members run before they are swapped to `program`: for castd the first etcd.
    pub(super) predecessor: Program,
    /// In a mixed cluster, the number of members that run `program`.
    pub(super) swapped: Option<usize>,
    /// Whether HTTP has a port of its own, so that the client port has only gRPC.
    pub(super) has_http_port: bool,
}

impl Binary {
    /// All programs of a comparison, castd first.
    pub(super) fn all(
        castd: Option<&Path>,
        castd_flags: &[String],
        etcds: &[PathBuf],
        etcd_flags: &[String],
    ) -> Result<Vec<Self>, LoadError> {
        let mut all: Vec<Self> = Vec::new();
        for path in etcds {
            let program = Program { flags: etcd_flags.to_vec(), ..Program::new(path)? };
            let number = program.version.split_whitespace().last().unwrap_or_default();
            let mut name = format!("etcd {number}");
            // Two builds of one version.
            while all.iter().any(|other| other.name == name) {
                name.push_str(" (again)");
            }
            all.push(Self {
                name,
                predecessor: program.clone(),
                program,
                swapped: None,
                has_http_port: false,
            });
        }
        if let Some(path) = castd {
            let program = Program { flags: castd_flags.to_vec(), ..Program::new(path)? };
            let predecessor = all.first().map_or(&program, |etcd| &etcd.program).clone();
            all.insert(
                0,
                Self {
                    name: "castd".into(),
                    program,
                    predecessor,
                    swapped: None,
                    has_http_port: false,
                },
            );
        }
        Ok(all)
    }

    pub(super) fn has_replicas(&self) -> bool {
        self.programs().all(Program::can_join)
    }

    /// The programs that its members run during a workload.
    pub(super) fn programs(&self) -> impl Iterator<Item = &Program> {
        std::iter::once(&self.program).chain(self.swapped.map(|_| &self.predecessor))
    }

    /// The same with `--listen-client-http-urls`.
    pub(super) fn with_http_port(&self) -> Self {
        Self {
            name: format!("{} with an HTTP port", self.name),
            has_http_port: true,
            ..self.clone()
        }
    }

    /// A cluster in which only `swapped` of the members run this program.
    pub(super) fn mixed(&self, swapped: usize, members: usize) -> Result<Self, LoadError> {
        if !(1..members).contains(&swapped) {
            let text = format!("--mixed {swapped} must be above 0 and below --members {members}");
            return Err(LoadError::Usage(text));
        }
        let name = format!("{} on {swapped} of {members}", self.name);
        Ok(Self { name, swapped: Some(swapped), ..self.clone() })
    }
}
