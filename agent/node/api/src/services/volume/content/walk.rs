//! Visits a tree, depth first and without following links. Holds one page of entries for each level.

use std::collections::VecDeque;

use guest::{
    files::check::MAX_DEPTH,
    volume::{self, List, Operation},
};
use rustix::io::Errno;

use super::{
    entry::Entry,
    session::{Session, unless},
};
use crate::errors::ApiError;

pub enum WalkEvent {
    /// An entry below the root. A folder comes before its content.
    Found(Entry),
    /// A folder, or the root, after its content.
    Left(Entry),
}

pub struct Walk {
    levels: Vec<Level>,
    depth: usize,
}

impl Walk {
    /// Visits `depth` levels below `root`. Visits nothing if that is no folder.
    pub fn new(root: &Entry, depth: usize) -> Self {
        Self {
            levels: Level::of(root).into_iter().collect(),
            depth,
        }
    }

    pub async fn next(&mut self, session: &Session) -> Result<Option<WalkEvent>, ApiError> {
        let Some(level) = self.levels.last_mut() else {
            return Ok(None);
        };
        let Some(entry) = level.next(session).await? else {
            return Ok(self.levels.pop().map(|level| WalkEvent::Left(level.folder)));
        };

        if self.levels.len() > MAX_DEPTH {
            return Err(self.levels[0].folder.place.error(Errno::NAMETOOLONG));
        }
        if self.levels.len() < self.depth {
            self.levels.extend(Level::of(&entry));
        }
        Ok(Some(WalkEvent::Found(entry)))
    }
}

struct Level {
    folder: Entry,
    page: VecDeque<volume::Entry>,
    next_page: Option<List>,
}

impl Level {
    fn of(entry: &Entry) -> Option<Self> {
        entry.kind().is_dir().then(|| Self {
            folder: entry.clone(),
            page: VecDeque::new(),
            next_page: Some(List::default()),
        })
    }

    async fn next(&mut self, session: &Session) -> Result<Option<Entry>, ApiError> {
        if self.page.is_empty()
            && let Some(list) = self.next_page.take()
        {
            // A guest may have removed the folder meanwhile.
            let reply = session.call(&self.folder, Operation::List(list)).await;
            let reply = unless(Errno::NOENT, reply)?.unwrap_or_default();

            let last = if reply.is_last {
                None
            } else {
                reply.entries.last()
            };
            self.next_page = last.map(|last| List {
                after: last.name.clone(),
            });
            self.page = reply.entries.into();
        }

        Ok(self.page.pop_front().map(|entry| Entry {
            place: self.folder.child(&entry.name),
            attributes: entry.attributes,
        }))
    }
}
