//! Layouts of numbers, texts and the standard containers. They are those of bincode.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{LayoutError, Reader, Stored, Writer};

macro_rules! plain {
    ($($name:ty),*) => {$(
        impl Stored for $name {
            fn write(&self, writer: &mut Writer) {
                writer.plain(self);
            }

            fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
                reader.plain()
            }
        }
    )*};
}

plain!(bool, u8, u16, u32, i32, u64, usize, u128, String, [u8; 32]);

impl<T: Stored> Stored for Option<T> {
    fn write(&self, writer: &mut Writer) {
        self.is_some().write(writer);
        if let Some(value) = self {
            value.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        let is_some: bool = reader.read()?;
        is_some.then(|| reader.read()).transpose()
    }
}

impl<T: Stored, E: Stored> Stored for Result<T, E> {
    fn write(&self, writer: &mut Writer) {
        self.is_err().write(writer);
        match self {
            Ok(value) => value.write(writer),
            Err(error) => error.write(writer),
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        let is_err: bool = reader.read()?;
        if is_err {
            reader.read().map(Err)
        } else {
            reader.read().map(Ok)
        }
    }
}

impl<A: Stored, B: Stored> Stored for (A, B) {
    fn write(&self, writer: &mut Writer) {
        self.0.write(writer);
        self.1.write(writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        Ok((reader.read()?, reader.read()?))
    }
}

impl<T: Stored> Stored for Arc<T> {
    fn write(&self, writer: &mut Writer) {
        T::write(self, writer);
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.read().map(Self::new)
    }
}

impl<T: Stored> Stored for Vec<T> {
    fn write(&self, writer: &mut Writer) {
        self.len().write(writer);
        for item in self {
            item.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}

impl<T: Stored + Ord> Stored for BTreeSet<T> {
    fn write(&self, writer: &mut Writer) {
        self.len().write(writer);
        for item in self {
            item.write(writer);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}

impl<K: Stored + Ord, V: Stored> Stored for BTreeMap<K, V> {
    fn write(&self, writer: &mut Writer) {
        writer.entries(self.len(), self.iter());
    }

    fn read(reader: &mut Reader<'_>) -> Result<Self, LayoutError> {
        reader.items()
    }
}
