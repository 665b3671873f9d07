//! The command-line tools: [`ctl`] is the client `castctl`, and [`utl`] is `castutl`, which works
//! on the files of stopped members.

pub mod ctl;
pub mod utl;
