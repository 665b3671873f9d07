//! The command-line tools: [`ctl`] is the client `castctl`, and [`utl`] is `castutl`, which works
//! on the files of stopped members.

#[cfg(test)]
mod abbreviations_tests;
pub mod ctl;
pub mod utl;
