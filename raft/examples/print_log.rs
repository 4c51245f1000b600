//! Prints the proposals in the log of a stopped node, one on each line, in hexadecimal. `domain/tests/replay.rs` uses
//! such logs.
//!
//! ```text
//! cargo run --example print_log DATA_DIR/raft CLUSTER_ID NODE_ID
//! ```

use std::{env, error::Error, path::Path};

use raft::{
    consensus::{App, AppError, Members, offline},
    log::Identity,
};

/// A state machine that only collects its proposals.
#[derive(Default)]
struct Proposals(Vec<Vec<u8>>);

impl App for Proposals {
    type View = ();

    fn is_readable(_: &[u8]) -> bool {
        true
    }

    fn apply(&mut self, proposal: &[u8]) -> Result<Vec<u8>, AppError> {
        self.0.push(proposal.to_vec());
        Ok(Vec::new())
    }

    fn view(&self) {}

    fn snapshot((): &()) -> Vec<u8> {
        Vec::new()
    }

    fn restore(_: &[u8]) -> Result<Self, AppError> {
        Err(AppError("the log no longer has its first entries".into()))
    }

    fn members(&self) -> Members {
        Members::new()
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments = Vec::from_iter(env::args().skip(1));
    let [directory, cluster, node] = &arguments[..] else {
        return Err("usage: print_log DATA_DIR/raft CLUSTER_ID NODE_ID".into());
    };
    let identity = Identity {
        cluster_id: cluster.clone(),
        node_id: node.parse()?,
    };

    let stored = offline::inspect::<Proposals>(Path::new(directory), &identity)?;
    for proposal in stored.app.0 {
        let digits = proposal.iter().map(|byte| format!("{byte:02x}"));
        println!("{}", String::from_iter(digits));
    }
    Ok(())
}
