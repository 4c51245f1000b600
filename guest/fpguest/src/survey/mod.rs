//! `fpguest survey`: describes a temporary fork for `fpagent diff`. `client::diff` sends the requests.
//!
//! Requests and answers consist of records that end with a NUL, and end with an empty record. The first record of a
//! request is its name. A host that does not know this protocol brings its own `fpguest`.

mod activity;
mod content;
mod ext4;
mod inodes;
mod mounts;
mod walk;

use std::{
    ffi::OsString,
    io::{self, BufRead as _, BufWriter, Write},
    os::unix::ffi::OsStringExt as _,
    path::Path,
    str::FromStr,
};

pub use self::activity::stop_programs;
use self::{inodes::Inodes, mounts::Mounts, walk::Walk};

pub fn run(words: &[String]) -> io::Result<()> {
    if words != [fp_guest::temporary::SURVEY_PROTOCOL] {
        return Err(io::Error::other("only `fpagent diff` runs this command"));
    }

    let mut out = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut survey = Survey {
        mounts: Mounts::read()?,
        inodes: Inodes::default(),
        walk: Walk::default(),
    };

    let mut request = Vec::new();
    for record in io::stdin().lock().split(0) {
        let record = record?;
        if !record.is_empty() {
            request.push(OsString::from_vec(record));
        } else if let Some((name, arguments)) = std::mem::take(&mut request).split_first() {
            survey.answer(&name.to_string_lossy(), arguments, &mut out)?;
            out.write_all(b"\0")?;
            out.flush()?;
        }
    }
    Ok(())
}

struct Survey {
    mounts: Mounts,
    inodes: Inodes,
    walk: Walk,
}

impl Survey {
    fn answer(
        &mut self,
        name: &str,
        arguments: &[OsString],
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let Self {
            mounts,
            inodes,
            walk,
        } = self;
        let mut paths = arguments.iter().map(Path::new);

        match (name, arguments) {
            ("freeze", []) => {
                walk.mapped = activity::freeze(out)?;
                Ok(())
            }
            ("digests", [root, parted, salt]) => {
                *inodes = Inodes::read(mounts, root.as_ref(), number(parted)?, number(salt)?)?;
                inodes.print_digests(out)
            }
            ("inodes", _) => inodes.print_ranges(&numbers(arguments)?, out),
            ("paths", _) => inodes::print_paths(&numbers(arguments)?, out),
            ("search", _) => inodes::search(mounts, numbers(arguments)?, out),
            ("names", _) => paths.try_for_each(|folder| inodes::print_names(mounts, folder, out)),
            ("untracked", []) => walk.print_untracked(mounts, out),
            ("root", [root]) => walk.begin_at(mounts, root.as_ref()),
            ("places", _) => walk.begin_with(mounts, arguments),
            ("files", []) => walk.print_page(mounts, out),
            ("sums", _) => paths.try_for_each(|path| content::print(path, content::sum, out)),
            ("texts", _) => paths.try_for_each(|path| content::print(path, content::text, out)),
            _ => Err(io::Error::other(format!("unknown request {name}"))),
        }
    }
}

fn number<T: FromStr>(argument: &OsString) -> io::Result<T> {
    argument
        .to_string_lossy()
        .parse()
        .map_err(|_| io::ErrorKind::InvalidInput.into())
}

fn numbers(arguments: &[OsString]) -> io::Result<Vec<u32>> {
    arguments.iter().map(number).collect()
}
