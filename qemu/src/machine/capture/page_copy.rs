//! Copies pages of a guest to a file.

use std::{fs::File, io, ops::Range, panic::resume_unwind, thread};

use os::{PAGE, failpoint, sizing::Sizing};
use tokio_util::sync::CancellationToken;

use crate::{
    breaks::Breaks,
    memory::Memory,
    page_set::split,
    sparse::{self, CHUNK_PAGES},
    stream::Pages,
};

/// A further thread is worth its start for this many pages: 8 MiB.
const THREAD_PAGES: usize = 2048;

/// Where the content of the guest's pages is read.
#[derive(Clone, Copy)]
pub(super) enum PageReader<'a> {
    Guest {
        memory: &'a Memory,
        /// Makes further reads fail.
        cancel: Option<&'a CancellationToken>,
        /// For a running guest, which needs a processor during a long copy.
        breaks: Option<&'a Breaks>,
    },
    /// Copies from the instant of the capture, for a guest that has continued.
    Buffered(&'a Pages),
}

impl<'a> PageReader<'a> {
    /// A reader for a copy that is too short to need breaks or cancellation.
    pub fn of(memory: &'a Memory) -> Self {
        Self::Guest {
            memory,
            cancel: None,
            breaks: None,
        }
    }

    /// Fills a buffer with the guest's memory from a page on.
    pub fn read(self, first: u32, content: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Guest {
                memory,
                cancel,
                breaks,
            } => {
                if cancel.is_some_and(CancellationToken::is_cancelled) {
                    return Err(io::Error::from_raw_os_error(libc::ECANCELED));
                }
                if let Some(breaks) = breaks {
                    breaks.take_if_due()?;
                }
                memory.read(first, content)
            }
            Self::Buffered(pages) => pages.read(first, content),
        }
    }
}

/// Pages of the guest that fit into one buffer, and their first page in the file.
type Chunk = (Range<u32>, u32);

/// Copies ranges of the guest to places in a file. Returns the number of bytes written. If the places are holes, pages
/// of zeros are skipped.
pub(super) fn copy_pages(
    from: PageReader<'_>,
    file: &File,
    placed: &[Chunk],
    is_hole: bool,
) -> io::Result<u64> {
    let mut chunks = Vec::new();
    for (run, place) in placed {
        let parts = split(std::slice::from_ref(run), CHUNK_PAGES);
        chunks.extend(parts.map(|part| (part.clone(), place + (part.start - run.start))));
    }

    let pages: usize = chunks.iter().map(|(part, _)| part.len()).sum();
    let threads = Sizing::here().copy_threads.min(pages / THREAD_PAGES);
    match from {
        PageReader::Guest { memory, cancel, .. } if threads > 1 => {
            in_threads(&chunks, threads, |share| {
                let from = PageReader::Guest {
                    memory,
                    cancel,
                    breaks: None,
                };
                copy_chunks(from, file, share, is_hole)
            })
        }
        _ => copy_chunks(from, file, &chunks, is_hole),
    }
}

/// Gives each thread an equal share of the chunks, and adds their results. A host with enough processors for this needs
/// no [`Breaks`].
fn in_threads(
    chunks: &[Chunk],
    threads: usize,
    copy: impl Fn(&[Chunk]) -> io::Result<u64> + Sync,
) -> io::Result<u64> {
    thread::scope(|scope| {
        let mut started = Vec::new();
        for share in chunks.chunks(chunks.len().div_ceil(threads)) {
            started.push(thread::Builder::new().spawn_scoped(scope, || copy(share))?);
        }
        started
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .sum()
    })
}

fn copy_chunks(
    from: PageReader<'_>,
    file: &File,
    chunks: &[Chunk],
    is_hole: bool,
) -> io::Result<u64> {
    let longest = chunks.iter().map(|(part, _)| part.len()).max();
    let mut buffer = vec![0; longest.unwrap_or(0) * PAGE];

    let mut written = 0;
    for (part, place) in chunks {
        let content = &mut buffer[..part.len() * PAGE];
        from.read(part.start, content)?;
        written += if is_hole {
            sparse::fill(file, content, *place)?
        } else {
            sparse::write(file, content, sparse::bytes(*place))?;
            content.len() as u64
        };

        if part.len() == CHUNK_PAGES as usize {
            failpoint::delay("capture.chunk-copied");
        }
    }
    Ok(written)
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn threads_copy_each_chunk_once_and_report_any_failure() {
        let chunks: Vec<Chunk> = (0..10).map(|page| (page..page + 1, page)).collect();
        let seen = Mutex::new(Vec::new());
        let copied = in_threads(&chunks, 4, |share| {
            seen.lock().extend_from_slice(share);
            Ok(share.len() as u64)
        });

        seen.lock().sort_by_key(|(_, place)| *place);
        assert_eq!(*seen.lock(), chunks);
        assert_eq!(copied.unwrap(), 10);

        let failing = in_threads(&chunks, 4, |share| match share[0].1 {
            3 => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(1),
        });
        assert_eq!(failing.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}
