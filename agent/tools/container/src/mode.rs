//! The value of `COPY --chmod`: an octal mode, or changes as in chmod(1).

/// Returns the mode that `text` gives to a file with the mode `old`. `None` if the text is invalid.
pub fn changed(text: &str, old: u32, is_folder: bool) -> Option<u32> {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return u32::from_str_radix(text, 8)
            .ok()
            .filter(|mode| *mode <= 0o7777);
    }

    const OPERATORS: [char; 3] = ['+', '-', '='];
    let mut mode = old;
    for clause in text.split(',') {
        let (classes, changes) = clause.split_at(clause.find(OPERATORS)?);
        let classes = if classes.is_empty() { "a" } else { classes };
        let mask = classes
            .chars()
            .try_fold(0, |all, letter| Some(all | class_mask(letter)?))?;

        for (operator, letters) in changes
            .matches(OPERATORS)
            .zip(changes.split(OPERATORS).skip(1))
        {
            let bits = mask
                & letters.chars().try_fold(0, |all, letter| {
                    Some(all | permission_bits(letter, mode, is_folder)?)
                })?;
            mode = match operator {
                "+" => mode | bits,
                "-" => mode & !bits,
                _ => mode & !mask | bits,
            };
        }
    }
    Some(mode)
}

/// The bits that belong to a class of users.
fn class_mask(letter: char) -> Option<u32> {
    match letter {
        'u' => Some(0o4700),
        'g' => Some(0o2070),
        'o' => Some(0o1007),
        'a' => Some(0o7777),
        _ => None,
    }
}

/// The bits that a permission's letter stands for, in all classes. `mode` is the mode so far.
fn permission_bits(letter: char, mode: u32, is_folder: bool) -> Option<u32> {
    match letter {
        'r' => Some(0o444),
        'w' => Some(0o222),
        'X' if !is_folder && mode & 0o111 == 0 => Some(0),
        'x' | 'X' => Some(0o111),
        's' => Some(0o6000),
        't' => Some(0o1000),
        'u' => Some((mode >> 6 & 7) * 0o111),
        'g' => Some((mode >> 3 & 7) * 0o111),
        'o' => Some((mode & 7) * 0o111),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::changed;

    #[test]
    fn modes_change_as_with_chmod() {
        for (text, file, folder) in [
            ("0750", 0o750, 0o750),
            ("+x", 0o751, 0o751),
            ("u=rwX,go=rX", 0o644, 0o755),
            ("g=u,u-w+s", 0o4460, 0o4460),
        ] {
            let found = [false, true].map(|is_folder| changed(text, 0o640, is_folder));
            assert_eq!(found, [Some(file), Some(folder)], "{text}");
        }
        for wrong in ["", "x", "9", "77777", "z+x", "+z"] {
            assert_eq!(changed(wrong, 0, false), None, "{wrong}");
        }
    }
}
