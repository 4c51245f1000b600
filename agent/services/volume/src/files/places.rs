//! A bounded cache of where files were last seen. Its users check that a path leads to the file that they want.

use std::{
    collections::HashMap,
    iter, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use guest::volume::{FileId, ROOT};

/// Holds about 200,000 files with usual names. The cache has two generations.
const GENERATION_BYTES: usize = 32 << 20;
/// The estimated memory of a file, and of each of its places besides the name.
const OVERHEAD_BYTES: usize = 80;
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
    Seen(Box<[Place]>),
    Missing {
        until: Instant,
    },
}

impl Whereabouts {
    fn places(&self) -> &[Place] {
        match self {
            Self::Seen(places) => places,
            Self::Missing { .. } => &[],
        }
    }

    fn bytes(&self) -> usize {
        let places = self.places();
        let names: usize = places.iter().map(|place| place.name.len()).sum();
        (1 + places.len().max(1)) * OVERHEAD_BYTES + names
    }
}

#[derive(Default)]
pub struct Places {
    recent: HashMap<FileId, Whereabouts>,
    recent_bytes: usize,
    older: HashMap<FileId, Whereabouts>,
}

impl Places {
    pub fn remember(&mut self, file: FileId, folder: FileId, name: &[u8]) {
        let place = Place {
            folder,
            name: name.into(),
        };
        let others = self
            .places(file)
            .iter()
            .filter(|known| known.folder != folder || *known.name != *name)
            .cloned();

        let places = iter::once(place).chain(others).take(MAX_PLACES).collect();
        self.insert(file, Whereabouts::Seen(places));
    }

    /// Remembers a file that no client has asked for, if that displaces nothing.
    pub fn offer(&mut self, file: FileId, folder: FileId, name: &[u8]) {
        if self.recent_bytes < GENERATION_BYTES {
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
        let places = self.places(file).to_vec();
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
            place = self.places(place.folder).first()?.clone();
        }
        None
    }

    fn places(&mut self, file: FileId) -> &[Place] {
        self.get(file).map_or(&[], Whereabouts::places)
    }

    fn get(&mut self, file: FileId) -> Option<&Whereabouts> {
        if !self.recent.contains_key(&file) {
            let whereabouts = self.older.remove(&file)?;
            self.insert(file, whereabouts);
        }
        self.recent.get(&file)
    }

    fn insert(&mut self, file: FileId, whereabouts: Whereabouts) {
        if let Some(replaced) = self.recent.remove(&file) {
            self.recent_bytes -= replaced.bytes();
        }
        if self.recent_bytes >= GENERATION_BYTES {
            self.older = mem::take(&mut self.recent);
            self.recent_bytes = 0;
        }

        self.recent_bytes += whereabouts.bytes();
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

        for file in 5..500_000 {
            places.set_missing(file, Duration::ZERO);
            if file % 50_000 == 0 {
                assert_eq!(places.paths(3).len(), 1);
            }
        }
        assert_eq!(places.paths(3)[0].join(&b'/'), b"folder/used");
        assert!(places.paths(4).is_empty());
    }

    #[test]
    fn long_names_take_no_more_memory_than_short_ones() {
        let mut places = Places::default();
        for file in 2..100_000 {
            for letter in b'a'..=b'c' {
                places.remember(file, ROOT, &[letter; 255]);
            }
        }

        let files = places.recent.values().chain(places.older.values());
        let names = files.flat_map(Whereabouts::places).count();
        assert!(names * 255 < 2 * GENERATION_BYTES, "{names} names");
        assert_eq!(places.paths(99_999).len(), 3);
    }

    #[test]
    fn folders_that_seem_to_contain_each_other_have_no_path() {
        let mut places = Places::default();
        places.remember(2, 3, b"a");
        places.remember(3, 2, b"b");
        assert!(places.paths(2).is_empty());
    }
}
