//! Writes an image as `docker save` does.

use std::{
    io::{self, BufWriter, Read, Write as _},
    path::PathBuf,
};

use oci_spec::distribution::Reference;
use serde_json::json;
use tar::{Builder, Header};

use super::{errors::ImageError, files::Blob};
use crate::scratch::Scratch;

/// Returns the full name of an image, with its digest or else its tag.
pub fn full_name(name: &str) -> Result<String, ImageError> {
    let image: Reference = name.parse()?;
    Ok(match image.digest() {
        Some(digest) => format!("{}/{}@{digest}", image.registry(), image.repository()),
        None => image.whole(),
    })
}

/// Writes the archive into `scratch`. Layers stay compressed.
pub fn save(name: &str, config: &[u8], layers: &[Blob], scratch: &Scratch) -> io::Result<PathBuf> {
    let (file, path) = scratch.create()?;
    let mut archive = Builder::new(BufWriter::new(file));
    let mut add = |path: &str, size: u64, content: &mut dyn Read| {
        scratch.check_room(size)?;
        let mut header = Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(size);
        archive.append_data(&mut header, path, content)?;
        scratch.advance(size)
    };

    let paths = Vec::from_iter((0..layers.len()).map(|number| format!("{number}.tar")));
    for (path, layer) in paths.iter().zip(layers) {
        add(path, layer.size, &mut layer.open()?)?;
    }
    let manifest =
        json!([{"Config": "config.json", "RepoTags": [name], "Layers": paths}]).to_string();
    for (path, mut content) in [
        ("config.json", config),
        ("manifest.json", manifest.as_bytes()),
    ] {
        add(path, content.len() as u64, &mut content)?;
    }

    archive.into_inner()?.flush()?;
    Ok(path)
}
