//! Writes archives for an initrd (Linux's Documentation/driver-api/early-userspace/buffer-format.rst).

/// Returns an archive of files, given as names and contents. They belong to root, and are executable.
pub fn archive(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = Vec::new();
    for (name, content) in files.iter().chain(&[("TRAILER!!!", &[][..])]) {
        // Inode, mode, owner, group, links, time, size, four device numbers, length of the name, checksum.
        let size = content.len();
        let name_size = name.len() + 1;
        let fields = [0, 0o100_755, 0, 0, 1, 0, size, 0, 0, 0, 0, name_size, 0];
        let fields = fields.map(|field| format!("{field:08x}")).concat();
        for part in [format!("070701{fields}{name}\0").as_bytes(), content] {
            archive.extend(part);
            archive.resize(archive.len().next_multiple_of(4), 0);
        }
    }
    archive
}
