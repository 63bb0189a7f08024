//! Implements [`Pack`], the serialisation of snapshots, for numbers, strings and collections, and
//! provides the macros that implement it for the rows of the state.

use std::collections::VecDeque;
use std::sync::Arc;

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::ids::{
    ClusterId, CompositeNo, Digest, Fence, HistoryPosition, Incarnation, LogIndex, RequestId,
    RunId, RunNo, SectionNo, Session, WorkerId, WorkerNo,
};
use dagmar_types::time::{LogTime, Span, WallTime};

use super::pack::{Pack, Reader, RestoreError, Writer};
use crate::cow_map::CowMap;
use crate::cow_table::Column;
use crate::deadlines::Deadlines;

/// Stores a struct as a sequence of its fields. Their order is the stored format and never changes.
/// Fields added by a later version follow, as in `{ a, b; 4: c }`, and get their default in older
/// snapshots. Derived fields are not stored and start with their default.
#[macro_export]
macro_rules! fields {
    ($name:ident {
        $($field:ident),* $(,)?
        $(; $since:literal: $($later:ident),* $(,)?)*
        $(; derived: $($derived:ident),*)?
    }) => {
        impl $crate::stored::Pack for $name {
            fn pack(&self, writer: &mut $crate::stored::Writer<'_>) {
                $( self.$field.pack(writer); )*
                $( if writer.version() >= $since {
                    $( self.$later.pack(writer); )*
                } )*
            }

            fn unpack(reader: &mut $crate::stored::Reader<'_>) -> Result<Self, $crate::stored::RestoreError> {
                Ok($name {
                    $( $field: $crate::stored::Pack::unpack(reader)?, )*
                    $( $( $later: if reader.version() >= $since {
                        $crate::stored::Pack::unpack(reader)?
                    } else {
                        Default::default()
                    }, )* )*
                    $( $( $derived: Default::default(), )* )?
                })
            }
        }
    };
}

/// Stores an enum as the number beside each variant, followed by the variant's fields in the order
/// in which they are listed. `then 0` adds a number that carries no data.
#[macro_export]
macro_rules! numbered {
    ($name:ident { $(
        $variant:ident $(($inner:ident))? $({ $($field:ident),* })? = $number:literal $(then $padding:literal)?
    ),* $(,)? }) => {
        impl $crate::stored::Pack for $name {
            fn pack(&self, writer: &mut $crate::stored::Writer<'_>) {
                writer.varint(match self { $( $name::$variant { .. } => $number, )* });
                match self { $(
                    $name::$variant $(($inner))? $({ $($field),* })? => {
                        $( $inner.pack(writer); )?
                        $( $( $field.pack(writer); )* )?
                        $( writer.varint($padding); )?
                    }
                )* }
            }

            fn unpack(reader: &mut $crate::stored::Reader<'_>) -> Result<Self, $crate::stored::RestoreError> {
                match reader.varint()? {
                    $( $number => {
                        $( let $inner = $crate::stored::Pack::unpack(reader)?; )?
                        $( $( let $field = $crate::stored::Pack::unpack(reader)?; )* )?
                        $( if reader.varint()? != $padding {
                            return Err($crate::stored::RestoreError::Malformed("wrong padding"));
                        } )?
                        Ok($name::$variant $(($inner))? $({ $($field),* })?)
                    } )*
                    _ => Err($crate::stored::RestoreError::Malformed(concat!("an unknown ", stringify!($name)))),
                }
            }
        }
    };
}

/// Stores types in the encoding that they have in commands.
#[macro_export]
macro_rules! encoded {
    ($($name:ident),*) => { $(
        impl $crate::stored::Pack for $name {
            fn pack(&self, writer: &mut $crate::stored::Writer<'_>) {
                let bytes = dagmar_types::encoding::encode(self);
                writer.bytes(&bytes);
            }

            fn unpack(reader: &mut $crate::stored::Reader<'_>) -> Result<Self, $crate::stored::RestoreError> {
                dagmar_types::encoding::decode(&reader.bytes()?)
                    .map_err(|_| $crate::stored::RestoreError::Malformed(concat!("an invalid ", stringify!($name))))
            }
        }
    )* };
}

/// Stores unsigned integers as varints.
macro_rules! unsigned {
    ($($name:ty),*) => { $(
        impl Pack for $name {
            #[inline]
            fn pack(&self, writer: &mut Writer<'_>) {
                writer.varint(u64::from(*self));
            }

            #[inline]
            fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
                reader.varint_as()
            }
        }
    )* };
}

