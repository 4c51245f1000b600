//! Runs programs, for both `exec` and the sandbox service: starts them, reads their output, signals them, and waits for
//! their end. The callers decide who gets the output, and what happens at a time limit.

mod filters;
mod offload;
mod pipe;
mod process;
mod spawn;
mod start;
mod terminal;
#[cfg(test)]
mod tests;

pub use self::{
    filters::{Filters, Pipes},
    offload::Offload,
    pipe::{DRAIN, InputPipe, OutputPipe, outputs_closed},
    process::{Control, Exit, Process},
    start::{Program, start},
};
