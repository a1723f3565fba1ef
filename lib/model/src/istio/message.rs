//! Macros that declare Istio API messages as Rust types with the proto3 JSON mapping, which omits default values.

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Declares structs in which every field has a default and is omitted from JSON when it equals that default.
macro_rules! message {
    ($($(#[$meta:meta])* pub struct $name:ident { $($(#[$field_meta:meta])* pub $field:ident: $type:ty,)* })*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct $name {
            $(
                $(#[$field_meta])*
                #[serde(skip_serializing_if = "crate::istio::message::is_default")]
                pub $field: $type,
            )*
        }
    )*};
}

/// Declares enums whose variants are serialized with Istio's upper-case names. The first variant is the default.
macro_rules! choice {
    ($($(#[$meta:meta])* pub enum $name:ident { $(#[$first_meta:meta])* $first:ident = $first_text:literal $(, $(#[$rest_meta:meta])* $rest:ident = $rest_text:literal)* $(,)? })*) => {$(
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
        pub enum $name {
            #[default]
            $(#[$first_meta])*
            #[serde(rename = $first_text)]
            $first,
            $(
                $(#[$rest_meta])*
                #[serde(rename = $rest_text)]
                $rest,
            )*
        }

        impl $name {
            /// The JSON names of all variants, in Istio's declaration order.
            pub const NAMES: &'static [&'static str] = &[$first_text $(, $rest_text)*];
        }
    )*};
}
