//! Collects the files of a `COPY` or `ADD`, and writes them as a tar archive for the guest.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufWriter, Read as _, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use tar::{EntryType, Header};

use crate::{
    archive::{self, about, clamped, inside, invalid},
    context::Context,
    digest::{self, Hashing},
    ignore::Ignore,
    mode,
    scratch::Scratch,
};

/// Files with paths relative to the destination.
#[derive(Debug, Default)]
pub struct Bundle {
    items: Vec<Item>,
    /// Whether a source was a folder or an archive, of which only the content is copied.
    has_folder: bool,
    /// Folders that are only created if they are missing. Others also replace the owner and mode of existing ones.
    optional_folders: BTreeSet<PathBuf>,
}

#[derive(Debug)]
struct Item {
    path: PathBuf,
    kind: EntryType,
    /// For a file, where its content is; for a link, its target.
    source: PathBuf,
    mode: u32,
    owner: (u64, u64),
    modified: u64,
}

impl Bundle {
    /// Takes the file `source` from an archive, or the content of that folder. `source` ends before its first part with
    /// a wildcard: the sender has already chosen the files. As at E2B, all folders are optional.
    pub fn from_archive(archive: &Path, source: &str, scratch: &Scratch) -> io::Result<Self> {
        let mut bundle = Self::default();
        bundle.add_archive(archive, false, scratch)?;

        let mut root = clamped(source.as_ref());
        if bundle.items.iter().all(|item| item.path != root) {
            root = root
                .iter()
                .take_while(|part| !part.to_string_lossy().contains(['*', '?', '[', '{']))
                .collect();
        }
        bundle.items.retain(|item| item.path.starts_with(&root));
        bundle.has_folder = bundle
            .items
            .iter()
            .all(|item| item.path != root || item.kind.is_dir());
        if bundle.is_empty() && root.file_name().is_some() {
            return Err(about(&root, &invalid("there is no such file")));
        }

        if !bundle.has_folder {
            root.pop();
        }
        bundle.items.retain(|item| item.path != root);
        for item in &mut bundle.items {
            item.path = relative_to(&root, &item.path)?;
            item.owner = (0, 0);
            if item.kind == EntryType::Link {
                item.source = relative_to(&root, &item.source)?;
            }
        }

        bundle.add_parents(&[]);
        let folders = bundle.items.iter().filter(|item| item.kind.is_dir());
        bundle.optional_folders = folders.map(|item| item.path.clone()).collect();
        Ok(bundle)
    }

    /// Adds a file of the context, or the content of a folder. With `unpacks`, a tar archive counts as a folder.
    pub fn add_local(
        &mut self,
        context: &Context,
        path: &Path,
        unpacks: bool,
        scratch: &Scratch,
    ) -> io::Result<()> {
        let real = context.resolve(path).map_err(|error| about(path, &error))?;
        let source = context.absolute(&real);
        if source.is_dir() {
            self.has_folder = true;
            for child in context.below(&real)? {
                let name = child.strip_prefix(&real).map_err(io::Error::other)?;
                self.add_file(name, context.absolute(&child), None)?;
            }
            Ok(())
        } else if unpacks && is_archive(&source) {
            self.add_archive(&source, true, scratch)
                .map_err(|error| about(path, &error))
        } else {
            self.add_file(path.file_name().unwrap_or_default().as_ref(), source, None)
        }
    }

    /// Adds `source` under the name `path`, for root. Skips sockets and other special files.
    pub fn add_file(&mut self, path: &Path, source: PathBuf, mode: Option<u32>) -> io::Result<()> {
        let found = source.symlink_metadata()?;
        let (kind, source) = match found.file_type() {
            kind if kind.is_dir() => (EntryType::Directory, PathBuf::new()),
            kind if kind.is_file() => (EntryType::Regular, source),
            kind if kind.is_symlink() => (EntryType::Symlink, fs::read_link(source)?),
            _ => return Ok(()),
        };
        self.items.push(Item {
            path: path.to_owned(),
            kind,
            source,
            mode: mode.unwrap_or(found.mode() & 0o7777),
            owner: (0, 0),
            modified: found.mtime().try_into().unwrap_or_default(),
        });
        Ok(())
    }

    /// Like [`Self::add_file`], but keeps the owner. Follows a link, unless `keeps_link` is set.
    pub fn add_with_owner(
        &mut self,
        path: &Path,
        source: &Path,
        keeps_link: bool,
    ) -> io::Result<()> {
        let mut source = source.to_owned();
        if !keeps_link && source.is_symlink() {
            source = source.canonicalize()?;
        }

        let found = source.symlink_metadata()?;
        let place = self.items.len();
        self.add_file(path, source, None)?;
        if let Some(item) = self.items.get_mut(place) {
            item.owner = (found.uid().into(), found.gid().into());
        }
        Ok(())
    }

