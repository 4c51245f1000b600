//! A state machine for tests: a list of texts, and the members of the cluster.

use std::{collections::BTreeMap, sync::Arc};

use raft::consensus::{App, AppError, Member, Members};
use serde::{Deserialize, Serialize};

/// The state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Texts {
    /// Texts in the order in which they were applied.
    pub list: Vec<String>,
    /// Index of each request's text, by request id.
    pub requests: BTreeMap<u64, usize>,
    /// Members with their zones.
    pub members: BTreeMap<u64, String>,
}

/// A proposal.
#[derive(Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Adds a text, only once for each request id. The outcome is the text's index.
    Text(u64, String),
    /// Sets the members of the cluster.
    Members(BTreeMap<u64, String>),
    /// Can be decoded, but fails when it is applied.
    Poison,
}

impl Ask {
    pub fn bytes(&self) -> Vec<u8> {
        domain::codec::encode(self)
    }
}

#[derive(Default)]
pub struct TextApp(Arc<Texts>);

fn failed(error: domain::codec::CodecError) -> AppError {
    AppError(Box::new(error))
}

impl App for TextApp {
    type View = Arc<Texts>;

    fn is_readable(proposal: &[u8]) -> bool {
        domain::codec::decode::<Ask>(proposal, 1 << 24).is_ok()
    }

    fn apply(&mut self, proposal: &[u8]) -> Result<Vec<u8>, AppError> {
        let ask: Ask = domain::codec::decode(proposal, 1 << 24).map_err(failed)?;
        let texts = Arc::make_mut(&mut self.0);
        let place = match ask {
            Ask::Poison => return Err(AppError("it is poisoned".into())),
            Ask::Members(members) => {
                texts.members = members;
                0
            }
            Ask::Text(request, text) => {
                let Texts { list, requests, .. } = texts;
                *requests.entry(request).or_insert_with(|| {
                    list.push(text);
                    list.len() - 1
                })
            }
        };
        Ok(u64::try_from(place).unwrap().to_be_bytes().to_vec())
    }

    fn view(&self) -> Arc<Texts> {
        Arc::clone(&self.0)
    }

    fn snapshot(view: &Arc<Texts>) -> Vec<u8> {
        domain::codec::encode(&**view)
    }

    fn restore(snapshot: &[u8]) -> Result<Self, AppError> {
        let texts = domain::codec::decode(snapshot, 1 << 30).map_err(failed)?;
        Ok(Self(Arc::new(texts)))
    }

    fn members(&self) -> Members {
        let member = |zone: &String| Member {
            zone: zone.clone(),
            cannot_vote: false,
        };
        let members = self.0.members.iter();
        members.map(|(id, zone)| (*id, member(zone))).collect()
    }
}
