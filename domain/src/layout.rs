//! The byte layout of replicated values: commands, outcomes and the state. Each type of [`crate`] declares its
//! layout next to its definition, with [`layouts!`]. Only [`crate::codec`] starts a read or a write.
//!
//! The bytes are bincode: a struct is its fields in order, an enum is the number of its variant and then its fields.
//! Those are the *fixed part*, which never changes. Since version 3 a *tagged part* follows in every struct and
//! variant: a tag and a value for each further field that differs from its default, then the tag 0.
//!
//! Each tagged field names its [feature](crate::features). [`Writer`] collects the features that a value uses, so that
//! nothing is proposed before every agent can read it. [`Reader`] refuses an unknown tag or variant and never skips
//! one: an agent that did would lose the field, or compute another state than its peers.

mod containers;
mod macros;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bincode::Options as _;
use serde::{Serialize, de::DeserializeOwned};

use crate::version::THIRD;

pub(crate) use self::macros::{gate, layouts, variants};

/// Ends a tagged part.
const END: u32 = 0;

/// A value has no valid layout.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    /// The bytes end too early, or are no valid number or text.
    #[error(transparent)]
    Bincode(#[from] bincode::Error),
    /// A newer agent wrote a field or a variant.
    #[error("{name} has the unknown {what} {number}: a newer agent is needed")]
    Unknown {
        /// The type.
        name: &'static str,
        /// `field` or `variant`.
        what: &'static str,
        /// The field's tag, or the variant's number.
        number: u32,
    },
    /// The bytes contradict each other.
    #[error("{0}")]
    Invalid(&'static str),
}

impl LayoutError {
    pub(crate) fn unknown_variant(name: &'static str, number: u32) -> Self {
        let what = "variant";
        Self::Unknown { name, what, number }
    }
}

/// A type with a layout.
pub(crate) trait Stored: Sized {
    fn write(&self, writer: &mut Writer);
    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError>;
}

/// An enum with a layout. Separate from [`Stored`] for the enums that formats 1 and 2 store in another way.
pub(crate) trait Variants: Sized {
    /// Writes the variant's number and its fields.
    fn write_variant(&self, writer: &mut Writer);
    /// Reads the fields of the variant with this number.
    fn read_variant(number: u32, reader: &mut Reader<'_>) -> Result<Self, LayoutError>;
}

/// The settings of bincode in all records.
pub(crate) fn bincode_options() -> impl bincode::Options {
    bincode::DefaultOptions::new()
        .with_varint_encoding()
        .reject_trailing_bytes()
}

/// Collects the bytes of one record, in the newest format.
#[derive(Debug, Default)]
pub(crate) struct Writer {
    /// Whether the texts of old refusals are left out: see [`crate::codec::digest`].
    pub(crate) omits_wording: bool,
    pub(crate) bytes: Vec<u8>,
    /// The features that the values so far need.
    pub(crate) features: BTreeSet<&'static str>,
}

impl Writer {
    /// Writes a value that contains no type of ours.
    pub(crate) fn plain<T: Serialize>(&mut self, value: &T) {
        #[allow(clippy::expect_used)]
        bincode_options()
            .serialize_into(&mut self.bytes, value)
            .expect("there is no size limit, writing to a vector cannot fail, and bincode supports all of our types");
    }

    /// Writes the entries of a map.
    pub(crate) fn entries<'a, K: Stored + 'a, V: Stored + 'a>(
        &mut self,
        count: usize,
        entries: impl Iterator<Item = (&'a K, &'a V)>,
    ) {
        count.write(self);
        for (key, value) in entries {
            key.write(self);
            value.write(self);
        }
    }

    /// Writes a field of the tagged part, unless it has its default value.
    pub(crate) fn tagged<T: Stored + Default + PartialEq>(
        &mut self,
        tag: u32,
        feature: Option<&'static str>,
        value: &T,
    ) {
        if *value == T::default() {
            return;
        }
        self.features.extend(feature);
        tag.write(self);
        value.write(self);
    }

    /// Ends the tagged part.
    pub(crate) fn end_tags(&mut self) {
        END.write(self);
    }
}

/// Reads the values of one record.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    /// The record's format version.
    pub(crate) version: u32,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(version: u32, bytes: &'a [u8]) -> Self {
        let rest = bytes;
        Self { version, rest }
    }

    pub(crate) fn read<T: Stored>(&mut self) -> Result<T, LayoutError> {
        T::read(self)
    }

    /// Reads a value that contains no type of ours. A false length cannot allocate more than the record's size.
    pub(crate) fn plain<T: DeserializeOwned>(&mut self) -> Result<T, LayoutError> {
        let options = bincode_options().with_limit(self.rest.len() as u64);
        Ok(options.deserialize_from(&mut self.rest)?)
    }

    /// Reads a sequence. The entries of a map are pairs.
    pub(crate) fn items<T: Stored, C: FromIterator<T>>(&mut self) -> Result<C, LayoutError> {
        let count: usize = self.read()?;
        if count > self.rest.len() {
            return Err(LayoutError::Invalid("a list is longer than its record"));
        }
        (0..count).map(|_| self.read()).collect()
    }

    /// Begins to read a tagged part.
    pub(crate) fn tags(&mut self) -> Result<Tags, LayoutError> {
        let next = match self.version {
            ..THIRD => END,
            _ => self.read()?,
        };
        Ok(Tags { next })
    }

    /// Refuses bytes after the record's last value.
    pub(crate) fn finish(self) -> Result<(), LayoutError> {
        match self.rest {
            [] => Ok(()),
            _ => Err(LayoutError::Invalid("bytes follow the last value")),
        }
    }
}

/// The position in a tagged part. Its fields are read by ascending tag.
#[derive(Debug)]
pub(crate) struct Tags {
    next: u32,
}

impl Tags {
    /// Reads the field with this tag. Returns the default value if the field is absent.
    pub(crate) fn field<T: Stored + Default>(
        &mut self,
        tag: u32,
        reader: &mut Reader<'_>,
    ) -> Result<T, LayoutError> {
        if self.next != tag {
            return Ok(T::default());
        }
        let value = reader.read()?;
        self.next = reader.read()?;
        Ok(value)
    }

    /// Refuses a field that the type `name` does not have.
    pub(crate) fn end(self, name: &'static str) -> Result<(), LayoutError> {
        match (self.next, "field") {
            (END, _) => Ok(()),
            (number, what) => Err(LayoutError::Unknown { name, what, number }),
        }
    }
}

/// True if the tags are greater than [`END`], and each is greater than the previous one. Checked at compile time.
pub(crate) const fn are_ascending(mut tags: &[u32]) -> bool {
    let mut previous = END;
    while let [tag, rest @ ..] = tags {
        if *tag <= previous {
            return false;
        }
        (previous, tags) = (*tag, rest);
    }
    true
}
