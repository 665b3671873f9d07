//! Reads the values of many records, block by block.

use bytes::Bytes;

use super::block::{Block, Slot};
use super::log::BLOCKS_AHEAD;
use crate::block_file::{MayWait, WaitPolicy};
use crate::damage::Damage;

/// A read that must not block copies at most this many bytes from block files, even if they are in
/// the page cache.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// A read that touches this many blocks is probably one page of a paginated list. The next page
/// usually needs the neighbouring values, so they are prefetched.
const LIST_BLOCKS_MIN: usize = 4;

/// A value to read.
#[derive(Clone, Copy, Debug)]
pub(super) struct WantedValue<'a> {
    pub(super) at: Slot<'a>,
    /// Where the caller wants the value: an index or an offset.
    pub(super) target: usize,
}

/// Passes each wanted value to `deliver`, with its target. The values may enter the cache.
pub(super) fn read_values<W: WaitPolicy>(
    wanted: &mut [WantedValue<'_>],
    wait: W,
    mut deliver: impl FnMut(usize, Bytes),
) -> Result<(), W::Error> {
    if let Err(miss) = wait.permission()
        && saved_bytes(wanted) > COPIED_BYTES_MAX
    {
        return Err(miss);
    }
    if let [WantedValue { at: (block, slot), target }] = *wanted {
        deliver(target, block.value(slot, wait)?);
        return Ok(());
    }
    for_each_block(wanted, wait, |block, slots, group| {
        for (wanted, value) in group.iter().zip(block.values_at(slots, wait)?) {
            deliver(wanted.target, value);
        }
        Ok(())
    })
}

/// Lends each wanted value to `visit`, with its target. The values do not enter the cache, because a
/// long list would only replace them again.
pub(super) fn scan_values(
    wanted: &mut [WantedValue<'_>],
    wait: MayWait,
    mut visit: impl FnMut(usize, &[u8]),
) -> Result<(), Damage> {
    for_each_block(wanted, wait, |block, slots, group| {
        block.scan_values(slots, wait, |index, value| visit(group[index].target, value))
    })
}

/// Calls `read` once for each block, in revision order, with its ascending slots and their entries of
/// `wanted`. Prefetches the later blocks.
fn for_each_block<W: WaitPolicy>(
    wanted: &mut [WantedValue<'_>],
    wait: W,
    mut read: impl FnMut(&Block, &[usize], &[WantedValue<'_>]) -> Result<(), W::Error>,
) -> Result<(), W::Error> {
    wanted.sort_unstable_by_key(|WantedValue { at: (block, slot), .. }| (block.first(), *slot));
    let groups: Vec<&[WantedValue<'_>]> =
        wanted.chunk_by(|a, b| std::ptr::eq(a.at.0, b.at.0)).collect();
    let mut slots = Vec::new();
    for (number, group) in groups.iter().enumerate() {
        let (block, _) = group[0].at;
        // Prefetch a later block, if more than one of its values is needed.
        if wait.may_wait()
            && let Some([WantedValue { at: (later_block, _), .. }, _, ..]) =
                groups.get(number + BLOCKS_AHEAD)
        {
            later_block.read_ahead();
        }
        if wait.may_wait() && groups.len() >= LIST_BLOCKS_MIN {
            block.read_surroundings();
        }
        slots.clear();
        slots.extend(group.iter().map(|WantedValue { at: (_, slot), .. }| slot));
        read(block, &slots, group)?;
    }
    Ok(())
}

/// Total size of the wanted values that are stored in block files.
fn saved_bytes(wanted: &[WantedValue<'_>]) -> usize {
    let slots = wanted.iter().map(|wanted| wanted.at);
    let saved = slots.filter(|(block, _)| block.place().is_some());
    saved.map(|(block, slot)| block.record_bytes(slot)).sum()
}
