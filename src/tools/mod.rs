//! The tools for the command line: [`ctl`] is the client `castctl`, and [`utl`] is `castutl`, which
//! works on the files of members that do not run.

#[cfg(test)]
mod abbreviations_tests;
pub mod ctl;
pub mod utl;
