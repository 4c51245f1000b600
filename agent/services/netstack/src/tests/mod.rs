//! Tests of the stack through its interface, on a simulated clock. The fuzz target `network` checks its memory.

mod connections;
mod packets;
mod wire;
