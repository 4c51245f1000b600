//! Tests the fork engine with real QEMU guests, without an agent.
//!
//! Requires root, QEMU, and the guest image that `deploy/build-image.sh tiny` creates, in `FP_TEST_IMAGE` or
//! `.local/image/tiny`.

mod chains;
mod clocks;
mod echo;
mod exact;
mod forks;
mod layers;
mod merging;
mod planted;
mod sharing;
mod stream;
mod support;
