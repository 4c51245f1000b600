//! Says for each page of a guest's memory where its content is: in which file and at which place, or nowhere because it
//! is zero. Pure.
//!
//! The first file of a lineage's memory is its *base*, which has each page at its own address. Each later file is a
//! *memory layer*, which has the pages of one capture without gaps.
//!
//! A map is stored as text: the files, a semicolon, and the extents in ascending order. An extent is its number of
//! pages, followed by `@FILE:PAGE` unless it is zero. `A! B;256@0:0 16@1:0 500` has 256 pages from the beginning of
//! `A`, 16 pages of `B`, and 500 pages of zeros. `!` marks a [flat base](MemoryMap::flat).
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::{fmt, ops::Range, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{names::BaseName, page_set::push};

/// Maximum number of files of a map. They are passed to QEMU in one message, which can carry 253.
pub const MAX_FILES: usize = 250;

/// A place in one of a map's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageSource {
    /// Position in [`MemoryMap::files`].
    pub file: u32,
    /// Number of the page in the file.
    pub page: u32,
}

/// Adjacent pages of the guest that are also adjacent in a file, or are all zero.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// The pages of the guest.
    pub pages: Range<u32>,
    /// The place of the first page. `None` for zeros.
    pub source: Option<PageSource>,
}

impl Extent {
    /// The place of one of the extent's pages, or of the page after it.
    fn source_of(&self, page: u32) -> Option<PageSource> {
        self.source.map(|source| PageSource {
            page: source.page + (page - self.pages.start),
            ..source
        })
    }
}

/// The places of all pages of a guest's memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MemoryMap {
    /// Oldest first. Each has at least one extent.
    files: Vec<BaseName>,
    flat_base: Option<BaseName>,
    /// Ascending and without gaps. No two could be joined.
    extents: Vec<Extent>,
}

/// The text is not a memory map.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the memory map is damaged")]
pub struct BadMap;

impl MemoryMap {
    /// Memory that is all zeros.
    pub fn zeros(pages: u32) -> Self {
        Self {
            files: Vec::new(),
            flat_base: None,
            extents: vec![Extent {
                pages: 0..pages,
                source: None,
            }],
        }
    }

    /// Memory that is one base.
    pub fn of_base(base: BaseName, pages: u32) -> Self {
        let mut map = Self::zeros(pages);
        map.put(&base, &[(0..pages, 0)]);
        map
    }

    /// Memory that is one *flat* base: a base of snapshots that have no map. The replicated state does not show which
    /// VMs still need all of such a base, so its pages are never freed one by one.
    pub fn flat(base: BaseName, pages: u32) -> Self {
        Self {
            flat_base: Some(base.clone()),
            ..Self::of_base(base, pages)
        }
    }

    /// Returns the map with other names for its files, which must differ from each other. It has no flat base.
    pub fn renamed(&self, name: impl FnMut(&BaseName) -> BaseName) -> Self {
        Self {
            files: self.files.iter().map(name).collect(),
            flat_base: None,
            extents: self.extents.clone(),
        }
    }

    /// The flat base among the files, if there is one.
    pub fn flat_base(&self) -> Option<&BaseName> {
        self.flat_base.as_ref()
    }

    /// Whether the memory is nothing but a flat base.
    pub fn is_flat(&self) -> bool {
        self.flat_base.is_some() && self.extents.len() == 1
    }

    /// Size of the memory, pages.
    pub fn pages(&self) -> u32 {
        self.extents.last().map_or(0, |last| last.pages.end)
    }

    /// The files, oldest first.
    pub fn files(&self) -> &[BaseName] {
        &self.files
    }

    /// The position of a file in [`Self::files`].
    pub fn position(&self, name: &BaseName) -> Option<u32> {
        let position = self.files.iter().position(|file| file == name);
        position.map(|position| position as u32)
    }

    /// All extents, ascending.
    pub fn extents(&self) -> &[Extent] {
        &self.extents
    }

