//! Enums of error codes, which are sent as numbers.

/// Defines an enum whose variants have numbers, and converts it from and to `u32`. It adds the variant
/// `Other`, so that an unknown number is kept and is no error.
macro_rules! numbered_codes {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $number:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
        #[serde(from = "u32", into = "u32")]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)+
            /// A number that this version does not know.
            Other(u32),
        }

        impl From<u32> for $name {
            fn from(number: u32) -> Self {
                match number { $($number => Self::$variant,)+ other => Self::Other(other) }
            }
        }

        impl From<$name> for u32 {
            fn from(code: $name) -> Self {
                match code { $($name::$variant => $number,)+ $name::Other(other) => other }
            }
        }
    };
}

pub(crate) use numbered_codes;
