//! The messages for running a program in the guest.

use prost::{Message, Oneof};

/// Runs a program.
#[derive(Clone, PartialEq, Message)]
pub struct Exec {
    /// The program, looked up in `PATH`, and its arguments.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub argv: Vec<Vec<u8>>,
    /// Additional environment variables as NAME=VALUE.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub env: Vec<Vec<u8>>,
    /// The working directory; empty for the user's home directory.
    #[prost(bytes = "vec", tag = "3")]
    pub cwd: Vec<u8>,
    /// Name or number of the user to run as; empty for root.
    #[prost(string, tag = "4")]
    pub user: String,
    /// Runs the program in a terminal of this size. Standard output and standard error are then one
    /// stream.
    #[prost(message, optional, tag = "5")]
    pub terminal: Option<Size>,
    /// Time limit in milliseconds; 0 for none.
    #[prost(uint64, tag = "6")]
    pub timeout_ms: u64,
    /// Whether standard input follows. Otherwise the program reads end of file immediately.
    #[prost(bool, tag = "7")]
    pub input: bool,
    /// Random bytes. If they are given and the stream is lost, the program continues for some time,
    /// and [`What::Continue`](super::request::What::Continue) continues the stream. Otherwise the
    /// program is ended.
    #[prost(bytes = "vec", tag = "8")]
    pub key: Vec<u8>,
    /// Whether the stream lasts until the output is closed, and its end closes the program's pipes instead of ending it.
    #[prost(bool, tag = "9")]
    pub like_sshd: bool,
    /// Whether a failed hook of this fork keeps the program from starting.
    #[prost(bool, tag = "10")]
    pub needs_hooks: bool,
}

/// An entry of [`Exec::env`] for the product's own helpers: their unfinished input ends in a fork, instead of staying open.
pub const INPUT_ENDS_IN_FORKS: &str = "FORKYPIG_INPUT_ENDS_IN_FORKS=1";

/// Continues the stream of a program.
#[derive(Clone, PartialEq, Message)]
pub struct Continue {
    /// The key that the program was started with.
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    /// The output that the host has. The rest is sent again.
    #[prost(message, required, tag = "2")]
    pub received: Received,
    /// Whether to end the program instead.
    #[prost(bool, tag = "3")]
    pub abort: bool,
}

/// How much of a program's output the host has received.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Received {
    /// Number of bytes of the standard output.
    #[prost(uint64, tag = "1")]
    pub output: u64,
    /// Number of bytes of the standard error.
    #[prost(uint64, tag = "2")]
    pub errors: u64,
}

/// The size of a terminal.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Size {
    /// Number of rows.
    #[prost(uint32, tag = "1")]
    pub rows: u32,
    /// Number of columns.
    #[prost(uint32, tag = "2")]
    pub columns: u32,
}

/// Controls a running program.
#[derive(Clone, PartialEq, Message)]
pub struct ToProgram {
    /// The new size of the terminal.
    #[prost(message, optional, tag = "1")]
    pub size: Option<Size>,
    /// A signal to send, by its Linux number; 0 for none.
    #[prost(uint32, tag = "2")]
    pub signal: u32,
    /// The output that the host has. The guest need not keep it any longer. Only for programs with
    /// a key.
    #[prost(message, optional, tag = "3")]
    pub received: Option<Received>,
}

/// Reports the end of a program, or how much of its input has arrived.
#[derive(Clone, PartialEq, Message)]
pub struct FromProgram {
    /// How the program ended. The output lanes end before the last message.
    #[prost(oneof = "program::End", tags = "1, 2, 3, 4")]
    pub end: Option<program::End>,
    /// How long the program ran, in microseconds of the guest's clock.
    #[prost(uint64, tag = "5")]
    pub took_us: u64,
    /// Number of bytes of the standard input that have arrived. Such a message is not the last one. For programs with a
    /// key, it is the first on each of their streams. With `end`, the program has exited, but its output is still open.
    #[prost(uint64, optional, tag = "6")]
    pub input_taken: Option<u64>,
    /// Whether a filter of the output was still at work.
    #[prost(bool, tag = "7")]
    pub output_incomplete: bool,
}

/// How a program ended.
pub mod program {
    use super::Oneof;

    /// How a program ended.
    #[derive(Clone, PartialEq, Eq, Oneof)]
    pub enum End {
        /// The program exited with this code.
        #[prost(int32, tag = "1")]
        Code(i32),
        /// A signal ended the program.
        #[prost(int32, tag = "2")]
        Signal(i32),
        /// The program exceeded its time limit and was ended.
        #[prost(bool, tag = "3")]
        TimedOut(bool),
        /// The program could not be started, for this reason.
        #[prost(string, tag = "4")]
        NotStarted(String),
    }
}