    /// The extents within `pages`, cut to fit.
    pub fn within(&self, pages: Range<u32>) -> impl Iterator<Item = Extent> + '_ {
        let first = self
            .extents
            .partition_point(|extent| extent.pages.end <= pages.start);
        self.extents[first..].iter().map_while(move |extent| {
            let part = extent.pages.start.max(pages.start)..extent.pages.end.min(pages.end);
            (!part.is_empty()).then(|| Extent {
                source: extent.source_of(part.start),
                pages: part,
            })
        })
    }

    /// The pages of the guest that are in any file, ascending.
    pub fn stored_pages(&self) -> Vec<Range<u32>> {
        let mut stored = Vec::new();
        for extent in self.extents.iter().filter(|extent| extent.source.is_some()) {
            push(&mut stored, extent.pages.clone());
        }
        stored
    }

    /// For each of [`Self::files`], the pages of the file that the map uses, in the order of the guest's memory.
    pub fn used_pages(&self) -> Vec<Vec<Range<u32>>> {
        let mut used = vec![Vec::new(); self.files.len()];
        for extent in &self.extents {
            if let Some(PageSource { file, page }) = extent.source {
                push(
                    &mut used[file as usize],
                    page..page + extent.pages.len() as u32,
                );
            }
        }
        used
    }

    /// Lets pages come from a file. `runs` are ascending ranges of the guest, each with its first page in the file.
    pub fn put(&mut self, name: &BaseName, runs: &[(Range<u32>, u32)]) {
        let file = self.position(name).unwrap_or_else(|| {
            self.files.push(name.clone());
            self.files.len() as u32 - 1
        });
        self.replace(runs.iter().map(|(pages, page)| Extent {
            pages: pages.clone(),
            source: Some(PageSource { file, page: *page }),
        }));
    }

    /// Makes pages zero. `runs` are ascending.
    pub fn zero(&mut self, runs: &[Range<u32>]) {
        self.replace(runs.iter().map(|pages| Extent {
            pages: pages.clone(),
            source: None,
        }));
    }

    fn replace(&mut self, new: impl Iterator<Item = Extent>) {
        let mut extents = Vec::new();
        let mut at = 0;
        for extent in new {
            self.within(at..extent.pages.start)
                .for_each(|old| append(&mut extents, old));
            at = extent.pages.end;
            append(&mut extents, extent);
        }
        self.within(at..self.pages())
            .for_each(|old| append(&mut extents, old));
        self.extents = extents;
        self.drop_unused_files();
    }

    fn drop_unused_files(&mut self) {
        let mut is_used = vec![false; self.files.len()];
        for source in self.extents.iter().filter_map(|extent| extent.source) {
            is_used[source.file as usize] = true;
        }
        let mut positions = Vec::new();
        for (file, is_used) in std::mem::take(&mut self.files).into_iter().zip(is_used) {
            positions.push(self.files.len() as u32);
            self.files.extend(is_used.then_some(file));
        }
        for source in self
            .extents
            .iter_mut()
            .filter_map(|extent| extent.source.as_mut())
        {
            source.file = positions[source.file as usize];
        }
        self.flat_base.take_if(|base| !self.files.contains(base));
    }
}

/// Appends an extent. Joins it with the last one if it continues that.
fn append(extents: &mut Vec<Extent>, extent: Extent) {
    match extents.last_mut() {
        Some(last) if last.source_of(last.pages.end) == extent.source => {
            last.pages.end = extent.pages.end
        }
        _ => extents.push(extent),
    }
}

impl fmt::Display for MemoryMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let space = |number: usize| if number == 0 { "" } else { " " };
        for (number, file) in self.files.iter().enumerate() {
            let mark = if self.flat_base() == Some(file) {
                "!"
            } else {
                ""
            };
            write!(f, "{}{file}{mark}", space(number))?;
        }

        f.write_str(";")?;
        for (number, extent) in self.extents.iter().enumerate() {
            write!(f, "{}{}", space(number), extent.pages.len())?;
            if let Some(PageSource { file, page }) = extent.source {
                write!(f, "@{file}:{page}")?;
            }
        }
        Ok(())
    }
}

impl FromStr for MemoryMap {
    type Err = BadMap;

    fn from_str(text: &str) -> Result<Self, BadMap> {
        let (files, extents) = text.split_once(';').ok_or(BadMap)?;
        let mut map = Self {
            files: Vec::new(),
            flat_base: None,
            extents: Vec::new(),
        };

        for word in files.split_ascii_whitespace() {
            let name = BaseName(word.strip_suffix('!').unwrap_or(word).to_owned());
            // The name becomes part of a path.
            let is_plain = name
                .0
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            if !is_plain
                || name.0.is_empty()
                || map.files.len() == MAX_FILES
                || map.files.contains(&name)
            {
                return Err(BadMap);
            }
            if word.ends_with('!') {
                map.flat_base = Some(name.clone());
            }
            map.files.push(name);
        }

        for word in extents.split(' ') {
            let extent = parse_extent(word, map.pages(), map.files.len()).ok_or(BadMap)?;
            append(&mut map.extents, extent);
        }
        map.drop_unused_files();
        Ok(map)
    }
}

