//! Writes file systems for CDs (ISO 9660, ECMA-119) with a few files in one folder.
//!
//! The first boot of a VM reads its settings from such a disk. Every guest system can mount one, and it is created
//! without a program or a mount.

/// Size of a sector, bytes.
const SECTOR: usize = 2048;
/// Sectors before the first descriptor. The standard leaves them to the system.
const SYSTEM_AREA: usize = 16;
/// Sectors of the volume descriptor, the end of descriptors, the two path tables and the folder.
const PATHS: usize = SYSTEM_AREA + 2;
const FOLDER: usize = PATHS + 2;
const FILES: usize = FOLDER + 1;

/// Flag of a folder in a directory record.
const IS_FOLDER: u8 = 2;

/// Returns the image of a CD named `label` with `files`: their names in the order of the alphabet, and contents.
///
/// The names are written in capitals, as the standard demands. Linux shows them in small letters.
///
/// # Panics
/// If the records of the files do not fit into one sector, which has room for about forty.
pub fn image(label: &str, files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut image = vec![0; FILES * SECTOR];
    let mut records = [
        record(b"\0", FOLDER, SECTOR, IS_FOLDER),
        record(b"\x01", FOLDER, SECTOR, IS_FOLDER),
    ]
    .concat();
    for (name, content) in files {
        let name = format!("{}.;1", name.to_ascii_uppercase());
        records.extend(record(
            name.as_bytes(),
            image.len() / SECTOR,
            content.len(),
            0,
        ));
        image.extend_from_slice(content);
        image.resize(image.len().next_multiple_of(SECTOR), 0);
    }
    assert!(records.len() <= SECTOR, "too many files");
    put(&mut image, FOLDER, 0, &records);

    let root = record(b"\0", FOLDER, SECTOR, IS_FOLDER);

    let folder = FOLDER as u32;
    let little = path_table(folder.to_le_bytes(), 1u16.to_le_bytes());
    put(&mut image, PATHS, 0, &little);
    put(
        &mut image,
        PATHS + 1,
        0,
        &path_table(folder.to_be_bytes(), 1u16.to_be_bytes()),
    );

    let sectors = image.len() / SECTOR;
    let descriptor = SYSTEM_AREA;
    put(&mut image, descriptor, 0, b"\x01CD001\x01");
    // Texts are filled with spaces: the system's name, the label, and from 190 on the publisher and others.
    put(&mut image, descriptor, 8, &[b' '; 64]);
    put(&mut image, descriptor, 190, &[b' '; 813 - 190]);
    put(&mut image, descriptor, 40, label.as_bytes());
    put(&mut image, descriptor, 80, &both32(sectors));
    // The only volume of a set of one.
    put(&mut image, descriptor, 120, &both16(1));
    put(&mut image, descriptor, 124, &both16(1));
    put(&mut image, descriptor, 128, &both16(SECTOR));
    put(&mut image, descriptor, 132, &both32(little.len()));
    put(&mut image, descriptor, 140, &(PATHS as u32).to_le_bytes());
    put(
        &mut image,
        descriptor,
        148,
        &(PATHS as u32 + 1).to_be_bytes(),
    );
    put(&mut image, descriptor, 156, &root);
    // Four times without a value: sixteen zeros and a time zone.
    for time in 0..4 {
        put(&mut image, descriptor, 813 + 17 * time, &[b'0'; 16]);
    }
    put(&mut image, descriptor, 881, &[1]);
    put(&mut image, descriptor + 1, 0, b"\xffCD001\x01");
    image
}

/// Returns a path table that has only the root folder. Both numbers are in the table's byte order.
fn path_table(sector: [u8; 4], parent: [u8; 2]) -> Vec<u8> {
    [&[1, 0], &sector[..], &parent[..], &[0, 0]].concat()
}

fn put(image: &mut [u8], sector: usize, place: usize, bytes: &[u8]) {
    let place = sector * SECTOR + place;
    image[place..place + bytes.len()].copy_from_slice(bytes);
}

/// Encodes a number in both byte orders.
fn both32(number: usize) -> Vec<u8> {
    let number = number as u32;
    [number.to_le_bytes(), number.to_be_bytes()].concat()
}

/// Encodes a short number in both byte orders.
fn both16(number: usize) -> Vec<u8> {
    let number = number as u16;
    [number.to_le_bytes(), number.to_be_bytes()].concat()
}

/// Returns the directory record of a file or folder.
fn record(name: &[u8], sector: usize, bytes: usize, flags: u8) -> Vec<u8> {
    let length = (33 + name.len()).next_multiple_of(2);
    let mut record = vec![length as u8, 0];
    record.extend(both32(sector));
    record.extend(both32(bytes));
    // No date.
    record.extend([0; 7]);
    record.extend([flags, 0, 0]);
    record.extend(both16(1));
    record.push(name.len() as u8);
    record.extend(name);
    record.resize(length, 0);
    record
}
