//! Receives a single file for a writer, such as the standard output.

use std::io::{self, Write};

use crate::files::{CopyError, Done, Ends, Meter, PieceKind, Reply, SenderMessage, Wanted, check};

/// Receives a single file and forwards its content to a writer.
pub(super) fn receive_to_writer(
    mut writer: Box<dyn Write + Send>,
    ends: &mut Ends<Reply, SenderMessage>,
    meter: &Meter,
) -> Result<(), CopyError> {
    let SenderMessage::Piece(piece) = ends.hear()? else {
        return Err(CopyError::unsound("the first message announces no file"));
    };
    if check::piece(&piece).map_err(CopyError::unsound)? != PieceKind::File {
        let problem = "a folder cannot be written to standard output";
        return Err(CopyError::at("the source", problem));
    }
    Meter::add(&meter.total, piece.bytes.unwrap_or_default());
    ends.say(Reply::Wanted(Wanted::default()))?;

    let mut at = 0;
    loop {
        let SenderMessage::Content(content) = ends.hear()? else {
            return Err(CopyError::unsound(
                "a message other than content was sent within a file",
            ));
        };
        check::content(&content).map_err(CopyError::unsound)?;
        let count = content.bytes.len() as u64;
        if content.offset != at {
            return Err(CopyError::unsound("the content of a file is out of order"));
        }
        at += count;
        let too_long = piece.bytes.is_some_and(|bytes| at > bytes);
        let too_short = content.last && piece.bytes.is_some_and(|bytes| at != bytes);
        if too_long || too_short || content.gone {
            return Err(CopyError::unsound(
                "the length of a file differs from the announced length",
            ));
        }

        writer
            .write_all(&content.bytes)
            .and_then(|()| writer.flush())
            .map_err(|error| match error.kind() {
                io::ErrorKind::BrokenPipe => CopyError::NoReader,
                _ => CopyError::io("standard output", error),
            })?;
        Meter::add(&meter.bytes, count);
        if content.last {
            break;
        }
    }
    Meter::add(&meter.files, 1);

    match ends.hear()? {
        SenderMessage::End(_) => ends.say(Reply::Done(Done::default())),
        _ => Err(CopyError::unsound("another message follows the only file")),
    }
}
