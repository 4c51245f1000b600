//! Filters what a VNC viewer sends to QEMU (the protocol RFB, RFC 6143). Bytes in, values out.
//!
//! QEMU's server has no viewers that only watch, and types without regard to the keyboard's queue. So the filter takes
//! the input out of the stream. It also keeps the rarely used parts of that server from viewers: they are attack surface.

use super::{InputEvent, Key, Resolution, Stroke, viewer_keyboard::ViewerKeyboard};

const SET_PIXEL_FORMAT: u8 = 0;
const SET_ENCODINGS: u8 = 2;
const UPDATE_REQUEST: u8 = 3;
const KEY_EVENT: u8 = 4;
const POINTER_EVENT: u8 = 5;
const CUT_TEXT: u8 = 6;
const QEMU_MESSAGE: u8 = 255;
/// The kind of a [`QEMU_MESSAGE`] that has a key's scan code.
const QEMU_KEY_EVENT: u8 = 0;

const MAX_ENCODINGS: usize = 256;

pub use formats::sizes::MAX_VNC_ROWS as MAX_ROWS;
const MAX_COLUMNS: u32 = 5120;
/// QEMU's server rounds the width of a screen up to a multiple of this.
const COLUMN_GROUP: u32 = 16;

/// Returns whether a viewer may ask for an encoding.
fn is_allowed(encoding: i32) -> bool {
    matches!(
        encoding,
        // Raw, CopyRect, Hextile, zlib, Tight and ZRLE. None of them loses anything.
        0 | 1 | 5 | 6 | 7 | 16
        // The screen's size, the pointer's shape and kind, scan codes, and the keyboard's lamps.
        | -223 | -239 | -257 | -258 | -261
        // Levels of compression.
        | -256..=-247
    )
}

/// A viewer has broken the protocol.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RfbError {
    #[error("the viewer speaks none of the versions 3.3, 3.7 and 3.8 of RFB")]
    Version,
    #[error("the viewer has asked for a password; choose no authentication")]
    Security,
    #[error("the viewer has sent a message of the unknown type {0}")]
    UnknownMessage(u8),
    #[error("the viewer has asked for an invalid pixel format")]
    PixelFormat,
    #[error("the viewer has listed more than {MAX_ENCODINGS} encodings")]
    Encodings,
}

/// What a viewer asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum ViewerRequest {
    /// Bytes for QEMU that do not affect the guest.
    Watch(Vec<u8>),
    Pointer(PointerEvent),
    Keys(Vec<InputEvent>),
}

/// The buttons of a viewer's pointer, and the pixel that it is on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PointerEvent {
    buttons: u8,
    x: u16,
    y: u16,
}

impl PointerEvent {
    /// Returns the message for QEMU. Its server scales positions by the size of its own copy of the screen, which can be
    /// wider or lower than the guest's `mode`.
    pub fn message(self, mode: Resolution) -> Vec<u8> {
        let columns = mode.width.min(MAX_COLUMNS).next_multiple_of(COLUMN_GROUP);
        let x = rescale(self.x, mode.width, columns);
        let y = rescale(self.y, mode.height, mode.height.min(MAX_ROWS));
        [
            [POINTER_EVENT, self.buttons],
            x.to_be_bytes(),
            y.to_be_bytes(),
        ]
        .concat()
    }
}

/// Returns the point on an axis of length `to` that is nearest to the centre of a pixel on one of length `from`.
fn rescale(pixel: u16, from: u32, to: u32) -> u16 {
    // Values outside the screen are the moves of a relative pointer.
    if from == to || u32::from(pixel) >= from {
        return pixel;
    }
    let half_points = (2 * u32::from(pixel) + 1) * to / from;
    half_points.div_ceil(2) as u16
}

/// What the viewer sends next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Version,
    Security,
    Init,
    Message,
    /// This many bytes of the viewer's clipboard. Guests have none that QEMU could reach.
    Clipboard(usize),
}

/// The state of one viewer's connection.
#[derive(Debug, Default)]
pub struct ViewerFilter {
    stage: Stage,
    /// The beginning of an incomplete message.
    pending: Vec<u8>,
    keyboard: ViewerKeyboard,
}

impl ViewerFilter {
    /// Takes the next bytes from the viewer. Returns the requests that are complete with them.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<Vec<ViewerRequest>, RfbError> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);

        let mut requests = Vec::new();
        let mut rest = &pending[..];
        while let Some(length) = self.next_length(rest)?
            && let Some((message, later)) = rest.split_at_checked(length)
        {
            requests.extend(self.take(message)?);
            rest = later;
        }

