//! Gets layers onto this machine, and shows the progress.

use std::ops::Range;

use client::failure::{Failure, chain};
use container::image::{Image, ImageError, Layer};

use crate::work::Work;

pub(super) async fn layers(
    image: &Image,
    range: Range<usize>,
    work: &Work,
) -> Result<Vec<Layer>, Failure> {
    let bytes = image.download_bytes(range.clone());
    let download = image.layers(range, work.scratch());
    work.shown("downloading", bytes, download)
        .await
        .map_err(advised)
}

pub(crate) fn advised(error: ImageError) -> Failure {
    Failure::refused(chain(&error), error.advice())
}
