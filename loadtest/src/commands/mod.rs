//! The commands. Each plans what is to be done, and judges the results in a [`Report`](crate::report::Report).

pub(crate) mod chaos;
pub(crate) mod compare;
pub(crate) mod diff;
pub(crate) mod disk;
pub(crate) mod merge;
pub(crate) mod record;
pub(crate) mod run;
pub(crate) mod sim;
