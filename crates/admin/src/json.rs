//! Values as JSON, for the history, the dashboard and `--json`.

use bytes::Bytes;
use swarmmq_protocol::{
    delivery::Priority,
    id::{Address, ClusterId, ConsumerId, GroupName, MessageId, NodeId, Offset, ShardId, Term},
    time::{Instant, WallTime},
};

/// A value that can be shown as JSON.
pub trait Json {
    /// The value as JSON.
    fn json(&self) -> String;
}

/// A JSON object. The names need no escaping, and the values are JSON already.
pub fn json_object(fields: &[(&str, String)]) -> String {
    let fields: Vec<String> =
        fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}

/// A JSON string.
pub fn json_text(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out += &format!("\\u{:04x}", u32::from(c)),
            c => out.push(c),
        }
    }
    out + "\""
}

/// Declares a [record](swarmmq_codec::record) that is also a JSON object with the same fields.
macro_rules! view {
    (
        $(#[$meta:meta])*
        $vis:vis struct $type:ident {
            $($(#[$field_meta:meta])* $field_vis:vis $field:ident: $of:ty),* $(,)?
        }
    ) => {
        swarmmq_codec::record! {
            $(#[$meta])*
            $vis struct $type { $($(#[$field_meta])* $field_vis $field: $of,)* }
        }

        impl $crate::json::Json for $type {
            fn json(&self) -> String {
                $crate::json::json_object(&[
                    $((stringify!($field), $crate::json::Json::json(&self.$field))),*
                ])
            }
        }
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
        $crate::json::shown_as!($type => |this| $crate::json::json_text(this.name()));
    };
}
pub(crate) use names;

/// Implements [`Json`] for types with a function.
macro_rules! shown_as {
    ($type:ty, $($more:ty),+ => $json:expr) => {
        $crate::json::shown_as!($type => $json);
        $crate::json::shown_as!($($more),+ => $json);
    };
    ($type:ty => $json:expr) => {
        impl $crate::json::Json for $type {
            fn json(&self) -> String {
                let json: fn(&Self) -> String = $json;
                json(self)
            }
        }
    };
}
pub(crate) use shown_as;

shown_as!(bool, u8, u16, u32, u64, i64 => ToString::to_string);
shown_as!(u128 => |this| format!("\"{this:032x}\""));
shown_as!(String, Address, GroupName, MessageId => |this| json_text(&this.to_string()));
shown_as!(ClusterId, ConsumerId, NodeId, Offset, ShardId, Term => |this| this.0.json());
shown_as!(Instant, WallTime => |this| this.0.json());
shown_as!(Priority => |this| json_text(this.text()));
shown_as!(Bytes => |this| json_object(&[("bytes", this.len().to_string())]));

impl<T: Json> Json for Option<T> {
    fn json(&self) -> String {
        self.as_ref().map_or_else(|| "null".to_owned(), T::json)
    }
}

impl<T: Json> Json for Vec<T> {
    fn json(&self) -> String {
        format!("[{}]", self.iter().map(T::json).collect::<Vec<_>>().join(","))
    }
}

impl<A: Json, B: Json> Json for (A, B) {
    fn json(&self) -> String {
        format!("[{},{}]", self.0.json(), self.1.json())
    }
}
