//! The model: which records a guest must have.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};

/// The records of each book of `tests/guest/ledger.c`.
#[derive(Debug, Clone, Default)]
pub struct Books(BTreeMap<String, BTreeSet<u32>>);

/// The books that take a record if all goes well.
const WRITTEN: [&str; 6] = [
    "file",
    "sqlite",
    "memory",
    "volume-file",
    "volume-sqlite",
    "volume-open-file",
];

impl Books {
    /// Parses the program's output. A line that was cut off acknowledges nothing.
    pub fn parse(output: &str) -> anyhow::Result<Self> {
        let mut books = Self::default();
        for line in output
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n'))
        {
            let (book, number) = line.split_once(' ').context(line.to_owned())?;
            books
                .0
                .entry(book.to_owned())
                .or_default()
                .insert(number.parse()?);
        }
        Ok(books)
    }

    pub fn has_server(&self) -> bool {
        self.0.contains_key("server")
    }

    /// True if each book has taken a record.
    pub fn is_complete(&self) -> bool {
        WRITTEN.iter().all(|book| self.0.contains_key(*book))
    }

    pub fn add(&mut self, other: &Self) {
        for (book, records) in other.0.iter().filter(|(book, _)| *book != "server") {
            self.0.entry(book.clone()).or_default().extend(records);
        }
    }

    fn only(&self, is_kept: impl Fn(&str) -> bool) -> Self {
        let mut books = self.clone();
        books.0.retain(|book, _| is_kept(book));
        books
    }

    /// What no command takes back.
    pub fn on_volume(&self) -> Self {
        self.only(|book| book.starts_with("volume"))
    }

    /// What remains if only the disk of a snapshot is taken.
    pub fn without_memory(&self) -> Self {
        self.only(|book| book != "memory")
    }

    /// Fails if `found` lacks a record. Otherwise notes what the server has saved, which is now on the disk.
    pub fn check(&mut self, found: &Self) -> anyhow::Result<()> {
        let has = |book: &str, record| found.0.get(book).is_some_and(|all| all.contains(record));

        let mut missing = BTreeMap::<_, Vec<_>>::new();
        for (book, records) in &self.0 {
            for record in records {
                if !(has(book, record) || book == "memory" && has("saved", record)) {
                    missing.entry(book).or_default().push(record);
                }
            }
        }
        ensure!(
            missing.is_empty(),
            "acknowledged records are missing: {missing:?}"
        );

        self.add(&found.only(|book| book == "saved"));
        Ok(())
    }
}
