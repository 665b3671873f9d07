//! Commands that run one workload on keys that the user names, and leave the keys.

use std::num::NonZeroU32;

use castd_common::errln;
use clap::{Args, Subcommand};

use super::load::{Access, LoadArgs};
use crate::error::LoadError;
use crate::load::driver::{Workload, measure};
use crate::load::keys::{Distribution, KeySpace};
use crate::load::work::Values;
use crate::load::work::empty::EmptyWorkload;
use crate::load::work::kv::{KvOptions, KvWorkload, Operation};
use crate::load::work::watch::{Scenario, WatchOptions, Watchers};
use crate::parse::{share, size, value_bytes};

/// Not below the prefix of `run`, which must be empty.
const DEFAULT_KEY_PREFIX: &str = "loadtest/";

#[derive(Debug, Subcommand)]
pub(crate) enum SingleCommand {
    /// Put keys. Leaves the keys.
    Put {
        /// Put each key once, in order, and then end.
        #[arg(long, conflicts_with_all = ["total", "duration", "warmup", "rate"])]
        each: bool,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Get keys that `fill` or `put --each` has put.
    Get {
        /// Allow stale results.
        #[arg(long)]
        serializable: bool,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Put keys, then read single keys, pages or counts. Leaves the keys.
    Range {
        /// Allow stale results.
        #[arg(long)]
        serializable: bool,
        /// Read all keys in pages of this size, instead of single keys.
        #[arg(long, conflicts_with = "count_only")]
        limit: Option<NonZeroU32>,
        /// Count all keys.
        #[arg(long)]
        count_only: bool,
        /// Read no values.
        #[arg(long)]
        keys_only: bool,
        /// Do not put the keys first: they exist.
        #[arg(long)]
        no_prefill: bool,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Update keys in transactions, as Kubernetes does. Leaves the keys.
    Txn {
        /// Do not put the keys first: they exist.
        #[arg(long)]
        no_prefill: bool,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Get and put keys. Leaves the keys.
    Mixed {
        /// Share of gets, from 0 to 1.
        #[arg(long, value_parser = share, default_value = "0.9")]
        reads: f64,
        /// Allow stale results.
        #[arg(long)]
        serializable: bool,
        /// Do not put the keys first: they exist.
        #[arg(long)]
        no_prefill: bool,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Put each key once, as fast as possible. Leaves the keys.
    Fill {
        /// Puts in each transaction; 1 for plain puts.
        #[arg(long, default_value = "100")]
        batch: NonZeroU32,
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Put and watch keys, and check every event. Leaves the keys.
    Watch {
        #[command(flatten)]
        options: WatchOptions,
        /// Size of a value: 256, 4k, 1MiB.
        #[arg(long, value_parser = value_bytes, default_value = "256")]
        value_size: usize,
        #[command(flatten)]
        load: LoadArgs,
    },
    /// Call a method that does nothing (see empty-server): the cost of gRPC itself.
    Empty(LoadArgs),
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Keys")]
pub(crate) struct KeyArgs {
    /// Number of keys (k and m allowed).
    #[arg(long, value_parser = size, default_value = "10000")]
    keys: u64,
    /// What every key starts with. A number with leading zeros follows [default: loadtest/].
    #[arg(long)]
    key_prefix: Option<String>,
    /// Size of a key with its prefix [default: 17. With --key-prefix: as short as possible, but at least 8].
    #[arg(long)]
    key_size: Option<usize>,
    /// Which keys the calls use.
    #[arg(long, value_enum, default_value = "random")]
    order: Distribution,
    /// Size of a value: 256, 4k, 1MiB.
    #[arg(long, value_parser = value_bytes, default_value = "256")]
    value_size: usize,
}

impl SingleCommand {
    pub(super) fn run(self) -> Result<bool, LoadError> {
        let usual = KvOptions::default();
        match self {
            Self::Put { each, keys, load } => {
                let operation = if each { Operation::Fill { batch: 1 } } else { Operation::Put };
                keys.run("put", operation, usual, &load)
            }
            Self::Get { serializable, keys, load } => {
                keys.run("get", Operation::Get { serializable }, usual, &load)
            }
            Self::Range { serializable, limit, count_only, keys_only, no_prefill, keys, load } => {
                let operation = match limit {
                    Some(_) => Operation::Pages,
                    None if count_only => Operation::Count,
                    None => Operation::Get { serializable },
                };
                let options = KvOptions {
                    serializable,
                    keys_only,
                    page_keys: limit.map(u32::from),
                    prefills: !no_prefill,
                    ..usual
                };
                keys.run("range", operation, options, &load)
            }
            Self::Txn { no_prefill, keys, load } => keys.run(
                "txn",
                Operation::Update,
                KvOptions { prefills: !no_prefill, ..usual },
                &load,
            ),
            Self::Mixed { reads, serializable, no_prefill, keys, load } => {
                let options = KvOptions { serializable, prefills: !no_prefill, ..usual };
                keys.run("mixed", Operation::Mixed { reads }, options, &load)
            }
            Self::Fill { batch, keys, load } => {
                keys.run("fill", Operation::Fill { batch: batch.get().into() }, usual, &load)
            }
            Self::Watch { options, value_size, load } => {
                let is_one_key = options.scenario == Scenario::FanOut && options.keys <= Some(1);
                if options.lag_max.is_some() && !is_one_key && options.scenario != Scenario::Past {
                    return Err(LoadError::Usage(
                        "--ahead needs fan-out with one key, or past".into(),
                    ));
                }
                warn_of_writes(&format!("keys that start with {:?}", options.key_prefix));
                load.run("watch", Access::Write, |plan| {
                    Watchers::of_puts(&options, plan)?.run(Values::new(value_size), plan)
                })
            }
            Self::Empty(load) => {
                load.run("empty", Access::Read, |plan| Ok(measure(&EmptyWorkload, plan)?.into()))
            }
        }
    }
}

impl KeyArgs {
    fn key_space(&self) -> Result<KeySpace, LoadError> {
        let prefix = self.key_prefix.as_deref().unwrap_or(DEFAULT_KEY_PREFIX);
        let keys = KeySpace::new(prefix, self.keys)?;
        // The default keys do not depend on --keys, so that `get` finds those of a larger `fill`.
        let is_default = self.key_prefix.is_none() && self.key_size.is_none();
        if is_default { Ok(keys) } else { keys.with_key_bytes(self.key_size) }
    }

    fn run(
        &self,
        name: &str,
        operation: Operation,
        options: KvOptions,
        load: &LoadArgs,
    ) -> Result<bool, LoadError> {
        let keys = self.key_space()?;
        let prefills = options.prefills;
        let workload = KvWorkload::new(operation, keys.clone(), Values::new(self.value_size))
            .with_options(KvOptions { distribution: self.order, ..options });
        let writes = prefills || workload.call_bytes() > 0;
        if writes {
            let [first, last] =
                [0, self.keys - 1].map(|index| keys.key(index).escape_ascii().to_string());
            warn_of_writes(&format!("the keys {first} to {last}"));
        }
        let access = if writes { Access::Write } else { Access::Read };
        let has_passed = load.run(name, access, |plan| workload.run(plan, None))?;
        if !has_passed && !writes {
            errln!(
                "loadtest: this command needs the keys of `loadtest fill`, with at least as many --keys"
            );
        }
        Ok(has_passed)
    }
}

fn warn_of_writes(keys: &str) {
    errln!("loadtest: this overwrites {keys} and leaves them; `loadtest run` does neither");
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::{Cli, Command};
    use super::*;

    #[test]
    fn watch_options_have_the_defaults_of_the_command_line() {
        let command = Cli::parse_from(["loadtest", "watch"]).command;
        let Command::Single(SingleCommand::Watch { options, .. }) = command else {
            panic!("not the watch command");
        };
        assert_eq!(options, WatchOptions::default());
    }
}
