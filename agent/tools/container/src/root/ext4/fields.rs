//! Sets the little-endian fields of ext4's structures.

/// The numbers are cut to the size of their field.
pub(super) trait Fields {
    fn set_bytes(&mut self, offset: usize, bytes: &[u8]);

    fn set16(&mut self, offset: usize, value: u64) {
        self.set_bytes(offset, &(value as u16).to_le_bytes());
    }

    fn set32(&mut self, offset: usize, value: u64) {
        self.set_bytes(offset, &(value as u32).to_le_bytes());
    }
}

impl Fields for [u8] {
    fn set_bytes(&mut self, offset: usize, bytes: &[u8]) {
        self[offset..offset + bytes.len()].copy_from_slice(bytes);
    }
}