        self.pending = rest.to_vec();
        Ok(requests)
    }

    /// Returns the length of the message at the beginning of `bytes`, if they tell it already.
    fn next_length(&self, bytes: &[u8]) -> Result<Option<usize>, RfbError> {
        let length = match (self.stage, bytes) {
            (_, []) => return Ok(None),
            (Stage::Version, _) => 12,
            (Stage::Security | Stage::Init, _) => 1,
            (Stage::Clipboard(left), _) => left.min(bytes.len()),
            (Stage::Message, [SET_PIXEL_FORMAT, ..]) => 20,
            (Stage::Message, [SET_ENCODINGS, _, high, low, ..]) => {
                let count = usize::from(u16::from_be_bytes([*high, *low]));
                if count > MAX_ENCODINGS {
                    return Err(RfbError::Encodings);
                }
                4 + 4 * count
            }
            (Stage::Message, [UPDATE_REQUEST, ..]) => 10,
            (Stage::Message, [KEY_EVENT | CUT_TEXT, ..]) => 8,
            (Stage::Message, [POINTER_EVENT, ..]) => 6,
            (Stage::Message, [QEMU_MESSAGE, QEMU_KEY_EVENT, ..]) => 12,
            (Stage::Message, [SET_ENCODINGS, ..] | [QEMU_MESSAGE]) => return Ok(None),
            (Stage::Message, [other, ..]) => return Err(RfbError::UnknownMessage(*other)),
        };
        Ok(Some(length))
    }

    /// Takes one whole message.
    fn take(&mut self, message: &[u8]) -> Result<Option<ViewerRequest>, RfbError> {
        const NO_AUTHENTICATION: u8 = 1;
        const SHARED: u8 = 1;

        let (stage, passed) = match (self.stage, message) {
            // In this version, the server chooses the security. Some viewers give it the next two numbers.
            (Stage::Version, b"RFB 003.003\n" | b"RFB 003.004\n" | b"RFB 003.005\n") => {
                (Stage::Init, message)
            }
            (Stage::Version, b"RFB 003.007\n" | b"RFB 003.008\n") => (Stage::Security, message),
            (Stage::Version, _) => return Err(RfbError::Version),
            (Stage::Security, [NO_AUTHENTICATION]) => (Stage::Init, message),
            (Stage::Security, _) => return Err(RfbError::Security),
            // Otherwise QEMU would disconnect the other viewers.
            (Stage::Init, _) => (Stage::Message, &[SHARED][..]),
            (Stage::Message, _) => return self.take_message(message),
            (Stage::Clipboard(left), _) => {
                self.skip(left - message.len());
                return Ok(None);
            }
        };
        self.stage = stage;
        Ok(Some(ViewerRequest::Watch(passed.to_vec())))
    }

    fn take_message(&mut self, message: &[u8]) -> Result<Option<ViewerRequest>, RfbError> {
        Ok(match message[0] {
            SET_PIXEL_FORMAT if !is_valid_format(&message[4..]) => {
                return Err(RfbError::PixelFormat);
            }
            SET_ENCODINGS => Some(ViewerRequest::Watch(allowed_encodings(&message[4..]))),
            POINTER_EVENT => Some(ViewerRequest::Pointer(PointerEvent {
                buttons: message[1],
                x: u16::from_be_bytes([message[2], message[3]]),
                y: u16::from_be_bytes([message[4], message[5]]),
            })),
            KEY_EVENT => self.change_key(number(&message[4..]), 0, message[1] != 0),
            QEMU_MESSAGE => self.change_key(
                number(&message[4..]),
                number(&message[8..]),
                message[2..4] != [0, 0],
            ),
            CUT_TEXT => {
                self.skip(number(&message[4..]) as usize);
                None
            }
            _ => Some(ViewerRequest::Watch(message.to_vec())),
        })
    }

    fn skip(&mut self, bytes: usize) {
        self.stage = match bytes {
            0 => Stage::Message,
            _ => Stage::Clipboard(bytes),
        };
    }

    /// `scan_code` is 0 if the viewer knows only the symbol.
    fn change_key(&mut self, symbol: u32, scan_code: u32, is_down: bool) -> Option<ViewerRequest> {
        let stroke = if is_down {
            Stroke::Press
        } else {
            Stroke::Release
        };
        let events = match u8::try_from(scan_code) {
            Ok(0) | Err(_) => self.keyboard.symbol(symbol, stroke),
            Ok(code) => vec![self.keyboard.scan_code(Key(code), stroke)],
        };
        (!events.is_empty()).then_some(ViewerRequest::Keys(events))
    }
}

/// Reads the first four bytes.
fn number(bytes: &[u8]) -> u32 {
    u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])
}

/// Returns a message with those of `encodings` that are allowed.
fn allowed_encodings(encodings: &[u8]) -> Vec<u8> {
    let allowed: Vec<[u8; 4]> = encodings
        .as_chunks::<4>()
        .0
        .iter()
        .copied()
        .filter(|encoding| is_allowed(i32::from_be_bytes(*encoding)))
        .collect();

    let mut message = vec![SET_ENCODINGS, 0];
    message.extend((allowed.len() as u16).to_be_bytes());
    message.extend(allowed.concat());
    message
}