/// Stores newtypes as the value that they wrap.
#[macro_export]
macro_rules! wrapped {
    ($($name:ident),*) => { $(
        impl $crate::stored::Pack for $name {
            fn pack(&self, writer: &mut $crate::stored::Writer<'_>) {
                self.0.pack(writer);
            }

            fn unpack(reader: &mut $crate::stored::Reader<'_>) -> Result<Self, $crate::stored::RestoreError> {
                Ok($name($crate::stored::Pack::unpack(reader)?))
            }
        }
    )* };
}

unsigned!(u8, u32, u64);
wrapped!(
    ClusterId,
    RunNo,
    WorkerNo,
    SectionNo,
    CompositeNo,
    Fence,
    Session,
    LogIndex,
    HistoryPosition,
    WorkerId,
    RequestId,
    RunId,
    LogTime,
    Span
);
fields!(Incarnation { number, nonce });

impl Pack for bool {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(u64::from(*self));
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(reader.varint_as::<u8>()? != 0)
    }
}

impl Pack for i32 {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.signed_varint(i64::from(*self));
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        i32::try_from(reader.signed_varint()?)
            .map_err(|_| RestoreError::Malformed("a number out of range"))
    }
}

impl Pack for u128 {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(*self as u64);
        writer.varint((*self >> 64) as u64);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let low = reader.varint()?;
        let high = reader.varint()?;
        Ok(u128::from(high) << 64 | u128::from(low))
    }
}

impl Pack for WallTime {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.signed_varint(self.0);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        reader.signed_varint().map(WallTime)
    }
}

impl Pack for Digest {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let bytes = reader.bytes()?.try_into();
        bytes
            .map(Digest)
            .map_err(|_| RestoreError::Malformed("a digest of the wrong length"))
    }
}

impl Pack for String {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.bytes(self.as_bytes());
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        String::from_utf8(reader.bytes()?)
            .map_err(|_| RestoreError::Malformed("a string that is not valid UTF-8"))
    }
}

impl<T: Pack> Pack for Option<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.is_some().pack(writer);
        if let Some(inner) = self {
            inner.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(if bool::unpack(reader)? {
            Some(T::unpack(reader)?)
        } else {
            None
        })
    }
}

impl<T: Pack> Pack for Box<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        (**self).pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        T::unpack(reader).map(Box::new)
    }
}

impl<A: Pack, B: Pack> Pack for (A, B) {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.0.pack(writer);
        self.1.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok((A::unpack(reader)?, B::unpack(reader)?))
    }
}

/// Stores a length, then that many items.
fn pack_sequence<'a, T: Pack + 'a>(
    length: usize,
    items: impl Iterator<Item = &'a T>,
    writer: &mut Writer<'_>,
) {
    writer.varint(length as u64);
    for item in items {
        item.pack(writer);
    }
}

impl<T: Pack> Pack for Vec<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        pack_sequence(self.len(), self.iter(), writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let length = reader.varint()?;
        (0..length).map(|_| T::unpack(reader)).collect()
    }
}

impl<T: Pack> Pack for Arc<[T]> {
    fn pack(&self, writer: &mut Writer<'_>) {
        pack_sequence(self.len(), self.iter(), writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Vec::unpack(reader).map(Arc::from)
    }
}

impl<T: Pack> Pack for VecDeque<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        pack_sequence(self.len(), self.iter(), writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Vec::unpack(reader).map(VecDeque::from)
    }
}

impl<T: Pack + Ord> Pack for SortedSet<T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        pack_sequence(self.len(), self.iter(), writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(Vec::unpack(reader)?.into_iter().collect())
    }
}

impl<K: Pack + Ord, T: Pack> Pack for SortedMap<K, T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(self.len() as u64);
        for (key, value) in self {
            key.pack(writer);
            value.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(Vec::<(K, T)>::unpack(reader)?.into_iter().collect())
    }
}

impl<K: Pack + Ord + Clone, T: Pack + Clone> Pack for CowMap<K, T> {
    fn pack(&self, writer: &mut Writer<'_>) {
        writer.varint(self.len() as u64);
        for (key, value) in self.iter() {
            key.pack(writer);
            value.pack(writer);
        }
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        Ok(Vec::<(K, T)>::unpack(reader)?.into_iter().collect())
    }
}

impl<K: Pack + Ord + Clone> Pack for Deadlines<K, LogTime> {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.by_key().pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        CowMap::<K, LogTime>::unpack(reader).map(Deadlines::from)
    }
}

impl<T: Pack + Clone, const ROWS: usize> Pack for Column<T, ROWS> {
    fn pack(&self, writer: &mut Writer<'_>) {
        pack_sequence(self.len(), self.iter(), writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut column = Column::default();
        for _ in 0..reader.varint()? {
            column.push(T::unpack(reader)?);
        }
        Ok(column)
    }
}