/// Parses an extent that begins at the guest's page `start`, in a map with `files` files.
fn parse_extent(word: &str, start: u32, files: usize) -> Option<Extent> {
    let (length, source) = match word.split_once('@') {
        None => (word, None),
        Some((length, source)) => {
            let (file, page) = source.split_once(':')?;
            let source = PageSource {
                file: file.parse().ok()?,
                page: page.parse().ok()?,
            };
            (length, Some(source))
        }
    };
    let length: u32 = length.parse().ok()?;

    let fits = source.is_none_or(|source| {
        (source.file as usize) < files && source.page.checked_add(length).is_some()
    });
    let pages = start..start.checked_add(length)?;
    (length > 0 && fits).then_some(Extent { pages, source })
}

impl From<MemoryMap> for String {
    fn from(map: MemoryMap) -> Self {
        map.to_string()
    }
}

impl TryFrom<String> for MemoryMap {
    type Error = BadMap;

    fn try_from(text: String) -> Result<Self, BadMap> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection, prelude::*};

    use super::*;

    const PAGES: u32 = 200;

    fn places(map: &MemoryMap) -> Vec<Option<(BaseName, u32)>> {
        let place = |page| {
            let source = map.within(page..page + 1).next().unwrap().source?;
            Some((map.files()[source.file as usize].clone(), source.page))
        };
        (0..map.pages()).map(place).collect()
    }

    #[test]
    fn the_text_is_as_documented() {
        let mut map = MemoryMap::flat(BaseName("A".into()), 772);
        assert!(map.is_flat());
        map.put(&BaseName("B".into()), &[(256..272, 0)]);
        map.zero(&[272..500, 500..772]);
        assert_eq!(map.to_string(), "A! B;256@0:0 16@1:0 500");
        assert!(!map.is_flat());
        map.zero(&[0..100, 100..256]);
        assert_eq!(map.to_string(), "B;256 16@0:0 500");
    }

    #[test]
    fn damaged_texts_are_refused() {
        for text in [
            "",
            "A;",
            "A;0",
            "A;1@1:0",
            "../A;1@0:0",
            "A A;1",
            "!;1",
            ";4294967295 1",
            "A;2@0:4294967295",
        ] {
            assert_eq!(text.parse::<MemoryMap>(), Err(BadMap), "{text}");
        }
    }

    proptest! {
        #[test]
        fn each_page_comes_from_the_last_layer_that_has_it(
            layers in collection::vec((any::<bool>(), collection::btree_set(0..=PAGES, 0..12)), 0..12),
        ) {
            let mut map = MemoryMap::flat(BaseName("base".into()), PAGES);
            let mut model = places(&map);
            for (number, (is_zero, cuts)) in layers.into_iter().enumerate() {
                let (name, cuts) = (BaseName(format!("l{number}")), Vec::from_iter(cuts));
                let (mut placed, mut next) = (Vec::new(), 0);
                for run in cuts.as_chunks::<2>().0.iter().map(|&[start, end]| start..end) {
                    placed.push((run.clone(), next));
                    for page in run {
                        model[page as usize] = (!is_zero).then(|| (name.clone(), next));
                        next += 1;
                    }
                }
                match is_zero {
                    true => map.zero(&placed.into_iter().map(|(run, _)| run).collect::<Vec<_>>()),
                    false => map.put(&name, &placed),
                }
                prop_assert_eq!(&places(&map), &model);
                prop_assert!(map.used_pages().iter().all(|used| !used.is_empty()));
                prop_assert_eq!(map.to_string().parse(), Ok(map.clone()));
            }
        }

        #[test]
        fn any_text_is_refused_or_usable(text in "[AB! ]{0,5};(([0-3]|4294967290)(@[0-2]:([0-9]|4294967293))? ?){0,5}") {
            if let Ok(map) = text.parse::<MemoryMap>() {
                prop_assert_eq!(map.used_pages().len(), map.files().len());
                prop_assert_eq!(map.to_string().parse(), Ok(map));
            }
        }
    }
}
