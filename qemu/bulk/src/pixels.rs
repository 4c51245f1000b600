//! Compares, scales and encodes the pixels of a screenshot. `qemu::screen::picture` calls this, and tests it.

use std::ops::Range;

/// Bytes of a pixel: red, green and blue.
pub const PIXEL: usize = 3;

/// An image, row by row.
pub struct Pixels<'a> {
    pub width: u32,
    pub height: u32,
    pub bytes: &'a [u8],
}

impl Pixels<'_> {
    /// Counts the pixels that differ in an image of the same size.
    pub fn count_differences(&self, other: &Self) -> usize {
        let rows = self.rows().zip(other.rows());
        rows.filter(|(one, other)| one != other)
            .flat_map(|(one, other)| {
                one.as_chunks::<PIXEL>()
                    .0
                    .iter()
                    .zip(other.as_chunks::<PIXEL>().0)
            })
            .filter(|(one, other)| one != other)
            .count()
    }

    fn rows(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes.chunks_exact(self.width as usize * PIXEL)
    }

    /// Each new pixel is the mean of those that it covers, so that thin lines do not vanish.
    pub fn scale_down(&self, width: u32, height: u32) -> Vec<u8> {
        let mut pixels = Vec::with_capacity((width * height) as usize * PIXEL);
        for y in 0..height {
            let rows = covered(y, height, self.height);
            for x in 0..width {
                let columns = covered(x, width, self.width);
                pixels.extend(self.mean(&rows, &columns));
            }
        }
        pixels
    }

    fn mean(&self, rows: &Range<usize>, columns: &Range<usize>) -> [u8; PIXEL] {
        let mut sums = [0; PIXEL];
        for row in rows.clone() {
            let first = row * self.width as usize + columns.start;
            let part = &self.bytes[first * PIXEL..(first + columns.len()) * PIXEL];
            for pixel in part.as_chunks::<PIXEL>().0 {
                sums[0] += usize::from(pixel[0]);
                sums[1] += usize::from(pixel[1]);
                sums[2] += usize::from(pixel[2]);
            }
        }

        let count = rows.len() * columns.len();
        sums.map(|sum| ((sum + count / 2) / count) as u8)
    }

    pub fn png(&self) -> Result<Vec<u8>, png::EncodingError> {
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.width, self.height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.set_compression(png::Compression::Fast);
        // On a screen, most rows resemble the one above. Trying each filter would take longer than all the rest.
        encoder.set_filter(png::Filter::Up);

        let mut writer = encoder.write_header()?;
        writer.write_image_data(self.bytes)?;
        writer.finish()?;
        Ok(file)
    }
}

/// The pixels of a line of `old` pixels that the pixel `index` of a line of `new` pixels covers, wholly or in part.
fn covered(index: u32, new: u32, old: u32) -> Range<usize> {
    let start = index * old / new;
    let end = ((index + 1) * old).div_ceil(new);
    start as usize..end as usize
}
