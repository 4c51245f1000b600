//! The macros with which types declare their layouts.

/// Declares the layouts of structs and enums.
///
/// After the fixed fields and a semicolon follow the tagged fields, as `TAG: FIELD in "FEATURE"`. Their types need a
/// `Default` that means the behaviour without the feature. Each variant has a number; a new variant names its feature
/// in the same way. `in base` marks a tagged field that needs no feature.
///
/// Only ever add tagged fields and variants. Never reorder the fixed fields, change a type, or reuse a number. A type
/// with a field that its layout lacks does not compile.
macro_rules! layouts {
    () => {};
    (
        struct $name:ident {
            $($field:ident),* $(; $($tag:literal: $tagged:ident in $feature:tt),+)? $(,)?
        }
        $($rest:tt)*
    ) => {
        $crate::layout::gate!(check $($($tag)+)?);

        impl $crate::layout::Stored for $name {
            fn write(&self, writer: &mut $crate::layout::Writer) {
                $($crate::layout::Stored::write(&self.$field, writer);)*
                $($(writer.tagged($tag, $crate::layout::gate!($feature), &self.$tagged);)+)?
                writer.end_tags();
            }

            fn read(reader: &mut $crate::layout::Reader<'_>) -> Result<Self, $crate::layout::LayoutError> {
                $(let $field = reader.read()?;)*
                let tags = reader.tags()?;
                $(
                    let mut tags = tags;
                    $(let $tagged = tags.field($tag, reader)?;)+
                )?
                tags.end(stringify!($name))?;
                Ok(Self { $($field,)* $($($tagged,)+)? })
            }
        }

        $crate::layout::layouts!($($rest)*);
    };
    (enum $name:ident $variants:tt $($rest:tt)*) => {
        $crate::layout::variants!($name $variants);

        impl $crate::layout::Stored for $name {
            fn write(&self, writer: &mut $crate::layout::Writer) {
                $crate::layout::Variants::write_variant(self, writer);
            }

            fn read(reader: &mut $crate::layout::Reader<'_>) -> Result<Self, $crate::layout::LayoutError> {
                $crate::layout::Variants::read_variant(reader.read()?, reader)
            }
        }

        $crate::layout::layouts!($($rest)*);
    };
}

/// Implements [`super::Variants`] for an enum, from the same declaration as in [`layouts!`].
macro_rules! variants {
    ($name:ident {$(
        $number:literal: $variant:ident
            $(($item:ident))?
            $({ $($field:ident),* $(; $($tag:literal: $tagged:ident in $feature:tt),+)? $(,)? })?
            $(in $needs:literal)?
    ),+ $(,)?}) => {
        $($($($crate::layout::gate!(check $($tag)+);)?)?)+

        impl $crate::layout::Variants for $name {
            fn write_variant(&self, writer: &mut $crate::layout::Writer) {
                match self {$(
                    Self::$variant $(($item))? $({ $($field,)* $($($tagged,)+)? })? => {
                        $(writer.features.insert($needs);)?
                        writer.plain::<u32>(&$number);
                        $($crate::layout::Stored::write($item, writer);)?
                        $(
                            $($crate::layout::Stored::write($field, writer);)*
                            $($(writer.tagged($tag, $crate::layout::gate!($feature), $tagged);)+)?
                        )?
                    }
                )+}
                writer.end_tags();
            }

            // A number that is used twice makes a pattern unreachable.
            #[deny(unreachable_patterns)]
            fn read_variant(
                number: u32,
                reader: &mut $crate::layout::Reader<'_>,
            ) -> Result<Self, $crate::layout::LayoutError> {
                let (tags, variant) = match number {
                    $($number => {
                        $(let $item = reader.read()?;)?
                        $($(let $field = reader.read()?;)*)?
                        let tags = reader.tags()?;
                        $($(
                            let mut tags = tags;
                            $(let $tagged = tags.field($tag, reader)?;)+
                        )?)?
                        (tags, Self::$variant $(($item))? $({ $($field,)* $($($tagged,)+)? })?)
                    })+
                    _ => return Err($crate::layout::LayoutError::unknown_variant(stringify!($name), number)),
                };
                tags.end(stringify!($name))?;
                Ok(variant)
            }
        }
    };
}

/// `check` checks the tags of a tagged part. With one argument, returns the feature that a field needs.
macro_rules! gate {
    (check $($tag:literal)*) => {
        const _: () = assert!($crate::layout::are_ascending(&[$($tag),*]), "tags must ascend from 1");
    };
    (base) => {
        None
    };
    ($feature:literal) => {
        Some($feature)
    };
}

pub(crate) use {gate, layouts, variants};
