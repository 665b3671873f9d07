//! An ordered map that is cheap to clone. Clones share their unchanged tree nodes, so a write after
//! a clone costs only O(log n).

use std::ops::{Deref, DerefMut};

use bincode::de::{BorrowDecoder, Decoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Decode, Encode};
use rpds::RedBlackTreeMapSync;

/// A copy-on-write ordered map. Its bincode encoding equals the encoding of a `BTreeMap`, or of a
/// `BTreeSet` if `V` is `()`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SharedMap<K: Ord, V>(RedBlackTreeMapSync<K, V>);

impl<K: Ord, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<K: Ord, V> Deref for SharedMap<K, V> {
    type Target = RedBlackTreeMapSync<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<K: Ord, V> DerefMut for SharedMap<K, V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl<K: Ord + Encode, V: Encode> Encode for SharedMap<K, V> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.size().encode(encoder)?;
        for pair in self.iter() {
            pair.encode(encoder)?;
        }
        Ok(())
    }
}

impl<C, K: Ord + Decode<C>, V: Decode<C>> Decode<C> for SharedMap<K, V> {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let mut map = Self::default();
        let pair_count = u64::decode(decoder)?;
        for _ in 0..pair_count {
            map.insert_mut(K::decode(decoder)?, V::decode(decoder)?);
        }
        Ok(map)
    }
}

impl<'de, C, K: Ord + Decode<C>, V: Decode<C>> BorrowDecode<'de, C> for SharedMap<K, V> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        Self::decode(decoder)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::codec;

    fn encoded(value: &impl Encode) -> Vec<u8> {
        let mut bytes = Vec::new();
        codec::append(value, &mut bytes);
        bytes
    }

    #[test]
    fn encoding_matches_btree_map_and_btree_set() {
        let map = encoded(&BTreeMap::from_iter((0..300_u32).map(|n| (n * 7 % 300, n))));
        assert_eq!(encoded(&codec::read::<SharedMap<u32, u32>>(&map).unwrap()), map);
        let set = encoded(&BTreeSet::from_iter(0..300_u32));
        assert_eq!(encoded(&codec::read::<SharedMap<u32, ()>>(&set).unwrap()), set);
    }
}
