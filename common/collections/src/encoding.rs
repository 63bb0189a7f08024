//! The encodings of maps and sets, which are those of `BTreeMap` and `BTreeSet`.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use bincode::de::{BorrowDecoder, Decoder};
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Decode, Encode};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{SortedMap, SortedSet};

/// prost requires a `BTreeMap` for the maps in protobuf messages.
impl<K: Ord, V> From<SortedMap<K, V>> for BTreeMap<K, V> {
    fn from(map: SortedMap<K, V>) -> Self {
        BTreeMap::from_iter(map)
    }
}

impl<K: Ord, V> From<BTreeMap<K, V>> for SortedMap<K, V> {
    fn from(map: BTreeMap<K, V>) -> Self {
        SortedMap::from_iter(map)
    }
}

impl<K: Encode, V: Encode> Encode for SortedMap<K, V> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.len().encode(encoder)?;
        for (key, value) in self {
            key.encode(encoder)?;
            value.encode(encoder)?;
        }
        Ok(())
    }
}

impl<C, K: Decode<C> + Ord, V: Decode<C>> Decode<C> for SortedMap<K, V> {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        decode_map(decoder, Decode::decode)
    }
}

impl<'de, C, K, V> BorrowDecode<'de, C> for SortedMap<K, V>
where
    K: BorrowDecode<'de, C> + Ord,
    V: BorrowDecode<'de, C>,
{
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        decode_map(decoder, BorrowDecode::borrow_decode)
    }
}

fn decode_map<K: Ord, V, D: Decoder>(
    decoder: &mut D,
    decode_entry: impl Fn(&mut D) -> Result<(K, V), DecodeError>,
) -> Result<SortedMap<K, V>, DecodeError> {
    let len = usize::decode(decoder)?;
    // This refuses a length that exceeds the decoder's limit. Each entry then claims its own bytes.
    decoder.claim_container_read::<(K, V)>(len)?;

    let mut map = SortedMap::new();
    for _ in 0..len {
        decoder.unclaim_bytes_read(size_of::<(K, V)>());
        let (key, value) = decode_entry(decoder)?;
        map.insert(key, value);
    }
    Ok(map)
}

impl<T: Encode> Encode for SortedSet<T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.encode(encoder)
    }
}

impl<C, T: Decode<C> + Ord> Decode<C> for SortedSet<T> {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Ok(SortedSet(SortedMap::decode(decoder)?))
    }
}

impl<'de, C, T: BorrowDecode<'de, C> + Ord> BorrowDecode<'de, C> for SortedSet<T> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        Ok(SortedSet(SortedMap::borrow_decode(decoder)?))
    }
}

impl<K: Serialize, V: Serialize> Serialize for SortedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self)
    }
}

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Deserialize<'de> for SortedMap<K, V> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MapVisitor(PhantomData))
    }
}

struct MapVisitor<K, V>(PhantomData<(K, V)>);

impl<'de, K: Deserialize<'de> + Ord, V: Deserialize<'de>> Visitor<'de> for MapVisitor<K, V> {
    type Value = SortedMap<K, V>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut map = SortedMap::new();
        while let Some((key, value)) = entries.next_entry()? {
            map.insert(key, value);
        }
        Ok(map)
    }
}

impl<T: Serialize> Serialize for SortedSet<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'de, T: Deserialize<'de> + Ord> Deserialize<'de> for SortedSet<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(SortedSet::from_iter(Vec::<T>::deserialize(deserializer)?))
    }
}
