//! Enums whose discriminants are part of a format and must never change.

/// Declares a `u8` enum with the list `ALL` and the conversion `from_number`.
macro_rules! numbered {
    ($(#[$about:meta])* pub enum $name:ident { $($(#[$doc:meta])* $value:ident = $number:literal,)+ }) => {
        $(#[$about])*
        #[repr(u8)]
        pub enum $name {
            $($(#[$doc])* $value = $number,)+
        }

        impl $name {
            pub const ALL: [$name; [$($number),+].len()] = [$($name::$value),+];

            /// The variant with this discriminant.
            pub fn from_number(number: u8) -> Option<$name> {
                match number {
                    $($number => Some($name::$value),)+
                    _ => None,
                }
            }
        }
    };
}

pub(crate) use numbered;
