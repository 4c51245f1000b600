//! Arguments of `screenshot`, `input` and `vnc`, and the options for screens and plain hardware.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};
use proto::v1;
use units::parse_duration;

use super::error::ValueError;

pub const SCREENSHOT_EXAMPLES: &str = "\
Examples:
  fpagent screenshot desk
  fpagent screenshot desk small.png --max-width 640
  fpagent screenshot desk after.png --changed-from 5f3a90c1 --still 500ms

Prints the picture's checksum, which is the same for equal pictures.";

/// Arguments of `screenshot`.
#[derive(Debug, Args)]
pub struct ScreenshotArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// PNG file to write, or - for standard output [default: VM.png].
    pub file: Option<PathBuf>,
    /// Scale a wider picture down to this width.
    #[arg(long, value_name = "PIXELS", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_width: Option<u32>,
    /// First wait until the picture differs from the one with this checksum.
    #[arg(long, value_name = "CHECKSUM")]
    pub changed_from: Option<String>,
    /// Then wait until the picture has been still for this time, such as 500ms.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub still: Option<Duration>,
    /// Number of pixels that may change in a still picture [default: 500, for a blinking cursor].
    #[arg(long, value_name = "N", requires = "still")]
    pub ignore_pixels: Option<u32>,
}

pub const INPUT_EXAMPLES: &str = "\
Actions:
  move X,Y              move the pointer; 0,0 is the top left pixel
  click X,Y             also double-click, triple-click, right-click and middle-click
  drag X,Y X,Y          move with the left button down
  scroll STEPS          turn the wheel, upwards with a negative number
  key KEYS              press and release keys, such as enter or ctrl+shift+t
  type TEXT             type on the US layout
  type-file FILE        the same with a file's text; - is standard input
  key-down KEYS         also key-up
  button-down BUTTON    left, middle or right; also button-up
  wait TIME             such as 200ms

Examples:
  fpagent input desk click 640,400 type 'hello world' key enter
  fpagent input desk --max-width 640 double-click 320,200
  fpagent input desk move 600,500 scroll -3
  fpagent input desk key-down shift click 10,90 key-up shift
  fpagent input desk -- type --help    # a text that begins with a hyphen";

/// Arguments of `input`.
#[derive(Debug, Args)]
pub struct InputArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Actions with their values, which are carried out in order.
    #[arg(required = true, value_name = "ACTION", allow_negative_numbers = true)]
    pub actions: Vec<String>,
    /// The points refer to a screenshot with this --max-width.
    #[arg(long, value_name = "PIXELS", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_width: Option<u32>,
    /// Pause after each key [default: 12ms].
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub key_delay: Option<Duration>,
}

pub const VNC_EXAMPLES: &str = "\
Examples:
  fpagent vnc desk
  fpagent vnc desk --port 5901 --view-only

Prints a new password for the viewer at each start.";

/// Arguments of `vnc`.
#[derive(Debug, Args)]
pub struct VncArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Port on 127.0.0.1; 0 selects a free one.
    #[arg(long, default_value_t = 5900)]
    pub port: u16,
    /// Only watch. The role viewer suffices for this.
    #[arg(long)]
    pub view_only: bool,
    /// Ask for no password. Every user of this computer can then connect with your rights.
    #[arg(long)]
    pub no_password: bool,
}

/// The screen of a VM that boots a CD.
pub const DEFAULT_SIZE: v1::ScreenSize = v1::ScreenSize {
    width: 1280,
    height: 800,
};

/// Parses `WIDTHxHEIGHT`.
pub fn size(text: &str) -> Result<v1::ScreenSize, ValueError> {
    let (width, height) = text.split_once(['x', 'X']).ok_or(ValueError::ScreenSize)?;
    Ok(v1::ScreenSize {
        width: width.parse().map_err(|_| ValueError::ScreenSize)?,
        height: height.parse().map_err(|_| ValueError::ScreenSize)?,
    })
}

/// Hardware for systems without virtio drivers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HardwareArg {
    /// Short for sata, e1000e, usb-tablet and vga.
    Plain,
    /// A SATA disk.
    Sata,
    /// Intel's network card 82574L.
    E1000e,
    /// The pointer of a screen is on USB.
    UsbTablet,
    /// A display card, also without --screen.
    Vga,
    /// The clock shows the host's local time instead of UTC.
    LocalTime,
    /// Under KVM, the vCPU announces interfaces of Hyper-V.
    HyperV,
}

impl HardwareArg {
    /// The values for the API.
    pub fn numbers(self) -> impl Iterator<Item = i32> {
        use v1::PlainHardware::{E1000e, HyperV, LocalTime, Sata, UsbTablet, Vga};

        let all: &'static [v1::PlainHardware] = match self {
            Self::Plain => &[Sata, E1000e, UsbTablet, Vga],
            Self::Sata => &[Sata],
            Self::E1000e => &[E1000e],
            Self::UsbTablet => &[UsbTablet],
            Self::Vga => &[Vga],
            Self::LocalTime => &[LocalTime],
            Self::HyperV => &[HyperV],
        };
        all.iter().copied().map(i32::from)
    }
}
