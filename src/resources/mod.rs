//! How a member divides its memory, cores and file descriptors.

pub(crate) mod descriptors;
pub(crate) mod full_memory;
pub(crate) mod plan;
pub(crate) mod planned_memory;