    /// Adds the entries of a tar archive with their owners. Unless `is_folder`, it stands for its only file.
    pub fn add_archive(
        &mut self,
        file: &Path,
        is_folder: bool,
        scratch: &Scratch,
    ) -> io::Result<()> {
        self.has_folder |= is_folder;
        let mut items = Self::from_whole_archive(file, scratch)?.items;
        items.retain(|item| item.path.file_name().is_some());
        self.items.extend(items);
        Ok(())
    }

    /// Takes all entries of a tar archive with their owners, also that of its root.
    pub fn from_whole_archive(file: &Path, scratch: &Scratch) -> io::Result<Self> {
        let mut bundle = Self::default();
        archive::for_each(
            &mut archive::decompress(File::open(file)?)?,
            |path, entry| {
                let kind = entry.header.kind;
                let path = path.file_name().map_or(Path::new("."), |_| path);
                let source = match kind {
                    // The guest's kernel provides /dev.
                    EntryType::Char | EntryType::Block => return Ok(()),
                    EntryType::Link => inside(&entry.header.target)?,
                    EntryType::Regular => {
                        scratch.check_room(entry.header.size)?;
                        scratch.store(entry)?.0
                    }
                    _ => entry.header.target.clone(),
                };

                let header = &entry.header;
                bundle.items.push(Item {
                    path: path.to_owned(),
                    kind,
                    source,
                    mode: header.mode,
                    owner: (header.uid, header.gid),
                    modified: header.modified,
                });
                Ok(())
            },
        )?;
        Ok(bundle)
    }

    /// Adds a download. With `unpacks`, a tar archive counts as a folder.
    pub fn add_download(
        &mut self,
        name: &str,
        file: PathBuf,
        unpacks: bool,
        scratch: &Scratch,
    ) -> io::Result<()> {
        if unpacks && is_archive(&file) {
            self.add_archive(&file, true, scratch)
        } else {
            self.add_file(name.as_ref(), file, Some(0o600))
        }
    }

    /// Removes the files that `ignore` names.
    pub fn exclude(&mut self, ignore: &Ignore) {
        self.items.retain(|item| !ignore.ignores(&item.path));
    }

    /// Keeps the folders above the files, for `COPY --parents`. The bundle has the file or the content of the folder
    /// `path`, which matched `pattern`. In the pattern, `/./` marks where the kept folders begin.
    pub fn keep_parents(&mut self, path: &Path, pattern: &str) {
        let dropped = pattern.split_once("/./").map_or("", |(start, _)| start);
        let dropped = clamped(dropped.as_ref()).iter().count();
        let mut parents: PathBuf = clamped(path).iter().skip(dropped).collect();
        if !std::mem::replace(&mut self.has_folder, true) {
            parents.pop();
        }
        for item in &mut self.items {
            item.path = parents.join(&item.path);
            if item.kind == EntryType::Link {
                item.source = parents.join(&item.source);
            }
        }
        self.add_parents(&[&parents]);
    }

    /// Adds `more` and the folders above all items as optional folders, unless the bundle has them.
    fn add_parents(&mut self, more: &[&Path]) {
        let listed: BTreeSet<&Path> = self.items.iter().map(|item| &*item.path).collect();
        let missing: BTreeSet<PathBuf> = listed
            .iter()
            .chain(more)
            .flat_map(|path| path.ancestors())
            .filter(|path| path.file_name().is_some() && !listed.contains(path))
            .map(Path::to_owned)
            .collect();

        let modified = self.items.first().map_or(0, |item| item.modified);
        let folders = missing.iter().map(|path| Item {
            path: path.clone(),
            kind: EntryType::Directory,
            source: PathBuf::new(),
            mode: 0o755,
            owner: (0, 0),
            modified,
        });
        self.items.splice(..0, folders);
        self.optional_folders.extend(missing);
    }

    /// The folders that must stay as they are if the destination has them.
    pub fn optional_folders(&self) -> &BTreeSet<PathBuf> {
        &self.optional_folders
    }

    /// Removes folders, but not their content.
    pub fn remove_folders(&mut self, folders: &BTreeSet<PathBuf>) {
        self.items
            .retain(|item| !(item.kind.is_dir() && folders.contains(&item.path)));
    }

    /// Adds the files of another bundle.
    pub fn append(&mut self, other: Self) {
        self.has_folder |= other.has_folder;
        self.items.extend(other.items);
        self.optional_folders.extend(other.optional_folders);
    }

    /// True if the bundle has no files.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// True if the bundle is one file. Then the destination may be its new name.
    pub fn is_one_file(&self) -> bool {
        !self.has_folder && self.items.len() == 1
    }

    /// Returns a digest of everything except the times, which change with each checkout.
    pub fn digest(&self, scratch: &Scratch) -> io::Result<String> {
        let mut contents = BTreeMap::new();
        let items = self.items.iter().enumerate();
        for (index, Item { source, .. }) in items.filter(|(_, item)| item.kind.is_file()) {
            let mut content =
                Hashing::new(File::open(source).map_err(|error| about(source, &error))?);
            scratch.advance(io::copy(&mut content, &mut io::sink())?)?;
            contents.insert(index, content.digest());
        }
        self.digest_with(&contents)
    }

