//! Derives both conversions between one of our structs and its message from a table of its fields.

use std::collections::HashMap;

use dagmar_types::collections::SortedMap;

use super::MalformedMessage;

/// A type that always has the same form in a message.
pub trait WireField: Sized {
    type Wire;

    fn to_wire(&self) -> Self::Wire;

    fn from_wire(wire: Self::Wire) -> Result<Self, MalformedMessage>;
}

/// Implements [`WireField`] with an expression for each direction:
/// `wire_field! { Ours => Wire, |ours| to_wire, |wire| from_wire }`.
macro_rules! wire_field {
    ($ours:ty => $wire:ty, |$value:ident| $to:expr, |$message:ident| $from:expr) => {
        impl $crate::convert::fields::WireField for $ours {
            type Wire = $wire;

            fn to_wire(&self) -> $wire {
                let $value = self;
                $to
            }

            fn from_wire($message: $wire) -> Result<Self, $crate::convert::MalformedMessage> {
                $from
            }
        }
    };
}
pub(super) use wire_field;

/// Implements `From<&Ours>` for the message, and `TryFrom<Message>` and [`WireField`] for our struct.
/// It compiles only if the table has every field of both.
///
/// A row is `field [=> name in the message] [with module]`. The module converts the field instead of
/// [`plain`]. It has the functions `to_wire` and `from_wire`; the second one also gets the name of
/// the field, for its errors. The fields after `; unsent:` are not in the message, and get their
/// defaults.
///
/// ```text
/// wire_struct! {
///     TimelineRow <=> TimelineRow {
///         label,
///         ready_at => ready_time,
///         path with step_path,
///     }
/// }
/// ```
macro_rules! wire_struct {
    ($ours:ident <=> $wire:ident {
        $($field:ident $(=> $renamed:ident)? $(with $module:ident)?,)+
        $(; unsent: $($unsent:ident),+)?
    }) => {
        // A macro cannot give an optional argument a default. So each `[…]` lists the argument, if
        // there is one, and then its default, and the `@rows` rule takes whichever comes first.
        $crate::convert::fields::wire_struct! {
            @rows $ours $wire [$($($unsent)+)?]
            $({ $field [$($renamed)? $field] [$($module)? plain] })+
        }
    };
    (@rows $ours:ident $wire:ident [$($unsent:ident)*] $({
        $field:ident [$name:ident $($unused_name:ident)?] [$module:ident $($unused_module:ident)?]
    })+) => {
        impl From<&$ours> for $crate::v1::$wire {
            fn from(value: &$ours) -> Self {
                use $crate::convert::fields::plain;
                Self {
                    $($name: $module::to_wire(&value.$field),)+
                }
            }
        }

        impl TryFrom<$crate::v1::$wire> for $ours {
            type Error = $crate::convert::MalformedMessage;

            fn try_from(message: $crate::v1::$wire) -> Result<Self, Self::Error> {
                use $crate::convert::fields::plain;
                Ok(Self {
                    $($field: $module::from_wire(message.$name, stringify!($name))?,)+
                    $($unsent: Default::default(),)*
                })
            }
        }

        $crate::convert::fields::wire_field! {
            $ours => $crate::v1::$wire, |value| value.into(), |message| message.try_into()
        }
    };
}
pub(super) use wire_struct;

impl<T: WireField> WireField for Option<T> {
    type Wire = Option<T::Wire>;

    fn to_wire(&self) -> Self::Wire {
        self.as_ref().map(T::to_wire)
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, MalformedMessage> {
        wire.map(T::from_wire).transpose()
    }
}

impl<T: WireField> WireField for Vec<T> {
    type Wire = Vec<T::Wire>;

    fn to_wire(&self) -> Self::Wire {
        self.iter().map(T::to_wire).collect()
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, MalformedMessage> {
        wire.into_iter().map(T::from_wire).collect()
    }
}

impl<T: WireField> WireField for Box<T> {
    type Wire = T::Wire;

    fn to_wire(&self) -> Self::Wire {
        T::to_wire(self)
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, MalformedMessage> {
        T::from_wire(wire).map(Box::new)
    }
}

impl<T: WireField> WireField for SortedMap<String, T> {
    type Wire = HashMap<String, T::Wire>;

    fn to_wire(&self) -> Self::Wire {
        self.iter()
            .map(|(key, value)| (key.clone(), value.to_wire()))
            .collect()
    }

    fn from_wire(wire: Self::Wire) -> Result<Self, MalformedMessage> {
        wire.into_iter()
            .map(|(key, value)| Ok((key, T::from_wire(value)?)))
            .collect()
    }
}

/// A field that is converted by the [`WireField`] implementation of its type.
pub mod plain {
    use super::{MalformedMessage, WireField};

    pub fn to_wire<T: WireField>(value: &T) -> T::Wire {
        value.to_wire()
    }

    pub fn from_wire<T: WireField>(wire: T::Wire, _name: &str) -> Result<T, MalformedMessage> {
        T::from_wire(wire)
    }
}

/// A field that proto3 makes optional and this API requires.
pub mod required_field {
    use super::{MalformedMessage, WireField};

    pub fn to_wire<T: WireField>(value: &T) -> Option<T::Wire> {
        Some(value.to_wire())
    }

    pub fn from_wire<T: WireField>(
        wire: Option<T::Wire>,
        name: &'static str,
    ) -> Result<T, MalformedMessage> {
        T::from_wire(wire.ok_or(MalformedMessage(name))?)
    }
}

/// A field that proto3 makes optional, and that has its default if it is absent.
pub mod or_default {
    use super::{MalformedMessage, WireField};

    pub use super::required_field::to_wire;

    pub fn from_wire<T: WireField + Default>(
        wire: Option<T::Wire>,
        _name: &str,
    ) -> Result<T, MalformedMessage> {
        wire.map_or_else(|| Ok(T::default()), T::from_wire)
    }
}

/// The path of a step, which is `each.3.fit` in our types and `each[3].fit` in messages.
pub mod step_path {
    use std::sync::Arc;

    use dagmar_types::step_path::{format_step_path, to_dot_path};

    use super::MalformedMessage;

    pub fn to_wire(dot_path: &str) -> String {
        format_step_path(dot_path)
    }

    pub fn from_wire(path: String, _name: &str) -> Result<Arc<str>, MalformedMessage> {
        Ok(to_dot_path(&path).into())
    }
}
