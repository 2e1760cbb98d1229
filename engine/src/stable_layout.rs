//! rkyv archives whose bytes do not depend on rkyv's features.
//!
//! rkyv takes its byte order, alignment and pointer width from Cargo features, which are the embedding program's to
//! choose. The types of [`archived!`] always have the layout of its defaults: little-endian, aligned, with 32-bit
//! offsets. The tests run with the opposite of each.

use std::marker::{PhantomData, PhantomPinned};
use std::ptr;

use rkyv::bytecheck::{CheckBytes, Verify};
use rkyv::munge::munge;
use rkyv::rancor::{Fallible, ResultExt, Source};
use rkyv::rend::{i32_le, u16_le, u32_le, u64_le, u128_le};
use rkyv::ser::{Writer, WriterExt};
use rkyv::validation::{ArchiveContext, ArchiveContextExt};
use rkyv::with::{ArchiveWith, DeserializeWith, Map, SerializeWith, With};
use rkyv::{Archive, Deserialize, Place, Portable, Serialize};

/// Declares a struct or an enum with a stable archive. `field: Type as Wrapper` names another wrapper than [`Stable`].
macro_rules! archived {
    (
        $(#[$meta:meta])* $vis:vis struct $name:ident {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $type:ty $(as $with:ty)?,)*
        }
    ) => {
        #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        $(#[$meta])* $vis struct $name {
            $($(#[$field_meta])* #[rkyv(with = $crate::stable_layout::Wrapper<$($with)?>)] $field_vis $field: $type,)*
        }

        impl $crate::stable_layout::HasStableLayout for $name {}
    };
    (
        $(#[$meta:meta])* $vis:vis enum $name:ident {
            $($(#[$variant_meta:meta])* $variant:ident $({
                $($(#[$field_meta:meta])* $field:ident: $type:ty $(as $with:ty)?,)*
            })?,)*
        }
    ) => {
        #[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
        $(#[$meta])* $vis enum $name {
            $($(#[$variant_meta])* $variant $({
                $($(#[$field_meta])* #[rkyv(with = $crate::stable_layout::Wrapper<$($with)?>)] $field: $type,)*
            })?,)*
        }

        impl $crate::stable_layout::HasStableLayout for $name {}
    };
}
pub(crate) use archived;

pub(crate) type Wrapper<W = Stable> = W;

/// The wrapper for numbers, strings, vectors and the types of [`archived!`].
pub struct Stable;

/// The wrapper for a `Vec<u8>`: the layout of [`Stable`], copied in one piece.
pub struct Bytes;

/// A type all of whose fields are archived with this module's wrappers.
pub trait HasStableLayout: Archive {}

impl<T: HasStableLayout> ArchiveWith<T> for Stable {
    type Archived = T::Archived;
    type Resolver = T::Resolver;

    fn resolve_with(field: &T, resolver: T::Resolver, out: Place<T::Archived>) {
        field.resolve(resolver, out);
    }
}

impl<T: HasStableLayout + Serialize<S>, S: Fallible + ?Sized> SerializeWith<T, S> for Stable {
    fn serialize_with(field: &T, serializer: &mut S) -> Result<T::Resolver, S::Error> {
        field.serialize(serializer)
    }
}

impl<T: HasStableLayout, A: Deserialize<T, D>, D: Fallible + ?Sized> DeserializeWith<A, T, D> for Stable {
    fn deserialize_with(field: &A, deserializer: &mut D) -> Result<T, D::Error> {
        field.deserialize(deserializer)
    }
}

macro_rules! numbers {
    ($($native:ty => $archived:ty),*) => {$(
        impl ArchiveWith<$native> for Stable {
            type Archived = $archived;
            type Resolver = ();

            fn resolve_with(field: &$native, (): (), out: Place<$archived>) {
                out.write(<$archived>::from(*field));
            }
        }

        impl<S: Fallible + ?Sized> SerializeWith<$native, S> for Stable {
            fn serialize_with(_: &$native, _: &mut S) -> Result<(), S::Error> {
                Ok(())
            }
        }

        impl<D: Fallible + ?Sized> DeserializeWith<$archived, $native, D> for Stable {
            fn deserialize_with(field: &$archived, _: &mut D) -> Result<$native, D::Error> {
                Ok(<$native>::from(*field))
            }
        }
    )*};
}

numbers!(bool => bool, u8 => u8, u16 => u16_le, u32 => u32_le, u64 => u64_le, u128 => u128_le);

/// The wrapper for an `Option`.
pub(crate) type Optional = Map<Stable>;

/// An archived vector: where its items are, counted from the span itself, and how many.
#[derive(Portable, CheckBytes)]
#[bytecheck(crate = rkyv::bytecheck, verify)]
#[repr(C)]
pub struct Span<T> {
    offset: i32_le,
    len: u32_le,
    items: PhantomData<(T, PhantomPinned)>,
}

impl<T> Span<T> {
    fn pointer(&self) -> *const [T] {
        let first = ptr::from_ref(self).wrapping_byte_offset(self.offset.to_native() as isize);
        ptr::slice_from_raw_parts(first.cast(), self.len.to_native() as usize)
    }

    fn items(&self) -> &[T] {
        // SAFETY: a span exists only inside an archive, and `verify` has checked its items.
        unsafe { &*self.pointer() }
    }

    fn write(position: usize, len: usize, out: Place<Self>) {
        let distance = offset_between(out.pos(), position);
        munge!(let Self { offset, len: out_len, items: _ } = out);
        offset.write(distance.into());
        out_len.write(u32::try_from(len).expect("no archive has 2 GiB").into());
    }
}

fn offset_between(from: usize, to: usize) -> i32 {
    i32::try_from(to as i64 - from as i64).expect("no archive has 2 GiB")
}

// SAFETY: it succeeds only if the items are inside the archive, aligned, valid, and part of no other value.
unsafe impl<T: CheckBytes<C>, C: Fallible<Error: Source> + ArchiveContext + ?Sized> Verify<C> for Span<T> {
    fn verify(&self, context: &mut C) -> Result<(), C::Error> {
        let items = self.pointer();
        // SAFETY: `in_subtree` has checked the bounds and the alignment.
        context.in_subtree(items, |context| unsafe { <[T]>::check_bytes(items, context) })
    }
}

impl<T> ArchiveWith<Vec<T>> for Stable
where
    Self: ArchiveWith<T>,
{
    type Archived = Span<<Self as ArchiveWith<T>>::Archived>;
    type Resolver = usize;

    fn resolve_with(field: &Vec<T>, position: usize, out: Place<Self::Archived>) {
        Span::write(position, field.len(), out);
    }
}

impl<T, S: Fallible + Writer + ?Sized> SerializeWith<Vec<T>, S> for Stable
where
    Self: SerializeWith<T, S>,
{
    fn serialize_with(field: &Vec<T>, serializer: &mut S) -> Result<usize, S::Error> {
        let items = || field.iter().map(With::<T, Self>::cast);
        let resolvers = items().map(|item| item.serialize(serializer)).collect::<Result<Vec<_>, _>>()?;
        let position = serializer.align_for::<<Self as ArchiveWith<T>>::Archived>()?;
        for (item, resolver) in items().zip(resolvers) {
            // SAFETY: the resolver is this item's, and the size of an item is a multiple of its alignment.
            unsafe { serializer.resolve_aligned(item, resolver) }?;
        }
        Ok(position)
    }
}

impl<T, A, D: Fallible + ?Sized> DeserializeWith<Span<A>, Vec<T>, D> for Stable
where
    Self: DeserializeWith<A, T, D>,
{
    fn deserialize_with(field: &Span<A>, deserializer: &mut D) -> Result<Vec<T>, D::Error> {
        let mut all = Vec::with_capacity(field.items().len());
        for item in field.items() {
            all.push(<Self as DeserializeWith<A, T, D>>::deserialize_with(item, deserializer)?);
        }
        Ok(all)
    }
}

impl ArchiveWith<Vec<u8>> for Bytes {
    type Archived = Span<u8>;
    type Resolver = usize;

    fn resolve_with(field: &Vec<u8>, position: usize, out: Place<Span<u8>>) {
        Span::write(position, field.len(), out);
    }
}

impl<S: Fallible + Writer + ?Sized> SerializeWith<Vec<u8>, S> for Bytes {
    fn serialize_with(field: &Vec<u8>, serializer: &mut S) -> Result<usize, S::Error> {
        let position = serializer.pos();
        serializer.write(field).map(|()| position)
    }
}

impl<D: Fallible + ?Sized> DeserializeWith<Span<u8>, Vec<u8>, D> for Bytes {
    fn deserialize_with(field: &Span<u8>, _: &mut D) -> Result<Vec<u8>, D::Error> {
        Ok(field.items().to_vec())
    }
}

/// An archived string. Up to eight bytes are inline, padded with `0xff`. A longer one has a length, with the bits `10`
/// at the top of its first byte, where no UTF-8 begins; and an offset.
#[derive(Portable, CheckBytes)]
#[bytecheck(crate = rkyv::bytecheck, verify)]
#[repr(C, align(4))]
pub struct Text([u8; INLINE_BYTES], PhantomPinned);

const INLINE_BYTES: usize = 8;

impl Text {
    /// The bytes of a string that is not inline.
    fn pointer(&self) -> Option<*const [u8]> {
        let both = u64::from_le_bytes(self.0);
        let marked_len = both as u32;
        let offset = (both >> 32) as i32;
        let len = (marked_len & 0x3f) | ((marked_len >> 8) << 6);
        let first = ptr::from_ref(self).wrapping_byte_offset(offset as isize);
        (marked_len & 0xc0 == 0x80).then_some(ptr::slice_from_raw_parts(first.cast(), len as usize))
    }

    fn bytes(&self) -> &[u8] {
        match self.pointer() {
            // SAFETY: a text exists only inside an archive, and `verify` has checked its bounds.
            Some(bytes) => unsafe { &*bytes },
            None => &self.0[..self.0.iter().take_while(|byte| **byte != 0xff).count()],
        }
    }
}

// SAFETY: it succeeds only if the bytes are inside the archive, and part of no other value.
unsafe impl<C: Fallible<Error: Source> + ArchiveContext + ?Sized> Verify<C> for Text {
    fn verify(&self, context: &mut C) -> Result<(), C::Error> {
        self.pointer().map_or(Ok(()), |bytes| context.in_subtree(bytes, |_| Ok(())))
    }
}

impl ArchiveWith<String> for Stable {
    type Archived = Text;
    type Resolver = usize;

    fn resolve_with(field: &String, position: usize, out: Place<Text>) {
        let mut bytes = [0xff; INLINE_BYTES];
        if let Some(inline) = bytes.get_mut(..field.len()) {
            inline.copy_from_slice(field.as_bytes());
        } else {
            let len = field.len() as u64;
            assert!(len < 1 << 30, "no string has 1 GiB");
            let offset = u64::from(offset_between(out.pos(), position).cast_unsigned());
            bytes = ((len & 0x3f) | 0x80 | ((len >> 6) << 8) | (offset << 32)).to_le_bytes();
        }
        munge!(let Text(out_bytes, _) = out);
        out_bytes.write(bytes);
    }
}

impl<S: Fallible + Writer + ?Sized> SerializeWith<String, S> for Stable {
    fn serialize_with(field: &String, serializer: &mut S) -> Result<usize, S::Error> {
        let position = serializer.pos();
        if INLINE_BYTES < field.len() {
            serializer.write(field.as_bytes())?;
        }
        Ok(position)
    }
}

impl<D: Fallible<Error: Source> + ?Sized> DeserializeWith<Text, String, D> for Stable {
    fn deserialize_with(field: &Text, _: &mut D) -> Result<String, D::Error> {
        String::from_utf8(field.bytes().to_vec()).into_error()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rkyv::rancor::Failure;
    use rkyv::util::AlignedVec;

    archived! {
        #[derive(Debug, PartialEq)]
        struct Sample {
            small: u16,
            names: Vec<String>,
            large: u64,
        }
    }

    fn sample() -> Sample {
        Sample { small: 0x0102, names: vec!["ab".into(), "ninebytes".into()], large: 3 }
    }

    #[test]
    fn the_layout_is_the_default_one_although_the_tests_choose_another() {
        assert_eq!((size_of::<rkyv::Archived<usize>>(), align_of::<rkyv::Archived<u64>>()), (8, 1));
        assert_eq!(*rkyv::to_bytes::<Failure>(&1_u16).unwrap(), [0, 1]);
        let expected: [&[u8]; 6] = [
            b"ninebytes\0\0\0",
            b"ab\xff\xff\xff\xff\xff\xff",
            b"\x89\0\0\0\xec\xff\xff\xff\0\0\0\0",
            b"\x02\x01\0\0",
            b"\xe8\xff\xff\xff\x02\0\0\0\0\0\0\0",
            b"\x03\0\0\0\0\0\0\0",
        ];
        assert_eq!(*rkyv::to_bytes::<Failure>(&sample()).unwrap(), expected.concat());
    }

    #[test]
    fn a_length_or_an_offset_that_leaves_the_archive_is_refused() {
        // The long string's length and offset, the vector's offset and length, and a byte of each string.
        for (position, byte) in [(21, 1), (24, 0xe0), (36, 0xd0), (36, 0xe9), (40, 9), (0, 0xff), (12, 0xc0)] {
            let mut bytes: AlignedVec = rkyv::to_bytes::<Failure>(&sample()).unwrap();
            bytes[position] = byte;
            assert!(rkyv::from_bytes::<Sample, Failure>(&bytes).is_err(), "byte {position}");
        }
    }

    proptest! {
        #[test]
        fn values_come_back(names in prop::collection::vec(".{0,100}", 0..4), large: u64) {
            let sample = Sample { small: 1, names, large };
            let bytes = rkyv::to_bytes::<Failure>(&sample).unwrap();
            assert_eq!(rkyv::from_bytes::<Sample, Failure>(&bytes).unwrap(), sample);
        }
    }
}
