//! Checks of the fields that several commands have.

use crate::{
    model::{Labels, Note},
    problem::Problem,
    response::Rejection,
};

/// Maximum number of labels of an object.
pub(super) const MAX_LABELS: usize = 64;

/// Maximum lengths of a label's key and value.
const MAX_LABEL: (usize, usize) = (63, 255);

/// Maximum length of command lines and similar texts.
const MAX_LINE: usize = 4096;

pub(super) fn invalid(field: &str, problem: Problem) -> Rejection {
    Rejection::InvalidField {
        field: field.to_owned(),
        problem,
    }
}

/// Checks for HOST:PORT. An IPv6 host in brackets may contain colons.
pub(super) fn check_address(address: &str) -> Result<(), Rejection> {
    let good = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty()
            && address.len() <= 300
            && host.chars().all(|c| c.is_ascii_graphic())
            && port.parse::<u16>().is_ok_and(|port| port != 0)
    });
    if good {
        Ok(())
    } else {
        Err(invalid("address", Problem::BadAddress))
    }
}

/// Checks a text that becomes part of a command line: one line, of limited length.
pub(super) fn check_line(field: &str, line: &str) -> Result<(), Rejection> {
    if line.len() > MAX_LINE {
        return Err(invalid(field, Problem::TooLong { max: MAX_LINE }));
    }
    if line.chars().any(char::is_control) {
        return Err(invalid(field, Problem::ControlCharacters));
    }
    Ok(())
}

pub(super) fn check_note(note: &Note) -> Result<(), Rejection> {
    check_line("author", &note.author)?;
    check_line("message", &note.message)
}

pub(super) fn check_labels(labels: &Labels) -> Result<(), Rejection> {
    check_labels_in("labels", labels)
}

pub(super) fn check_labels_in(field: &str, labels: &Labels) -> Result<(), Rejection> {
    if labels.len() > MAX_LABELS {
        return Err(invalid(field, Problem::AtMost { max: MAX_LABELS }));
    }
    for (key, value) in labels {
        if key.is_empty() || key.len() > MAX_LABEL.0 || !is_printable(key) {
            return Err(invalid(field, Problem::BadLabelKey { max: MAX_LABEL.0 }));
        }
        if value.len() > MAX_LABEL.1 || !is_printable(value) {
            return Err(invalid(field, Problem::BadLabelValue { max: MAX_LABEL.1 }));
        }
    }
    Ok(())
}

fn is_printable(text: &str) -> bool {
    !text.chars().any(char::is_control)
}

/// Disk sizes are multiples of this, in bytes.
pub(super) const SECTOR: u64 = 512;
