//! Writers for the comparison with etcd. Each has its own connection and sends one write after the other.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use futures::future::try_join_all;
use prost::Message as _;
use proto::v1::{LabelNodeRequest, node_service_client::NodeServiceClient};

use crate::etcd::{self, PutRequest};

/// Length of each value that is written, in bytes. This is the maximum length of a label's value.
const VALUE: usize = 255;

/// The connection of one writer.
#[derive(Clone)]
pub enum Writer {
    /// Connection to an agent. A write sets a label of a node.
    Agent {
        client: NodeServiceClient,
        /// Name of the node that gets the label.
        node: String,
    },
    /// Connection to a member of etcd. A write sets a key, with a request of the same size.
    Etcd(etcd::Client),
}

impl Writer {
    /// Sends one write. `number` must be unique, because it is the request's id and the value.
    async fn write(&mut self, number: u64) -> anyhow::Result<()> {
        match self {
            Self::Agent { client, node } => {
                client.label_node(label(node, number)).await?;
                Ok(())
            }
            Self::Etcd(client) => client.put(put(number)).await,
        }
    }
}

fn label(node: &str, number: u64) -> LabelNodeRequest {
    LabelNodeRequest {
        node: node.to_owned(),
        set: [("bench".to_owned(), format!("{number:0VALUE$}"))].into(),
        remove: Vec::new(),
        request_id: format!("bench-{number:020}"),
    }
}

/// Creates a request of the same size as that of [`label`].
fn put(number: u64) -> PutRequest {
    let mut request = PutRequest {
        key: b"bench".to_vec(),
        value: Vec::new(),
    };
    let rest = label("node1", number).encoded_len() - request.encoded_len();
    // Subtracts the field's tag and its length, which takes two bytes.
    request.value = format!("{number:0width$}", width = rest - 3).into_bytes();
    request
}

/// Size of the request of one write, in bytes. It is the same for agents and etcd.
pub fn request_bytes() -> usize {
    put(0).encoded_len()
}

/// Assigns a unique number to each write of a run.
#[derive(Clone, Default)]
pub struct Numbers(Arc<AtomicU64>);

impl Numbers {
    fn next(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }
}

/// Results of several writers.
pub struct Written {
    /// Duration of each write, in milliseconds.
    pub ms: Vec<f64>,
    /// Time from the start of the first write to the end of the last.
    pub took: Duration,
}

/// Limit of the writes.
#[derive(Debug, Clone, Copy)]
pub enum Until {
    /// Number of writes per writer.
    Count(u32),
    /// Time after which no writer starts another write.
    Elapsed(Duration),
}

/// Runs all writers at the same time.
pub async fn write(writers: &[Writer], numbers: &Numbers, until: Until) -> anyhow::Result<Written> {
    let begun = Instant::now();
    let each = writers.iter().cloned().map(|mut writer| {
        let numbers = numbers.clone();
        tokio::spawn(async move {
            let mut ms = Vec::new();
            loop {
                let done = match until {
                    Until::Count(count) => ms.len() >= count as usize,
                    Until::Elapsed(time) => begun.elapsed() >= time,
                };
                if done {
                    return anyhow::Ok(ms);
                }
                let asked = Instant::now();
                let written = writer.write(numbers.next()).await;
                written.context("a write failed")?;
                ms.push(asked.elapsed().as_secs_f64() * 1e3);
            }
        })
    });
    let all = try_join_all(each).await?;
    let took = begun.elapsed();
    let ms = all.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    Ok(Written {
        ms: ms.concat(),
        took,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_the_same_size() {
        for number in [0, 7, 123_456_789] {
            assert_eq!(
                label("node1", number).encoded_len(),
                put(number).encoded_len()
            );
        }
    }
}
