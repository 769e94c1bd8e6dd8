//! The macros that declare a type together with its encoding.

/// Declares a struct that is encoded as its fields, in their order.
///
/// ```
/// # use swarmmq_codec::{Field, record};
/// record! {
///     /// A range of messages.
///     #[derive(Debug, PartialEq)]
///     pub struct Range {
///         pub first: u64,
///         pub last: u64,
///         pub readers: Vec<String> [max 8],
///         count: u64 = 0,
///     }
///     check |range| range.first <= range.last;
///     restore |range| range.count = range.last - range.first;
/// }
///
/// let range = Range { first: 1, last: 3, readers: Vec::new(), count: 2 };
/// assert_eq!(range.to_bytes(), [1, 3, 0][..]);
/// assert_eq!(Range::from_bytes(range.to_bytes()), Ok(range));
/// ```
///
/// * `[max N]` limits a number, or the length of a text, list or map, before anything is allocated.
/// * `= VALUE` leaves a field out of the bytes. It has this value after reading.
/// * `check` is a `fn(&Self) -> bool`. A value for which it is false is refused.
/// * `restore` is a `fn(&mut Self)`. It computes the fields that were left out.
#[macro_export]
macro_rules! record {
    (
        $(#[$meta:meta])*
        $vis:vis struct $type:ident {$(
            $(#[$field_meta:meta])*
            $field_vis:vis $field:ident: $of:ty $([max $max:expr])? $(= $value:expr)?
        ),* $(,)?}
        $(check $check:expr;)?
        $(restore $restore:expr;)?
    ) => {
        $(#[$meta])*
        $vis struct $type { $($(#[$field_meta])* $field_vis $field: $of,)* }

        impl $crate::Field for $type {
            fn put(&self, out: &mut $crate::BytesMut) {
                $($crate::step!(put out, &self.$field $(, $value)?);)*
            }

            fn read(reader: &mut $crate::Reader) -> Result<Self, $crate::DecodeError> {
                let read = Self {
                    $($field: $crate::step!(read reader, $field $([$max])? $(= $value)?),)*
                };
                $(reader.check(&read, $check, stringify!($type))?;)?
                $(
                    let (mut read, restore): (Self, fn(&mut Self)) = (read, $restore);
                    restore(&mut read);
                )?
                Ok(read)
            }
        }
    };
}

/// Declares an enum that is encoded as the number of its variant, then that variant's fields.
///
/// ```
/// # use swarmmq_codec::{Field, variants};
/// variants! {
///     /// A change of a queue.
///     #[derive(Debug, PartialEq)]
///     pub enum Change {
///         Purged = 1,
///         Renamed(String) = 2,
///         Settled { first: u64, count: u32 } = 3,
///     }
/// }
///
/// assert_eq!(Change::Settled { first: 7, count: 2 }.to_bytes(), [3, 7, 2][..]);
/// ```
///
/// Fields and `check` are those of [`record!`]; a variant has at most three fields without names.
/// `Inner(Other) = 4..=9` gives a range of numbers to another such enum, and adds no byte to it.
/// `| 20..=29` after it gives a second range. An unknown number is refused as
/// [`Unsupported`](crate::DecodeError::Unsupported). A number that is used twice does not compile:
///
/// ```compile_fail,E0081
/// swarmmq_codec::variants! { enum Twice { One = 1, Other = 1 } }
/// ```
#[macro_export]
macro_rules! variants {
    (
        $(#[$meta:meta])*
        $vis:vis enum $type:ident {$(
            $(#[$variant_meta:meta])*
            $variant:ident
            $(($first:ty $([max $first_max:expr])? $(, $second:ty $(, $third:ty)?)?))?
            $({$(
                $(#[$field_meta:meta])* $field:ident: $of:ty $([max $max:expr])? $(= $value:expr)?
            ),* $(,)?})?
            = $number:literal $(..= $last:literal)? $(| $more:literal ..= $more_last:literal)?
        ),* $(,)?}
        $(check $check:expr;)?
    ) => {
        $(#[$meta])*
        $vis enum $type {$(
            $(#[$variant_meta])*
            $variant $(($first $(, $second $(, $third)?)?))?
            $({ $($(#[$field_meta])* $field: $of,)* })?,
        )*}

        const _: () = {
            #[allow(dead_code, reason = "the compiler refuses a number that is used twice")]
            enum Numbers { $($variant = $number,)* }
        };

        impl $crate::Field for $type {
            fn put(&self, out: &mut $crate::BytesMut) {
                match self {$(
                    Self::$variant
                    $((
                        $crate::step!(bind first, $first)
                        $(, $crate::step!(bind second, $second)
                        $(, $crate::step!(bind third, $third))?)?
                    ))?
                    $({ $($field),* })? => {
                        $crate::step!(unless $($last)? { out.extend_from_slice(&[$number]) });
                        $(
                            <$first as $crate::Field>::put(first, out);
                            $(
                                <$second as $crate::Field>::put(second, out);
                                $(<$third as $crate::Field>::put(third, out);)?
                            )?
                        )?
                        $($($crate::step!(put out, $field $(, $value)?);)*)?
                    }
                )*}
            }

            fn read(reader: &mut $crate::Reader) -> Result<Self, $crate::DecodeError> {
                let read = match *reader.peek().first().ok_or($crate::DecodeError::Truncated)? {
                    $($number $(..= $last)? $(| $more..=$more_last)? => {
                        $crate::step!(unless $($last)? { reader.u8()? });
                        Self::$variant
                        $((
                            $crate::step!(read reader, $variant $([$first_max])?)
                            $(, <$second as $crate::Field>::read(reader)?
                            $(, <$third as $crate::Field>::read(reader)?)?)?
                        ))?
                        $({$(
                            $field: $crate::step!(read reader, $field $([$max])? $(= $value)?),
                        )*})?
                    })*
                    other => return Err($crate::DecodeError::Unsupported(stringify!($type), other)),
                };
                $(reader.check(&read, $check, stringify!($type))?;)?
                Ok(read)
            }
        }
    };
}

/// Encodes a type as another one: `encoded_as!(Type, Other, to, from)`.
///
/// * `to` is a `fn(&Type) -> Other`.
/// * `from` is a `fn(Other) -> Option<Type>`. `None` refuses the value.
#[macro_export]
macro_rules! encoded_as {
    ($type:ty, $other:ty, $to:expr, $from:expr) => {
        impl $crate::Field for $type {
            #[inline]
            fn put(&self, out: &mut $crate::BytesMut) {
                let to: fn(&Self) -> $other = $to;
                $crate::Field::put(&to(self), out);
            }

            #[inline]
            fn read(reader: &mut $crate::Reader) -> Result<Self, $crate::DecodeError> {
                let from: fn($other) -> Option<Self> = $from;
                from($crate::Field::read(reader)?)
                    .ok_or($crate::DecodeError::Invalid(stringify!($type)))
            }
        }
    };
}

/// Encodes structs around one value, such as `Offset(u64)`, as that value.
#[macro_export]
macro_rules! wrappers {
    ($($type:ident),* $(,)?) => {$(
        impl $crate::Field for $type {
            #[inline]
            fn put(&self, out: &mut $crate::BytesMut) {
                $crate::Field::put(&self.0, out);
            }

            #[inline]
            fn read(reader: &mut $crate::Reader) -> Result<Self, $crate::DecodeError> {
                $crate::Field::read(reader).map(Self)
            }
        }
    )*};
}

/// For tests: asserts that the text in the file at `path`, below the caller's crate, is `text`.
/// With `SWARMMQ_RECORD` in the environment it writes the file instead.
#[macro_export]
macro_rules! assert_recorded {
    ($path:literal, $text:expr) => {
        #[allow(clippy::disallowed_methods, reason = "only tests use files and the environment")]
        {
            let (path, text) = (concat!(env!("CARGO_MANIFEST_DIR"), "/", $path), $text);
            if std::env::var_os("SWARMMQ_RECORD").is_some() {
                std::fs::write(path, &text).expect("the file can be written");
            }
            let recorded = std::fs::read_to_string(path).expect("the file can be read");
            let first = recorded.lines().zip(text.lines()).find(|(old, new)| old != new);
            assert!(
                recorded == text,
                "{path} differs, first in {first:#?}\nIf that is meant, baseline/README.md says \
                 how to record it."
            );
        }
    };
}

/// The parts of [`record!`] and [`variants!`] that depend on whether something optional is there.
#[doc(hidden)]
#[macro_export]
macro_rules! step {
    (put $out:ident, $field:expr) => {
        $crate::Field::put($field, $out)
    };
    (put $out:ident, $field:expr, $value:expr) => {
        let _ = $field;
    };
    (read $reader:ident, $name:ident $([$max:expr])?) => {{
        $($reader.limit($max as u64, stringify!($name))?;)?
        $crate::Field::read($reader)?
    }};
    (read $reader:ident, $name:ident = $value:expr) => {
        $value
    };
    (bind $name:ident, $type:ty) => {
        $name
    };
    (unless { $action:expr }) => {
        $action
    };
    (unless $last:literal { $action:expr }) => {};
}