    /// Writes the archive, and returns its [digest](Self::digest) and path. Reads each file once, so that the two agree
    /// even if a file is saved meanwhile.
    pub fn pack(&self, scratch: &Scratch) -> io::Result<(String, PathBuf)> {
        let mut contents = BTreeMap::new();
        let path = self.write_items(None, None, scratch, Some(&mut contents))?;
        Ok((self.digest_with(&contents)?, path))
    }

    /// `contents` has the digest of each regular file, by the index of its item.
    fn digest_with(&self, contents: &BTreeMap<usize, String>) -> io::Result<String> {
        let mut list = vec![u8::from(self.has_folder)];
        for (index, item) in self.items.iter().enumerate() {
            let Item {
                path,
                kind,
                source,
                mode,
                owner,
                modified: _,
            } = item;
            write!(list, "{path:?} {} {mode} {owner:?} ", kind.as_byte())?;
            match contents.get(&index) {
                Some(content) => writeln!(list, "{content}")?,
                None => writeln!(list, "{source:?}")?,
            }
        }
        Ok(digest::of(&list))
    }

    /// Writes the archive. `owner` and [`mode`] apply to all files.
    pub fn write(
        &self,
        owner: Option<(u64, u64)>,
        mode: Option<&str>,
        scratch: &Scratch,
    ) -> io::Result<PathBuf> {
        self.write_items(owner, mode, scratch, None)
    }

    fn write_items(
        &self,
        owner: Option<(u64, u64)>,
        mode: Option<&str>,
        scratch: &Scratch,
        mut digests: Option<&mut BTreeMap<usize, String>>,
    ) -> io::Result<PathBuf> {
        let (file, path) = scratch.create()?;
        let mut archive = tar::Builder::new(BufWriter::new(file));
        for (index, item) in self.items.iter().enumerate() {
            let mut header = header_of(item, owner, mode)?;
            match item.kind {
                EntryType::Symlink | EntryType::Link => {
                    archive.append_link(&mut header, &item.path, &item.source)?
                }
                EntryType::Regular => {
                    let content =
                        File::open(&item.source).map_err(|error| about(&item.source, &error))?;
                    let size = content.metadata()?.len();
                    scratch.check_room(size)?;
                    header.set_size(size);
                    let mut content = content.take(size);
                    if let Some(digests) = &mut digests {
                        let mut hashing = Hashing::new(&mut content);
                        archive.append_data(&mut header, &item.path, &mut hashing)?;
                        digests.insert(index, hashing.digest());
                    } else {
                        archive.append_data(&mut header, &item.path, &mut content)?;
                    }
                    if content.limit() > 0 {
                        return Err(about(&item.source, &invalid("the file became shorter")));
                    }
                    scratch.advance(size)?;
                }
                _ => archive.append_data(&mut header, &item.path, io::empty())?,
            }
        }
        archive.into_inner()?.flush()?;
        Ok(path)
    }
}

fn relative_to(root: &Path, path: &Path) -> io::Result<PathBuf> {
    path.strip_prefix(root)
        .map(Path::to_owned)
        .map_err(|_| about(path, &invalid("a hard link leads out of the source")))
}

/// The tar header of an item with size 0, after `--chown` and `--chmod`.
fn header_of(item: &Item, owner: Option<(u64, u64)>, mode: Option<&str>) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    let (uid, gid) = owner.unwrap_or(item.owner);
    header.set_entry_type(item.kind);
    let mode = mode.map_or(Some(item.mode), |text| {
        mode::changed(text, item.mode, item.kind.is_dir())
    });
    header.set_mode(mode.ok_or_else(|| invalid("--chmod needs a mode such as 755 or u+x"))?);
    header.set_uid(uid);
    header.set_gid(gid);
    header.set_mtime(item.modified);
    header.set_size(0);
    Ok(header)
}

/// True if `ADD` would unpack this file.
pub fn is_archive(path: &Path) -> bool {
    path.is_file()
        && File::open(path)
            .and_then(archive::decompress)
            .is_ok_and(|mut content| archive::begins_with_header(&mut content))
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt as _, time::SystemTime};

    use super::*;

    #[test]
    fn the_digest_depends_on_content_name_and_mode_but_not_on_time() {
        let (folder, scratch) = (tempfile::tempdir().unwrap(), Scratch::new().unwrap());
        let context = Context::new(folder.path(), "").unwrap();
        let mut last = String::new();
        let mut has_changed = |change: io::Result<()>| {
            change.unwrap();
            let mut bundle = Bundle::default();
            bundle
                .add_local(&context, "".as_ref(), false, &scratch)
                .unwrap();
            std::mem::replace(&mut last, bundle.digest(&scratch).unwrap()) != last
        };
        let file = folder.path().join("a");
        assert!(has_changed(fs::write(&file, "1")));
        assert!(!has_changed(
            File::open(&file)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH)
        ));
        assert!(has_changed(fs::write(&file, "2")));
        assert!(has_changed(fs::set_permissions(
            &file,
            fs::Permissions::from_mode(0o700)
        )));
        assert!(has_changed(fs::rename(&file, folder.path().join("b"))));
    }
}
