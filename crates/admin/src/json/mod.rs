//! Values as JSON, for the history, the dashboard, the audit log and `--json`.

#[cfg(feature = "json")]
mod line;

use bytes::Bytes;
use serde::{Serialize, Serializer};

#[cfg(feature = "json")]
pub use self::line::Json;

/// Declares a [record](swarmmq_codec::record) that is also a JSON object with the same fields.
macro_rules! view {
    ($($record:tt)*) => {
        swarmmq_codec::record! { #[derive(serde::Serialize)] $($record)* }
    };
}
pub(crate) use view;

/// Declares an enum whose variants have a number, a name and a meaning. Numbers are never reused.
macro_rules! names {
    (
        $(#[$doc:meta])*
        $type:ident { $($variant:ident = $number:literal, $name:literal, $meaning:literal;)* }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $type { $(#[doc = $meaning] $variant = $number,)* }

        impl $type {
            /// All variants.
            pub const ALL: &'static [Self] = &[$(Self::$variant),*];

            /// Name in JSON and on the command line.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name),* }
            }

            /// Explanation for operators.
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning),* }
            }
        }

        swarmmq_codec::encoded_as!($type, u8, |this| *this as u8, |number| {
            Self::ALL.iter().copied().find(|known| *known as u8 == number)
        });
        swarmmq_protocol::shown_as!($type => |this| this.name());
    };
}
pub(crate) use names;

/// Shows only how many bytes there are: `{"bytes":12}`.
pub(crate) fn length<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Length {
        bytes: usize,
    }
    Length { bytes: bytes.len() }.serialize(serializer)
}
