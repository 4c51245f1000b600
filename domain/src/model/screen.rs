//! Screens, and the hardware for systems without virtio drivers.

use crate::layout::layouts;

/// The size that a VM's display card reports to the guest, pixels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Screen {
    pub width: u32,
    pub height: u32,
}

impl Screen {
    /// True if QEMU's card can show this size, and two frames fit into its largest memory.
    pub fn is_supported(self) -> bool {
        (640..=2560).contains(&self.width)
            && self.width.is_multiple_of(8)
            && (480..=2560).contains(&self.height)
            && self.width * self.height <= 2560 * 1600
    }
}

/// What an image without a kernel can ask of its machines, because its system knows nothing of virtual ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PlainHardware {
    Sata,
    E1000e,
    /// The pointer of a screen is on USB.
    UsbTablet,
    /// A display card, also without a screen.
    Vga,
    LocalTime,
    /// Has no effect in emulation.
    HyperV,
    /// The image's file is a CD. The disk of a VM begins empty.
    Cdrom,
}

layouts! {
    struct Screen { width, height }
    enum PlainHardware { 0: Sata, 1: E1000e, 2: UsbTablet, 3: Vga, 4: LocalTime, 5: HyperV, 6: Cdrom }
}
