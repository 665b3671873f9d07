//! The command-line tools: [`ctl`] is the client `castctl`, and [`utl`] is `castutl`, which works
//! on the files of stopped members. [`check`] and [`health`] are commands of `castd`.

pub(crate) mod check;
pub mod ctl;
pub(crate) mod health;
pub mod utl;
