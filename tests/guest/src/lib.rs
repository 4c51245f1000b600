//! The records that test guests write, and that the host's tests read.
//!
//! `fptest pulse` writes a sequence of records. It writes each record to these places in this
//! order:
//!
//! 1. memory: a locked buffer; a reader of guest RAM finds its pages by their magic ([`pages`]);
//! 2. raw disk, if requested: the same page at the same position of a block device;
//! 3. disk: 32 bytes, appended to a file and synced ([`history::parse_disk`]);
//! 4. console: a line of text ([`record::Record::to_line`]).
//!
//! At any instant at which a guest is captured, each place is therefore at most one record ahead of
//! the next. Every record holds the clock and the time stamp counter at the time of writing, and a
//! checksum that covers the previous record's checksum. Two forks of a guest share their records up
//! to the fork and differ afterwards. A lost, repeated, torn or foreign record breaks the chain
//! ([`history::verify`]).

pub mod crc;
pub mod history;
pub mod pages;
pub mod record;
