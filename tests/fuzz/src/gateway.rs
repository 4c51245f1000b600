//! Reads any bytes as a part of a request to the HTTP gateway. The first byte selects the part.

use gateway::fuzzing;
use tokio::runtime::Builder;

pub fn run(bytes: &[u8]) {
    let Some((part, bytes)) = bytes.split_first() else {
        return;
    };
    match part % 4 {
        0 => fuzzing::header(bytes),
        1 => fuzzing::json(bytes),
        2 => fuzzing::protobuf(bytes),
        _ => match Builder::new_current_thread().enable_time().build() {
            Ok(runtime) => runtime.block_on(fuzzing::stream(bytes)),
            Err(error) => unreachable!("a runtime without I/O needs no resources: {error}"),
        },
    }
}
