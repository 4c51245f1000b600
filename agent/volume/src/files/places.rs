//! A bounded cache of where files were last seen. Its users check that a path leads to the file that they want.

use std::{
    collections::HashMap,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use guest::volume::{FileId, ROOT};

/// The cache holds up to twice as many files.
const GENERATION: usize = 200_000;
/// Names that are kept of one file.
const MAX_PLACES: usize = 3;
/// The deepest folder that clients can use. Also ends the loops that outdated places can form.
pub const MAX_DEPTH: usize = 2048;

/// The names from the top folder to a file.
pub type Path = Vec<Arc<[u8]>>;

#[derive(Clone)]
struct Place {
    folder: FileId,
    name: Arc<[u8]>,
}

enum Whereabouts {
    /// The latest place is the first.
    Seen(Vec<Place>),
    Missing {
        until: Instant,
    },
}

#[derive(Default)]
pub struct Places {
    recent: HashMap<FileId, Whereabouts>,
    older: HashMap<FileId, Whereabouts>,
}

impl Places {
    pub fn remember(&mut self, file: FileId, folder: FileId, name: &[u8]) {
        let place = Place {
            folder,
            name: name.into(),
        };
        if let Some(Whereabouts::Seen(places)) = self.get(file) {
            places.retain(|known| known.folder != folder || *known.name != *name);
            places.truncate(MAX_PLACES - 1);
            places.insert(0, place);
        } else {
            self.insert(file, Whereabouts::Seen(vec![place]));
        }
    }

    /// Remembers a file that no client has asked for, if that displaces nothing.
    pub fn offer(&mut self, file: FileId, folder: FileId, name: &[u8]) {
        if self.recent.len() < GENERATION {
            self.remember(file, folder, name);
        }
    }

    /// Notes that a search for the file is useless for some time.
    pub fn set_missing(&mut self, file: FileId, time: Duration) {
        self.insert(
            file,
            Whereabouts::Missing {
                until: Instant::now() + time,
            },
        );
    }

    pub fn is_missing(&mut self, file: FileId) -> bool {
        matches!(self.get(file), Some(Whereabouts::Missing { until }) if *until > Instant::now())
    }

    /// Returns the paths at which the file may be, the most likely one first.
    pub fn paths(&mut self, file: FileId) -> Vec<Path> {
        let Some(Whereabouts::Seen(places)) = self.get(file) else {
            return Vec::new();
        };
        let places = places.clone();
        places
            .into_iter()
            .filter_map(|place| self.path(place))
            .collect()
    }

    fn path(&mut self, mut place: Place) -> Option<Path> {
        let mut path = Vec::new();
        while path.len() <= MAX_DEPTH {
            path.push(place.name);
            if place.folder == ROOT {
                path.reverse();
                return Some(path);
            }
            let Whereabouts::Seen(places) = self.get(place.folder)? else {
                break;
            };
            place = places.first()?.clone();
        }
        None
    }

    fn get(&mut self, file: FileId) -> Option<&mut Whereabouts> {
        if !self.recent.contains_key(&file) {
            let whereabouts = self.older.remove(&file)?;
            self.insert(file, whereabouts);
        }
        self.recent.get_mut(&file)
    }

    fn insert(&mut self, file: FileId, whereabouts: Whereabouts) {
        if self.recent.len() >= GENERATION {
            self.older = mem::take(&mut self.recent);
        }
        self.recent.insert(file, whereabouts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_in_use_outlasts_any_number_of_others() {
        let mut places = Places::default();
        places.remember(2, ROOT, b"folder");
        places.remember(3, 2, b"used");
        places.remember(4, 2, b"unused");

        for file in 5..2 * GENERATION as u64 + 10 {
            places.set_missing(file, Duration::ZERO);
            if file % 50_000 == 0 {
                assert_eq!(places.paths(3).len(), 1);
            }
        }
        assert_eq!(places.paths(3)[0].join(&b'/'), b"folder/used");
        assert!(places.paths(4).is_empty());
    }

    #[test]
    fn folders_that_seem_to_contain_each_other_have_no_path() {
        let mut places = Places::default();
        places.remember(2, 3, b"a");
        places.remember(3, 2, b"b");
        assert!(places.paths(2).is_empty());
    }
}
