//! Takes a screenshot of a VM on this node, after the waits that the request names.

use std::time::Duration;

use proto::v1::{ScreenshotRequest, ScreenshotResponse};
use qemu::screen::picture::{Picture, PictureError};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout_at},
};
use vms::screen::Screen;

use crate::{calls::cluster_access::Found, errors::ApiError};

/// Default of `ScreenshotRequest.ignored_pixels`: a block cursor in a large font.
const IGNORED_PIXELS: u32 = 500;

pub(super) async fn take(
    screen: &Screen,
    found: &Found,
    request: ScreenshotRequest,
    deadline: Instant,
) -> Result<ScreenshotResponse, ApiError> {
    let timed_out = |what: &str| ApiError::ScreenTimeout {
        vm: found.name.clone(),
        problem: format!("its screen has not {what} in time"),
    };

    // No picture has an empty checksum.
    let changed = timeout_at(deadline, screen.changed_picture(&request.changed_from)).await;
    let mut picture = match changed {
        Ok(picture) => picture,
        Err(_) if request.changed_from.is_empty() => return Err(timed_out("answered")),
        Err(_) => return Err(timed_out("changed")),
    };

    if request.still_ms > 0 && picture.is_ok() {
        let still = Duration::from_millis(request.still_ms.into());
        let ignored = request.ignored_pixels.unwrap_or(IGNORED_PIXELS) as usize;
        let waited = timeout_at(deadline, screen.still_picture(still, ignored)).await;
        picture = waited.map_err(|_| timed_out("become still"))?;
    }
    let picture = picture.map_err(|problem| found.screen_failed(problem))?;

    let encoded = spawn_blocking(move || encode(picture, request.max_width)).await;
    encoded
        .map_err(|panic| ApiError::Internal(panic.to_string()))?
        .map_err(|problem| found.screen_failed(problem.into()))
}

fn encode(picture: Picture, max_width: u32) -> Result<ScreenshotResponse, PictureError> {
    let checksum = picture.checksum();
    let picture = picture.scaled(max_width);
    Ok(ScreenshotResponse {
        png: picture.png()?.into(),
        width: picture.size().width,
        height: picture.size().height,
        checksum,
    })
}