/// Returns whether each colour of a pixel format has 1 to 8 bits, within the pixel.
fn is_valid_format(format: &[u8]) -> bool {
    let pixel_bits = u32::from(format[0]);
    let has_palette = format[3] == 0;
    if has_palette {
        return pixel_bits == 8;
    }

    let is_valid_colour = |colour: usize| {
        let maximum = u16::from_be_bytes([format[4 + 2 * colour], format[5 + 2 * colour]]);
        let shift = u32::from(format[10 + colour]);
        (1..=255).contains(&maximum)
            && (maximum + 1).is_power_of_two()
            && shift + maximum.count_ones() <= pixel_bits
    };
    [8, 16, 32].contains(&pixel_bits) && (0..3).all(is_valid_colour)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::screen::keys::SHIFT;

    const HANDSHAKE: &[u8] = b"RFB 003.008\n\x01\x00";

    fn connected() -> ViewerFilter {
        let mut filter = ViewerFilter::default();
        filter.feed(HANDSHAKE).unwrap();
        filter
    }

    fn key_message(symbol: u32, is_down: bool) -> Vec<u8> {
        [[KEY_EVENT, u8::from(is_down), 0, 0], symbol.to_be_bytes()].concat()
    }

    fn keys(filter: &mut ViewerFilter, symbol: u32, is_down: bool) -> Vec<InputEvent> {
        match filter.feed(&key_message(symbol, is_down)).unwrap().pop() {
            Some(ViewerRequest::Keys(events)) => events,
            None => Vec::new(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn no_viewer_gets_the_screen_for_itself() {
        for handshake in [HANDSHAKE, b"RFB 003.003\n\x00"] {
            let mut requests = ViewerFilter::default().feed(handshake).unwrap();
            assert_eq!(requests.pop(), Some(ViewerRequest::Watch(vec![1])));
        }
    }

    #[test]
    fn shift_is_added_only_if_the_viewer_does_not_hold_it() {
        let (one, bang) = (Key(2), u32::from('!'));
        let press = |key| InputEvent::Key(key, Stroke::Press);
        let release = |key| InputEvent::Key(key, Stroke::Release);

        let mut filter = connected();
        assert_eq!(
            keys(&mut filter, bang, true),
            [press(SHIFT), press(one), release(one), release(SHIFT)]
        );
        assert_eq!(keys(&mut filter, bang, false), []);

        keys(&mut filter, 0xffe2, true);
        assert_eq!(keys(&mut filter, bang, true), [press(one)]);
        assert_eq!(keys(&mut filter, bang, false), [release(one)]);
    }

    #[test]
    fn a_clipboard_cannot_hide_a_message() {
        let mut bytes = vec![CUT_TEXT, 0, 0, 0, 0, 0, 0, 8];
        bytes.extend(key_message(u32::from('a'), true));
        let mut filter = connected();
        assert_eq!(filter.feed(&bytes), Ok(vec![]));
        assert_eq!(keys(&mut filter, u32::from('a'), true).len(), 1);
    }

    #[test]
    fn sound_and_other_extensions_stay_off() {
        let encodings = [-259_i32, 16, -308].map(i32::to_be_bytes).concat();
        let message = [&[SET_ENCODINGS, 0, 0, 3], &encodings[..]].concat();
        let passed = ViewerRequest::Watch(vec![SET_ENCODINGS, 0, 0, 1, 0, 0, 0, 16]);
        assert_eq!(connected().feed(&message), Ok(vec![passed]));

        let sound = connected().feed(&[QEMU_MESSAGE, 1, 0, 0]);
        assert_eq!(sound, Err(RfbError::UnknownMessage(QEMU_MESSAGE)));
    }

    #[test]
    fn a_colour_without_bits_is_refused() {
        let mut message = *b"\0\0\0\0\x20\x18\0\x01\0\xff\0\xff\0\xff\x10\x08\0\0\0\0";
        assert!(connected().feed(&message).is_ok());
        message[9] = 0;
        assert_eq!(connected().feed(&message), Err(RfbError::PixelFormat));
    }

    proptest! {
        #[test]
        fn the_requests_do_not_depend_on_the_pieces(
            bytes in prop::collection::vec(prop_oneof![4 => 0..7_u8, 1 => any::<u8>()], 0..200),
            piece in 1..20_usize,
        ) {
            let mut filter = connected();
            let in_pieces: Result<Vec<_>, _> = bytes.chunks(piece).map(|piece| filter.feed(piece)).collect();
            let in_pieces = in_pieces.map(|all| all.into_iter().flatten().collect::<Vec<_>>());
            prop_assert_eq!(&in_pieces, &connected().feed(&bytes));

            for request in in_pieces.iter().flatten() {
                if let ViewerRequest::Watch(message) = request {
                    prop_assert!([SET_PIXEL_FORMAT, SET_ENCODINGS, UPDATE_REQUEST].contains(&message[0]));
                }
            }
        }
    }
}
